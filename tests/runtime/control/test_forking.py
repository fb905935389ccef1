"""Retries of forks that copied a child, and forks onto other code, on one node in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Registry,
    RunConflict,
    Saga,
    Sleep,
    StartWorkflow,
    UsageError,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.errors import UnknownDefinition, UnknownRun
from raftoral.replay.history import AttemptClaimed, AttemptFailed
from raftoral.runtime.control.retry.fork_refusals import explain_copied_doubt
from raftoral.runtime.control.retry.fork_versions import ForkVersions
from tests.runtime.executors import run
from tests.runtime.virtual_node import compiled, virtual_node


@durable
def child():
    """Fail in a way that a retry of this run cannot correct."""
    yield from Sleep("2s")
    raise WorkflowFailed("No")


@durable
def parent():
    """Start one child, and wait for another."""
    yield from StartWorkflow("aside", child)
    yield from CallWorkflow("work", child)


async def fork_at_end(node, source, new_id, status):
    """Fork a run just before its end, and wait until the fork has ended in the same way."""
    view = await node.reaches(source, status)
    await node.fork(source, view.events - 1, new_id=new_id)
    return await node.reaches(new_id, status)


@pytest.mark.long
@run
async def test_a_retried_fork_starts_a_child_of_its_own():
    """So does a fork of a fork. The source's children stay as they are, and the detached one is not repeated."""
    async with virtual_node(Registry(workflows=[parent, child])) as node:
        await node.start("parent", id="r")
        await asyncio.sleep(1)
        await fork_at_end(node, "r", "f", "failed")
        await fork_at_end(node, "f", "g", "failed")
        await asyncio.sleep(5)
        before = [await node.history(f"r/0/{path}") for path in ("aside", "work")]
        for generation, fork in enumerate("fg", 1):
            assert (await node.show(fork)).retry_refusal == ""
            await node.retry(fork)
            view = await node.reaches(fork, "failed")
            assert f"its child {fork}/{generation}/work would fail again" in view.retry_refusal
            with pytest.raises(UnknownRun):
                await node.show(f"{fork}/{generation}/aside")
        assert [await node.history(f"r/0/{path}") for path in ("aside", "work")] == before


def source(version, step):
    """Return a version of the workflow ``nap``, with one step."""
    return f"workflow nap version {version} () -> int {{\n{step}\nreturn 1\n}}\n"


@asynccontextmanager
async def completed():
    """Yield a node on which run ``r`` has completed on version 1. Version 2 drops its step, and 3 does not."""
    async with virtual_node(Registry()) as node:
        await node.deploy(source(1, "sleep 1s"))
        await node.start("nap", id="r")
        await node.reaches("r", "completed")
        await node.deploy(source(2, "let other = 1"))
        await node.deploy(source(3, "sleep 1s"))
        yield node


@pytest.mark.long
@run
async def test_a_fork_must_replay_on_its_code():
    """Another version and an amendment are checked. A repeated request still joins its fork."""
    async with completed() as node:
        with pytest.raises(RunConflict, match=r"onto nap version 2 at position 3: ."):
            await node.fork("r", 3, new_id="f", version=2)
        for new_id, position, version in ("f", 1, 2), ("g", 3, 3), ("h", 3, 1):
            await node.fork("r", position, new_id=new_id, version=version)
            assert (await node.reaches(new_id, "completed")).version == version
        with pytest.raises(UsageError, match="stop before its end"):
            await node.fork("r", 4, version=2)
        old = await node.definition("nap", 1)
        await node.amend(*compiled(source(1, "let other = 1")), old.meaning_hash)
        with pytest.raises(RunConflict, match="onto nap version 1"):
            await node.fork("r", 3, new_id="i")
        assert (await node.fork("r", 3, new_id="h")).id == "h"


@run
async def test_a_fork_onto_code_that_no_node_has_is_refused(monkeypatch):
    """It could not be checked."""

    async def lacks_code(*_arguments):
        raise UnknownDefinition("no node has it")

    monkeypatch.setattr(ForkVersions, "_check_here", lacks_code)
    async with completed() as node:
        with pytest.raises(RunConflict, match="no node has it"):
            await node.fork("r", 3, version=3)


IN_DOUBT = ["TimeoutError", "", {"outcome": "unknown"}]
NOT_DONE = ["Declined", "", {}]
undone = []


@activity(idempotent=True)
async def book(what: str) -> None:
    """Record a release."""
    if what == "release":
        undone.append(current_attempt().run_id)


def booking():
    """Keep a saga open for ten minutes."""
    yield from Compute("book", book, "book").compensate(book, "release")
    yield from Sleep("10m")


@durable
def trip():
    """Stay live after the saga."""
    yield from Saga(booking())
    yield from Sleep("1d")


@run
async def test_a_fork_shares_no_open_saga_with_a_live_source():
    """With ``replace`` it takes the saga over, and only then is the source terminated."""
    undone.clear()
    async with virtual_node(Registry.of(trip, book)) as node:
        await node.start("trip", id="r")
        await node.start("trip", id="taken")
        await asyncio.sleep(1)
        end = (await node.show("r")).events
        with pytest.raises(UsageError, match=r"can still compensate `book`.*--replace.*--at 1"):
            await node.fork("r", end, new_id="f")
        with pytest.raises(RunConflict):
            await node.fork("r", end, new_id="taken", replace=True)
        assert (await node.show("r")).status == "running"
        for _ in range(2):
            await node.fork("r", end, new_id="f", replace=True)
        assert (await node.show("r")).status == "terminated"
        await node.cancel("f")
        await node.reaches("f", "cancelled")
        assert undone == ["f"]
        await asyncio.sleep(700)
        await node.fork("taken", (await node.show("taken")).events, new_id="after-the-saga")


