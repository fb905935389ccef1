"""Deleting families of runs on three simulated nodes with two groups, and in the test world."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from unittest.mock import patch

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    InvalidInput,
    ReceiveSignal,
    Registry,
    ResultExpired,
    RunConflict,
    RunEnded,
    StartWorkflow,
    Unavailable,
    UnknownRun,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
    emit,
)
from raftoral.machines import commands
from raftoral.runtime.base.routing import Routing
from raftoral.runtime.control.delivery.send_queues import _Lane
from raftoral.testing import World
from tests.harness.runs.cluster_stage import ClusterStage

SECRET = (
    "Ada's secret".upper()
)  # No literal has this value, since a version stores the source of constants.


@activity("echo")
async def echo(text: str) -> str:
    """Emit a string and return it."""
    emit(text)
    return text


@durable
def tree(depth: int, text: str) -> Flow[str]:
    """Have three children at each level, one of them detached."""
    for number in range(2 * bool(depth)):
        yield from CallWorkflow(f"kid{number}", tree, depth - 1, text)
    if depth:
        yield from StartWorkflow("detached", tree, depth - 1, text)
    return (yield from Compute("echo", echo, text))


@durable
def waits() -> Flow[str]:
    """Wait for a signal."""
    return (yield from ReceiveSignal("go", str))


@durable
def leaves() -> Flow[str]:
    """End, and leave a child that waits."""
    return (yield from StartWorkflow("kid", waits))


@durable
def fails() -> Flow[None]:
    """Fail after a signal."""
    yield from ReceiveSignal("go", str)
    yield from Compute("echo", echo, SECRET)
    raise WorkflowFailed("No")


@durable
def calls() -> Flow[str]:
    """Wait for a child that waits."""
    return (yield from CallWorkflow("kid", waits))


def registry():
    """Return the application."""
    return Registry(workflows=[tree, waits, leaves, fails, calls], activities=[echo])


def on_cluster(test, seed=1, **settings):
    """Run ``test(stage, node)`` on a new cluster."""
    stage = ClusterStage(seed)

    async def main():
        await stage.start(registry(), **settings)
        async with asyncio.timeout(600):
            await test(stage, stage.node)

    assert stage.run(main()) == []


async def ids(node):
    """Return the ids of all runs."""
    await asyncio.sleep(1)  # A list may be stale.
    return sorted(view.id for view in await node.list(limit=1_000))


async def ended_tree(node, run_id="r", text=SECRET):
    """Run a family of 13 runs to its end."""
    await node.run(tree, 2, text, id=run_id)
    await asyncio.sleep(3)


@pytest.mark.long
def test_a_family_goes_from_all_groups_and_after_a_compaction_from_all_disks():
    """Every reader says that it was deleted, and another family stays."""

    async def test(stage, node):
        await ended_tree(node)
        await ended_tree(node, "r2", "public")
        assert {view.group for view in await node.list() if view.id.startswith("r/")} == {1, 2}
        assert await node.delete("r", dry_run=True) == 13
        assert len(await ids(node)) == 26
        assert await node.delete("r", request="once") == 13
        assert {each.partition("/")[0] for each in await ids(node)} == {"r2"}
        assert [each.runs for each in await node.count()] == [13]
        for read in (node.show("r"), node.history("r"), anext(node.stream("r")), node.retry("r")):
            with pytest.raises(ResultExpired, match="deleted on request"):
                await read
        with pytest.raises(ResultExpired, match="stays reserved"):
            await node.start(tree, 2, SECRET, id="r")
        assert await node.delete("r", request="once") == 13
        assert await node.delete("r") == 0
        assert SECRET.encode() in stage.stored(), "the logs have it"
        assert [(each.done, each.problem) for each in await node.compact()] == [(True, "")] * 3
        assert SECRET.encode() not in stage.stored()
        await stage.stop(crash=True, everyone=True)
        await stage.start(registry())
        assert (await node.show("r2")).result == "public"

    on_cluster(test)


@pytest.mark.long
def test_refusals_say_what_to_do_and_delete_nothing():
    """A live run, a live descendant, a child and another generation."""

    async def test(_stage, node):
        await node.start(waits, id="live")
        child = await node.run(leaves, id="r")  # The start of its child is still in flight.
        for run_id, options, error, advice in (
            ("r", {}, RunConflict, "its descendant r/0/kid is running.*cancel or terminate"),
            ("live", {}, RunConflict, "run live is running"),
            ("live", {"dry_run": True}, RunConflict, "run live is running"),
            (child, {}, InvalidInput, "delete the top-level run r,"),
            ("never", {}, UnknownRun, "not found"),
        ):
            with pytest.raises(error, match=advice):
                await node.delete(run_id, **options)
        await node.terminate(child)
        with pytest.raises(RunConflict, match="generation 0, not 1"):
            await node.delete("r", generation=1)
        assert await ids(node) == ["live", "r", child]
        assert await node.delete("r", generation=0) == 2

    on_cluster(test)


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("retried", ["r", "r/0/kid"])
def test_either_a_retry_or_a_deletion_wins(retried):
    """However close they are, the family is either whole and live, or gone."""

    async def test(stage, node):
        winners = set()
        leads = -0.1, -0.01, -0.004, -0.002, 0, 0.002, 0.004, 0.01, 0.1, 0.15, 0.2, 0.5
        for number, lead_s in enumerate(leads):
            root, target = f"r{number}", retried.replace("r", f"r{number}", 1)
            await node.start(calls, id=root)
            await asyncio.sleep(1)
            await node.terminate(f"{root}/0/kid")
            await asyncio.sleep(3)

            async def after(seconds, call):
                await asyncio.sleep(max(0, seconds))
                return await call

            deleted, generation = await asyncio.gather(
                after(lead_s, node.delete(root)),
                after(-lead_s, node.retry(target)),
                return_exceptions=True,
            )
            left = [each for each in await ids(node) if each.partition("/")[0] == root]
            if deleted == 2:
                assert isinstance(generation, ResultExpired | UnknownRun)
                assert left == []
            else:
                assert (type(deleted), generation) == (RunConflict, 1)
                assert left == [root, f"{root}/0/kid"]
                assert (await node.show(left[1])).status == "running", "no lock is left"
            winners.add(deleted == 2)
        assert winners == {True, False}

    on_cluster(test)


@pytest.mark.long
def test_a_deletion_that_was_decided_finishes_after_all_nodes_crash():
    """The request need not be repeated."""

    async def test(stage, node):
        await ended_tree(node)
        with patch.object(_Lane, "_deliver", side_effect=Unavailable("cut off")):
            request = asyncio.ensure_future(node.delete("r", request="once"))
            await asyncio.sleep(1)
            request.cancel()
            assert len(await ids(node)) == 12
            await stage.stop(crash=True, everyone=True)
        await stage.start(registry())
        await asyncio.sleep(3)
        assert await ids(node) == []
        assert await node.delete("r", request="once") == 13

    on_cluster(test)


@pytest.mark.long
def test_the_locks_of_a_proposer_that_died_expire():
    """A retry of the parent is delayed, and then reaches the child."""

    async def test(stage, node):
        await node.start(calls, id="r")
        await asyncio.sleep(1)
        await node.terminate("r/0/kid")
        await asyncio.sleep(3)
        propose = Routing.propose

        async def hang_at_the_decision(self, group, data):
            if isinstance(commands.decode(data), commands.Delete):
                await asyncio.Event().wait()
            return await propose(self, group, data)

        with patch.object(Routing, "propose", hang_at_the_decision):
            request = asyncio.ensure_future(node.delete("r"))
            await asyncio.sleep(1)
            request.cancel()
        await node.retry("r")
        await asyncio.sleep(5)
        assert (await node.show("r/0/kid")).status == "terminated"
        await asyncio.sleep(45)
        await node.signal("r/0/kid", "go", "on")
        assert (await node.wait("r", 10)).result == "on"

    on_cluster(test)


@pytest.mark.long
def test_descendants_that_have_outlived_their_top_level_run_are_deleted_by_its_id():
    """Retention has removed the parent and its tombstone."""

    async def test(_stage, node):
        child = await node.run(leaves, id="r")
        await asyncio.sleep(45)
        with pytest.raises(UnknownRun):
            await node.show("r")
        await node.terminate(child)
        assert await node.delete("r") == 1
        assert await ids(node) == []

    on_cluster(test, retention=timedelta(seconds=20), id_retention=timedelta(seconds=20))


@pytest.mark.long
def test_a_fork_keeps_its_copy_and_a_schedule_does_not_repeat_a_deleted_run():
    """Both have ids of their own."""

    async def test(stage, node):
        await node.run(tree, 0, SECRET, id="r")
        await node.fork("r", 2, new_id="copy")
        await node.delete("r")
        assert (await node.wait("copy", 10)).result == SECRET

        await node.put_schedule("s", "tree", [0, "tick"], when="every 1h")
        now = datetime.fromtimestamp(stage.now() / 1000, UTC)
        period = now - timedelta(hours=1), now
        await asyncio.sleep(1)
        (run_id,) = await node.backfill_schedule("s", *period)
        await asyncio.sleep(1)
        assert await node.delete(run_id) == 1
        await node.backfill_schedule("s", *period)
        assert await ids(node) == ["copy"]
        assert not (await node.schedule("s")).current

    on_cluster(test)


@pytest.mark.long
def test_a_signal_starts_a_failed_run_anew_once_it_is_deleted():
    """The new run has the next generation and an empty stream."""

    async def test(_stage, node):
        await node.signal("r", "go", "1", start=fails)
        assert (await node.wait("r", 10)).status == "failed"
        with pytest.raises(RunEnded, match="delete it"):
            await node.signal("r", "go", "2", start=fails)
        assert await node.delete("r", request="once") == 1
        await node.signal("r", "go", "2", start=fails)
        assert (await node.wait("r", 10)).generation == 1
        assert [item.value async for item in node.stream("r")] == [SECRET]
        assert await node.delete("r", request="once") == 1
        assert await ids(node) == ["r"], "the duplicate is about the earlier run"

    on_cluster(test)


def test_the_world_deletes_as_a_node_does():
    """It has the same rules and errors."""
    world = World(registry(), real=True)
    world.start(tree, 2, SECRET, run_id="r")
    world.start(leaves, run_id="busy")
    world.run()
    with pytest.raises(RunConflict, match="busy/0/kid is running"):
        world.delete("busy")
    with pytest.raises(InvalidInput, match="is a child"):
        world.delete("r/0/kid0")
    assert [world.delete("r"), world.delete("r")] == [13, 0]
    assert not [pair for pair in world.reader.scan(b"") if SECRET.encode() in b"".join(pair)]
    with pytest.raises(UsageError, match="deleted on request"):
        world.start(tree, 2, SECRET, run_id="r")
    world.close()
