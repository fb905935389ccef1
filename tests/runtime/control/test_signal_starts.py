"""Signals with start through a whole node, where they meet versions, queues, waits and limits."""

import asyncio
from contextlib import contextmanager

import pytest

from raftoral import (
    Compute,
    Interceptor,
    InvalidInput,
    LimitExceeded,
    Queue,
    ReceiveSignal,
    Registry,
    RunConflict,
    RunEnded,
    Sleep,
    UnknownDefinition,
    UnknownRun,
    WorkflowFailed,
    activity,
    durable,
    emit,
)
from raftoral.errors import DiskFull
from raftoral.replay import history as h
from raftoral.replay.display.rewording import reword
from raftoral.values.limits import LARGE_BYTES_MAX
from tests import virtual
from tests.runtime.virtual_node import virtual_node


@durable
def take(base: int = 0):
    """Take one item, and return it ten seconds later."""
    item = yield from ReceiveSignal("item", int)
    yield from Sleep("10s")
    if item < 0:
        raise WorkflowFailed("Negative")
    return base + item


@durable
def other(text: str = ""):
    """Take one text."""
    return (yield from ReceiveSignal("item", str))


@activity("say")
async def say(item: int) -> None:
    """Emit an item."""
    emit(item)


@durable
def echo():
    """Emit one item."""
    item = yield from ReceiveSignal("item", int)
    yield from Compute("say", say, item)
    yield from Sleep("1s")


def source(version, field="n"):
    """Return a workflow that takes one item, and returns its version ten seconds later."""
    return f"""
        workflow lang version {version} () -> int {{
          signal item({field}: int)
          await item
          sleep 10s
          return {version}
        }}"""


def on_node(test):
    """Run an async test with a node."""

    def run():
        async def main():
            async with (
                virtual_node(Registry(workflows=[take, other, echo], activities=[say])) as node,
                asyncio.timeout(200),
            ):
                await test(node)

        virtual.run(main())

    run.__doc__ = test.__doc__
    return run


async def results(node, run_id):
    """Wait for a run, and return the result of each generation."""
    view = await node.wait(run_id)
    histories = [await node.history(run_id, generation=n) for n in range(view.generation + 1)]
    return [h.decode(each.events[-1]).value for each in histories]


@pytest.mark.long
@on_node
async def test_a_waiting_caller_gets_the_result_of_the_last_generation(node):
    """A start with the first input still joins the run."""
    run = await node.start(take, 100, id="r")
    result = asyncio.ensure_future(run.result())
    for item in (1, 2, 3):
        await node.signal("r", "item", item, start=take, input=[10], by="ann")
    assert await result == 13
    await node.signal("r", "item", 4, start="take", input=20)
    assert await node.run(take, 100, id="r") == 24
    assert await results(node, "r") == [101, 12, 13, 24]
    assert (await node.show("r")).actions[0].what == "signal_with_start item"


@on_node
async def test_bad_input_starts_nothing(node):
    """Each error names its cause."""
    for kind, words, run_id, name, payload, options in [
        (InvalidInput, "no signal", "r", "itme", 1, {}),
        (InvalidInput, "item", "r", "item", "one", {}),
        (InvalidInput, "base", "r", "item", 1, {"input": ["ten"]}),
        (InvalidInput, "child", "r/0/step", "item", 1, {}),
        (InvalidInput, "priority", "r", "item", 1, {"queue": "q", "priority": 0}),
        (InvalidInput, "must be a string", "r", "item", 1, {"start": True}),
        (InvalidInput, "name its workflow", "r", "item", 1, {"start": None, "input": [1]}),
        (UnknownDefinition, "absent", "r", "item", 1, {"start": "absent"}),
        (UnknownDefinition, "7", "r", "item", 1, {"start": "take", "version": 7}),
        (LimitExceeded, "bytes", "r", "item", "x" * LARGE_BYTES_MAX, {"start": other}),
        (
            LimitExceeded,
            "bytes",
            "r",
            "item",
            1,
            {"start": other, "input": ["x" * LARGE_BYTES_MAX]},
        ),
    ]:
        with pytest.raises(kind, match=words):
            await node.signal(run_id, name, payload, **{"start": take, **options})
        with pytest.raises(UnknownRun):
            await node.show(run_id)
    await node.signal("r", "item", "x" * 262_130, start=other, input=["x" * 262_130])
    with pytest.raises(RunConflict, match="belongs to workflow other"):
        await node.signal("r", "item", 1, start=take)


@pytest.mark.long
@on_node
async def test_a_failed_run_refuses_until_it_is_retried(node):
    """A cancelled one likewise, and `show` lists what it has not received."""
    await node.signal("f", "item", -1, start=take)
    await node.signal("c", "item", 1, start=take)
    await node.signal("c", "item", 2, start=take, id="second")
    await asyncio.sleep(1)
    await node.cancel("c")
    for run_id in "fc":
        await node.wait(run_id)
        with pytest.raises(RunEnded, match="retry the run or delete it") as raised:
            await node.signal(run_id, "item", 3, start=take)
        assert reword(f"RunEnded: {raised.value}") == (
            f"RunEnded: run {run_id} has ended as {(await node.show(run_id)).status}, so it refused the signal. "
            "Retry that run, then send the signal again. Deleting that run also frees its id, but loses its state"
        )
    assert (await node.show("c")).unread == ["signal item (second)"]
    await node.retry("c")
    assert (await results(node, "c"))[1:] == [1, 2]


