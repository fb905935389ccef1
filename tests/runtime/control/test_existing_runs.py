"""Starts and retries of runs that were cancelled, and the warnings of a join."""

import asyncio
from datetime import timedelta

import pytest

from raftoral import (
    Compute,
    Queue,
    Registry,
    RunConflict,
    Sleep,
    UsageError,
    activity,
    current_attempt,
    durable,
)
from raftoral.advice import slips
from raftoral.codec import pack, unpack
from raftoral.interface.explanations import resolve_commands
from raftoral.values import instant_of
from tests.runtime.remote.rig import in_virtual_time
from tests.runtime.virtual_node import virtual_node


@activity("tidy")
async def tidy(seconds: int) -> None:
    """Take its time."""
    await asyncio.sleep(seconds)


@durable
def lease(seconds: int):
    """Clean up slowly."""
    try:
        yield from Sleep("1h")
    finally:
        yield from Compute("tidy", tidy, seconds)


REGISTRY = Registry(workflows=[lease], queues=[Queue("q", concurrency=1)])


@pytest.mark.sampled
@pytest.mark.parametrize("new_input", [4, 5])
@pytest.mark.parametrize("limit", [None, "1s"])
@in_virtual_time
async def test_retry_failed_waits_for_a_cancellation(limit, new_input):
    """But the repeat of the first request returns at once."""
    async with virtual_node(REGISTRY) as node:
        options = {"id": "r", "policy": "retry_failed"}
        await node.start_run(lease, [4], request="first", cancel_after=limit, **options)
        await asyncio.sleep(2)
        if not limit:
            await node.cancel("r")
        with slips.capture() as found:
            await node.start_run(lease, [4], request="first", **options)
            assert not (await node.show("r")).ended
            await node.start_run(lease, [new_input], **options)
        view = await node.show("r")
        assert (view.generation, view.status, found) == (1, "running", [])


@pytest.mark.long
@in_virtual_time
async def test_a_long_cancellation_is_joined_with_a_warning():
    """The wait ends before the request's timeout, and the advice works."""
    async with virtual_node(REGISTRY) as node:
        await node.start(lease, 30, id="r")
        await asyncio.sleep(1)
        await node.cancel("r")
        before = node.clock.monotonic()
        with slips.capture() as found:
            for _ in range(2):
                await node.start(lease, 30, id="r", policy="retry_failed", request="again")
            assert 5 < node.clock.monotonic() - before < 10
            await node.wait("r")
            await node.start(lease, 30, id="r")
            await node.start(lease, 30, id="r", policy="retry_failed")
        assert ["being cancelled" in each.message for each in found] == [True, True, False]
        assert "joined a cancelled run" in found[2].message
        assert (await node.show("r")).generation == 1


@in_virtual_time
async def test_a_start_joins_only_a_run_with_its_time():
    """A duplicate may have computed its time from the clock, or its delay from a date."""
    async with virtual_node(REGISTRY) as node:

        def after(seconds):
            return instant_of(node.engine.services.times.now() + seconds * 1000)

        def start(**options):
            return node.start_run(lease, [1], id="r", **options)

        date = after(600)
        await start(start_at=date)
        await asyncio.sleep(60)
        for same in {"start_at": date}, {"start_at": after(600)}, {"delay": "10m"}, {"delay": "9m"}:
            await start(**same)
        for other in {"start_at": after(900)}, {"start_at": after(-5)}, {"delay": "1m"}:
            with pytest.raises(RunConflict, match="is set for"):
                await start(**other)
        await node.cancel("r")
        with pytest.raises(RunConflict, match="retry_failed"):
            await start(delay="1m")
        await start(delay="1m", policy="retry_failed")
        await asyncio.sleep(120)
        await start(delay="1m")
        await start(start_at=date - timedelta(minutes=8))
        with pytest.raises(RunConflict, match="has started already"):
            await start(delay="1h")


