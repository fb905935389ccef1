"""An acknowledged event reaches each subscriber of its key once, in one order, and before any later timeout."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from uuid import UUID

import pytest

from raftoral import (
    Approval,
    Compute,
    ContinueAsNew,
    DefinitionRefused,
    Flow,
    InvalidInput,
    LimitExceeded,
    Now,
    Race,
    ReceiveSignal,
    Registry,
    RunConflict,
    Sleep,
    SleepUntil,
    Subscribe,
    Topic,
    Unavailable,
    UnknownDefinition,
    UnknownRun,
    Unsubscribe,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.formats import NEWEST
from raftoral.ids import GroupId
from raftoral.kv import Overlay
from raftoral.machines import commands, keyspace
from raftoral.machines.context import CommandContext
from raftoral.machines.rebootstrap import reconcile
from raftoral.machines.runs import mail
from raftoral.machines.topics import hubs
from raftoral.registry.definition import python_definition
from raftoral.replay import topic_ids
from raftoral.runtime.control.delivery import topic_events
from raftoral.storage.memory import MemoryNodeStore
from raftoral.testing import Signal, World, run
from tests.harness.runs.player import _key_ring
from tests.runtime.control.asks import virtual
from tests.runtime.virtual_node import compiled, virtual_node

broken = set()


@dataclass(frozen=True)
class Paid:
    """An event with values that are stored with tags."""

    euros: Decimal
    at: datetime


MOVES = Topic("moved", int, keep="1m")
PAID = Topic("paid", Paid)
NOTES = Topic("order.noted", str)
HUB = "topic.moved:k"


@activity(raises="Closed")
async def declare(name: str) -> None:
    """Fail while the name is broken."""
    if name in broken:
        raise WorkflowFailed("Closed")


def _collect(quiet):
    got = []
    while (move := (yield from ReceiveSignal(MOVES).timeout(quiet))) is not None:
        got.append(move)
    return got


@durable
def ship(key: str = "k", quiet: str = "5s", only_new: bool = False) -> Flow[list[int]]:
    """Collect events until none comes."""
    yield from Subscribe(MOVES, key, since=(yield from Now()) if only_new else None)
    return (yield from _collect(quiet))


@durable
def racing() -> Flow[str]:
    """Race an event against a timer."""
    yield from Subscribe(MOVES, "k")
    return (
        yield from Race("first", event=ReceiveSignal(MOVES, outbox=False), late=Sleep("5s"))
    ).name


@durable
def approving() -> Flow[str]:
    """Race an event against an approval with a timeout."""
    yield from Subscribe(MOVES, "k")
    approval = Approval("boss", 1).timeout("5s")
    return (yield from Race("first", event=ReceiveSignal(MOVES), late=approval)).name


@durable
def until_date() -> Flow[list[int]]:
    """Collect events until a date, with a new timer for each."""
    yield from Subscribe(MOVES, "k")
    got, date = [], datetime.fromtimestamp((yield from Now()).timestamp() + 5, UTC)
    while not (
        won := (yield from Race(None, event=ReceiveSignal(MOVES), end=SleepUntil(date)))
    ).index:
        got.append(won.value)
    return got


@durable
def fragile() -> Flow[list[int]]:
    """Take one event, and the others after a step that may fail."""
    yield from Subscribe(MOVES, "k")
    first = yield from ReceiveSignal(MOVES)
    yield from Compute("declare", declare, "fragile")
    return [first, *(yield from _collect("0s"))]


@durable
def sleeper() -> Flow[list[int]]:
    """Read nothing until a signal."""
    yield from Subscribe(MOVES, "k")
    yield from ReceiveSignal("wake")
    return (yield from _collect("0s"))


@durable
def two_keys() -> Flow[list[int]]:
    """Subscribe to a second key after a signal."""
    yield from Subscribe(MOVES, "k")
    yield from ReceiveSignal("wake")
    yield from Subscribe(MOVES, "new")
    return (yield from _collect("0s"))


@durable
def looping(got: list[int]) -> Flow[list[int]]:
    """Subscribe again in each generation."""
    yield from Subscribe(MOVES, "k")
    move = yield from ReceiveSignal(MOVES).timeout("5s")
    return got if move is None else (yield from ContinueAsNew([*got, move]))


@durable
def returning() -> Flow[list[list[int]]]:
    """Leave a key for a while."""
    yield from Subscribe(MOVES, "k")
    yield from ReceiveSignal("leave")
    yield from Unsubscribe(MOVES, "k")
    before = yield from _collect("5s")
    yield from Subscribe(MOVES, "k")
    return [before, (yield from _collect("0s"))]


@durable
def noted(key: str) -> Flow[str]:
    """Return the first note."""
    yield from Subscribe(NOTES, key)
    return (yield from ReceiveSignal(NOTES))


@durable
def confused() -> Flow[str]:
    """Wait for another type than the topic has."""
    yield from Subscribe(MOVES, "k")
    return (yield from ReceiveSignal("moved", str))


BILL = """
workflow bill version 1 edition 2 (order: int) -> decimal {
  signal paid(euros: decimal, at: timestamp)
  subscribe paid(order) since 2020-01-01T00:00:00Z
  await paid as payment
  unsubscribe paid(order)
  return payment.euros
}
"""
PAYMENT = Paid(Decimal("9.50"), datetime(2027, 1, 1, tzinfo=UTC))


def registry():
    """Return the registry of this module, with nothing broken."""
    broken.clear()
    return Registry.of(__name__)


async def started(node, workflow, *args, id="r"):
    """Start a run, and let it subscribe."""
    handle = await node.start(workflow, *args, id=id)
    await asyncio.sleep(1)
    return handle


async def publish(node, *events):
    """Publish numbers to the usual key, each as its own id."""
    for each in events:
        await node.publish(MOVES, "k", each, id=str(each))


@virtual
async def test_early_repeated_and_late_events_arrive_once():
    """`since` omits the kept events, and a subscription survives continue-as-new."""
    async with virtual_node(registry()) as node:
        await publish(node, 1, 1)
        await node.publish("moved", "other", 7, id="1")
        await asyncio.sleep(1)
        runs = [
            await started(node, ship, id="all"),
            await started(node, ship, "k", "5s", True, id="new"),
            await started(node, looping, [], id="loop"),
        ]
        await publish(node, 2, 1, 3)
        assert [await each.result("1m") for each in runs] == [[1, 2, 3], [2, 3], [1, 2, 3]]


@virtual
async def test_a_key_ends_with_its_events_and_subscribers_and_keeps_its_ids():
    """Then it holds neither events nor payloads for messages."""
    async with virtual_node(registry()) as node:
        await publish(node, 1)
        waiting = await started(node, sleeper)
        await asyncio.sleep(70)
        view = await node.show(HUB)
        assert (view.status, view.topic_key.events, view.topic_key.examples) == (
            "running",
            0,
            ["r"],
        )
        assert "await an event" in view.waiting_for
        await publish(node, 2)
        await asyncio.sleep(70)
        assert await (await started(node, ship, id="late")).result("1m") == []
        await node.signal("r", "wake")
        assert await waiting.result("1m") == [1, 2]
        await node.reaches(HUB, "completed")
        state = node.engine.host.groups[GroupId(1)].state
        assert [*state.scan(keyspace.SHARED_PAYLOADS)] == []
        await publish(node, 1, 3)
        assert await (await started(node, ship, id="again")).result("1m") == [3]


@virtual
async def test_a_refused_event_leaves_its_id_free():
    """A wrong payload, a large one, an unknown topic and a wrong key each say what is wrong."""
    async with virtual_node(registry()) as node:
        with pytest.raises(InvalidInput, match="topic moved takes int"):
            await node.publish(MOVES, "k", "one", id="1")
        with pytest.raises(LimitExceeded, match="262,144"):
            await node.publish(NOTES, "k", "x" * 300_000)
        with pytest.raises(UnknownDefinition, match="there is no topic mooved"):
            await node.publish("mooved", "k", 1, id="1")
        for key in ("", None, True, 1.5):
            with pytest.raises(InvalidInput, match="the key of an event"):
                await node.publish(MOVES, key, 1, id="1")
        with pytest.raises(UnknownRun):
            await node.show(HUB)
        await publish(node, 1)
        assert await (await started(node, ship)).result("1m") == [1]


@pytest.mark.parametrize(
    ("workflow", "right"),
    [(ship, [1, 2]), (racing, "event"), (approving, "event"), (until_date, [1, 2])],
)
@virtual
async def test_a_committed_event_beats_a_timeout_however_late_it_arrives(
    monkeypatch, workflow, right
):
    """The hub is paused too, which no delivery needs."""

    async def cut_off(*_):
        raise Unavailable("the link is down")

    async with virtual_node(registry()) as node:
        handle = await started(node, workflow)
        await node.pause(HUB)
        monkeypatch.setattr(topic_events, "prepare", cut_off)
        await publish(node, 1, 2)
        await asyncio.sleep(90)
        assert (await node.show("r")).status == "running"
        monkeypatch.undo()
        assert await handle.result("1m") == right


@virtual
async def test_a_retried_run_has_its_missed_events_before_its_first_timeout():
    """That holds beyond `keep`."""
    async with virtual_node(registry()) as node:
        broken.add("fragile")
        await started(node, fragile)
        await publish(node, 1)
        await node.reaches("r", "failed")
        await publish(node, 2, 3)
        await asyncio.sleep(90)
        broken.clear()
        await node.retry("r")
        assert await node.handle(fragile, "r").result("2s") == [1, 2, 3]


@virtual
async def test_a_run_that_replaces_a_failed_one_gets_all_kept_events_once():
    """It starts from the beginning, so it also needs those that the failed run has read."""
    async with virtual_node(registry()) as node:
        broken.add("fragile")
        await started(node, fragile)
        await publish(node, 1, 2)
        await node.reaches("r", "failed")
        broken.clear()
        again = await node.start_run(fragile, id="r", policy="retry_failed")
        assert await again.result("1m") == [1, 2]


@virtual
async def test_a_subscriber_that_does_not_read_holds_up_no_other(monkeypatch):
    """It misses nothing either, beyond the limits of a mailbox and of the kept events."""
    monkeypatch.setattr(mail, "MAILBOX_MAX", 3)
    monkeypatch.setattr(hubs, "KEPT_EVENTS_MAX", 3)
    async with virtual_node(registry()) as node:
        slow, fast = await started(node, sleeper, id="slow"), await started(node, ship)
        await publish(node, *range(10))
        assert await fast.result("1m") == [*range(10)]
        await node.signal("slow", "wake")
        assert await slow.result("1m") == [*range(10)]


@virtual
async def test_a_refused_subscription_parks_its_run(monkeypatch):
    """It would miss events, or the key is full. A resume sends it again."""
    monkeypatch.setattr(hubs, "KEPT_EVENTS_MAX", 2)
    monkeypatch.setattr(hubs, "SUBSCRIBERS_MAX", 1)
    async with virtual_node(registry()) as node:
        await publish(node, 1, 2, 3)
        late = await started(node, ship)
        assert "more events than it can keep" in (await node.reaches("r", "parked")).reason
        await started(node, ship, "k", "5s", True, id="first")
        await started(node, ship, "k", "5s", True, id="second")
        assert "1 subscribers" in (await node.reaches("second", "parked")).reason
        await asyncio.sleep(70)
        await node.resume("r")
        await publish(node, 4)
        assert await late.result("1m") == [4]


@virtual
async def test_an_event_of_another_type_parks_only_its_subscriber():
    """It stays in the mailbox."""
    async with virtual_node(registry()) as node:
        await started(node, confused, id="confused")
        sound = await started(node, ship)
        await publish(node, 1)
        assert await sound.result("1m") == [1]
        view = await node.reaches("confused", "parked")
        assert (len(view.unread), view.set_aside) == (1, [])


@virtual
async def test_a_run_that_subscribes_again_gets_no_event_twice():
    """What was published before `Unsubscribe` still arrives."""
    async with virtual_node(registry()) as node:
        handle = await started(node, returning)
        await publish(node, 1)
        await node.signal("r", "leave")
        await asyncio.sleep(1)
        await publish(node, 2)
        assert await handle.result("1m") == [[1], [2]]


@pytest.mark.parametrize("stop", ["cancel", "terminate"])
@virtual
async def test_a_stopped_hub_loses_nothing(stop):
    """It is neither purged nor deleted while it has a subscriber, and the next event starts it again."""
    async with virtual_node(registry(), retention=timedelta(seconds=20)) as node:
        handle = await started(node, sleeper)
        await publish(node, 1)
        await getattr(node, stop)(HUB)
        await asyncio.sleep(90)
        with pytest.raises(RunConflict, match="subscribe to its key, such as r"):
            await node.delete(HUB)
        await publish(node, 1, 2)
        await node.signal("r", "wake")
        assert await handle.result("1m") == [1, 2]
        with pytest.raises(RunConflict, match="is running"):
            await node.delete(HUB)
        await node.terminate(HUB)
        assert await node.delete(HUB) == 1


@virtual
async def test_a_subscription_ends_when_its_run_is_deleted():
    """Until then, a run that was terminated may be retried."""
    async with virtual_node(registry()) as node:
        await started(node, sleeper)
        await node.terminate("r")
        await asyncio.sleep(2)
        assert (await node.show(HUB)).topic_key.subscribers == 1
        await node.delete("r")
        await node.reaches(HUB, "completed")


@virtual
async def test_hubs_are_listed_and_counted_only_on_request():
    """A subscriber names its keys."""
    async with virtual_node(registry()) as node:
        await started(node, noted, "a/b")
        await publish(node, 1)
        [key] = (await node.show("r")).subscriptions
        assert (key.topic, key.key, key.run) == ("order.noted", "a/b", "topic.order.noted:a%2Fb")
        for where in ("", 'status == "running"', 'workflow != "topic.paid"', "events > 0"):
            assert [each.id for each in await node.list(where=where)] == ["r"]
            assert sum(each.runs for each in await node.count(where=where)) == 1
        for where in ('workflow == "topic.moved"', f'id == "{HUB}"'):
            assert [each.id for each in await node.list(where=where)] == [HUB]
            assert sum(each.runs for each in await node.count(where=where)) == 1
        assert [each.id for each in await node.list(name="topic.moved")] == [HUB]
        assert [each.workflow for each in (await node.attention()).causes] == ["noted"]


@virtual
async def test_the_prefix_is_reserved():
    """No other workflow, run or signal can pass for a topic's."""
    with pytest.raises(UsageError, match="reserved for topics"):
        Registry.of(durable("topic.mine")(ship.function))
    async with virtual_node(registry()) as node:
        with pytest.raises(DefinitionRefused, match="reserved for topics"):
            await node.deploy('workflow topic.mine version 1 edition 2 () { log "" }')
        with pytest.raises(InvalidInput, match="reserved for topics"):
            await node.start(ship, id=HUB)
        with pytest.raises(InvalidInput, match="with `publish`"):
            await node.start(MOVES)
        with pytest.raises(InvalidInput, match="with `publish`"):
            await node.put_schedule("hourly", workflow=MOVES, when="every 1h")
        await publish(node, 1)
        with pytest.raises(UsageError, match="with `publish`"):
            await node.signal(HUB, "event", 2)


