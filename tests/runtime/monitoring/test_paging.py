"""`Alerts` call their activity when a cause opens, grows, lasts and clears."""

import asyncio
from datetime import timedelta

import pytest

from raftoral import (
    Alert,
    Alerts,
    Compute,
    Flow,
    Queue,
    ReceiveSignal,
    Registry,
    Sleep,
    Subscribe,
    Topic,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.codec import pack_record
from raftoral.ids import MANAGEMENT
from raftoral.machines.commands import AddOffers
from raftoral.registry.offers import Offer
from raftoral.runtime.monitoring import alerts
from raftoral.runtime.visibility import causes, counts
from raftoral.storage.memory import MemoryDisk, MemoryNodeStore
from raftoral.testing import World
from tests.advice.following import follow_on
from tests.runtime.virtual_node import virtual_node
from tests.virtual import in_virtual_time

PAGES = []
PAGER_ERRORS = []
PAID = Topic("paid", int, keep="5s", must_read=True)


@activity
async def page(alert: Alert) -> None:
    """Note an alert, unless the pager is down."""
    if PAGER_ERRORS:
        raise PAGER_ERRORS.pop()
    PAGES.append(alert)


@activity
async def pay() -> None:
    """Leave the step in doubt."""
    raise TimeoutError("account 4711")


@activity(idempotent=True, queue=Queue(name="bank", rate=1, per="10s"))
async def quote() -> None:
    """Keep failing."""
    raise ConnectionRefusedError


@durable
def payout() -> Flow[None]:
    """Be held."""
    yield from Compute("pay", pay)


@durable
def quoting() -> Flow[None]:
    """Spend most of the time in the queue."""
    yield from Compute("quote", quote)


@durable
def order(key: str, reads: bool) -> Flow[None]:
    """Subscribe, and perhaps end without a look at the event."""
    yield from Subscribe(PAID, key)
    yield from ReceiveSignal(PAID) if reads else Sleep("2s")


def registry(*more):
    """Return the application, with or without alerts."""
    return Registry.of(payout, pay, quoting, quote, order, PAID, *more)


def told():
    """Return the state and the number of runs of each page so far."""
    return [(each.state, each.runs) for each in PAGES]


@pytest.fixture(autouse=True)
def _no_pages():
    PAGES.clear()


@pytest.mark.long
@in_virtual_time
async def test_a_cause_is_paged_when_it_opens_doubles_lasts_and_clears():
    """A restart repeats no page, and the error's message stays private."""
    disk, code = MemoryDisk(), registry(Alerts(page, remind="40s"))
    async with virtual_node(code, store=MemoryNodeStore(disk)) as node:
        for numbers in ("ab", "c", "d"):
            for each in numbers:
                await node.start(payout, id=each)
            await asyncio.sleep(4)
        assert told() == [("open", 2), ("still", 4)]
    async with virtual_node(code, store=MemoryNodeStore(disk)) as node:
        await asyncio.sleep(20)
        assert len(PAGES) == 2
        await asyncio.sleep(25)
        for each in "abcd":
            await node.resolve(each, "pay", "done")
        await asyncio.sleep(25)
        assert told()[2:] == [("still", 4), ("cleared", 4)]
        assert await node.list(status="running") == []
    assert len({each.id for each in PAGES}) == 1
    assert (PAGES[0].workflow, PAGES[0].step, PAGES[0].examples) == ("payout", "pay", ["a", "b"])
    assert "4711" not in repr(PAGES)


@pytest.mark.long
@in_virtual_time
async def test_a_page_that_fails_is_repeated_and_never_held():
    """The activity has declared nothing, and nobody would hear of its hold."""
    PAGER_ERRORS[:] = [TimeoutError(), KeyError()]
    async with virtual_node(registry(Alerts(page, messages=True))) as node:
        await node.start(payout)
        await asyncio.sleep(15)
        assert told() == [("open", 1)]
        assert "4711" in PAGES[0].text


@pytest.mark.long
@in_virtual_time
async def test_a_step_that_keeps_failing_behind_a_rate_is_paged():
    """Its attempts are rare, and it waits for a permit at most passes."""
    async with virtual_node(registry(Alerts(page))) as node:
        await node.start(quoting)
        await asyncio.sleep(75)
        assert [(each.kind, each.state) for each in PAGES] == [("failing", "open")]


@pytest.mark.long
@in_virtual_time
async def test_the_alerts_of_a_removed_declaration_end():
    """They would stay parked otherwise."""
    disk = MemoryDisk()
    async with virtual_node(registry(Alerts(page)), store=MemoryNodeStore(disk)) as node:
        await node.start(payout)
        await asyncio.sleep(4)
    async with virtual_node(registry(), store=MemoryNodeStore(disk)) as node:
        await asyncio.sleep(12)
        assert (await node.show(PAGES[0].id)).status == "terminated"
        assert [each.workflow for each in (await node.attention()).causes] == ["payout"]


@pytest.mark.long
@in_virtual_time
async def test_a_closed_cluster_pages_nobody(monkeypatch):
    """A copy that was restored for a drill has the causes of production."""
    async with virtual_node(registry(Alerts(page))) as node:
        await node.start(payout)
        await asyncio.sleep(0.5)
        with monkeypatch.context() as patch:
            patch.setattr(node.engine.services.gate, "is_open", False)
            await asyncio.sleep(10)
            assert (PAGES, len(await node.list())) == ([], 1)
        await asyncio.sleep(4)
        assert told() == [("open", 1)]


@pytest.mark.long
@in_virtual_time
async def test_an_event_that_expires_unread_is_paged_until_its_hub_is_deleted():
    """One reaches a run that ends without it, and one reaches none. An event that was read is no cause."""
    brief = timedelta(seconds=10)
    async with virtual_node(registry(Alerts(page)), retention=brief, id_retention=brief) as node:
        await node.start(order, "read", True)
        await node.start(order, "ignored", False)
        for key in ("read", "ignored", "nobody"):
            await node.publish(PAID, key, 1)
        await asyncio.sleep(45)  # Longer than the hubs' retention.
        (cause,) = (await node.attention()).causes
        hubs = ["topic.paid:ignored", "topic.paid:nobody"]
        assert (cause.kind, sorted(cause.examples)) == ("unread", hubs)
        for each in hubs:
            await follow_on(cause.message, "runtime/visibility/causes.py: delete", each, node=node)
        await asyncio.sleep(22)
        assert told() == [("open", 2), ("cleared", 2)]


@pytest.mark.long
@in_virtual_time
async def test_an_alert_whose_run_is_ended_opens_again():
    """The id of its run is the same for every later outage."""
    async with virtual_node(registry(Alerts(page))) as node:
        await node.start(payout)
        await asyncio.sleep(4)
        for end in (node.terminate, node.cancel):
            await end(PAGES[0].id)
            await asyncio.sleep(4)
        assert told() == [("open", 1)] * 3


@durable
def declined(name: str) -> Flow[None]:
    """Fail with a cause of its own."""
    yield from Sleep("1ms")
    raise WorkflowFailed(name)


@durable
def late_failure(name: str) -> Flow[None]:
    """Fail with the least urgent cause."""
    yield from Sleep("1s")
    raise WorkflowFailed(name)


@durable
def buggy() -> Flow[None]:
    """Park."""
    yield from Sleep("1ms")
    raise KeyError


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "paged"),
    [
        ({"kinds": ["parked"]}, ["buggy"]),
        ({"workflows": [late_failure]}, ["late_failure"]),
        ({}, ["buggy", "declined", "declined"]),
    ],
)
@in_virtual_time
async def test_many_causes_hide_no_selected_one_and_no_other_kind(monkeypatch, options, paged):
    """A list of causes has a limit."""
    for module in (alerts, causes, counts):
        monkeypatch.setattr(module, "CAUSES_MAX", 2)
    code = Registry.of(declined, late_failure, buggy, Alerts(page, **options))
    async with virtual_node(code) as node:
        for name in "ABCD":
            await node.start(declined, name)
        await node.start(late_failure, "Late")
        await node.start(buggy)
        await asyncio.sleep(5)
        assert sorted(each.workflow for each in PAGES) == paged


