"""Each feature across a growth, on one node in virtual time. `OLD`, `NEW` and `OTHER` pass from group 1 to group 2."""

import asyncio
from contextlib import nullcontext
from unittest.mock import patch

import pytest

from raftoral import Interceptor
from raftoral.errors import ResultExpired
from raftoral.interface.operations.runs import WaitForAny
from raftoral.interface.pagination import cursor_of
from raftoral.machines import commands, send_queue
from raftoral.machines.children import lineage
from raftoral.machines.placement import sealed_slots
from raftoral.machines.records import generation_counters
from tests.runtime.control.ask_flows import BROKEN, LEDGER, asker, desk
from tests.runtime.growth import flows
from tests.runtime.growth.flows import HOME, NEW, OLD, OTHER, groups_of, holding, ids_on, registry
from tests.runtime.pods import eventually
from tests.runtime.remote.rig import in_virtual_time, now
from tests.runtime.virtual_node import virtual_node


@pytest.mark.long
@in_virtual_time
async def test_an_id_stays_until_it_is_free():
    """A run, a tombstone and a generation counter each hold it."""
    async with virtual_node(registry()) as node:
        await node.start(flows.waits, id=OLD)
        await node.start(flows.brief, id=NEW)
        child = await node.run(flows.leaves, id=OTHER)
        await asyncio.sleep(25)
        await node.grow_groups(2)
        await node.start(flows.waits, id=OLD)
        with pytest.raises(ResultExpired):
            await node.start(flows.brief, id=NEW)
        assert await node.run(flows.leaves, id=OTHER) != child
        assert await groups_of(node, OLD, OTHER) == [1, 1]
        await asyncio.sleep(70)
        await node.start(flows.brief, id=NEW)
        assert await groups_of(node, NEW) == [2]


@pytest.mark.long
@in_virtual_time
async def test_a_reused_id_does_not_join_the_child_of_a_run_from_release_0_4():
    """That run had no counter, and its child has no lineage. The new parent's log has lower indexes."""
    async with virtual_node(registry()) as node:
        for _ in range(20):
            await node.run(flows.works)
        with (
            patch.object(generation_counters, "add"),
            patch.object(lineage, "of_start", return_value=""),
        ):
            await node.run(flows.leaves, id=OLD)
            await asyncio.sleep(35)
        await node.grow_groups(2)
        await node.run(flows.leaves, id=OLD)
        await asyncio.sleep(0.5)
        assert [each.error.name for each in await node.list("failed")] == ["StartRefused"]


@pytest.mark.long
@in_virtual_time
async def test_a_repeated_deletion_spares_the_next_run_in_another_group():
    """Its receipt is in the group that the id has left."""
    async with virtual_node(registry()) as node:
        await node.signal(OLD, "go", "on", start=flows.waits)
        await node.wait(OLD)
        assert await node.delete(OLD, request="once") == 1
        await node.grow_groups(2)
        await asyncio.sleep(25)
        await node.run(flows.works, id=OLD)
        assert await node.delete(OLD, request="once") == 1
        assert await groups_of(node, OLD) == [2]


class Counting(Interceptor):
    """Counts the calls of a hook."""

    sent = 0

    def send(self, _message):
        """Count a request."""
        self.sent += 1
        return nullcontext()


CREATIONS = {
    "start": lambda node: node.start(flows.works, id=NEW),
    "signal": lambda node: node.signal(NEW, "end", "work", start=desk, by="ann"),
    "update": lambda node: node.update(NEW, "take", "work", start=flows.answers, by="ann"),
    "fork": lambda node: node.fork(OLD, 1, new_id=NEW),
}


@pytest.mark.sampled
@pytest.mark.parametrize("how", CREATIONS)
@in_virtual_time
async def test_a_request_that_a_seal_overtakes_takes_effect_once(how):
    """It was routed to the old group. Its caller, the interceptors and the run's audit trail see one request."""
    hooks = Counting()
    async with virtual_node(registry(interceptors=[hooks])) as node:
        await node.run(flows.works, id=OLD)
        node._interceptors = lambda: [hooks]
        with holding(node, commands.StartRun, commands.By, commands.Adopt) as held:
            request = asyncio.create_task(CREATIONS[how](node))
            await eventually(lambda: held)
            sent = hooks.sent
            await node.grow_groups(2)
        await request
        view = await node.reaches(NEW, "completed")
        assert (view.group, LEDGER) == (2, ["work", "work"])
        assert len(view.actions) == (how in ("signal", "update"))
        assert hooks.sent == sent >= (how != "fork")
        assert len(await node.list()) == 2


