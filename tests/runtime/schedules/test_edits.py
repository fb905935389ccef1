"""What a put or a backfill waits for, and what it tells its caller."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime
from typing import Literal

import pytest

from raftoral import Queue, ReceiveSignal, Registry, Sleep, durable
from raftoral.advice import slips
from raftoral.errors import InvalidInput, Unavailable, UsageError
from raftoral.interface.operations.cluster import PutQueue
from raftoral.machines.schedules.schedules import run_id_of
from raftoral.runtime.redaction import redact_error
from raftoral.security.keys import create_ring
from raftoral.storage.memory import MemoryDisk, MemoryNodeStore
from tests.runtime.virtual_node import virtual_node
from tests.virtual import in_virtual_time

pytestmark = pytest.mark.long


@durable
def billed(account: str = ""):
    """End soon."""
    yield from Sleep("1ms")


@durable
def open_ended():
    """Stay live."""
    yield from ReceiveSignal("go")


@durable
def choosy(account: Literal["main"]):
    """Refuse most inputs, and quote them."""
    yield from Sleep("1ms")


REGISTRY = Registry(workflows=[billed, open_ended, choosy])


def may(day):
    """Return midnight of a day in the past."""
    return datetime(2021, 5, day, tzinfo=UTC)


def now_of(node):
    """Return the cluster's time."""
    return node.engine.services.times.now()


async def shortly_before(node, at):
    """Sleep until 100 ms before a time."""
    await asyncio.sleep((at - 100 - now_of(node)) / 1000)


def stop_firing(node):
    """Leave all due times unfired."""
    node.engine.services._schedule_runner.close()


async def told_by(call):
    """Return the warnings of a call."""
    with slips.capture() as found:
        await call
    return " ".join(each.message for each in found)


@in_virtual_time
async def test_the_same_put_neither_waits_nor_warns_while_a_time_is_due():
    """An application puts its schedules at each start."""
    async with virtual_node(REGISTRY) as node:
        options = {"when": "* * * * *", "zone": "Asia/Tokyo", "catch_up": "0s"}
        first = await node.put_schedule("s", billed, ["a"], **options)
        stop_firing(node)
        await asyncio.sleep(70)
        started = now_of(node)
        assert not await told_by(node.put_schedule("s", billed, ["a"], **options))
        assert now_of(node) - started < 100
        assert await node.schedule("s") == first


@pytest.mark.release
@in_virtual_time
async def test_an_edit_that_would_discard_a_due_time_changes_nothing():
    """The wait is bounded, and a pause is the way on."""
    async with virtual_node(REGISTRY) as node:
        first = await node.put_schedule("s", billed, ["a"], when="@hourly")
        stop_firing(node)
        await shortly_before(node, first.next_at + 1000)
        with pytest.raises(Unavailable, match=run_id_of("s", first.next_at)[2:-1]):
            await node.put_schedule("s", billed, ["b"], when="@hourly")
        assert await node.schedule("s") == first
        await node.pause_schedule("s")
        assert (await node.put_schedule("s", billed, ["b"], when="@hourly")).spec.input == ["b"]


@in_virtual_time
async def test_a_new_overlap_policy_counts_the_run_that_the_edit_has_waited_for():
    """That run may not have started when the edit lists the live ones."""
    async with virtual_node(REGISTRY) as node:
        first = await node.put_schedule("s", open_ended, when="every 5s", overlap="allow")
        await shortly_before(node, first.next_at)
        await node.put_schedule("s", open_ended, when="every 5s", overlap="buffer_one")
        await asyncio.sleep(6)
        assert [run.id for run in await node.list()] == [run_id_of("s", first.next_at)]


@pytest.mark.parametrize(("catch_up", "stored"), [("0s", 10_000), ("1ms", 1), ("3s", 3_000)])
@in_virtual_time
async def test_only_a_catch_up_of_zero_is_widened(catch_up, stored):
    """Other windows are stored as given."""
    async with virtual_node(REGISTRY) as node:
        view = await node.put_schedule("s", billed, when="@daily", catch_up=catch_up)
        assert view.spec.catch_up_ms == stored


@in_virtual_time
async def test_the_put_that_widens_an_earlier_zero_keeps_the_next_time():
    """Release 1.1.0 stored zero as 1 ms, under which the next time must not fire any more."""
    async with virtual_node(REGISTRY) as node:
        first = await node.put_schedule("s", billed, when="every 1m", catch_up="1ms")
        await shortly_before(node, first.next_at)
        with slips.capture() as found:
            view = await node.put_schedule("s", billed, when="every 1m", catch_up="0s")
        assert (view.next_at, found) == (first.next_at, [])
        await asyncio.sleep(2)
        assert (await node.show(run_id_of("s", first.next_at))).status == "completed"


