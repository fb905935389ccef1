"""A node's clock is ahead for a while, and an operator then sets the cluster's time back."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    ContinueAsNew,
    Flow,
    ReceiveSignal,
    Registry,
    durable,
    errors,
)
from tests.advice.following import follow_on
from tests.runtime.cluster.group_times import ATTEMPTS, codes, flaky, limited, slow, waits
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run

HOUR, YEAR = 3_600_000, 365 * 86_400_000


@durable
def later(kind: str, restarts: bool) -> Flow[int]:
    """Wait for a signal, and then like `waits`."""
    yield from ReceiveSignal("go")
    if restarts:
        yield from ContinueAsNew(kind, False)
    return (yield from waits.function(kind))


KINDS = ["sleep", "until", "signal", "deadline", "once", "retry", "rate", "callback", "beat"]


@asynccontextmanager
async def node_that_was_ahead(by, before=None):
    """Yield a node whose clock has just been corrected, after its groups have followed it."""
    ATTEMPTS.clear()
    async with virtual_node(
        Registry(workflows=[waits, later], activities=[slow, flaky, limited])
    ) as node:
        if before is not None:
            await before(node)
        node.clock.ahead_ms = by
        await asyncio.sleep(70)
        await node.run(waits, "")
        await node.create_token("read", name="early", expires="1d")
        node.clock.ahead_ms = 0
        await asyncio.sleep(1)
        yield node


async def check_ends_in(node, seconds, run_ids):
    """Check that runs end after that long, on the right date."""
    due = node.clock.wall() + 1_000 * seconds
    for run_id in run_ids:
        view = await node.wait(run_id, seconds + 2)
        assert view.status == "completed", view
        assert abs(view.result - due) < 1_500, run_id


@pytest.mark.long
@pytest.mark.parametrize("by", [HOUR, YEAR])
def test_whatever_waits_keeps_its_remaining_time(by):
    """Histories stay as they are, no attempt is repeated, and a repeated request changes nothing."""

    async def main():
        async with node_that_was_ahead(by) as node:
            for kind in KINDS:
                await node.start(waits, kind, id=kind)
            await asyncio.sleep(0.5)
            assert await codes(node) == ["time_ahead"]
            before = [await node.history(kind) for kind in KINDS]
            assert abs(await node.set_time_back() - by) < 2_000
            assert await node.set_time_back() == 0
            assert await codes(node) == []
            assert [await node.history(kind) for kind in KINDS] == before
            for kind in ("sleep", "retry"):
                (step,) = (await node.show(kind)).standing
                assert abs(step.due - node.clock.wall() - 30_000) < 1_000
            await check_ends_in(node, 30, KINDS)
            assert sorted(ATTEMPTS) == ["deadline", "once"]

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("age", ["from before", "from between", "restarted", "new"])
def test_later_waits_are_right_in_runs_of_any_age(age):
    """A run may have started before the clock went wrong, while it was wrong, or after the correction."""

    async def start(node):
        for kind in KINDS:
            await node.start(later, kind, age == "restarted", id=kind)

    async def main():
        async with node_that_was_ahead(YEAR, start if age == "from before" else None) as node:
            if age in ("from between", "restarted"):
                await start(node)
            await node.set_time_back()
            if age == "new":
                await start(node)
            for kind in KINDS * (2 if age == "restarted" else 1):
                await node.signal(kind, "go")
            await check_ends_in(node, 30, KINDS)
            view = await node.show("sleep")
            assert view.started_at <= view.ended_at
            if age in ("from before", "new"):
                assert abs(view.ended_at - node.clock.wall()) < 2_000
            if age in ("restarted", "new"):
                assert max((await node.history("sleep")).times) <= node.clock.wall()

    run(main())


@pytest.mark.long
def test_a_fork_and_a_retry_keep_the_remaining_time_too():
    """Their histories have the times of the run that they continue."""

    async def main():
        async with node_that_was_ahead(YEAR) as node:
            await node.start(waits, "sleep", id="source")
            await asyncio.sleep(0.5)
            await node.terminate("source")
            await node.set_time_back()
            await node.fork("source", 2, new_id="fork")
            await node.retry("source")
            await check_ends_in(node, 30, ["source", "fork"])

    run(main())


@pytest.mark.long
def test_schedules_are_computed_again_and_no_time_fires_twice():
    """The times that were caught up on are skipped when they come, and those that were too old to catch up on fire."""

    async def schedule(node):
        options = {"when": "every 20s", "overlap": "allow", "catch_up": "100s"}
        await node.put_schedule("often", waits, "", **options)
        await node.put_schedule("nightly", waits, "", when="0 3 * * *")

    async def main():
        async with node_that_was_ahead(300_000, schedule) as node:
            early = await node.schedule("often")
            await node.set_time_back()
            await asyncio.sleep(0.5)
            assert (await node.schedule("often")).next_at <= node.clock.wall() + 20_000
            await asyncio.sleep((early.next_at - node.clock.wall()) / 1_000 - 1)
            late = await node.schedule("often")
            runs = [each for each in await node.list() if each.parent == "often"]
            assert late.fired == len(runs) > early.fired
            assert late.left_out - early.left_out == 5
        async with node_that_was_ahead(YEAR, schedule) as node:
            await node.set_time_back()
            await asyncio.sleep(0.5)
            assert 0 < (await node.schedule("nightly")).next_at - node.clock.wall() <= 24 * HOUR

    run(main())


@pytest.mark.long
def test_tokens_expire_when_they_were_meant_to():
    """One that only the wrong clock has expired is valid again, and one from the wrong time loses the extra year."""

    async def create(node):
        await node.create_token("read", name="old", expires="1d")

    async def main():
        async with node_that_was_ahead(YEAR, create) as node:
            await node.set_time_back()
            for token in await node.tokens():
                assert token.state == "valid"
                assert abs(token.expires_at - node.clock.wall() - 24 * HOUR) < 100_000

    run(main())


@pytest.mark.long
def test_the_time_is_not_set_back_while_the_clocks_disagree():
    """The wrong one might be the one that is behind."""

    async def main():
        async with node_that_was_ahead(YEAR) as node:
            node.engine.host.peer_clocks.record_wall(2, node.clock.wall() + HOUR)
            with pytest.raises(errors.UsageError, match="node 1 and node 2 differ by 3,600 s"):
                await node.set_time_back()

    run(main())


def test_a_start_far_beyond_the_last_entry_is_logged(caplog):
    """That is the moment at which a wrong clock does its harm."""

    async def main():
        async with virtual_node(Registry()) as node:
            times = node.engine.services.times
            times.on_start()
            node.clock.ahead_ms = YEAR + HOUR
            node.engine.host.peer_clocks.update_median()
            times.on_start()

    run(main())
    (message,) = [each for each in caplog.messages if "clock" in each]
    assert message.startswith("the clock of this node is 365 days past its last log entry")


@pytest.mark.long
def test_waits_that_start_right_after_a_suspend_last_their_whole_time():
    """Earlier waits end at once, and no history is purged for the time of the suspend."""

    async def main():
        async with virtual_node(
            Registry(workflows=[waits, later], activities=[slow, flaky, limited])
        ) as node:
            await node.run(waits, "", id="ended")
            await node.start(waits, "sleep", id="earlier")
            await asyncio.sleep(1)
            node.clock.suspended_s = YEAR // 1_000
            await asyncio.gather(*(node.start(waits, kind, id=kind) for kind in KINDS))
            await node.create_token("read", name="fresh", expires="1h")
            await check_ends_in(node, 0, ["earlier"])
            await check_ends_in(node, 30, KINDS)
            await asyncio.sleep(70)
            (token,) = await node.tokens()
            assert token.expires_at > node.clock.wall()
            assert (await node.show("ended")).status == "completed"

    run(main())


@pytest.mark.long
def test_the_log_leads_to_setting_the_time_back(caplog):
    """By way of `doctor`."""

    async def main():
        async with node_that_was_ahead(YEAR) as node:
            node.clock.ahead_ms = 3 * YEAR
            node.engine.host.peer_clocks.update_median()
            node.engine.services.times.on_start()
            node.clock.ahead_ms = 0
            node.engine.host.peer_clocks.update_median()
            report = await follow_on(
                caplog.text, "runtime/cluster/group_times.py: doctor", node=node, code=None
            )
            await follow_on(report, "runtime/monitoring/health.py: set-time-back", node=node)
            assert await codes(node) == []

    run(main())