class _Port(str, Enum):  # noqa: UP042
    OSLO = "oslo"


def test_different_keys_have_different_valid_ids():
    """A number, a UUID and a member of an enum are their texts."""
    long = "\N{SNOWMAN}" * 200
    keys = ["a/b", "a%2Fb", "a:b", " a", "a ", "a\n", "\0", "..", "A", "a", long, long + "!"]
    ids = [topic_ids.hub_id("t" * 60, key) for key in keys]
    assert len({*ids}) == len(keys)
    assert all(
        len(each) <= 200 and each.isprintable() and topic_ids.is_hub_id(each) for each in ids
    )
    assert [*map(topic_ids.key_of, ids[:-2])] == keys[:-2]
    assert not any(
        map(topic_ids.is_hub_id, ("topic.daily@2027-01-01T09:00:00Z", "topic.a:b/0/c", "topic.7"))
    )
    for key, text in ((7, "7"), (UUID(int=1), str(UUID(int=1))), (_Port.OSLO, "oslo")):
        assert topic_ids.hub_id("t", key) == f"topic.t:{text}"


@virtual
async def test_events_are_encrypted():
    """No group stores the payload in plain form, neither at the hub nor in the mailbox."""
    async with virtual_node(registry(), encryption=_key_ring()) as node:
        await node.publish(NOTES, "k", "a secret note")
        handle = await started(node, noted, "k")
        assert await handle.result("1m") == "a secret note"
        state = node.engine.host.groups[GroupId(1)].state
        assert not any(b"a secret note" in data for _, data in state.scan(b""))
        await publish(node, 1)
        assert await (await started(node, ship, id="s")).result("1m") == [1]
        await node.reaches(HUB, "completed", 90)


