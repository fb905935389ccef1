from __future__ import annotations

from raftoral import Checkpoint, Compute, Flow, Log, Workflow, durable
from raftoral.ids import Millis
from raftoral.registry.python import start_python
from raftoral.replay.calls.packing import call_bytes
from raftoral.replay.history import (
    ActivityEnded,
    CellSet,
    Event,
    Logged,
    RunEnded,
    RunStarted,
    encode,
)
from raftoral.replay.interpreter import Body, Replay
from raftoral.replay.waits import ComputeWait

BEGAN = Millis(1_000)


@durable
def count(upto: int) -> Flow[int]:
    """Work through a list that it changes in place."""
    left = list(range(upto))
    total = yield from Checkpoint("total", 0)
    while left:
        left.pop()
        yield from total.set(total.get() + 1)
    yield from Log("half")
    return (yield from Compute("add", "add", total.get()))


def _start(one: Workflow[..., object]) -> object:
    def start(started: RunStarted) -> Body:
        return start_python(one, started)

    return start


def _call() -> bytes:
    return call_bytes(Compute("add", "add", 2))


EVENTS: list[Event] = [
    RunStarted("count", 1, "", {"upto": 2}, BEGAN, "", 0),
    CellSet("total", 0),
    CellSet("total", 1),
    CellSet("total", 2),
    Logged("log#0", "half"),
    ActivityEnded("add", _call(), True, 7, 1),
    RunEnded("completed", 7),
]


def test_lockstep_asks_for_the_same_events_as_a_node() -> None:
    """The debugger's replay yields what the node's replay yields, one event at a time."""
    ahead = Replay("r", _start(count))  # type: ignore[arg-type]
    step = Replay("r", _start(count), lockstep=True)  # type: ignore[arg-type]
    for event in EVENTS:
        ahead.feed(encode(event))
        step.feed(encode(event))
        assert list(step.uncommitted) == list(ahead.uncommitted)[:1]
        if not step.uncommitted:
            assert isinstance(step.waiting, ComputeWait) or step.ended
    assert step.ended
    assert ahead.ended


def test_code_that_runs_ahead_sees_the_checkpoint_that_it_stood_at() -> None:
    """Something arrives between a checkpoint and its record; the code goes on with the new value, as on a node."""
    step = Replay("r", _start(count), lockstep=True)  # type: ignore[arg-type]
    step.feed_all(map(encode, EVENTS[:2]))
    step.run_ahead()
    assert step.uncommitted == [encode(event) for event in EVENTS[2:5]]