@in_virtual_time
async def test_a_put_is_refused_for_each_setting_that_it_omits():
    """It names no other, and quotes no input; an edit keeps the setting, and a stated default removes it."""
    settings = {
        "input": ["secret"],
        "zone": "Asia/Tokyo",
        "version": 1,
        "overlap": "allow",
        "start": may(1),
        "end": datetime(2100, 1, 1, tzinfo=UTC),
        "catch_up": "1h",
        "labels": {"team": "a"},
        "cancel_after": "1h",
    }
    async with virtual_node(REGISTRY) as node:
        for omitted in settings:
            assert not await told_by(node.put_schedule("s", "billed", when="@daily", **settings))
            others = {name: value for name, value in settings.items() if name != omitted}
            before = await node.schedule("s")
            with pytest.raises(InvalidInput, match=f"omits {omitted}, which") as refusal:
                await node.put_schedule("s", "billed", when="@weekly", **others)
            assert "secret" not in str(refusal.value)
            assert await node.schedule("s") == before
        edited = await node.put_schedule("s", "billed", when="@weekly", edit=True)
        assert edited.spec == replace(before.spec, when="@weekly")
        defaults = dict.fromkeys(settings) | {"zone": "UTC", "overlap": "skip"}
        plain = await node.put_schedule("s", "billed", when="@monthly", **defaults)
        assert plain.spec == (await node.put_schedule("new", "billed", when="@monthly")).spec


@in_virtual_time
async def test_set_queue_changes_only_what_it_is_given():
    """None removes a limit, and a period waits for the next rate."""
    settings = {"concurrency": 0, "rate": 5, "per": "1m", "per_key": 1, "fair": True}
    async with virtual_node(REGISTRY) as node:

        async def after(**changes):
            assert not await told_by(node.set_queue("q", **changes))
            (view,) = await node.queues()
            return view.concurrency, view.rate, view.per_ms, view.per_key, view.fair

        assert await after(**settings) == (0, 5, 60_000, 1, True)
        assert await after(concurrency=4) == (4, 5, 60_000, 1, True)
        assert await after(rate=None, fair=False) == (4, None, 60_000, 1, False)
        with pytest.raises(InvalidInput, match="has no rate"):
            await node.set_queue("q", per="1h")
        assert await after(rate=2) == (4, 2, 60_000, 1, False)
        with pytest.raises(InvalidInput, match="limits as keywords"):
            await node.set_queue(Queue(name="q", concurrency=1))
        await asyncio.gather(node.set_queue("q", rate_per_key=3), node._perform(PutQueue("q", 1)))
        assert await after(per_key=2) == (1, 2, 60_000, 2, False)
        await node._perform(PutQueue("q", 1).replace(is_whole=True))  # As from a client of 2.0.
        (view,) = await node.queues()
        assert (view.rate, view.per_key, view.rate_per_key) == (None, None, 3)


@in_virtual_time
async def test_a_backfill_is_refused_beside_runs_of_an_earlier_calendar():
    """Its own runs and triggered ones are no obstacle, and a single time can still be started."""
    async with virtual_node(REGISTRY) as node:

        def backfill(start, end):
            return told_by(node.backfill_schedule("s", start, end))

        await node.put_schedule("s", billed, when="0 3 * * *")
        assert "has started nothing" in await backfill(may(1), may(1))
        assert "has started nothing" in await backfill(may(3), may(1))
        await node.trigger_schedule("s", at=may(2).replace(microsecond=5000))
        for _ in range(2):
            assert not await backfill(may(1), may(3))
        await node.put_schedule("s", billed, when="0 3 * * *", zone="Europe/Paris")
        assert not await backfill(may(3), may(5))
        before = len(await node.list())
        with pytest.raises(
            UsageError, match=r"2 runs of an earlier calendar.*s@2021-05-01T03:00:00Z"
        ):
            await backfill(may(1), may(5))
        assert len(await node.list()) == before
        at = may(1).replace(hour=1)
        assert await node.backfill_schedule("s", at, at) == ["s@2021-05-01T01:00:00Z"]