class Colour(Enum):
    """A type whose error quotes the value that it refuses."""

    RED = "red"


@durable
def expects_colour() -> Flow[Colour]:
    """Wait for a narrower type than the topic has."""
    yield from Subscribe(NOTES, "k")
    return (yield from ReceiveSignal("order.noted", Colour))


@pytest.mark.parametrize("is_encrypted", [False, True])
@virtual
async def test_an_unreadable_event_is_explained_under_encryption_without_its_value(is_encrypted):
    """No node could derive that reason for a run without an owner."""
    async with virtual_node(registry(), encryption=_key_ring() if is_encrypted else None) as node:
        await started(node, expects_colour)
        await node.publish(NOTES, "k", "a secret note")
        reason = (await node.reaches("r", "parked")).reason
        assert "`order.noted`" in reason
        assert "widen the type" in reason
        state = node.engine.host.groups[GroupId(1)].state
        is_stored = any(b"a secret note" in data for _, data in state.scan(b""))
        assert ("a secret note" in reason, is_stored) == (not is_encrypted, not is_encrypted)


@virtual
async def test_runs_and_keys_from_before_the_encryption_meet_later_ones():
    """Each subscriber gets each event in its own form. A restart with another `keep` continues the key's run."""
    store = MemoryNodeStore()
    store.close = lambda: None
    async with virtual_node(registry(), store=store) as node:
        await publish(node, 1)
        await started(node, sleeper, id="plain")
        await started(node, two_keys, id="plain-later")
    longer = Registry(workflows=[sleeper, two_keys, Topic("moved", int, keep="1h")])
    async with virtual_node(longer, store=store, encryption=_key_ring()) as node:
        await started(node, sleeper, id="encrypted")
        await publish(node, 2)
        await node.publish(MOVES, "new", 3)
        await asyncio.sleep(90)
        for run_id in ("plain", "encrypted", "plain-later"):
            await node.signal(run_id, "wake")
        results = [
            (await node.wait(each, 60)).result for each in ("plain", "encrypted", "plain-later")
        ]
        assert results == [[1, 2], [1, 2], [1, 2, 3]]
        assert (await node.show(HUB)).topic_key.events == 2


