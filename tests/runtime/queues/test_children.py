"""Children that wait in a queue, and the children that a pause leaves running."""

import asyncio
import re
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    ContinueAsNew,
    Flow,
    ForEach,
    Queue,
    Race,
    ReceiveSignal,
    Registry,
    StartWorkflow,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.errors import UsageError
from raftoral.machines import send_queue
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

STARTED = []
ONE = Queue("one", concurrency=1)


@activity("note", raises="Chosen")
async def note(name: str) -> None:
    """Note that a child has started. Fail without a name."""
    if not name:
        raise WorkflowFailed("Chosen")
    STARTED.append(name)


@durable
def part(name: str) -> Flow[str]:
    """Hold the permit until a signal says how to continue."""
    yield from Compute("note", note, name)
    how = yield from ReceiveSignal("go", str)
    if how == "fail":
        yield from Compute("fail", note, "")
    if how == "again":
        return (yield from ContinueAsNew(f"{name}+"))
    return name


@durable("part", version=2, since=2)
def part_2(name: str) -> Flow[str]:
    """Complete at once."""
    yield from Compute("note", note, name)
    return "second"


def call(name):
    """Return the call of a child in the queue."""
    return CallWorkflow(name, part.at(1), name).queue(ONE, key=name[0])


@durable
def whole(how: str) -> Flow[object]:
    """Start children in one of several ways."""
    if how == "both":
        return (yield from ForEach("each", ["a", "b"], call, by=str))
    if how == "one":
        return (yield from ForEach("each", ["a"], call, by=str))
    if how == "race":
        won = yield from Race("race", call("a").best_effort(), ReceiveSignal("stop", str))
        yield from ReceiveSignal("end", str)
        return won.value
    if how == "nested":
        return (yield from CallWorkflow("inner", "whole", "both"))
    for name, priority in ("a", 5), ("b", 9), ("c", 1):
        yield from (
            StartWorkflow(name, part.at(1), name).queue(ONE, priority=priority).on_close("abandon")
        )
    if how == "stays":
        yield from CallWorkflow("free", part.at(1), "free")
    return None


A, B = "p/0/each[a]/a", "p/0/each[b]/b"


@asynccontextmanager
async def started(how, *, closed=False, **options):
    """Yield a node with the run ``p``, whose children have been requested."""
    STARTED.clear()
    registry = Registry(workflows=[part, part_2, whole], activities=[note], queues=[ONE] * closed)
    async with virtual_node(registry) as node:
        if closed:
            await node.set_queue("one", concurrency=0)
        await node.start_run(whole, [how], id="p", **options)
        await asyncio.sleep(1)
        yield node


async def counts(node):
    """Return the running and the waiting runs of the queue, once messages have been delivered."""
    await asyncio.sleep(1)
    (queue,) = await node.queues()
    return queue.running, queue.waiting


@pytest.mark.warns("has no effect in queue")
@pytest.mark.long
@run
async def test_children_wait_for_a_permit_and_keep_it_through_their_generations():
    """The `Queue` in the parent's code declares the limits."""
    async with started("both") as node:
        assert (await counts(node), STARTED) == ((1, 1), ["a"])
        assert (await node.show(B)).queue == "one"
        await node.signal(A, "go", "again")
        assert (await counts(node), STARTED) == ((1, 1), ["a", "a+"])
        await node.signal(A, "go", "")
        await node.signal(B, "go", "")
        assert (await node.reaches("p", "completed")).result == ["a+", "b"]
        assert await counts(node) == (0, 0)


@pytest.mark.long
@run
async def test_detached_children_start_by_priority_after_their_parent_has_ended():
    """They may use their parent's queue, because it does not wait for them."""
    async with started("detached", queue=ONE) as node:
        for name in "abc":
            await node.signal(f"p/0/{name}", "go", "")
        assert (await counts(node), STARTED) == ((0, 0), ["a", "c", "b"])


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["both", "nested"])
@run
async def test_a_child_cannot_wait_for_the_permit_of_a_run_that_waits_for_it(how):
    """The call fails, and names the run."""
    async with started(how, queue=ONE) as node:
        error = (await node.reaches("p", "failed")).error
        assert error.name == "UsageError"
        assert "cannot wait in queue one: run p keeps a permit" in error.message
        assert (await counts(node), STARTED) == ((0, 0), [])


@pytest.mark.warns("has no effect in queue")
@pytest.mark.long
@pytest.mark.parametrize("end", ["cancel", "terminate"])
@run
async def test_children_leave_the_queue_with_their_parent(end):
    """No child runs a step without its permit."""
    async with started("both", closed=True) as node:
        await getattr(node, end)("p")
        assert await counts(node) == (0, 0)
        assert (await node.show(A)).status == "cancelled"
        with pytest.raises(UsageError, match="never goes back past work"):
            await node.retry("p")
        await node.set_queue("one", concurrency=1)
        assert (await counts(node), STARTED) == ((0, 0), [])