@pytest.mark.long
@on_node
async def test_the_next_generation_gets_the_version_of_a_new_run(node):
    """That is decided when it starts, unless the signal names a version."""
    await node.deploy(source(1))
    for run_id, version in ("free", None), ("pinned", 1):
        for _ in range(2):
            await node.signal(run_id, "item", {"n": 1}, start="lang", version=version)
    await node.deploy(source(2))
    assert (await results(node, "free"), await results(node, "pinned")) == ([1, 2], [1, 1])
    for _ in range(2):
        await node.signal("pinned", "item", {"n": 1}, start="lang")
    await node.set_version("lang", 2, "retiring")
    assert await results(node, "pinned") == [1, 1, 2, 1]


@pytest.mark.long
@on_node
async def test_a_canary_gets_the_same_ids_in_each_generation(node):
    """They are those of plain starts."""
    await node.deploy(source(1))
    await node.deploy(source(2), percent=50)
    for run_id in "abcdef" * 2:
        await node.signal(run_id, "item", {"n": 1}, start="lang")
    assert {tuple(await results(node, run_id)) for run_id in "abcdef"} == {(1, 1), (2, 2)}


@on_node
async def test_a_version_that_is_removed_before_its_generation_starts(node):
    """If the signal names it, the run parks with its signal, and a migration frees it."""
    await node.deploy(source(1))
    await node.signal("r", "item", {"n": 1}, start="lang")
    await node.deploy(source(2))
    await node.signal("r", "item", {"n": 2}, start="lang", version=2)
    for state in ("retiring", "removed"):
        await node.set_version("lang", 2, state)
    assert "lang version 2 is not deployed" in (await node.reaches("r", "parked", 30)).reason
    await node.migrate("r", 1)
    assert await results(node, "r") == [1, 1]


@pytest.mark.long
@on_node
async def test_a_payload_is_validated_for_the_version_that_gets_it(node):
    """That is the live run's, and otherwise the one that starts."""
    await node.deploy(source(1))
    await node.signal("r", "item", {"n": 1}, start="lang")
    await node.deploy(source(2, "m"))
    with pytest.raises(InvalidInput):
        await node.signal("r", "item", {"m": 1}, start="lang")
    await node.wait("r")
    with pytest.raises(InvalidInput):
        await node.signal("r", "item", {"n": 1}, start="lang")
    await node.signal("r", "item", {"m": 1}, start="lang")
    assert await results(node, "r") == [1, 2]


@pytest.mark.long
@on_node
async def test_generations_take_turns_in_a_queue(node):
    """A run with many signals does not keep its permit."""
    queue = Queue("one", concurrency=1)
    for run_id in "aab":
        await node.signal(run_id, "item", 1, start=take, queue=queue)
    a, b = await node.wait("a"), await node.wait("b")
    assert [round((each.ended_at - a.started_at) / 10_000) for each in (b, a)] == [2, 3]
    await asyncio.sleep(1)
    assert [(each.running, each.waiting) for each in await node.queues()] == [(0, 0)]


@pytest.mark.long
@on_node
async def test_a_paused_run_keeps_its_signals(node):
    """It receives them after `resume`."""
    await node.signal("r", "item", 1, start=take)
    await node.pause("r")
    await node.signal("r", "item", 2, start=take)
    assert (await node.wait("r", 60)).status == "paused"
    await node.resume("r")
    assert await results(node, "r") == [1, 2]


@on_node
async def test_it_needs_room(node):
    """Nothing is started otherwise."""

    def refuse(_group):
        raise DiskFull("the disk is full")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.engine.services.routing, "check_room", refuse)
        with pytest.raises(DiskFull):
            await node.signal("r", "item", 1, start=take)
    assert await node.list() == []


@on_node
async def test_interceptors_see_the_start_and_the_signal(node):
    """One that forbids starts is not bypassed."""
    seen = []

    class Noting(Interceptor):
        @contextmanager
        def send(self, message):
            seen.append(message[:3])
            yield

    node._interceptors = lambda: [Noting()]
    await node.signal("r", "item", 1, start=take)
    assert seen == [("start", "r", "take"), ("signal", "r", "item")]


@on_node
async def test_a_stream_continues_over_restarts(node):
    """A reader outlasts a restart at the run's end, and can resume after a later one."""
    for item in (1, 2):
        await node.signal("r", "item", item, start=echo)
    items = [each async for each in node.stream("r")]
    await node.signal("r", "item", 3, start=echo)
    items += [each async for each in node.stream("r", after=items[-1].id)]
    assert [(each.value, each.missed) for each in items] == [(1, 0), (2, 0), (3, 0)]
    assert len({each.source for each in items}) == 3


@pytest.mark.long
@on_node
async def test_a_deleted_run_starts_anew(node):
    """That also frees a failed one. Its unread signals and its ids are deleted with it."""
    await node.signal("r", "item", 1, start=take, id="first")
    await node.signal("r", "item", -1, start=take)
    await node.signal("r", "item", 2, start=take)
    assert (await node.wait("r")).status == "failed"
    await node.delete("r")
    await node.signal("r", "item", 3, start=take, id="first")
    view = await node.wait("r")
    assert (view.generation, view.result, view.unread) == (2, 3, [])