def test_a_recovery_renews_a_subscription_that_its_hub_has_lost():
    """The subscriber gets the events since then, and no earlier one again."""
    world = World(registry())
    world.start(sleeper)
    world.publish(MOVES, "k", 1)
    world.run()
    world.propose(commands.RemoveSubscriber(HUB, "run"))
    world.publish(MOVES, "k", 2)
    context = CommandContext(changes := Overlay(world.reader), 1_000, world.clock, format=NEWEST)
    reconcile(context)
    changes.copy_to(world.reader)
    world.signal("run", "wake")
    world.run()
    assert world.result() == [1, 2]


@virtual
async def test_a_workflow_of_the_language_subscribes():
    """It reads the values that a Python class has stored."""
    async with virtual_node(registry()) as node:
        await node.deploy(BILL)
        await node.publish(PAID, "7", PAYMENT)
        handle = await node.start_run("bill", {"order": 7})
        assert await handle.result("1m") == Decimal("9.50")


def test_the_test_of_one_run_sends_its_events_as_signals():
    """It needs no topic."""
    assert run(ship, signals=[Signal("moved", 3)]).result == [3]
    assert run(compiled(BILL)[0], 7, signals=[Signal("paid", PAYMENT)]).result == Decimal("9.50")


def test_a_world_publishes_and_keeps_events_between_its_runs():
    """It refuses what a node refuses, and an event that comes with a deadline wins."""
    world = World(registry())
    with pytest.raises(InvalidInput, match="topic moved takes int"):
        world.publish(MOVES, "k", "one", id="1")
    with pytest.raises(UnknownDefinition, match="no topic"):
        world.publish("mooved", "k", 1)
    for _ in range(2):
        world.publish(MOVES, "k", 1, id="1")
        world.run()
    world.start(ship)
    world.at("5s", lambda: world.publish(MOVES, "k", 2))
    world.run()
    assert world.result() == [1, 2]