@in_virtual_time
async def test_a_backfill_that_cannot_search_for_earlier_runs_starts_none():
    """A single time needs no search."""

    async def unavailable(*_arguments, **_options):
        raise Unavailable("group 2 is down")

    async with virtual_node(REGISTRY) as node:
        await node.put_schedule("s", billed, when="@daily")
        node.engine.services.listing.page = unavailable
        with pytest.raises(Unavailable, match="cannot check"):
            await node.backfill_schedule("s", may(1), may(2))
        await node.backfill_schedule("s", may(1), may(1))
        assert await node.show("s@2021-05-01T00:00:00Z")


@in_virtual_time
async def test_edits_and_a_drop_keep_their_order_while_the_first_waits():
    """None is refused, and the schedule does not come back."""
    async with virtual_node(REGISTRY) as node:
        view = await node.put_schedule("s", billed, ["first"], when="every 1m")
        for last_is_drop in (False, True):
            await shortly_before(node, view.next_at)
            requests = []
            for number in range(8):
                put = node.put_schedule("s", billed, [f"{number}"], when="every 1m")
                requests.append(asyncio.create_task(put))
                await asyncio.sleep(0.005)
            if last_is_drop:
                await node.drop_schedule("s")
            view = (await asyncio.gather(*requests))[-1]
            listed = [each.revision for each in await node.schedules()]
            assert listed == ([] if last_is_drop else [view.revision])


@in_virtual_time
async def test_an_edit_from_allow_tracks_every_run_that_it_has_waited_for():
    """Three times are overdue when it arrives. The next time then terminates all of them."""
    async with virtual_node(REGISTRY) as node:
        runner, group = (
            node.engine.services._schedule_runner,
            node.engine.services.routing.founding_group("s"),
        )
        view = await node.put_schedule("s", open_ended, when="every 1m", overlap="allow")
        runner.on_leadership(group, False)
        await shortly_before(node, view.next_at + 130_000)
        edit = asyncio.create_task(
            node.put_schedule("s", open_ended, when="every 1m", overlap="terminate_other")
        )
        await asyncio.sleep(0.1)
        runner.on_leadership(group, True)
        await edit
        await asyncio.sleep(60)
        assert sorted(each.status for each in await node.list()) == ["running", *["terminated"] * 3]


@in_virtual_time
async def test_a_refused_edit_shows_the_kept_input_only_to_those_who_may_read_it():
    """The caller has not sent it."""
    async with virtual_node(REGISTRY) as node:
        await node.put_schedule("s", billed, ["DE-4711"], when="@daily")
        with pytest.raises(InvalidInput, match="DE-4711") as refusal:
            await node.put_schedule("s", "choosy", when="@daily", edit=True)
        assert "does not fit workflow choosy" in (shown := str(redact_error(refusal.value)))
        assert "4711" not in shown


@in_virtual_time
async def test_a_put_keeps_a_setting_from_before_the_declarations(monkeypatch):
    """An operator has added the zone, and the code makes its call at each start, before and after the upgrade."""
    async with virtual_node(REGISTRY) as node:
        routing = node.engine.services.routing
        supports = routing.supports

        async def start_up():
            warning = await told_by(node.put_schedule("s", billed, when="@daily"))
            spec = (await node.schedule("s")).spec
            return spec.when, spec.zone, "schedule s keeps" in warning

        with monkeypatch.context() as old:
            old.setattr(
                routing, "supports", lambda each: each != "declared_schedules" and supports(each)
            )
            await node.put_schedule("s", billed, when="@weekly", zone="Asia/Tokyo")
            assert await start_up() == ("@daily", "Asia/Tokyo", True)
        for _ in range(2):
            assert await start_up() == ("@daily", "Asia/Tokyo", True)
        await node.put_schedule("s", billed, when="@monthly", edit=True)
        assert await start_up() == ("@monthly", "Asia/Tokyo", True)
        await node.put_schedule("s", billed, when="@daily", zone="UTC", edit=True)
        assert await start_up() == ("@daily", "UTC", False)


@in_virtual_time
async def test_an_edit_outlasts_the_start_of_encryption(tmp_path):
    """A put with another input is still a change of the code."""
    disk, keys = MemoryDisk(), tmp_path / "keys.json"
    create_ring(keys)
    async with virtual_node(REGISTRY, store=MemoryNodeStore(disk)) as node:
        await node.put_schedule("s", billed, ["a"], when="@daily")
        await node.put_schedule("s", billed, when="@weekly", edit=True)
    async with virtual_node(REGISTRY, store=MemoryNodeStore(disk), encryption=str(keys)) as node:
        assert "edit" in await told_by(node.put_schedule("s", billed, ["a"], when="@daily"))
        assert (await node.schedule("s")).spec.when == "@weekly"
        assert (await node.put_schedule("s", billed, ["b"], when="@daily")).spec.when == "@daily"
