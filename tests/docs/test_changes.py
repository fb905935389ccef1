"""Each row of docs/ship/changes.md, on a real node with a live run."""

import re
import shutil
from typing import NamedTuple

import pytest

from raftoral import BlockingNode
from raftoral.cli import main
from raftoral.registry.apps import load_app
from tests.docs.check import ROOT, blocks_of
from tests.waiting import until

PAGE = ROOT / "docs/ship/changes.md"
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
RWF = "workflow offer version {0} () -> int {{\n signal go()\n await go\n return {0}\n}}"
RWF_ROW = "a `.rwf` workflow"


class Row(NamedTuple):
    """An edit and its remedy, as replacements; and then the results of the live run and of a new one."""

    edit: dict
    remedy: dict
    live: str
    new: str
    new_signal: str = "go"


VERSION_2 = {"version=1": "version=2"}
SECOND = 'sent += yield from mail("second", "b")'
EXTRA = 'sent += yield from mail("extra", "x")'
SIGN = 'text += yield from Compute(f"sign-{step}", send, "!")'
ROWS = {
    "an activity's body": Row({"return text": "return text.upper()"}, {}, "abC", "ABC"),
    "a retry policy or a timeout": Row({"retry(2)": "retry(8)", "14d": "7d"}, {}, "abc", "abc"),
    "a timeout or a deadline, by adding or removing one": Row(
        {'.timeout("14d")': ""}, {}, "abc", "abc"
    ),
    "the `limit` of a `ForEach`": Row({"limit=2": "limit=1"}, {}, "abc", "abc"),
    "a log line": Row({SECOND: f'yield from Log("hi"); {SECOND}'}, {}, "abc", "abc"),
    "the name of a helper or a variable": Row({"mail": "post", "sent": "texts"}, {}, "abc", "abc"),
    "the name of an activity's function": Row(
        {"send": "post"}, {"@activity\n": '@activity("send")\n'}, "abc", "abc"
    ),
    "the name of a step or a scope": Row(
        {'"second"': '"next"'},
        {**VERSION_2, '"next"': '"second" if run_version() < 2 else "next"'},
        "abc",
        "abc",
    ),
    "the name of a signal or an update": Row(
        {'"go"': '"proceed"'},
        {**VERSION_2, '"proceed"': '"go" if run_version() < 2 else "proceed"'},
        "abc",
        "abc",
        "proceed",
    ),
    "the name of a workflow's function": Row(
        {"def trial": "def probation", "[trial]": "[probation]"}, {}, "abc", "abc"
    ),
    "the arguments of a step": Row(
        {"send, text)": "send, text * 2)"},
        {".retry(2)": ".retry(2).allow_changed_arguments()"},
        "abcc",
        "aabbcc",
    ),
    "the steps, by adding one": Row(
        {SECOND: f"{EXTRA}\n    {SECOND}"},
        {**VERSION_2, EXTRA: f"if run_version() >= 2: {EXTRA}"},
        "abc",
        "axbc",
    ),
    "the steps, by removing one": Row(
        {SECOND: "pass"}, {**VERSION_2, "pass": f"if run_version() < 2: {SECOND}"}, "abc", "ac"
    ),
    "the steps of a helper that versions share": Row(
        {"return (yield": f"{SIGN}\n    return (yield"},
        {**VERSION_2, SIGN: f"if run_version() >= 2: {SIGN}"},
        "abc",
        "a!b!c!",
    ),
    "the parameters": Row(
        {": Customer": ": Customer, end: str", '"c"': "end"},
        {**VERSION_2, "end: str": 'end: str = "z"'},
        "abz",
        "abz",
    ),
    "a model, by adding a field": Row(
        {"name: str": "name: str; end: str", '"c"': "customer.end"},
        {"end: str": 'end: str = "z"'},
        "abz",
        "abz",
    ),
    "the name of a model's field": Row(
        {"name: str": "title: str"},
        {"title: str": 'title: str; __stored_names__ = {"title": "name"}'},
        "abc",
        "abc",
    ),
}
SINCE_ROW = "`since`, to delete an old path"


def first_table(text):
    """Return the rows of the first table in a text."""
    return text.partition("| --- |\n")[2].partition("\n\n")[0]


def table_of_changes():
    """Return the rows of the guide's table, and those that continue it in the reference."""
    rarer = (ROOT / "docs/reference/editing.md").read_text().partition("## Rarer edits")[2]
    return f"{first_table(PAGE.read_text())}\n{first_table(rarer)}"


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
