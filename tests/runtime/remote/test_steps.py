"""A remote step behaves like a local one."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from itertools import pairwise
from types import SimpleNamespace

import pytest

from raftoral import (
    Compute,
    Flow,
    LimitExceeded,
    Queue,
    RunHeld,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
    emit,
    remember,
)
from raftoral.owner import capacity
from raftoral.replay.history import Remembered
from raftoral.runtime.execution.remote import protocol, taken
from raftoral.security.keys import create_ring
from raftoral.testing import run
from raftoral.transport.frame import encode
from tests.runtime.execution import computing
from tests.runtime.pods import eventually
from tests.runtime.remote.rig import app, cluster, in_virtual_time, now


@activity("moody", raises="Stale")
async def moody(mood: str) -> object:
    """Behave in one of several ways."""
    me = current_attempt()
    if mood == "hangs":
        await asyncio.sleep(100)
    elif mood == "beats":
        for _ in range(10):
            await asyncio.sleep(0.3)
            me.heartbeat()
    elif mood == "stale":
        raise WorkflowFailed("Stale", "its field has a reserved name", {"last_heartbeat": 0.5})
    elif mood == "unstorable":
        return object()
    elif mood in ("resumes", "strays", "forgets"):
        await remember(f"first-{me.attempt * (mood == 'strays')}", lambda: me.attempt)
        if me.attempt == 1:
            me.heartbeat("half")
            me.forget("first-0") if mood == "forgets" else None
            raise ConnectionResetError("again")
        await remember("second", lambda: 0.5)
    return [me.idempotency_key, me.attempt, me.last_heartbeat, {"b": (1,), "a": "x" * 600}]


CASES = [
    ("stale", "retry"),
    ("plain", ""), ("plain", "once"), ("unstorable", ""), ("resumes", ""), ("resumes", "retry"), ("strays", "retry"),
    ("forgets", "retry"), ("hangs", "timeout"), ("hangs", "heartbeat"), ("hangs", "deadline"), ("beats", "heartbeat"),
]  # fmt: skip


@pytest.mark.long
@in_virtual_time
async def test_a_run_has_the_same_events_locally_and_remotely(tmp_path):
    """With results, failures, parts and each time limit. Only their times differ."""
    histories = []
    for place in "node", "worker":
        (tmp_path / place).mkdir()
        async with cluster(
            tmp_path / place, 1, lambda *_: app() if histories else app(moody)
        ) as site:
            if histories:
                await site.worker(moody, slots=len(CASES))
            ids = [
                (await site.client.start("one", "moody", [m], how, id=f"{m}-{how}")).id
                for m, how in CASES
            ]
            errors = [(await site.held(each))[0] for each in ids[-4:-1]]
            assert errors == ["Timeout", "HeartbeatTimeout", "DeadlineExceeded"]
            assert (await site.client.wait(ids[-1])).status == "completed"
            times = dict.fromkeys(("due", "next_at", "failing_since"))
            histories.append(
                [each._asdict() | times for one in ids for each in await site.events(one)]
            )
            await eventually(lambda: not site.demand(), 1)
    assert histories[0] == histories[1]


@in_virtual_time
async def test_a_timeout_does_not_count_the_wait_for_a_slot(tmp_path):
    """The oldest step gets the next one, and its turn adds no event."""
    async with cluster(tmp_path) as site:
        await site.worker(site.work("w"), slots=1)
        runs = [await site.client.start("one", "work", [2], "timeout", id=each) for each in "abcd"]
        assert [await each.result() for each in runs] == ["w"] * 4
        assert [each[0] for each in site.started] == [*"abcd"]
        assert len(await site.events("d")) == 2


@pytest.mark.long
@in_virtual_time
async def test_a_fan_out_fills_all_slots_and_no_more(tmp_path):
    """60 steps of one second on four workers of five slots."""
    async with cluster(tmp_path) as site:
        for name in "vwxy":
            await site.worker(site.work(name), slots=5)
        started = now()
        assert Counter(await site.client.run("fan", 60)) == dict.fromkeys("vwxy", 15)
        assert (site.most, round(now() - started)) == (20, 3)


@pytest.mark.long
@in_virtual_time
async def test_the_oldest_step_of_all_owners_goes_first(tmp_path):
    """No owner keeps a slot to itself."""
    async with cluster(tmp_path, 3) as site:
        await site.worker(site.work("w"), slots=1)
        ids = [f"r{number}" for number in range(12)]
        for each in ids:
            await site.client.start("one", "work", [2], id=each)
            await asyncio.sleep(0.1)
        assert len({(await site.client.wait(each)).owner for each in ids}) > 1
        order = [each[0] for each in site.started]
        # An owner announces its next step only when the turn is free, so one other may get in between.
        assert all(abs(order.index(each) - ids.index(each)) <= 3 for each in ids), order
        assert site.most == 1


@in_virtual_time
async def test_a_worker_takes_no_more_steps_for_processes_than_it_has_processes(tmp_path):
    """Its other slots stay free for other activities."""
    async with cluster(tmp_path) as site:
        worker, jobs = await site.worker(computing.part, site.work("w")), []
        worker.taker.attempts.processes.pool.run = jobs.append
        for _ in range(5):
            await site.client.start("one", computing.part.name, [])
        assert await site.client.run("fan", 6) == ["w"] * 6
        assert (len(jobs), site.most) == (1, 3)


@in_virtual_time
async def test_cancel_and_pause_withdraw_a_waiting_step_and_cancel_stops_a_running_one(tmp_path):
    """The paused one starts once it is resumed."""
    async with cluster(tmp_path) as site:
        await site.worker(site.work("w"), slots=1)
        await site.start_work("running", 100)
        for each in "cancelled", "paused":
            await site.client.start("one", "work", [], "once", id=each)
        await eventually(lambda: site.demand() == 3, 1)
        await site.client.pause("paused")
        for each, outcome in ("cancelled", "not_started"), ("running", "unknown"):
            await site.client.cancel(each)
            await site.client.reaches(each, "cancelled", 1)
            assert (await site.events(each))[-2].outcome == outcome
        assert (site.demand(), site.running, len(site.started)) == (0, [], 1)
        await site.client.resume("paused")
        assert (await site.client.wait("paused")).result == "w"


@pytest.mark.long
@in_virtual_time
async def test_waiting_runs_are_evicted_and_still_counted(tmp_path):
    """Those that a queue holds back are not counted."""
    async with cluster(tmp_path) as site:
        activities = site.work("w"), site.work("w", "limited", queue=Queue("two", concurrency=2))
        await site.offer(*activities)
        executor = site.engines[0].executors[1]
        executor.cached_runs_max = 8
        runs = [await site.client.start("one", name, []) for name in ["work", "limited"] * 15]
        await asyncio.sleep(1)
        assert site.engines[0].remote.dispatcher.demand() == {"work": 15, "limited": 2}
        assert len(executor.cached) <= 8
        await site.worker(*activities)
        assert [await each.result() for each in runs] == ["w"] * 30


@in_virtual_time
async def test_a_rate_counts_from_the_start_on_the_worker(tmp_path):
    """Permits that were granted long before do not add up to a burst."""
    async with cluster(tmp_path) as site:
        limited = site.work("w", queue=Queue("slow", rate=1, per="1s"))
        await site.offer(limited)
        for _ in range(3):
            await site.client.start("one", "work", [100])
        await asyncio.sleep(4)
        await site.worker(limited)
        await eventually(lambda: len(site.started) == 3, 4)
        assert all(later[2] - earlier[2] >= 1 for earlier, later in pairwise(site.started))


@pytest.mark.long
@in_virtual_time
async def test_earlier_parts_may_exceed_a_call_and_items_precede_their_result(tmp_path):
    """They pass between two nodes, whose calls are limited."""

    def page(number):
        emit(number)
        return str(number) * 200_000

    async def pages() -> int:
        size = sum([len(await remember(f"p{number}", page, number)) for number in range(5)])
        if current_attempt().attempt == 1:
            raise ValueError
        emit("done")
        return size

    async with cluster(tmp_path, 2) as site:
        await site.offer(activity("pages")(pages))
        await site.client.start("one", "pages", [], "retry", id="r")
        await site.worker(activity("pages")(pages), entry=1 - await site.owner("r"))
        assert (await site.client.wait("r")).result == 1_000_000
        items = [(each.source, each.value) async for each in site.client.stream("r")]
        assert items == [*((f"0/s/p{number}", number) for number in range(5)), ("0/s", "done")]


@in_virtual_time
async def test_a_worker_drops_its_oldest_items_and_says_how_many(tmp_path, monkeypatch):
    """Its buffer is bounded."""
    monkeypatch.setattr(taken, "STREAM_BYTES_MAX", 3 * (taken.ITEM_OVERHEAD + 1))

    async def flood() -> None:
        for number in range(10):
            emit(number)

    async with cluster(tmp_path) as site:
        await site.worker(activity("flood")(flood))
        await site.client.run("one", "flood", [], id="r")
        assert [(each.value, each.missed) async for each in site.client.stream("r")] == [
            (7, 7),
            (8, 0),
            (9, 0),
        ]


@in_virtual_time
async def test_a_full_history_refuses_the_next_part_before_it_runs(tmp_path, monkeypatch):
    """The response to the last part says so."""
    monkeypatch.setattr(
        capacity, "part_error", lambda run, *_: LimitExceeded("full") if run.length > 2 else None
    )
    done = []

    async def endless() -> None:
        while True:
            await remember(str(len(done)), done.append, 1)

    async with cluster(tmp_path) as site:
        await site.worker(activity("endless")(endless))
        await site.client.start("one", "endless", [], id="r")
        assert await site.held("r") == ("LimitExceeded", "full")
        assert (
            len(done) == sum(isinstance(each, Remembered) for each in await site.events("r")) == 2
        )


@pytest.mark.parametrize(("events", "size", "advises_url"), [(1, 2**40, True), (10**9, 1, False)])
def test_parts_that_fill_a_history_with_bytes_are_told_to_use_a_url(events, size, advises_url):
    """A tool of an agent cannot continue as new. A URL does not help against the number of events."""
    run = SimpleNamespace(length=events, size=size, capacity=1)
    assert ("a URL" in str(capacity.part_error(run, None, {}))) == advises_url


@in_virtual_time
async def test_a_run_that_a_worker_has_refused_resumes_with_the_next_worker(tmp_path):
    """The first cannot read a stored part."""

    def with_part(kind):
        def part() -> kind:
            return "text"

        async def work() -> object:
            found = await remember("part", part)
            await asyncio.sleep(100 * (current_attempt().attempt == 1))
            return found

        return activity("work", idempotent=True)(work)

    async with cluster(tmp_path) as site:
        worker = await site.worker(with_part(str))
        await site.client.start("one", "work", [], id="r")
        await asyncio.sleep(1)
        await worker.stop(0)
        worker = await site.worker(with_part(Parcel))
        assert "cannot read its stored part" in (await site.client.reaches("r", "parked")).reason
        await worker.stop()
        await site.worker(with_part(str))
        assert (await site.client.reaches("r", "completed")).result == "text"


@in_virtual_time
async def test_values_are_sealed_between_nodes(tmp_path):
    """The worker has no key."""
    create_ring(tmp_path / "keys")
    frames = []

    async def shout(text: str) -> str:
        emit(text)
        return await remember("part", text.upper)

    async with cluster(tmp_path, 2, encryption=str(tmp_path / "keys")) as site:
        await site.offer(activity("shout")(shout))
        site.network.loses = lambda _sender, _to, frame: frames.append(encode(frame))
        await site.client.start("one", "shout", ["confidential"], id="r")
        await site.worker(activity("shout")(shout), entry=1 - await site.owner("r"))
        assert (await site.client.wait("r")).result == "CONFIDENTIAL"
    sent = b"".join(frames).lower()
    assert (b"work.request" in sent, b"confidential" in sent) == (True, False)


@dataclass
class Parcel:
    """A record."""

    grams: int


class TooHeavy(Exception):
    """An error with a declared field."""

    def __init__(self, excess):
        self.excess = excess


@activity("pack", remote=True)
async def pack(parcel: Parcel) -> Parcel:
    """Add a box, which an empty parcel gets wrong."""
    if parcel.grams > 1_000:
        raise TooHeavy(parcel.grams - 1_000)
    return Parcel(parcel.grams + 50) if parcel.grams else "nothing"


@durable
def packing() -> Flow[int]:
    """Pass an object."""
    return (yield from Compute("pack", pack, Parcel(10))).grams


@pytest.mark.long
@in_virtual_time
async def test_the_taker_converts_arguments_and_the_owner_checks_results(tmp_path):
    """Records and errors of `.rwf`, and objects of Python."""
    async with cluster(tmp_path, 1, lambda *_: app(workflows=[packing])) as site:
        await site.worker(pack)
        await site.client.deploy("""
