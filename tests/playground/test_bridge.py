"""The playground's Python half, and the rules for Pyodide, without a browser."""

import json
import runpy
from pathlib import Path

import pytest

from raftoral import AsyncClient, Client, Node, Registry, UsageError
from raftoral.system import platforms

FOLDER = Path(__file__).parents[2] / "docs" / "playground"
BRIDGE = runpy.run_path(str(FOLDER / "bridge.py"))
EXAMPLES = BRIDGE["examples"]()


@pytest.fixture
def send(tmp_path, monkeypatch):
    """Sends a request as the page does."""
    monkeypatch.chdir(tmp_path)
    playground = BRIDGE["Playground"]()
    return lambda *fields: json.loads(playground.handle(json.dumps(fields)))


@pytest.mark.parametrize("start", ["", "\ufeff", "# a \t\n  \n", "# 🧳 \ud83d\n"])
def test_a_diagnostic_has_the_offsets_of_javascript(send, start):
    """They count UTF-16 units."""
    source = start + EXAMPLES["hello.rwf"].replace("return greeting", "return greting")
    (found,) = send("check", source)["diagnostics"]
    units = source.encode("utf-16-le", "surrogatepass")
    assert units[2 * found["from"] : 2 * found["to"]].decode("utf-16-le") == "greting"
    assert send("test", source) is None


@pytest.mark.long
def test_an_example_is_drawn_tested_and_replayed(send):
    """An edit keeps the position."""
    source = EXAMPLES["trip.rwf"].replace("== 90.00", "== 91.00")
    assert [len(each["failures"]) for each in send("test", source)] == [1, 0, 0, 0]
    line = send("open", source)["position"]["line"]
    assert f'data-at="{line}:' in send("check", source)["diagrams"]["pictures"][0]
    assert send("command", source, "step")["position"]["line"] > line
    assert send("command", source, "reverse-step")["position"]["line"] == line
    assert send("reload", "\n" + source)["position"]["line"] == line + 1
    assert send("command", source, "nonsense")["lines"][0][1] == "error"
    assert send("reload", EXAMPLES["hello.rwf"])["position"] is None


def test_an_example_imports_another(send):
    """The examples lie beside the editor's file."""
    assert send("check", EXAMPLES["shop_v1.rwf"])["diagnostics"] == []


def test_the_lock_file_names_no_registry():
    """Everyone installs from their own."""
    assert "://" not in (FOLDER / "package-lock.json").read_text()


def test_what_needs_sockets_is_refused_under_pyodide(monkeypatch):
    """The error names the client that works there."""
    monkeypatch.setattr(platforms, "IS_PYODIDE", True)
    for create in (
        Client,
        lambda: AsyncClient(tls="certs"),
        lambda: AsyncClient(proxy="http://127.0.0.1:1"),
        lambda: Node(Registry(), data=":memory:"),
    ):
        with pytest.raises(UsageError, match=r"under Pyodide.*AsyncClient"):
            create()
