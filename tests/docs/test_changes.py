"""Each row of docs/ship/changes.md, on a real node with a live run."""

import re
import shutil

import pytest

from raftoral import BlockingNode
from raftoral.cli import main
from raftoral.registry.apps import load_app
from tests.docs.changes import (
    PAGE,
    ROWS,
    RWF,
    RWF_ROW,
    SINCE_ROW,
    VERSION_2,
    table_of_changes,
)
from tests.docs.check import blocks_of
from tests.waiting import until

APP = """
from dataclasses import dataclass

from raftoral import Compute, Flow, ForEach, Log, ReceiveSignal, Registry, activity, run_version, durable

@dataclass
class Customer:
    name: str

@activity
def send(text: str) -> str:
    return text

def mail(step, text):
    return (yield from Compute(step, send, text).retry(2))

@durable("trial", version=1, since=1)
def trial(customer: Customer) -> Flow[str]:
    yield from ForEach("checks", "xy", lambda text: mail("check", text), limit=2)
    sent = yield from mail("first", "a")
    sent += yield from mail("second", "b")
    yield from ReceiveSignal("go").timeout("14d")
    sent += yield from mail("last", "c")
    return sent

registry = Registry(workflows=[trial], activities=[send])
"""


def test_each_row_of_the_table_is_tested():
    """A row says "nothing" only if its edit needs no remedy."""
    rows = re.findall(r"(?m)^\| (.*?) \| (.*?) \|", table_of_changes())
    assert sorted(change for change, _ in rows) == sorted([*ROWS, SINCE_ROW, RWF_ROW])
    advice = dict(rows)
    for change, row in ROWS.items():
        # The application's decorator has a name already; `test_unregistered.py` renames a bare `@durable`.
        has_remedy = row.remedy or "version=1" in row.edit or "def trial" in row.edit
        assert (advice[change] == "nothing") == (not has_remedy)


class Project:
    """A folder with an application. Each edit gets a file of its own, since a module is imported once."""

    def __init__(self, folder):
        self.folder, self._source = folder, APP
        self.edit({})

    def edit(self, replacements):
        """Save the application with some texts replaced."""
        for old, new in replacements.items():
            assert old in self._source
            self._source = self._source.replace(old, new)
        file = self.folder / f"{self.folder.name}_{len([*self.folder.glob('*.py')])}.py"
        file.write_text(self._source)
        self._app = f"{file}:registry"
        (self.folder / "pyproject.toml").write_text(f'[tool.raftoral]\napp = "{self._app}"')

    def node(self):
        """Return a node with the current code."""
        return BlockingNode(
            load_app(self._app), data=self.folder / "data", listen="127.0.0.1:0", groups=1
        )


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """Return a data folder in which the run `live` waits for its signal."""
    project = Project(tmp_path_factory.mktemp("first_release"))
    with project.node() as node:
        node.start("trial", {"name": "ann"}, id="live")
        until(lambda: len(node.history("live").events) == 8)
    return project.folder / "data"


@pytest.fixture
def project(released, tmp_path, monkeypatch):
    """Return a copy of the first release, which is the current folder."""
    shutil.copytree(released, tmp_path / "data")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTORAL_NODE", "data")
    return Project(tmp_path)


def finish(node, run_id, signal="go"):
    """Send a run its signal, and return its result."""
    node.signal(run_id, signal, {})
    return node.wait(run_id, 30).result


@pytest.mark.long
@pytest.mark.parametrize("row", ROWS.values(), ids=ROWS)
def test_an_edit_is_released(row, project, capsys):
    """It is refused without its remedy."""
    ((command, expected),) = blocks_of(PAGE)[0].commands()
    with project.node():
        project.edit(row.edit)
        if row.remedy:
            assert main(command.split()[1:]) == 1
            assert "run live would not continue" in capsys.readouterr().out
            project.edit(row.remedy)
        assert main(command.split()[1:]) == 0
        assert expected in capsys.readouterr().out
    with project.node() as node:
        until(lambda: node.definitions()[-1].share == 100)
        node.start("trial", {"name": "bob"}, id="new")
        assert (finish(node, "live"), finish(node, "new", row.new_signal)) == (row.live, row.new)


@pytest.mark.long
def test_since_rises_when_the_old_runs_have_ended(project):
    """Until then, the check refuses it."""
    project.edit(VERSION_2)
    with project.node() as node:
        until(lambda: node.definitions()[-1].share == 100)
        project.edit({"since=1": "since=2"})
        assert main(["replay-check", "--fetch"]) == 1
        assert finish(node, "live") == "abc"
        assert main(["replay-check", "--fetch"]) == 0


@pytest.mark.long
def test_a_rwf_run_keeps_its_version_until_it_migrates(project):
    """The node does not restart."""
    with project.node() as node:
        node.deploy(RWF.format(1))
        for run_id in ("stays", "moves"):
            node.start("offer", id=run_id)
        (project.folder / "offer.rwf").write_text(RWF.format(2))
        assert main(["deploy", "offer.rwf"]) == 0
        assert finish(node, "stays") == 1
        assert main(["migrate", "offer", "--from", "1", "--to", "2"]) == 0
        assert finish(node, "moves") == 2


LOOP = """workflow loop version {} () {{
  signal go()
  compute long = history_is_long()
  if not long {{
    await go
    await go
  }}
  restart with ()
}}"""


@pytest.mark.long
def test_the_commands_move_loops_there_and_back(project, capsys):
    """A run in the middle of its iteration is listed, and makes the exit code 1."""
    move = ["migrate", "loop", "--from", "1", "--to", "2", "--as-new"]
    with project.node() as node:
        node.deploy(LOOP.format(1))
        for run_id in ("idle", "midway"):
            node.start("loop", id=run_id)
        node.signal("midway", "go", {})
        until(lambda: [node.show(each).events for each in ("idle", "midway")] == [2, 3])
        node.deploy(LOOP.format(2))
        assert [main([*move, "--dry-run"]), main(move), main(["show", "midway"])] == [0, 1, 0]
        printed = capsys.readouterr().out
        for verb in ("would move", "moved"):
            assert f"1 {verb} to loop@2, 1 to move later, 0 refused" in printed
        assert "midway: it moves at its next `HistoryIsLong`" in printed
        assert "the run moves to the version on which new runs start" in printed
        node.signal("midway", "go", {})
        until(lambda: {(each.version, each.events) for each in node.list(name="loop")} == {(2, 2)})
        node.set_version("loop", 1, "active")
        assert (
            main(["bulk", "migrate", "--where", "version == 2", "--to", "1", "--as-new", "--yes"])
            == 0
        )
        assert "2 succeeded, 0 failed" in capsys.readouterr().out