record Parcel { grams: int }
error TooHeavy { excess: int }
activity pack(parcel: Parcel) -> Parcel raises TooHeavy timeout 10s idempotent
workflow ship version 1 (parcel: Parcel) -> int {
  try {
    compute packed = pack(parcel)
    return packed.grams
  } catch TooHeavy as e { return e.excess }
}""")
        assert [await site.client.run("ship", {"grams": each}) for each in (10, 1_007)] == [60, 7]
        assert await site.client.run("packing") == 60
        with pytest.raises(RunHeld, match="BadResult"):
            await site.client.run("ship", {"grams": 0})


@pytest.mark.parametrize("remote", [False, True])
def test_the_test_world_passes_remote_arguments_through_their_stored_form(remote):
    """A deep copy keeps two references to one list. A mock replaces the activity either way."""

    @activity("same", remote=remote)
    def same(first: list, second: list) -> bool:
        return first is second

    @durable
    def w() -> Flow[bool]:
        shared = [1]
        return (yield from Compute("s", same, shared, shared))

    assert run(w, real=True).result is not remote
    assert run(w, mocks={"same": lambda *_: remote}).result is remote


@in_virtual_time
async def test_a_deadline_does_not_wait_long_for_a_silent_taker(tmp_path):
    """The step has waited there, but may have started since."""
    async with cluster(tmp_path) as site:
        worker = await site.worker(site.work("w"))
        await site.start_work("r", 100, "deadline")
        (link,) = worker.taker.links.values()
        link.send(protocol.Waiting(*link.jobs, "thread"))
        await asyncio.sleep(1)
        assert (await site.client.show("r")).attempts[0].waits_for == "thread"
        worker.kill()
        await asyncio.sleep(4.5)
        assert (await site.client.show("r")).holds[0].in_doubt
        assert (await site.held("r"))[0] == "DeadlineExceeded"
