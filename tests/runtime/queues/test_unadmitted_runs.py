"""A run that is cancelled before its queue has ever admitted it takes no step."""

import asyncio
from contextlib import closing

import pytest

from raftoral import (
    CallWorkflow,
    Checkpoint,
    Compute,
    ContinueAsNew,
    ForEach,
    Queue,
    Registry,
    Sleep,
    activity,
    durable,
)
from raftoral.codec import pack
from raftoral.machines.commands import Cancel, StartRun
from raftoral.machines.records import runs
from raftoral.registry.python import start_python
from raftoral.replay.interpreter import Replay
from raftoral.replay.rules import CURRENT, RELEASE_0_5
from tests import virtual
from tests.machines.group import Group, R
from tests.runtime.virtual_node import virtual_node

RWF = """
activity dock.free()

workflow berth version 1 () {
  try { sleep 1h } finally { compute dock.free() }
}
"""


@durable
def moor(first: str = "wait"):
    """Start in one of several ways, and free the dock at the end."""
    if first == "return":
        return
    if first == "bug":
        raise KeyError(first)
    try:
        yield from Checkpoint("state", "moored")
        if first == "continue":
            yield from ContinueAsNew("wait")  # raftoral: allow RPY29 because the test is about that
        yield from ForEach("ropes", [1, 2], lambda _: Sleep("1h"))
    finally:
        yield from Compute("free", "dock.free")


@durable
def harbour():
    """Wait for a queued child."""
    yield from CallWorkflow("ship", moor).queue("dock")


def frees_in(story):
    """Play a story with a queue that admits nothing, and return how often the dock was freed."""
    calls = []

    @activity("dock.free")
    async def free() -> None:
        calls.append("free")

    async def main():
        dock = Queue("dock", concurrency=0)
        registry = Registry(workflows=[moor, harbour], activities=[free], queues=[dock])
        async with virtual_node(registry) as node:
            await story(node)
            await asyncio.sleep(1)
            assert [(each.running, each.waiting) for each in await node.queues()] == [(0, 0)]

    virtual.run(main())
    return len(calls)


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["moor", pytest.param("berth", marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("before", "frees"),
    [
        ("", 0),
        ("pause", 0),
        ("pause resume", 0),
        ("cancel retry", 0),
        ("terminate retry", 0),
        ("cancel retry resume", 1),
        ("resume terminate retry", 1),
    ],
)
def test_only_a_run_that_was_admitted_in_some_generation_cleans_up(name, before, frees):
    """In both languages."""

    async def story(node):
        if name == "berth":
            await node.deploy(RWF)
        await node.start_run(name, id="r", queue="dock")
        for action in (*before.split(), "cancel"):
            await asyncio.sleep(0.5)
            await getattr(node, action)("r")
        assert (await node.reaches("r", "cancelled")).error.name == "Cancelled"

    assert frees_in(story) == frees


def test_neither_a_closed_child_nor_its_fork_cleans_up():
    """The child has never left its queue."""

    async def story(node):
        await node.start_run(harbour, id="p")
        await asyncio.sleep(1)
        await node.cancel("p")
        child = await node.reaches("p/0/ship", "cancelled")
        await node.fork(child.id, child.events - 1, new_id="f")
        await node.reaches("f", "cancelled")

    assert frees_in(story) == 0


def cancelled(first="wait", rules=CURRENT, **options):
    """Return a group with a run that was cancelled in its queue."""
    group, given = Group(cluster_format=5), pack({"first": first})
    group.apply(
        StartRun(R, "moor", 1, "m", given, 0, queue="q", priority=5, rules=rules.number, **options)
    )
    assert [group.apply(Cancel(R, "no"))[1] for _ in range(2)] == ["cancelling", "asked"]
    return group


@pytest.mark.parametrize("first", ["wait", "return", "bug", "continue"])
@pytest.mark.parametrize("lockstep", [False, True])
def test_the_history_replays_whatever_the_code_does_first(first, lockstep):
    """Also statement by statement, as in the debugger."""
    group = cancelled(first)
    assert group.kinds() == ["RunStarted", "Paused", "CancelRequested", "RunEnded"]
    with closing(Replay(R, lambda at: start_python(moor, at), lockstep=lockstep)) as replay:
        replay.feed_all(runs.history(group.state, R))
        assert (replay.ended, replay.position) == (True, 4)
        assert not any((replay.uncommitted, replay.waits, replay.bugs, replay.restarting))


@pytest.mark.parametrize("options", [{"rules": RELEASE_0_5}, {"restored": True}])
def test_runs_of_earlier_releases_and_restored_runs_still_clean_up(options):
    """Nothing proves that they were never admitted."""
    assert cancelled(**options).kinds() == ["RunStarted", "Paused", "Resumed", "CancelRequested"]
