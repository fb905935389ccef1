"""Updates against timers, the history's limit and their senders' reads, in virtual time."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from raftoral import (
    Callback,
    Checkpoint,
    HistoryIsLong,
    Now,
    Parallel,
    Race,
    Random,
    ReceiveSignal,
    Registry,
    Sleep,
    SleepUntil,
    Update,
    UpdateRefused,
    Uuid,
    WorkflowFailed,
    durable,
    testing,
)
from raftoral.codec import pack
from raftoral.ids import Index, RunId, Version
from raftoral.machines import commands
from raftoral.machines.runs import update_mail
from raftoral.owner import capacity
from raftoral.replay import history as h
from raftoral.replay.rules import CURRENT, RELEASE_0_4
from tests.runtime import executors
from tests.runtime.virtual_node import virtual_node

R = RunId("r")


def positive(bid):
    """Refuse a bid of 0."""
    if not bid:
        raise WorkflowFailed("TooLow")
    return bid


def collect(bids):
    """Accept bids forever."""
    while True:
        bids.append((yield from Update("bid", int, positive)))


@durable(signals={"bid": int | str})
def lot(shape: str):
    """Return the bids that are accepted within a second."""
    bids = []
    if shape == "loop":
        yield from Race(None, close=Sleep("1s"), bid=collect(bids))
        return bids
    bid = ReceiveSignal("bid", int) if shape == "signal" else Update("bid", int, positive)
    close = Parallel(None, Sleep("1s"), Sleep("1s")) if shape == "nested" else Sleep("1s")
    won = yield from Race(None, close=close, bid=bid)
    return [won.value] if won.name == "bid" else []


def start(cluster, flow, rules=CURRENT, **given):
    """Start the run."""
    cluster.do(
        commands.StartRun(R, flow.name, Version(1), "m", pack(given), Index(0), rules=rules.number)
    )


def send(cluster, number, bid, shape=""):
    """Put a bid into the log."""
    if shape == "signal":
        return cluster.commit(
            commands.Signal(R, "bid", str(number), pack(bid), ordered=True).encode()
        )
    return cluster.commit(commands.Update(R, "bid", str(number), pack(bid), sent=b"d").encode())


def has(cluster, kind):
    """Return whether the history has an event of this kind."""
    return any(h.is_kind(data, kind) for data in cluster.history(R))


@pytest.mark.sampled
@pytest.mark.parametrize("cause", ["pause", "in flight", "takeover"])
@pytest.mark.parametrize("shape", ["flat", "nested", "loop", "signal"])
@executors.run
async def test_a_timer_yields_to_all_older_messages(shape, cause):
    """Refused and accepted updates that do not end the race hide no later one. No signal is refused."""
    bids = [5, 9] if shape == "signal" else [0, 0, 0, 0, 5, 0, 9]

    def send_all():
        for number, bid in enumerate(bids):
            send(cluster, number, bid, shape)

    async with executors.cluster(*[executors.registry(lot)] * 3) as cluster:
        start(cluster, lot, shape=shape)
        await cluster.until(lambda: has(cluster, h.TimerStarted))
        if cause == "in flight":
            commit = cluster.commit

            def overtaken(data):
                events = getattr(commands.decode(data), "events", ())
                if any(h.is_kind(event, h.TimerFired) for event in events):
                    cluster.commit = commit
                    send_all()
                return commit(data)

            cluster.commit = overtaken
        else:
            cluster.do(commands.Pause(R, "", "pause"))
            send_all()
            await asyncio.sleep(2)
            if cause == "takeover":
                cluster.lose(cluster.owner(R))
            cluster.do(commands.Resume(R, "resume"))
        await cluster.ended(R)
        assert executors.end(cluster, R).value == ([5, 9] if shape == "loop" else [5])


@pytest.mark.sampled
@pytest.mark.parametrize("each_time", [1, 3])
@executors.run
async def test_a_stream_of_refused_updates_does_not_keep_a_timer_from_firing(each_time):
    """Once the timer is due, new updates precede each of the owner's settlements."""
    async with executors.cluster(*[executors.registry(lot)] * 3) as cluster:
        start(cluster, lot, shape="flat")
        await cluster.until(lambda: has(cluster, h.TimerStarted))
        commit = cluster.commit

        def overtaken(data):
            for _ in range(each_time * isinstance(commands.decode(data), commands.Settle)):
                send(cluster, len(cluster.log), 0)
            return commit(data)

        cluster.commit = overtaken
        await cluster.ended(R)
        assert executors.end(cluster, R).value == []
        assert len(cluster.history(R)) < 20


@durable
def single():
    """Return the first bid that is accepted."""
    return (yield from Update("bid", int, positive))