@in_virtual_time
async def test_waits_callbacks_and_streams_span_a_growth():
    """No timeout starts again, and no item is repeated."""
    async with virtual_node(registry()) as node:
        await node.start(flows.calls_back, id=OLD)
        items, started_at = node.stream(OLD), now()
        token = (await anext(items)).value
        update = asyncio.create_task(node.update(OTHER, "take", "seat", start=flows.answers))
        wait = asyncio.create_task(node.wait(OLD, 8))
        await asyncio.sleep(1)
        await node.grow_groups(2)
        assert ((await wait).status, round(now() - started_at)) == ("running", 8)
        await node.start(flows.calls_back, id=NEW)
        await node.complete_callback(token, "yes")
        assert [each.value async for each in items] == ["yes"]
        assert await node._perform(WaitForAny([OLD, NEW], 1)) == [OLD]
        assert await update == "seat1"
        assert await groups_of(node, OLD, OTHER, NEW) == [1, 1, 2]


@pytest.mark.long
@in_virtual_time
async def test_a_family_in_all_groups_is_retried_and_deleted():
    """The cut reads children in other groups."""
    async with virtual_node(registry()) as node:
        BROKEN.add("second")
        await node.start(flows.family, 8, id=OLD)
        await asyncio.sleep(1)
        await node.grow_groups(2)
        await node.reaches(OLD, "failed", 20)
        await node.grow_groups(3)
        BROKEN.clear()
        await node.retry(OLD)
        await node.reaches(OLD, "completed", 20)
        assert LEDGER == ["first"] * 8 + ["second"] * 8
        assert {each.group for each in await node.list()} >= {1, 2}
        assert [await node.delete(OLD, request="once") for _ in range(2)] == [17, 17]
        assert await node.list() == []


@pytest.mark.long
@pytest.mark.parametrize(
    "queue",
    [pytest.param(OLD, marks=pytest.mark.warns("has no effect in queue")), NEW],
    ids=["plain", "fair"],
)
@in_virtual_time
async def test_a_queue_keeps_its_limit_for_runs_in_all_groups(queue):
    """Its name is in a slot that moves, but it stays."""
    async with virtual_node(registry()) as node:
        await node.start(flows.family, 4, "2s", queue, id=HOME)
        await node.grow_groups(2)
        await node.reaches(HOME, "completed", 40)
        children = await node.list(name="works")
        ends = sorted(each.ended_at for each in children)
        assert min(map(int.__sub__, ends[1:], ends)) >= 2_000
        assert {each.group for each in children} == {1, 2}
        assert len(await node.queues()) == 2


@pytest.mark.long
@in_virtual_time
async def test_a_schedule_and_its_runs_stay_and_their_children_spread():
    """It hears of each end, or it would skip the next time."""
    async with virtual_node(registry()) as node:
        await node.put_schedule(OLD, flows.family, {"size": 2}, when="every 15s")
        await node.grow_groups(2)
        await node.start(flows.waits, id=ids_on(1, 2, form=OLD + "@{}")[0])
        await asyncio.sleep(62)
        assert [each.group for each in await node.list(name="family")] == [1] * 4
        assert {each.group for each in await node.list(name="works")} == {1, 2}
        assert len((await node.schedules())[0].recent) >= 4


@pytest.mark.long
@in_virtual_time
async def test_cursors_and_counts_span_a_growth():
    """That includes the cursor of the release check, and reads while the new group has no leader."""
    async with virtual_node(registry()) as node:
        for each in (OTHER, OLD):
            await node.start(flows.waits, id=each)
            await asyncio.sleep(0.1)
        (last,) = await node.list(limit=1)
        after = (await node.live_histories("waits")).after
        await node.grow_groups(2, wait=False)
        assert (len(await node.list()), len(await node.queues()), await node.schedules()) == (
            2,
            2,
            [],
        )
        await node.grow_groups(2)
        await node.start(flows.waits, id=NEW)
        for cursor in (cursor_of(last), last.id):
            assert [each.id for each in await node.list(after=cursor)] == [OTHER]
        found = await node.list(where=f'id == "{OLD}" or id == "{NEW}"')
        assert [each.group for each in found] == [2, 1]
        assert [each.runs for each in await node.count("workflow")] == [3]
        checked = []
        while after:
            batch = await node.engine.services.batches.read("waits", after)
            checked, after = [*checked, *(each.key[0] for each in batch.runs)], batch.after
        assert sorted(checked) == sorted([OLD, OTHER, NEW])


