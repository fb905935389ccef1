"""Rates, schedules and alerts on three simulated nodes that are killed, as the services outside see them."""

import asyncio
from collections import Counter, defaultdict
from datetime import datetime
from itertools import pairwise

import pytest

from raftoral import (
    Alert,
    Alerts,
    Compute,
    Flow,
    Queue,
    Registry,
    Schedule,
    ThisRun,
    activity,
    current_attempt,
    durable,
)
from tests.harness.runs.cluster_stage import ClusterStage

pytestmark = pytest.mark.release

RATE, PER_MS = 2, 1_000
LEDGER = []
"""What the services have seen, with the loop's time in milliseconds."""


def now():
    """Return the time that all simulated loops share."""
    return round(asyncio.get_running_loop().time() * 1_000)


@activity(queue=Queue("carrier", rate_per_key=RATE, per="1s"), key="seller", idempotent=True)
async def label(seller: str) -> None:
    """Note a call."""
    LEDGER.append((seller, now()))


@activity(idempotent=True)
async def note(at: datetime | None, release: str) -> None:
    """Note a scheduled run."""
    LEDGER.append((at, release, current_attempt().idempotency_key))


@activity
async def pay() -> None:
    """Lose the response."""
    raise TimeoutError


@activity
async def page(alert: Alert) -> None:
    """Note a page."""
    LEDGER.append((alert, now()))


@durable
def ship(seller: str) -> Flow[None]:
    """Buy a label."""
    yield from Compute("label", label, seller)


@durable
def tick(release: str) -> Flow[None]:
    """Report the scheduled time."""
    yield from Compute("note", note, (yield from ThisRun()).scheduled, release)


@durable
def payout() -> Flow[None]:
    """Be held."""
    yield from Compute("pay", pay)


def play(seed, story):
    """Run ``story(stage)``, from which no error may escape."""
    LEDGER.clear()
    stage = ClusterStage(seed)
    stage.forms_first = True
    try:
        stage.run(asyncio.wait_for(story(stage), 300))
    finally:
        assert stage._escaped == []


async def restart(member, registry=None, down=0.5):
    """Kill a node, and start it again on ``registry``, or else on its code."""
    member.kill()
    await asyncio.sleep(down)
    member.start(registry or member.registry)
    while not (member.engine and member.engine.is_running):  # noqa: ASYNC110 - there is no event for it
        await asyncio.sleep(0.05)


async def keep_killing(stage, times, gap):
    """Kill the nodes in turn."""
    first = stage.random.randrange(3)
    for number in range(times):
        await asyncio.sleep(gap + stage.random.random())
        await restart(stage.members[(first + number) % 3], down=stage.random.choice((0, 0.5, 3)))