@pytest.mark.long
@pytest.mark.parametrize("limit", [("FAILURE_EVENTS_MAX", 3), ("FAILURE_BYTES_MAX", 70)])
@pytest.mark.parametrize("rules", [CURRENT, RELEASE_0_4], ids=["current", "0.4"])
@executors.run
async def test_refusals_fill_only_their_share_of_a_history(monkeypatch, limit, rules):
    """Each still has its response, although proposals and an owner are lost."""
    monkeypatch.setattr(capacity, *limit)
    async with executors.cluster(*[executors.registry(single)] * 3, loss=0.2) as cluster:
        start(cluster, single, rules)
        for number in range(20):
            send(cluster, number, 0)
        await cluster.until(lambda: update_mail.answer_of(cluster.leader, R, "9"))
        cluster.lose(cluster.owner(R))
        send(cluster, 20, 7)
        await cluster.ended(R)
        assert executors.end(cluster, R).value == 7
        assert {update_mail.answer_of(cluster.leader, R, str(n))[1][0] for n in range(20)} == {
            "TooLow"
        }
        refusals = len(cluster.history(R)) - 3
        assert 0 < refusals <= 3


@executors.run
async def test_an_omitted_refusal_reaches_its_sender_and_outlasts_a_retry(monkeypatch):
    """A repeat of the update gets the same response."""
    monkeypatch.setattr(capacity, "FAILURE_EVENTS_MAX", 0)
    async with virtual_node(Registry(workflows=[single])) as node:
        handle = await node.start(single, id="r")
        for _ in range(2):
            for update_id in "aab":
                with pytest.raises(UpdateRefused, match="TooLow"):
                    await node.update("r", "bid", 0, id=update_id)
            await handle.terminate()
            await handle.retry()
        assert await node.update("r", "bid", 7) == await handle.result() == 7


@pytest.mark.long
def test_the_test_world_omits_refusals_too(monkeypatch):
    """Also with a crash at every event."""
    monkeypatch.setattr(capacity, "FAILURE_EVENTS_MAX", 1)
    updates = [testing.Request("bid", bid) for bid in (0, 0, 0, 7)]
    tested = testing.run(single, updates=updates)
    assert [each.ok for each in tested.events if isinstance(each, h.UpdateAnswered)] == [
        False,
        True,
    ]
    testing.crash_at_every_event(single, updates=updates)


VALUES = {
    "now": Now,
    "random": lambda: Random(5),
    "uuid": Uuid,
    "long": HistoryIsLong,
    "token": lambda: Callback(None, int),
}


def record(name, value):
    """Set a checkpoint to the first bid, after two steps that the owner decides at once."""
    price = yield from Checkpoint(name, 0)
    bid = yield from Update("bid", int)
    yield from VALUES[value]()
    yield from Now()
    yield from price.set(bid)
    yield from ReceiveSignal("end")


def spin():
    """Always wait for a value."""
    while True:
        yield from Uuid()


@durable
def stamped(value: str):
    """Take two bids in parallel, beside a branch that never catches up."""
    yield from Parallel(None, record("a", value), record("b", value), spin())


@pytest.mark.sampled
@pytest.mark.parametrize("value", VALUES)
@executors.run
async def test_a_response_follows_the_checkpoints_after_a_recorded_value(value):
    """This holds after every entry of the log."""
    async with executors.cluster(*[executors.registry(stamped)] * 3) as cluster:
        commit, stale = cluster.commit, []

        def responses():
            return {bid for bid in (1, 2) if update_mail.answer_of(cluster.leader, R, str(bid))}

        def checked(data):
            result = commit(data)
            cells = [h.decode(each) for each in cluster.history(R) if h.is_kind(each, h.CellSet)]
            stale.extend(responses() - {each.value for each in cells})
            return result

        start(cluster, stamped, value=value)
        cluster.commit = checked
        for bid in (1, 2):
            send(cluster, bid, bid)
        await cluster.until(lambda: responses() == {1, 2} or len(cluster.log) > 100)
        assert (responses(), stale) == ({1, 2}, [])


@pytest.mark.parametrize("stop", ["parked", "paused"])
@executors.run
async def test_a_timeout_says_that_the_run_is_stopped(stop):
    """Waiting longer would not help."""

    @durable
    def stopped():
        assert stop != "parked"
        return (yield from Update("bid", int))

    async with virtual_node(Registry(workflows=[stopped])) as node:
        handle = await node.start(stopped, id="r")
        if stop == "paused":
            await handle.pause()
            with pytest.raises(TimeoutError, match="within 1 s; it is paused"):
                await handle.result(1)
        with pytest.raises(TimeoutError, match=f"same id when the run continues: it is {stop}"):
            await node.update("r", "bid", 1, timeout=1)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["until", "sleep", "timeout"])
def test_a_timer_does_not_fire_before_a_time_with_microseconds(kind):
    """It fires at the next whole millisecond."""
    clock, span = datetime(2027, 1, 1, tzinfo=UTC), timedelta(seconds=1, microseconds=500)

    @durable
    def nap():
        waits = {"until": SleepUntil(clock + span), "sleep": Sleep(span)}
        yield from waits.get(kind, ReceiveSignal("s", int).timeout(span))
        return (yield from Now())

    assert testing.run(nap, clock=clock).result == clock + timedelta(milliseconds=1001)