def test_a_topic_has_the_same_definition_whatever_its_type_and_keep():
    """So neither needs a new version. Clusters store this hash."""
    one, other = map(python_definition, (MOVES, Topic("moved", Paid, keep="1d")))
    assert one == other
    assert one.meaning_hash == "364808dfbbbcbf0fdcdd301b9f87d94715c8902ad152b879b0625d71d314ceff"


@durable
def only_new() -> Flow[list[int]]:
    """Like `fragile`, without the earlier events."""
    yield from Subscribe(MOVES, "k", since=(yield from Now()))
    first = yield from ReceiveSignal(MOVES)
    yield from Compute("declare", declare, "fragile")
    return [first, *(yield from _collect("0s"))]


@durable
def one_event() -> Flow[int]:
    """Take one event of the key that a signal names."""
    yield from Subscribe(MOVES, (yield from ReceiveSignal("key", str)))
    return (yield from ReceiveSignal(MOVES))


def _subscribe_and_receive():
    yield from Subscribe(MOVES, "k")
    return (yield from ReceiveSignal(MOVES))


@durable
def subscribing_in_race() -> Flow[str]:
    """Subscribe while the timer is already due."""
    return (yield from Race("first", event=_subscribe_and_receive(), late=Sleep("0s"))).name


@virtual
async def test_an_unread_event_is_listed_unless_the_replacing_run_gets_it():
    """The first run's `since` omits it."""
    async with virtual_node(registry()) as node:
        broken.add("fragile")
        for workflow in (only_new, fragile):
            await started(node, workflow, id=workflow.name)
        await publish(node, 1, 2)
        await asyncio.sleep(1)
        broken.clear()
        for workflow in (only_new, fragile):
            await node.start_run(workflow, id=workflow.name, policy="retry_failed")
        await asyncio.sleep(1)
        assert [len((await node.show(each)).set_aside) for each in ("only_new", "fragile")] == [
            1,
            0,
        ]


