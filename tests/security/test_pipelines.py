"""What a pipeline needs, and what reaches its log and its repository."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raftoral import BlockingNode
from raftoral.cli import main
from raftoral.registry.apps import load_app
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.long

ADDRESS = "7 Private Lane"
PYTHON = """\
from raftoral import Flow, ReceiveSignal, Registry, Sleep, durable


@durable
def parcel(address: str) -> Flow[None]:
    yield from Sleep("30d")
    yield from ReceiveSignal("paid")


registry = Registry.of(parcel)
"""
LEAKING = PYTHON.replace(
    "    yield from Sleep",
    "    print(address)  # raftoral: allow RPY01 because it is tested\n    {'': 1}[address]\n    yield from Sleep",
)
RWF = "workflow order version 1 (address: string) { sleep 30d }"


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[BlockingNode]:
    """A node in a project's folder, with a live run in each language."""
    monkeypatch.chdir(tmp_path)
    Path(".git").mkdir()
    Path("parcels.py").write_text(PYTHON)
    Path("order.rwf").write_text(RWF)
    monkeypatch.syspath_prepend(tmp_path)
    options = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "groups": 1}
    with BlockingNode(load_app("parcels.py"), data="data", **options) as made:
        made.deploy(RWF)
        for name in ("parcel", "order"):
            made.start(name, ADDRESS, id=name)
            until(lambda name=name: made.show(name).standing)
        monkeypatch.setenv("RAFTORAL_NODE", made.url)
        monkeypatch.setenv("RAFTORAL_TOKEN", made.create_token("read,values"))
        yield made
    sys.modules.pop("parcels", None)


@pytest.mark.skipif(not shutil.which("git"), reason="Git is not installed")
@pytest.mark.usefixtures("node")
def test_git_takes_no_file_with_real_values() -> None:
    """The history that a test has saved is still committed."""
    subprocess.run(["git", "init", "-q"], check=True)
    assert main(["replay-check", "parcels.py", "order.rwf", "histories", "--fetch"]) == 0
    Path("histories/tested.rhx").touch()
    assert main(["history", "order", "--export", "order [1].rhx"]) == 0
    assert main(["backup", "copy.rbk", "--node", "data"]) == 0
    assert main(["keys", "create", "keys.json"]) == 0
    assert main(["certs", "init", "--cluster", "shop"]) == 0
    assert len([*Path("histories").iterdir()]) == 4
    listed = subprocess.check_output(["git", "ls-files", "-o", "--exclude-standard"], text=True)
    taken = {each for each in listed.splitlines() if not each.endswith((".gitignore", ".pyc"))}
    assert taken == {"parcels.py", "order.rwf", "histories/tested.rhx", "certs/ca.crt"}


@pytest.mark.processes
@pytest.mark.usefixtures("node")
def test_a_verdict_has_no_value_and_writes_no_file() -> None:
    """The new code prints the address, and fails with it."""
    Path("parcels.py").write_text(LEAKING)
    Path("order.rwf").write_text(RWF.replace("1 (", "2 (").replace("sleep 30d", ""))
    command = [sys.executable, "-m", "raftoral", "replay-check", "parcels.py", "order.rwf"]
    ended = subprocess.run(
        [*command, "--fetch", "--verdict"], capture_output=True, text=True, check=False
    )
    assert ended.returncode == 1, ended.stderr
    assert "run parcel would not continue" in ended.stdout
    assert "Private" not in ended.stdout + ended.stderr
    assert not Path("histories").exists()
    assert main(["replay-check", "order.rwf", "--fetch", "--verdict"]) == 1
    assert main(["replay-check", "order.rwf", "--fetch", "--verdict", "--may-stay"]) == 0


def test_the_token_of_the_guide_deploys_its_workflow_and_no_other(
    node: BlockingNode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """It starts and ends no run."""
    token = node.create_token("read,values,missing:order,check_workers:order,deploy_all:order")
    monkeypatch.setenv("RAFTORAL_TOKEN", token)
    Path("order.rwf").write_text(RWF.replace("1 (", "2 ("))
    assert main(["deploy", "order.rwf", "--note", "abc"]) == 0
    assert "scope" not in "".join(capsys.readouterr())
    Path("payout.rwf").write_text(RWF.replace("order", "payout"))
    for command in ("deploy payout.rwf", "terminate order", "run order"):
        assert main(command.split()) != 0
        assert "needs the scope" in capsys.readouterr().err