@durable
def tour():
    """Wait for a trip."""
    yield from CallWorkflow("trip", trip)


def keyed_booking(room: str):
    """Keep a saga open on a step with an explicit key."""
    yield from Compute("book", book, "book").idempotency_key(room).compensate(book, "release")
    yield from Sleep("1d")


@durable
def keyed_trip(room: str):
    """Book once, whichever run asks."""
    yield from Saga(keyed_booking(room))


@run
async def test_a_fork_replaces_its_source_only_with_all_its_duties():
    """Those are its compensations, also if the fork exists already, and its result for a parent."""
    async with virtual_node(Registry.of(tour, trip, book)) as node:
        await node.start("tour", id="p")
        await asyncio.sleep(1)
        (child,) = [each for each in await node.list() if each.parent]
        with pytest.raises(UsageError, match="p waits for its run"):
            await node.fork(child.id, child.events, replace=True)
        with pytest.raises(UsageError, match=r"same work\. `raftoral fork"):
            await node.fork(child.id, child.events)
        await node.start("trip", id="r")
        await asyncio.sleep(1)
        for _ in range(2):
            with pytest.raises(UsageError, match="`book`, which the fork would not copy"):
                await node.fork("r", 1, new_id="f", replace=True)
            await node.fork("r", 1, new_id="f")
        assert {each.status for each in await node.list()} == {"running"}


@run
async def test_a_replaced_run_has_no_second_successor():
    """Each would compensate the same booking."""
    async with virtual_node(Registry.of(trip, book)) as node:
        await node.start("trip", id="r")
        await asyncio.sleep(1)
        await node.fork("r", 2, new_id="f", replace=True)
        for replace in True, False:
            with pytest.raises(UsageError, match="replaced by its fork f"):
                await node.fork("r", 2, replace=replace)
        with pytest.raises(UsageError, match="replaced by its fork f"):
            await node.retry("r")
        with pytest.raises(UsageError, match="replaced by its fork f"):
            await node.start("trip", id="r", policy="retry_failed")
        await node.fork("f", 2, replace=True)


@run
async def test_a_fork_does_not_replace_the_run_that_a_schedule_waits_for():
    """The schedule would start its next run beside the fork."""
    async with virtual_node(Registry.of(trip, book)) as node:
        await node.put_schedule("s", trip, when="every 1m")
        await asyncio.sleep(70)
        (first,) = await node.list()
        with pytest.raises(UsageError, match="s waits for its run"):
            await node.fork(first.id, first.events, replace=True)
        await node.put_schedule("s", trip, when="every 1m", overlap="allow")
        await node.fork(first.id, first.events, replace=True)


@run
async def test_no_fork_shares_an_explicit_key_that_its_source_can_compensate():
    """Both ways on work."""
    async with virtual_node(Registry.of(keyed_trip, book)) as node:
        await node.start("keyed_trip", "12", id="r")
        await asyncio.sleep(1)
        for position in 1, 2:
            with pytest.raises(UsageError, match="explicit idempotency key"):
                await node.fork("r", position)
        await node.fork("r", 2, new_id="f", replace=True)
        await node.cancel("f")
        await node.reaches("f", "cancelled")
        await node.fork("f", 1)


@pytest.mark.parametrize(
    "attempts",
    [
        [AttemptClaimed("pay", 1)],
        [AttemptFailed("pay", 1, NOT_DONE, 0, lost=1)],
        [AttemptFailed("pay", 1, IN_DOUBT, 0), AttemptFailed("pay", 2, NOT_DONE, 0)],
    ],
)
def test_a_fork_copies_no_attempt_that_may_have_worked(attempts):
    """A later attempt that did nothing does not remove the doubt."""
    assert "fork at position 0" in explain_copied_doubt("r", attempts)
    assert not explain_copied_doubt("r", [AttemptFailed("pay", 1, NOT_DONE, 0)])


@run
async def test_a_key_is_renewed_after_its_work_was_undone_by_hand():
    """The service would ignore the old one."""
    keys = []

    @activity(idempotent=True)
    async def pay() -> None:
        keys.append(current_attempt().idempotency_key)

    @activity
    async def refund() -> None:
        raise ValueError

    def steps(key):
        yield from Compute("pay", pay).idempotency_key(key).compensate(refund)
        raise WorkflowFailed("SoldOut")

    @durable(name="order")
    def order(key: str):
        yield from Saga(steps(key))

    async with virtual_node(Registry.of(order, pay, refund)) as node:
        await node.start(order, "k", id="r")
        await asyncio.sleep(1)
        await node.resolve("r", "undo/pay", "fail")
        await node.reaches("r", "failed")
        await node.resolve("r", "undo/pay", "done")
        view = await node.show("r")
        assert "was done by hand" in view.retry_refusal
        with pytest.raises(UsageError, match=r"was done by hand.*`--at 1`"):
            await node.fork("r", view.events - 1)
        await node.fork("r", 1)
        await asyncio.sleep(1)
        assert keys.pop() == "k/redo-1"
        await node.start(order, "k", id="r", policy="retry_failed")
        await asyncio.sleep(1)
        assert keys == ["k", "k/redo-1"]