@virtual
async def test_a_restarted_run_gets_only_unread_events_of_its_present_key():
    """Those of its earlier key wait until it subscribes to that again."""
    async with virtual_node(registry()) as node:
        await publish(node, 1, 2)
        await node.publish(MOVES, "other", 100)
        results = []
        for key in ("k", "other", "k"):
            await node.signal("r", "key", key, start=one_event)
            results.append((await node.wait("r", 60)).result)
        assert results == [1, 100, 2]


@virtual
async def test_an_earlier_event_beats_a_timer_that_is_due_during_the_subscription():
    """Without an event, the timer wins."""
    async with virtual_node(registry()) as node:
        assert await node.run(subscribing_in_race) == "late"
        await publish(node, 1)
        assert await node.run(subscribing_in_race) == "event"


@virtual
async def test_a_fork_that_would_get_no_events_is_refused():
    """The advised one gets them. No fork takes the id of a key's run, or copies that run."""
    async with virtual_node(registry()) as node:
        await started(node, ship)
        with pytest.raises(UsageError, match=r"would get none.*`raftoral fork r --at 1`"):
            await node.fork("r", (await node.show("r")).events, new_id="f")
        for source, new_id in (("r", "topic.moved:other"), (HUB, "copy")):
            with pytest.raises(InvalidInput, match="topic"):
                await node.fork(source, 1, new_id=new_id)
        await node.fork("r", 1, new_id="f")
        await publish(node, 1)
        assert (await node.wait("f", 60)).result == [1]


@virtual
async def test_a_key_from_before_the_encryption_stores_new_events_encrypted():
    """Its run may never end."""
    store = MemoryNodeStore()
    store.close = lambda: None
    async with virtual_node(registry(), store=store) as node:
        await node.publish(NOTES, "k", "earlier")
    async with virtual_node(registry(), store=store, encryption=_key_ring()) as node:
        await node.publish(NOTES, "k", "a secret note")
        await asyncio.sleep(1)
        stored = b"".join(data for _, data in node.engine.host.groups[GroupId(1)].state.scan(b""))
        assert (b"earlier" in stored, b"a secret note" in stored) == (True, False)