@activity(remote=True)
async def render() -> None:
    """Run on a worker, of which there is none."""


@durable
def rendering() -> Flow[None]:
    """Wait for that worker."""
    yield from Compute("render", render)


@pytest.mark.long
@in_virtual_time
async def test_a_step_without_a_worker_is_paged():
    """Its run is neither held nor parked."""
    async with virtual_node(Registry.of(rendering, Alerts(page))) as node:
        offer = Offer.of(render)  # A worker has had it, and is gone.
        command = AddOffers([offer.name], [offer.signature], [pack_record(offer)])
        await node.engine.services.routing.propose(MANAGEMENT, command.encode())
        await node.start(rendering)
        await asyncio.sleep(75)
        assert [(each.kind, each.step, each.runs) for each in PAGES] == [("no_worker", "render", 1)]


def test_a_world_has_attention_and_alerts():
    """`run` waits for an alert to clear, but not for its reminders."""
    world = World(registry(Alerts(page)), mocks={page: PAGES.append, pay: TimeoutError()})
    world.start(payout, run_id="r")
    world.run()
    assert [(each.kind, each.examples) for each in world.attention().causes] == [("held", ["r"])]
    world.advance("9h")
    world.resolve("r", "pay", "done")
    world.run()
    assert [each.state for each in PAGES] == ["open", "still", "still", "cleared"]


@pytest.mark.parametrize("options", [{"kinds": ["parked"]}, {"workflows": [order]}])
def test_alerts_select_their_causes(options):
    """Each team has its own pager."""
    world = World(
        registry(Alerts(page, **options)), mocks={page: PAGES.append, pay: TimeoutError()}
    )
    world.start(payout)
    world.advance("1h")
    assert PAGES == []


@pytest.mark.parametrize(
    ("given", "options", "cause"),
    [
        (print, {}, "@activity"),
        (pay, {}, "one argument"),
        (page, {"kinds": ["hled"]}, "held"),
        (page, {"kinds": "held"}, "a list"),
        (page, {"workflows": [3]}, "workflows, topics and names"),
        (page, {"remind": "0s"}, "remind"),
    ],
)
def test_wrong_alerts_are_refused_with_the_cause(given, options, cause):
    """Otherwise the first outage would show the mistake."""
    with pytest.raises(UsageError, match=cause):
        Alerts(given, **options)