@pytest.mark.warns("has no effect in queue")
@pytest.mark.long
@run
async def test_a_failed_child_waits_again_when_its_parent_is_retried():
    """Its permit was returned meanwhile."""
    async with started("one") as node:
        await node.signal(A, "go", "fail")
        assert await counts(node) == (0, 0)
        await node.set_queue("one", concurrency=0)
        await node.retry("p")
        assert await counts(node) == (0, 1)


@pytest.mark.warns("has no effect in queue")
@run
async def test_the_child_of_a_losing_branch_leaves_the_queue():
    """It never starts."""
    async with started("race", closed=True) as node:
        assert await counts(node) == (0, 1)
        await node.signal("p", "stop", "")
        assert (await counts(node), STARTED) == ((0, 0), [])
        assert (await node.show("p")).status == "running"


@pytest.mark.long
@pytest.mark.warns("has no effect in queue")
@run
async def test_a_waiting_child_can_be_migrated_paused_and_resumed():
    """It starts on the new version, with a permit."""
    async with started("both", closed=True) as node:
        await node.migrate(A, 2)
        await node.pause(B)
        assert await counts(node) == (0, 1)
        await node.set_queue("one", concurrency=1)
        assert (await node.reaches(A, "completed")).result == "second"
        await node.resume(B)
        assert (await counts(node), STARTED) == ((1, 0), ["a", "b"])


@pytest.mark.warns("has no effect in queue")
@run
async def test_a_send_queue_that_is_full_of_queued_children_drains(monkeypatch):
    """Each start adds a request for a permit to that same send queue."""
    monkeypatch.setattr(send_queue, "SEND_QUEUE_MAX", 2)
    async with started("both") as node:
        assert await counts(node) == (1, 1)


@pytest.mark.warns("has no effect in queue")
@run
async def test_a_version_may_give_the_children_of_live_runs_another_queue():
    """Those that were requested keep theirs."""
    async with virtual_node(Registry(workflows=[part], activities=[note], queues=[ONE])) as node:
        await node.deploy(RWF)
        await node.start_run("batch", ["ann"], id="p")
        assert await counts(node) == (1, 1)
        await node.deploy(
            re.sub(r' limit "one"( by \S+)?', "", RWF.replace("batch version 1", "batch version 2"))
        )
        await node.migrate("p", 2)
        assert await counts(node) == (1, 1)
        for child in await node.list(name="part"):
            await node.signal(child.id, "go", "")
        await asyncio.sleep(1)
        assert (await counts(node), (await node.show("p/0/c")).status) == ((0, 0), "running")


@run
async def test_pause_returns_the_children_that_keep_running():
    """Awaited, detached and waiting ones, but none that has ended or is paused."""
    async with started("stays") as node:
        a, b, c, free = (f"p/0/{name}" for name in ("a", "b", "c", "free"))
        assert await node.pause("p", request="once") == [a, b, c, free]
        await node.terminate(b)
        assert await node.pause(c) == []
        await node.signal(free, "go", "")
        await node.reaches(free, "completed")
        assert await node.pause("p", request="once") == [a]


RWF = """
workflow part version 1 (name: string) -> string
workflow batch version 1 (customer: string) -> string {
  start a = part(name: "a") close terminate limit "one" by customer
  try {
    call b = part(name: "b") limit "one" by "{customer}/b" timeout 1m best_effort
  } catch Timeout {
    log "late"
  }
  call c = part(name: "c") limit "one"
  return c
}
"""


@pytest.mark.warns("has no effect in queue")
@pytest.mark.long
@run
async def test_the_language_queues_children_and_a_timeout_includes_their_wait():
    """The late child leaves the queue without starting."""
    STARTED.clear()
    async with virtual_node(Registry(workflows=[part], activities=[note], queues=[ONE])) as node:
        await node.deploy(RWF)
        await node.start_run("batch", ["ann"], id="p")
        assert await counts(node) == (1, 1)
        await asyncio.sleep(61)
        for child in "ac":
            await node.signal(f"p/0/{child}", "go", "")
        assert (await node.reaches("p", "completed")).result == "c"
        assert STARTED == ["a", "c"]


@pytest.mark.parametrize(
    ("queue", "options", "message"),
    [
        ("a/b", {}, "a queue"),
        ("q", {"key": 1.5}, "the key of a queue"),
        ("q", {"priority": 0}, "a priority is from 1"),
    ],
)
def test_a_bad_place_is_refused_where_it_is_written(queue, options, message):
    """As for a step."""
    for effect in CallWorkflow, StartWorkflow:
        with pytest.raises(UsageError, match=message):
            effect("child", "part").queue(queue, **options)