def test_a_signal_of_a_test_takes_the_name_of_a_topic():
    """The object itself is refused with that name."""
    with pytest.raises(UsageError, match=r"Signal\('moved', ...\)"):
        Signal(Topic("moved", str), "loaded")


FORKED = Topic("forked", int)


@durable
def receives_once(is_subscribed: bool) -> Flow[int]:
    """Subscribe in the first generation, and receive in the second one."""
    if not is_subscribed:
        yield from Subscribe(FORKED, "k")
        yield from ContinueAsNew(True)
    number = yield from ReceiveSignal(FORKED)
    yield from Now()
    return number


@virtual
async def test_a_completed_subscriber_is_forked_only_after_its_last_event():
    """Its subscription has ended, and no event of this generation shows it."""
    async with virtual_node(Registry.of(receives_once, FORKED)) as node:
        await node.publish(FORKED, "k", 7)
        assert await node.run(receives_once, False, id="r") == 7
        with pytest.raises(UsageError, match="in an earlier generation"):
            await node.fork("r", 1)
        await node.fork("r", 2, new_id="f")
        assert (await node.wait("f", 60)).result == 7


@durable
def inheriting(own: str, is_subscribed: bool = False) -> Flow[list[int]]:
    """Inherit one key, and subscribe to ``own`` between two events."""
    if not is_subscribed:
        yield from Subscribe(FORKED, "k")
        yield from ContinueAsNew(own, True)
    first = yield from ReceiveSignal(FORKED)
    yield from Subscribe(FORKED, own)
    return [first, (yield from ReceiveSignal(FORKED))]


@pytest.mark.parametrize(("own", "is_completed"), [("other", True), ("k", True), ("k", False)])
@virtual
async def test_a_subscription_of_its_own_does_not_hide_an_inherited_one(own, is_completed):
    """The fork would wait for the first event for ever."""
    async with virtual_node(Registry.of(inheriting, FORKED)) as node:
        await node.publish(FORKED, "k", 1)
        handle = await started(node, inheriting, own)
        if is_completed:
            await node.publish(FORKED, own, 2)
            assert await handle.result("1m") == [1, 2]
        with pytest.raises(UsageError, match="of an earlier subscription"):
            await node.fork("r", 1)


@durable
def moving_on(is_subscribed: bool = False) -> Flow[list[int]]:
    """Leave an inherited key for another one."""
    if not is_subscribed:
        yield from Subscribe(FORKED, "k")
        yield from ContinueAsNew(True)
    first = yield from ReceiveSignal(FORKED)
    yield from Unsubscribe(FORKED, "k")
    yield from Subscribe(FORKED, "other")
    return [first, (yield from ReceiveSignal(FORKED))]


@virtual
async def test_a_run_is_forked_after_it_has_left_its_inherited_key():
    """So is its fork."""
    async with virtual_node(Registry.of(moving_on, FORKED)) as node:
        await node.publish(FORKED, "k", 1)
        await node.publish(FORKED, "other", 2)
        assert await node.run(moving_on, id="r") == [1, 2]
        for source, new_id in (("r", "f"), ("f", "g")):
            await node.fork(source, 4, new_id=new_id)
            assert (await node.wait(new_id, 60)).result == [1, 2]


@durable
def draining() -> Flow[list[int]]:
    """Read an event after leaving its key, and then a signal."""
    yield from Subscribe(FORKED, "k")
    yield from Unsubscribe(FORKED, "k")
    return [(yield from ReceiveSignal(FORKED)), (yield from ReceiveSignal("go", int))]


@virtual
async def test_a_fork_is_refused_until_the_last_event_of_a_key_that_it_has_left():
    """A signal whose id looks like an event's does not count."""
    async with virtual_node(Registry.of(draining, FORKED)) as node:
        await node.publish(FORKED, "k", 1)
        handle = await started(node, draining)
        await node.signal("r", "go", 2, id="topic:orders:17")
        assert await handle.result("1m") == [1, 2]
        with pytest.raises(UsageError, match="Fork it after that event"):
            await node.fork("r", 5)
        await node.fork("r", 6, new_id="f")
        await node.signal("f", "go", 3)
        assert (await node.wait("f", 60)).result == [1, 3]