@pytest.mark.parametrize("stop", ["cancel", "terminate"])
@in_virtual_time
async def test_the_same_delay_does_not_join_a_stopped_run(stop):
    """The caller would believe that its reminder is set again."""
    async with virtual_node(REGISTRY) as node:
        await node.start_run(lease, [1], id="r", delay="3d")
        await getattr(node, stop)("r")
        for pause in 0, 60:
            await asyncio.sleep(pause)
            with pytest.raises(RunConflict, match="or start it with the policy `retry_failed`"):
                await node.start_run(lease, [1], id="r", delay="3d")
        await node.start_run(lease, [1], id="r", delay="3d", policy="retry_failed")
        assert (await node.show("r")).delayed


@in_virtual_time
async def test_a_start_with_a_time_is_told_to_wait_for_a_long_cancellation():
    """That way on works."""
    async with virtual_node(REGISTRY) as node:
        await node.start_run(lease, [60], id="r")
        await asyncio.sleep(1)
        await node.cancel("r")
        with pytest.raises(RunConflict, match=r"is being cancelled.*wait for its end"):
            await node.start_run(lease, [60], id="r", delay="1h", policy="retry_failed")
        await node.reaches("r", "cancelled", 100)
        await node.start_run(lease, [60], id="r", delay="1h", policy="retry_failed")
        assert (await node.show("r")).delayed


@pytest.mark.sampled
@pytest.mark.parametrize(
    "option",
    [
        {"cancel_after": "1d"},
        {"labels": {"tenant": "a"}},
        {"queue": "q"},
    ],
)
@in_virtual_time
async def test_a_join_names_the_option_that_it_ignores(option):
    """An equal repeat is silent."""
    async with virtual_node(REGISTRY) as node:
        with slips.capture() as found:
            for _ in range(2):
                await node.start_run(lease, [1], id="same", **option)
                await asyncio.sleep(3)
            await node.start_run(lease, [1], id="other")
            assert not found
            await node.start_run(lease, [1], id="other", **option)
        assert f"ignores its `{min(option)}`;" in found[0].message


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("idempotent", "hangs", "limit"),
    [(True, True, "3s"), (True, False, "3s"), (False, True, "3s"), (True, True, None)],
)
@in_virtual_time
async def test_a_retry_repeats_an_idempotent_step_that_its_limit_interrupted(
    idempotent, hangs, limit
):
    """It keeps its key. Other steps, and a user's cancellation, still need a verdict."""
    keys, is_down = set(), True

    @activity("notify", task=True, idempotent=idempotent)
    async def notify() -> None:
        keys.add(current_attempt().idempotency_key)
        if is_down:
            await asyncio.sleep(100 * hangs)
            raise TimeoutError

    async with virtual_node(Registry(activities=[notify])) as node:
        await node.start_run(notify.task, id="r", cancel_after=limit)
        if not limit:
            await asyncio.sleep(1)
            await node.cancel("r")
        view, is_down = await node.reaches("r", "cancelled", 30), False
        if not (idempotent and limit):
            with pytest.raises(UsageError, match="raftoral resolve"):
                await node.retry("r")
            return
        assert resolve_commands(view)[0].startswith("`raftoral retry r`")
        assert [await node.retry("r", generation=0) for _ in range(2)] == [1, 1]
        assert not (await node.reaches("r", "completed")).holds
        assert len(keys) == 1


@in_virtual_time
async def test_a_node_outside_the_group_asks_a_member(monkeypatch):
    """The response must survive its encoding."""
    async with virtual_node(REGISTRY) as node:
        await node.start_run(lease, [1], id="r", queue="q", delay="1d")
        service, routing = node.engine.services.existing_runs, node.engine.services.routing
        local = await service._read("r", is_latest=True)

        async def call_group(_group, method, body, **_):
            monkeypatch.undo()
            return unpack(pack(await routing.call(routing.node, method, body)))

        monkeypatch.setattr(routing, "is_here", lambda _: False)
        monkeypatch.setattr(routing, "call_group", call_group)
        assert await service._read("r", is_latest=False) == local
        assert local.place == ["q", "", 5]
