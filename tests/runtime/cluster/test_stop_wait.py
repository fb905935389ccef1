"""A stop waits for the attempts that are not safe to repeat, and the other runs continue meanwhile."""

import asyncio
import signal
from datetime import timedelta

import pytest

from raftoral import Compute, Parallel, Registry, Sleep, activity, durable, remember
from raftoral.api import host_signals
from raftoral.runtime.config import NodeConfig
from raftoral.runtime.execution.driver.evacuation import Evacuation
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

DONE = []


async def _work(name, seconds):
    DONE.append(f"{name} begins")
    await asyncio.sleep(seconds)
    DONE.append(f"{name} ends")


@activity("ship")
async def ship(name: str, seconds: int) -> None:
    """Not safe to repeat."""
    await _work(name, seconds)


@activity("bill")
async def bill(name: str, seconds: int) -> None:
    """Neither is this."""
    await _work(name, seconds)


@activity("render", idempotent=True)
async def render(name: str, seconds: int) -> None:
    """Safe to repeat."""
    await _work(name, seconds)


@activity("study", retry=True)
async def study(name: str, seconds: int) -> None:
    """Three parts that are not safe to repeat."""
    for number in range(3):
        await remember(f"part-{number}", _work, f"{name}{number}", seconds)


@durable
def job(kind: str, name: str, seconds: int, after: int = 0):
    """Call an activity by name. ``once`` is the idempotent one, at most once."""
    if after:
        yield from Sleep(timedelta(seconds=after))
    step = Compute("work", "render" if kind == "once" else kind, name, seconds)
    yield from step.at_most_once() if kind == "once" else step


REGISTRY = Registry(workflows=[job], activities=[ship, bill, render, study])


async def stop_with(*jobs, cut_after=None, **settings):
    """Start these jobs, stop the node, and return how long that took."""
    DONE.clear()
    loop = asyncio.get_running_loop()
    async with virtual_node(REGISTRY, **settings) as node:
        for each in jobs:
            await node.start(job, *each, id=each[1])
        await asyncio.sleep(1)
        if cut_after is not None:
            loop.call_later(cut_after, node.engine.stop_wait.cut)
        began = loop.time()
        await node.engine.wind_down()
        for each in jobs:
            has_ended = f"{each[1]} ends" in DONE
            assert (await node.show(each[1])).status == ("completed" if has_ended else "running")
        return loop.time() - began


@pytest.mark.parametrize(
    ("kind", "settings", "seconds"),
    [
        ("ship", {}, 99),
        ("once", {}, 99),
        ("render", {}, 8),
        ("ship", {"dev": True}, 8),
        ("ship", {"stop_grace": timedelta(seconds=8)}, 8),
        ("ship", {"cut_after": 20}, 20),
    ],
)
@run
async def test_how_long_a_stop_waits(kind, settings, seconds):
    """The attempt takes 100 s."""
    assert await stop_with((kind, "a", 100), **settings) == pytest.approx(seconds, abs=1.5)
    assert ("a ends" in DONE) == (seconds == 99)


@run
async def test_the_only_node_executes_other_runs_while_it_waits():
    """It waits for what it has started, too. It does not start an activity again that has been slow."""
    took = await stop_with(
        ("ship", "slow", 100),
        ("bill", "short", 1, 3),
        ("ship", "same", 1, 20),
        ("bill", "long", 50, 90),
        ("bill", "late", 1, 120),
    )
    assert DONE == [
        "slow begins",
        "short begins",
        "short ends",
        "long begins",
        "slow ends",
        "long ends",
    ]
    assert took == pytest.approx(139, abs=1.5)


@pytest.mark.parametrize(("kind", "after"), [("bill", 3), ("ship", 20)])
@run
async def test_a_step_that_a_stopping_node_does_not_start_is_not_shown_as_running(kind, after):
    """It is due during the grace period, or later and has the slow activity."""
    async with virtual_node(REGISTRY) as node:
        await node.start(job, "ship", "slow", 100, id="slow")
        await node.start(job, kind, "next", 1, after, id="next")
        await asyncio.sleep(1)
        stop = asyncio.create_task(node.engine.wind_down())
        await asyncio.sleep(after + 1)
        shown = [(await node.show(each)).attempts[0].waits_for for each in ("slow", "next")]
        await stop
    assert shown == ["", "node that can run it"]


@run
async def test_the_step_of_a_paused_run_does_not_wait_for_a_node():
    """No node would start it."""
    async with virtual_node(REGISTRY) as node:
        await node.start(job, "ship", "slow", 100, id="slow")
        await node.start(job, "ship", "next", 1, 3, id="next")
        await asyncio.sleep(1)
        stop = asyncio.create_task(node.engine.wind_down())
        await asyncio.sleep(3)
        await node.pause("next")
        shown = [each.waits_for for each in (await node.show("next")).attempts]
        await stop
    assert shown == [""]


@durable
def leased():
    """Renew a lease beside a slow step."""

    def renew():
        yield from Sleep("20s")
        yield from Compute("renew", render, "lease", 1)

    yield from Parallel("both", Compute("work", ship, "slow", 100), renew())


@run
async def test_a_run_that_cannot_be_handed_over_continues_its_other_branches(monkeypatch):
    """Without its ticks, the node stays leaving, like one that its group has marked as down."""
    DONE.clear()
    registry = Registry(workflows=[job, leased], activities=[ship, render])
    async with virtual_node(registry) as node:
        await node.start(leased)
        await node.start(job, "render", "other", 1, 20)
        await asyncio.sleep(1)
        monkeypatch.setattr(Evacuation, "tick", lambda *_, **__: False)
        await node.engine.wind_down()
    assert DONE == ["slow begins", "lease begins", "lease ends", "slow ends"]


@pytest.mark.parametrize(("others", "seconds"), [((), 19), ([("ship", "slow", 100)], 99)])
@run
async def test_an_activity_ends_after_a_part_that_outlasts_the_grace_period(others, seconds):
    """It does not start again while the stop waits for another one."""
    assert await stop_with(("study", "a", 20), *others) == pytest.approx(seconds, abs=1.5)
    assert [each for each in DONE if each.startswith("a")] == ["a0 begins", "a0 ends"]


@run
async def test_a_lone_node_in_memory_waits_only_for_the_grace_period(monkeypatch):
    """Nothing can repeat its attempts."""
    monkeypatch.setattr(NodeConfig, "in_memory", True)
    assert await stop_with(("ship", "a", 100)) == pytest.approx(8, abs=1.5)


@pytest.mark.parametrize(("same_signal_s", "cuts"), [(0, [True]), (3600, [])])
def test_a_further_signal_cuts_the_wait(monkeypatch, same_signal_s, cuts):
    """The host's handler gets it too. A copy of the first signal does not count."""
    monkeypatch.setattr(host_signals, "SAME_SIGNAL_S", same_signal_s)
    seen, cut = [], []
    before = signal.signal(signal.SIGTERM, lambda *_: seen.append(True))
    try:
        with host_signals.cut_by_signal(lambda: cut.append(True)):
            signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert (seen, cut) == ([True], cuts)


def test_overlapping_stops_restore_the_hosts_handler():
    """The first one ends first."""
    before = signal.signal(signal.SIGTERM, handler := lambda *_: None)
    try:
        first, second = host_signals.cut_by_signal(bool), host_signals.cut_by_signal(bool)
        first.__enter__()
        with second:
            first.__exit__(None, None, None)
        assert signal.getsignal(signal.SIGTERM) is handler
    finally:
        signal.signal(signal.SIGTERM, before)