@pytest.mark.parametrize("seed", [1, 2])
def test_no_key_exceeds_its_rate_and_a_busy_key_delays_no_other(seed):
    """The busy seller has a backlog all the time, while one new seller after another ships."""
    asked = {}

    async def story(stage):
        await stage.start(Registry.of(ship, label))
        started = [await stage.node.start(ship, "busy") for _ in range(100)]
        killer = asyncio.ensure_future(keep_killing(stage, 6, 3))
        while not killer.done():
            started.append(await stage.node.start(ship, seller := f"quiet-{len(asked)}"))
            asked[seller] = now()
            await asyncio.sleep(0.5)
        for each in started:
            await each.result()

    play(seed, story)
    times = defaultdict(list)
    for seller, at in LEDGER:
        times[seller].append(at)
    busy = times["busy"]
    closest = min(b - a for each in times.values() for a, b in zip(each, each[RATE:], strict=False))
    waits = sorted(times[seller][0] - at for seller, at in asked.items())
    median = waits[len(waits) // 2]
    print(f"{len(busy)} busy calls, {closest=} ms; {len(waits)} others, {median=}, {waits[-1]=}")
    assert closest >= PER_MS
    assert busy[-1] > max(asked.values()), "the backlog has outlasted the others"
    assert median < 100
    assert waits[-1] < 15_000, "only a takeover delays a call"


@pytest.mark.parametrize("seed", [1, 2])
def test_each_scheduled_time_has_one_run_through_releases(seed):
    """A release, its rollback and a removal go node by node. One node on other code changes nothing."""

    def code(release):
        schedules = [Schedule("s", tick, [release], when="every 2s", overlap="allow")]
        return Registry(workflows=[tick], activities=[note], schedules=schedules[: bool(release)])

    async def story(stage):
        async def in_force():
            await asyncio.sleep(3)
            return "".join(each.spec.input[0] for each in await stage.node.schedules())

        await stage.start(code(old := "old"))
        for new in ("new", "old", ""):
            first, *others = stage.random.sample(stage.members, 3)
            await restart(first, code(new))
            await restart(others[0])
            assert await in_force() == old
            for member in others:
                await restart(member, code(new))
                await restart(stage.random.choice(stage.members), down=0)
                assert await in_force() == new
            old = new
        count = len(LEDGER)
        await keep_killing(stage, 3, 1)
        assert len(LEDGER) == count

    play(seed, story)
    runs = sorted({*LEDGER})  # A kill may repeat a call under its key.
    gaps = Counter((b[0] - a[0]).seconds for a, b in pairwise(runs))
    changes = [b[1] for a, b in pairwise(runs) if a[1] != b[1]]
    print(f"{len(runs)} runs, {gaps=}, {changes=}")
    assert ([*gaps], changes) == ([2], ["new", "old"])


def test_a_node_without_the_application_has_no_vote():
    """Two nodes only store, so the third decides alone."""

    async def story(stage):
        await stage.start(Registry())
        for schedules in ([Schedule("s", tick, ["a"], when="@daily")], []):
            code = Registry(workflows=[tick], activities=[note], schedules=schedules)
            await restart(stage.members[2], code)
            await restart(stage.members[0])
            await asyncio.sleep(3)
            assert len(await stage.node.schedules()) == len(schedules)

    play(1, story)


def test_an_outage_that_holds_a_thousand_steps_is_paged_a_few_times():
    """The node that watches dies as the outage begins, and each node dies while it lasts."""
    times = {}

    async def story(stage):
        await stage.start(Registry.of(payout, pay, Alerts(page)))
        await asyncio.sleep(5)
        times["outage"] = now()
        down = asyncio.ensure_future(restart(stage.members[0], down=8))
        for first in range(0, 1_000, 50):
            ids = [f"p{each}" for each in range(first, first + 50)]
            await asyncio.gather(*[stage.node.start(payout, id=each) for each in ids])
            await asyncio.sleep(1)
        await down
        await keep_killing(stage, 3, 2)
        await asyncio.sleep(5)
        assert sum(each.runs for each in (await stage.node.attention()).causes) == 1_000
        times["resolved"] = now()
        for first in range(0, 1_000, 50):
            ids = [f"p{each}" for each in range(first, first + 50)]
            await asyncio.gather(*[stage.node.resolve(each, "pay", "done") for each in ids])
        await keep_killing(stage, 1, 5)
        await asyncio.sleep(40)

    play(1, story)
    pages = [(alert.state, alert.runs, at - times["outage"]) for alert, at in LEDGER]
    print(pages, times["resolved"] - times["outage"])
    assert pages[0][2] < 15_000
    assert len(pages) <= 15
    assert {*{alert.id: alert.state for alert, _ in LEDGER}.values()} == {"cleared"}
    assert all(at > times["resolved"] for alert, at in LEDGER if alert.state == "cleared")


@pytest.mark.parametrize(
    "declared", [Schedule("s", tick, ["a"], when="@daily"), Alerts(page), label]
)
def test_a_declaration_waits_for_the_end_of_an_upgrade(declared, monkeypatch):
    """A node of the last release could not read what it stores. A partial write works before that too."""
    monkeypatch.setattr("raftoral.runtime.cluster.registration.NEWEST", 9)
    stage = ClusterStage(1)

    async def story():
        await stage.start(Registry())
        await stage.node.set_queue("q", concurrency=1, rate=5)
        await stage.node.set_queue("q", concurrency=2)
        await asyncio.sleep(1)
        assert [(each.concurrency, each.rate) for each in await stage.node.queues()] == [(2, 5)]
        stage.members[0].kill()
        stage.members[0].start(Registry.of(declared))
        await asyncio.sleep(5)

    (refusal,) = stage.run(story())
    assert "upgrade --finish" in refusal