@pytest.mark.long
@in_virtual_time
async def test_a_canary_counts_all_groups_and_a_retry_takes_a_version():
    """Version 2 fails."""
    source = "error Broken\nworkflow w version {} () -> int raises Broken {{ {} }}".format
    async with virtual_node(registry()) as node:
        await node.deploy(source(1, "return 1"))
        await node.deploy(source(2, "fail Broken()"), percent=50)
        await node.start("w", id=OLD, version=2)
        await node.grow_groups(2)
        await node.start("w", id=NEW, version=2)
        await node.reaches(NEW, "failed")
        assert (await node.compare_versions("w", 2)).canary.counted == 2
        for each in (OLD, NEW):
            await node.retry(each, version=1)
            assert (await node.wait(each)).result == 1


@in_virtual_time
async def test_an_added_group_has_the_development_clock():
    """An advance finds the timers of children whose parent is in an older group."""
    async with virtual_node(registry(), dev=True) as node:
        await node.start(flows.family, 4, "30d", id=OLD)
        await node.advance_clock(to=OLD)
        await node.grow_groups(2)
        await asyncio.sleep(12)
        second = await node.list("running", "works")
        assert 2 in {each.group for each in second}
        await asyncio.sleep(1)
        assert round((await node.advance_clock(to=OLD)).by_ms / 86_400_000) == 30
        await node.reaches(OLD, "completed")


# ------------------------------------------------------------------ steps on other runs
@pytest.mark.long
@in_virtual_time
async def test_steps_on_other_runs_cross_groups_in_both_directions():
    """One waiter is from before the growth."""
    async with virtual_node(registry()) as node:
        await node.start(desk, id=OLD)
        await node.start(asker, OLD, ["result"], id=OTHER)
        await node.grow_groups(2)
        await node.start(asker, OLD, ["signal", "update", "end", "result"], id=NEW)
        for each in (NEW, OTHER):
            assert "bye1" in (await node.reaches(each, "completed", 20)).result
        assert LEDGER == ["hello", "seat", "bye"]
        assert await groups_of(node, OLD, OTHER, NEW) == [1, 1, 2]


@pytest.mark.long
@in_virtual_time
async def test_messages_that_a_seal_overtakes_follow_their_ids_in_order():
    """Starts of children are fenced, and the asks after them wait. An ask for a run in the new group is fenced too."""
    async with virtual_node(registry()) as node:
        with holding(node, commands.Seal):
            await node.grow_groups(2, wait=False)
            routing = node.engine.services.routing
            with holding(node, commands.Delivered) as held:
                verbs = ["child", "signal", "end", "result"]
                starts = [node.start(asker, "", verbs, id=f"r{n}") for n in range(6)]
                await asyncio.gather(*starts, node.start(asker, NEW, ["signal"], id=HOME))
                await asyncio.sleep(3)
                assert held
                seal = commands.Seal(sealed_slots((1, 2), 1))
                await node.engine.host.propose(1, seal.encode(), 1)
                await node.start(desk, id=NEW)
        for each in (HOME, *(f"r{n}" for n in range(6))):
            await node.reaches(each, "completed")
        assert sorted(LEDGER) == ["bye"] * 6 + ["hello"] * 7
        assert {each.group for each in await node.list("completed", "desk")} == {1, 2}
        await eventually(lambda: not any(send_queue.count(routing.state(each)) for each in (1, 2)))


@in_virtual_time
async def test_an_ask_that_has_failed_does_not_follow_its_id():
    """Its message is sent again, after the id has left and a run has taken it."""
    async with virtual_node(registry()) as node:
        with holding(node, commands.MessagesDone) as held:
            await node.start(asker, NEW, ["signal"], id=HOME)
            await eventually(lambda: held)
            send_queues = node.engine.services._send_queues
            send_queues.on_leadership(1, is_leader=False)
        await node.grow_groups(2)
        await node.start(desk, id=NEW)
        send_queues.on_leadership(1, is_leader=True)
        assert (await node.reaches(HOME, "failed")).error.name == "UnknownRun"
        await asyncio.sleep(2)
        assert LEDGER == []
        assert not send_queue.count(node.engine.services.routing.state(1))
