"""The playground's Python half, and the rules for Pyodide, without a browser."""

import json
import runpy
from base64 import b64decode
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


COUNTING = """const START = 1
activity next(n: int) -> int idempotent
workflow count version 1 (n: int) -> int {
  compute more = next(n)
  return more
}
test "other" for count { given (n: 50) mock next returns 51 }
test "counts" for count { given (n: START) mock next returns 2 }
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("old", "new", "values"),
    [
        ("n: START", "n: 7", {"n": "7", "more": "2"}),
        ("returns 2", "returns 8", {"n": "1", "more": "8"}),
        ("START = 1", "START = 9", {"n": "9", "more": "2"}),
        ('"counts" for count { given (n: START)', '"sums" for count { given (n: 4)', {"n": "4"}),
        (COUNTING.splitlines()[-1], "", {"n": "50"}),
        ("next(n)", "next(n + 1)", {"n": "1", "more": "2"}),
    ],
)
def test_the_replay_follows_an_edit_of_its_test(send, old, new, values):
    """Also of its title, or of its workflow. If the test is gone, the first one is opened."""
    send("open", COUNTING)
    send("command", COUNTING, 'open "counts"')
    send("reload", edited := COUNTING.replace(old, new))
    shown = dict(send("command", edited, "goto :5")["position"]["variables"])
    assert shown.items() >= values.items()


@pytest.mark.long
def test_a_command_after_a_stop_runs_no_test(send):
    """It can start a run of its own."""
    assert send("command", COUNTING, "help")["position"] is None
    assert send("command", COUNTING, "new count(n: 3)")["position"]["eventCount"] == 1


@pytest.mark.long
def test_other_files_are_downloaded_and_a_title_is_used_once(send):
    """The editor's own file is not downloaded."""
    send("open", COUNTING)
    refused = send("command", COUNTING, 'record-test "counts" main.rwf')
    assert "already has a test with this title" in refused["lines"][-1][0]
    added = send("command", COUNTING, 'record-test "again" main.rwf')
    assert ('test "again"' in added["source"], added["downloads"]) == (True, [])
    ((name, data),) = send("command", added["source"], "export run.rhx")["downloads"]
    assert b64decode(data) == Path(name).read_bytes()


@pytest.mark.long
@pytest.mark.parametrize(
    "edits",
    [
        {"START = 1": "START = 9", "  compute more": "  sleep 1s  compute more"},
        {
            "(n: int) -> int {": "(n: int, m: int) -> int {",
            "n: START": "n: 9, m: 2",
            "n: 50": "n: 5, m: 2",
        },
    ],
)
def test_the_replay_follows_an_edit_of_both_the_test_and_its_workflow(send, edits):
    """The old run diverges, or does not even start."""
    send("open", edited := COUNTING)
    send("command", COUNTING, 'open "counts"')
    for old, new in edits.items():
        edited = edited.replace(old, new)
    send("reload", edited)
    assert dict(send("command", edited, "goto :5")["position"]["variables"])["n"] == "9"


def test_no_statement_is_marked_while_the_debugger_has_earlier_code(send):
    """The error has moved the lines."""
    assert send("open", COUNTING)["position"]["line"] == 4
    position = send("command", f"oops\n{COUNTING}", "step")["position"]
    assert (position["line"], position["places"], position["test"]) == (0, [], "other")
    assert send("reload", f"\n{COUNTING}  ")["position"]["line"] > 4


BLOCKS = """import "hello.rwf" as lib
import "shop.rwf" as shop
activity work() idempotent
workflow blocks version 1 () {
  saga {
    for i in [1] { compute work() }
    var n = 0
    while n < 1 max 3 { n = n + 1 }
    try { compute work() } finally { log "done" }
    parallel { branch a { compute work() } branch b { compute work() } }
  }
  log "{shop.total(shop.SAMPLE)}"
  call lib.hello()
}
test "all" for blocks { given () mock work returns none mock lib.hello real mock lib.people.greet returns "hi" }
"""


@pytest.mark.long
def test_each_statement_has_a_shape_in_the_diagram_of_its_file(send):
    """Also one that is drawn as a frame, and one in an imported file. In a function, that is its call."""
    checked = send("check", BLOCKS)
    assert [each["message"] for each in checked["diagnostics"] if each["severity"] == "error"] == []
    position, files = send("open", BLOCKS)["position"], set()
    for _ in range(30):
        diagrams = position["imported"] or checked["diagrams"]
        files.add(diagrams.get("file"))
        pictures = "".join(diagrams["pictures"])
        assert any(f'="{each}"' in pictures for each in position["places"]), position
        position = send("command", BLOCKS, "step")["position"]
        if position["event"] == position["eventCount"]:
            break
    assert files == {None, "hello.rwf"}
