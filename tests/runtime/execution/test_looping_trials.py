"""Trials of Python code that really loops, on a node with its threads."""

import pytest

from raftoral import BlockingNode, Checkpoint, ReceiveSignal, Registry, RunConflict, durable
from raftoral.security.keys import create_ring
from tests.waiting import until

pytestmark = pytest.mark.long

LINE = r"computes for .*test_looping_trials.py:\d+"


def _spin():
    count = 1
    while count:
        count += 1


@durable("w")
def sound():
    """Wait for a signal."""
    yield from Checkpoint("status", "new")
    yield from ReceiveSignal("go")


@durable("w", version=2, since=2)
def looping():
    """Loop before the wait."""
    yield from Checkpoint("status", "new")
    _spin()
    yield from ReceiveSignal("go")


@durable("w")
def edited():
    """Diverge, and loop only in the explanation of that."""
    yield from Checkpoint("state", "new")
    yield from ReceiveSignal("go")
    _spin()


@durable("w")
def twice():
    """Wait for two signals."""
    yield from Checkpoint("status", "new")
    yield from ReceiveSignal("go")
    yield from ReceiveSignal("go")


def complete(node, run_id):
    """Take a run of `sound` to its end."""
    node.signal(run_id, "go")
    assert node.wait(run_id).status == "completed"


@pytest.mark.release
def test_a_run_can_leave_code_that_loops_but_not_move_to_it(tmp_path):
    """Each refusal names the line. The runs are encrypted."""
    create_ring(tmp_path / "keys")
    options = {"listen": "127.0.0.1:0", "groups": 1, "encryption": tmp_path / "keys"}
    with BlockingNode(Registry(workflows=[sound, looping]), data=":memory:", **options) as node:
        node.start(sound.at(1), id="r")
        with pytest.raises(RunConflict, match=LINE):
            node.migrate("r", 2)
        node.terminate("r")
        with pytest.raises(RunConflict, match=LINE):
            node.fork("r", 1, version=2)
        with pytest.raises(RunConflict, match=LINE):
            node.retry("r", version=2)
        node.retry("r")
        for run_id in "st":
            node.start(looping, id=run_id)
        node.terminate("t")
        node.retry("t", version=1)
        node.migrate("s", 1)
        for run_id in "rst":
            complete(node, run_id)


def test_an_edit_whose_explanation_loops_only_parks_its_run():
    """The run has the plain divergence as its reason, and continues on the next edit."""
    with BlockingNode(data=":memory:", listen="127.0.0.1:0", groups=1, dev=True) as node:
        node.start(twice, id="r").signal("go")
        until(lambda: node.show("r").events == 3)
        node.deploy(edited)
        assert "state" in node.wait("r", or_parked=True).reason
        node.deploy(twice)
        complete(node, "r")
