"""Runs of a real node, with their children, time limits, delays and pauses."""

import runpy
import shutil
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from raftoral import BlockingNode, RaftoralError, UsageError
from raftoral.errors import UnknownRun
from raftoral.registry.apps import load_app
from raftoral_repl import incidents
from raftoral_repl.app import run_script
from raftoral_repl.opening import Cluster, Sources
from raftoral_repl.session import Session
from tests.repl.workbench import edit, opened, typed
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("whole_runs")]

FLEET = Path(__file__).with_name("fleet.py")
LOSSES = {
    "undrain": ('.compensate(note, "undrain")', ""),
    "unpin": ('.compensate(note, "unpin")', ""),
    "skip": ('return Report(wave, "skipped")', "raise"),
    "roll-back": ('return "rolled back"', "raise"),
    "page": ('yield from Compute("page", note, "page")', "pass"),
    "stop": ('return f"stopped by {error.name}"', "raise"),
}


@pytest.fixture
def node(_folder):
    """A node with the fleet's workflows."""
    shutil.copy(FLEET, ".")
    options = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "trust": "user", "groups": 2}
    with BlockingNode(load_app("fleet.py"), data=":memory:", **options) as node:
        yield node
    sys.modules.pop("fleet", None)


@pytest.fixture
def session(node):
    """A session on that node."""
    with closing(Cluster(node.node.url)) as cluster:
        yield Session(Sources(cluster, "fleet.py"))


def start(node, waves, **times):
    """Start the run `r`, and wait until it rests."""

    def rests():
        with suppress(UnknownRun):
            run = node.show("r")
            is_gated = waves == "gated" and not run.delayed and node.show("r/0/first").events > 1
            return run.ended or run.held or run.delayed or is_gated

    node.start_run("rollout", [[{"name": each} for each in waves.split()]], id="r", **times)
    until(rests)


def run_test_on_version_2(*change):
    """Run the recorded test on a later version of both workflows."""
    Path("fleet.py").write_text(FLEET.read_text().replace("version=1", "version=2"))
    if change:
        edit("fleet.py", *change)
    shutil.rmtree("__pycache__", ignore_errors=True)
    sys.modules.pop("fleet", None)
    runpy.run_path("test_it.py")["test_it"]()


INCIDENTS = {
    "handled-in-child": ("offline", {}, None, "skip"),
    "failed-child": ("bricked", {}, None, "undrain unpin roll-back"),
    "failed-sibling": ("offline gated bricked", {}, None, "skip undrain unpin roll-back"),
    "held-child": ("offline good held", {}, None, "skip"),
    "verdict": (
        "held",
        {},
        lambda n: n.resolve("r/0/first", "flash", "fail"),
        "undrain unpin stop",
    ),
    "veto": ("gated", {}, lambda n: n.signal("r/0/first", "go", False), "undrain unpin stop"),
    "cancelled-while-held": ("held", {}, lambda n: n.cancel("r"), "undrain unpin page"),
    "overdue": ("gated", {"cancel_after": "3s"}, lambda _: None, "unpin page undrain"),
    "delayed": (
        "good offline bricked",
        {"delay": "200ms"},
        lambda _: None,
        "undrain unpin roll-back",
    ),
}


@pytest.mark.in_ci("failed-child")
@pytest.mark.parametrize("name", INCIDENTS)
def test_an_incident_guards_later_versions(node, session, name):
    """One command records it, and the test fails without each handler or compensation that it used."""
    waves, times, action, used = INCIDENTS[name]
    start(node, waves, **times)
    if action:
        action(node)
    if name != "held-child":
        until(lambda: all(each.ended for each in node.list()))
    session.open("r")
    assert "mocks these" not in typed(session, 'record-test "it" test_it.py')
    run_test_on_version_2()
    for loss in used.split():
        with pytest.raises((AssertionError, RaftoralError)):
            run_test_on_version_2(*LOSSES[loss])


@pytest.mark.parametrize("waves", ["good good offline", "good good bricked"])
def test_children_beyond_the_limit_get_typed_stubs(node, session, waves, monkeypatch):
    """The REPL prints a notice."""
    monkeypatch.setattr(incidents, "CHILDREN_MAX", 1)
    start(node, waves)
    session.open("r")
    output = typed(session, 'record-test "it" test_it.py')
    assert "the limit is 1 children" in output
    assert "mocks these children: wave" in output
    run_test_on_version_2()


def test_a_limit_compensates_in_the_child(node, session):
    """An export says that it lacks the limit."""
    start(node, "gated", cancel_after="2h")
    session.open("r")
    assert "(+2h) the time limit of 2h cancels the run" in typed(session, "timers")
    assert "undrain" in typed(session, "export r.rhx", "advance 3h")
    assert "undrain" in typed(session, "open r", "cancel")
    assert "whether the run has a time limit" in typed(session, "open r.rhx", "advance 3h")
    for command in ("advance 3h", "cancel"):
        *_, last = run_script(session, ["open r", command])
        assert (last.code, "undrain" in "".join(last.output)) == (0, True)


def test_a_delay_and_a_pause_stop_a_fork(node, session):
    """The pause suspends the limit, which then starts again."""
    start(node, "good", delay="3d", cancel_after="1h")
    assert "delayed until" in typed(session, "open r", "export r.rhx", "advance 1d")
    assert "waits for compute pin" in typed(session, "advance")
    assert "does not say until when" in typed(session, "open r.rhx")
    assert "waits for compute pin" in typed(session, "resume")
    node.pause("r")
    assert "is paused" in typed(session, "open r", "advance 5d")
    assert "is suspended" in typed(session, "timers")
    assert "(+5d1h" in typed(session, "resume", "goto end", "timers")


def test_the_list_marks_a_held_run(node, raftoral):
    """Its status in JSON stays."""
    start(node, "held")
    assert "running (held)" in raftoral(f"list --node {node.node.url}")
    assert "(held)" not in raftoral(f"list --json --node {node.node.url}")


def test_a_refusal_names_the_first_difference(node, session):
    """A test cannot terminate its run."""
    start(node, "gated")
    node.terminate("r")
    until(lambda: all(each.ended for each in node.list()))
    with pytest.raises(
        UsageError, match=r"in the history step `undo/.*drain` of the child 0/first"
    ):
        typed(session, "open r", 'record-test "it"')


def test_an_old_version_is_pinned_only_if_the_newest_differs():
    """A variable may still be called `resume`."""
    text = "workflow w version {} (resume: int) -> int {{ return resume * {} }}\n"
    Path("w.rwf").write_text(text.format(1, 1) + text.format(2, 2))
    session = opened("w.rwf", "new w@1(resume: 0)")
    assert "for w {" in typed(session, 'record-test "it"')
    assert "version 1 {\n  # Pinned" in typed(session, "new w@1(resume: 4)", 'record-test "it"')
    assert typed(session, "resume") == "4"
