"""Runs and reports after the nodes have returned to the previous release."""

from types import SimpleNamespace

import pytest

from raftoral import DefinitionRefused
from raftoral.cli.deploy.report import canary_hints
from raftoral.codec import pack
from raftoral.interface.canary_views import skipped_versions
from raftoral.interface.explanations import cause_line
from raftoral.interface.views import DefinitionView
from raftoral.registry.python import packed_input, python_input
from raftoral.replay.display.notation import PythonNotation
from raftoral.replay.rules import CURRENT
from tests.runtime.definitions.releases import Project

WAIT = "yield from ReceiveSignal('go')\n"
FIRST = WAIT + "return guest", "version=1, since=1", "guest: str"
SECOND = (
    WAIT + "yield from ContinueAsNew(guest, pets)",
    "version=2, since=1",
    "guest: str, pets: int = 0, wishes: tuple[str, ...] = ()",
)
PARENT = """
@durable
def parent():
    return (yield from CallWorkflow("stay", flow, "ada"))
"""


@pytest.fixture
def app(tmp_path):
    """A project on one node."""
    return Project(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("encrypted", [False, pytest.param(True, marks=pytest.mark.long)])
def test_defaults_of_new_parameters_park_no_run(tmp_path, encrypted):
    """However the run got its input."""
    app = Project(tmp_path, encrypted=encrypted)

    @app.play
    async def _():
        first = await app.release(*FIRST, PARENT)
        await app.start("flow", "ada", id="continued")
        await app.release(*SECOND, PARENT)
        await app.go("continued")
        await app.start("flow", "ada", id="migrated")
        await app.node.migrate("migrated", 1)
        await app.node.set_version("flow", 1, "active")
        inputs = {"omitted": ["ada"], "passed": ["ada", 0, []], "large": ["a" * 9000, 0]}
        for run, given in {**inputs, "other": ["ada", 1]}.items():
            await app.start("flow", *given, id=run)
        await app.node.start_run("flow", {"guest": "ada", "pets": 0}, id="omitted")
        await app.start("parent")
        await app.release(first)
        for run in (*inputs, "continued", "migrated", "r/0/stay"):
            assert (await app.go(run)).status == "completed", run
        assert (await app.go("other")).status == "parked"


@pytest.mark.long
def test_a_later_release_changes_no_stored_default(app):
    """Neither by renaming the parameter, nor by giving it another default."""

    @app.play
    async def _():
        await app.release(*SECOND)
        await app.start("flow", "ada")
        with pytest.raises(DefinitionRefused, match="run r would not continue"):
            await app.release(WAIT, "version=3, since=1", "guest, dogs=1, wishes=()")
        await app.release(WAIT + "return pets", "version=3, since=1", "guest, pets=1, wishes=()")
        assert (await app.go()).result == 0


@pytest.mark.parametrize("given", [["ada"], ["ada", 0], ["ada", 1]])
def test_the_fast_path_records_the_same_defaults(app, given):
    """Byte for byte. A history does not show that record."""
    flow = app.write(*SECOND[:2], "guest: str, pets: int = 0, cots: int = 1").flow

    @app.play
    async def _():
        assert PythonNotation().value(python_input(flow, given), "input").startswith("(cots=1, ")
        assert packed_input(flow, given, pack(given), CURRENT, None) == pack(
            python_input(flow, given)
        )


def test_shares_and_causes_describe_what_happens(app):
    """The abandoned version has no share, and runs that park for one reason are one cause."""

    @app.play
    async def _():
        first = await app.release(*FIRST)
        second = await app.release(*SECOND)
        for run in ("a", "bb", "c" * 90):
            await app.start(second.flow.at(1), "ada", 1, id=run)
        assert not [*skipped_versions(await app.node.definitions())]
        await app.release(first)
        views = await app.node.definitions()
        assert [each.share for each in views] == [100, 0]
        assert (await app.start("flow", "ada")).version == 1
        [line] = skipped_versions(views)
        assert line.endswith("raftoral versions retire flow@2")
        [cause] = (each for each in (await app.node.attention()).causes if each.kind == "parked")
        assert cause.runs == 3
        assert cause_line(cause).startswith("Parked: its input cannot be read")
        assert "\n" not in cause_line(cause)
        await app.node.set_version("flow", 2, "retiring")
        await app.release(second)
        assert [each.share for each in await app.node.definitions()] == [100, 0]


@pytest.mark.parametrize("state", ["active", "draft"])
@pytest.mark.parametrize(
    ("percent", "rest"),
    [(20, "and version 1"), (50, "version 2 takes 30 %, and version 1"), (100, "and version 2")],
)
def test_deploy_prints_the_shares_that_will_result(state, percent, rest):
    """The new function also brings the code of version 2."""
    views = [
        DefinitionView("flow", version, "python", "", version == 3, *standing)
        for version, standing in enumerate([("active", 100), (state, percent), ("draft", 20)], 1)
    ]
    http, function = SimpleNamespace(definitions=lambda: views), SimpleNamespace(since=1, version=3)
    [line] = canary_hints(http, views[2:], {"flow": [function]})
    assert f"flow@3 takes 20 % of the new runs, {rest} the rest." in line
