"""What a customer is promised: work that is taken back is taken back once, and no answer is dropped."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from raftoral.codec import pack
from raftoral.errors import WorkflowFailed
from raftoral.ids import NodeId, RunId
from raftoral.machines.commands import HandOver, Signal, Update
from raftoral.machines.runs import mail
from raftoral.registry.app import Registry
from raftoral.replay import history, pending_events
from raftoral.replay.effects import (
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    Parallel,
    Race,
    ReceiveSignal,
    Saga,
    Sleep,
    activity,
    durable,
)
from raftoral.replay.effects import Update as Request
from raftoral.replay.history import ActivityEnded, RunEnded, SignalReceived, UpdateAnswered
from raftoral.testing import Takes, World
from tests import virtual
from tests.runtime.executors import Cluster, cluster, end, events, registry, run

LEDGER: Counter[str] = Counter()


@activity("book")
async def book(what: str) -> str:
    """Book something; it is through even if the caller has given up meanwhile."""
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0.05)
    LEDGER[what] += 1
    return what


@activity("unbook")
async def unbook(what: str) -> None:
    """Take a booking back."""
    LEDGER[what] -= 1


@durable
def racing() -> Flow[str]:
    """Book, unless the time is up before."""
    won = yield from Race(
        "first",
        booked=Compute("room", book, "room").compensate(unbook, "room"),
        late=Sleep("10ms"),
    )
    return str(won.name)


@run
async def test_a_loser_takes_back_the_step_that_ends_while_it_is_stopped() -> None:
    """The attempt that was under way when its branch lost has worked, so it is undone."""
    LEDGER.clear()
    async with cluster(registry(racing)) as made:
        made.start("r", racing)
        await made.ended("r")
        assert end(made, "r") == RunEnded("completed", "late")
        assert LEDGER["room"] == 0
        assert [e.path for e in events(made, "r") if isinstance(e, ActivityEnded)][-1] == (
            "undo/first/booked/room"
        )


def test_a_test_has_the_outcome_of_a_node_for_a_stopped_attempt() -> None:
    """In the test world too the booking of a loser comes through and is undone."""
    world = World(
        Registry(workflows=[racing]),
        mocks={"book": Takes("50ms", "room"), "unbook": None},
        real=True,
    )
    world.start("racing")
    world.run()
    paths = [(e.path, e.ok) for e in world.events() if isinstance(e, ActivityEnded)]
    assert paths == [("first/booked/room", True), ("undo/first/booked/room", True)]
    world.close()


@durable
def counting() -> Flow[list[int]]:
    """Take signals and updates, whichever comes first, until a signal says stop."""
    seen = yield from Checkpoint("seen", [], list)
    turn = 0
    while True:
        won = yield from Race(f"turn-{turn}", ReceiveSignal("more", int), Request("add", int))
        if won.value < 0:
            return list(seen.get())
        yield from seen.set([*seen.get(), won.value])
        turn += 1


@pytest.mark.long
@run
async def test_whatever_is_taken_from_a_mailbox_reaches_the_code() -> None:
    """What a new owner finds waiting is taken one by one: two branches of a race never take at once."""
    ours = registry(counting)
    async with cluster(ours, ours) as made:
        made.start("r", counting)
        await made.until(lambda: made.find("r").length >= 3)
        for number in range(1, 10):
            run_id, other = RunId("r"), NodeId(3 - made.find("r").owner)
            made.do(HandOver(run_id, made.find("r").epoch, "moved", other))
            made.do(Update(run_id, "add", f"u{number}", pack(number)))
            made.do(Signal(run_id, "more", f"s{number}", pack(100 + number)))
            await made.until(partial(lambda count: len(taken(made)) == count, 2 * number))
        made.do(Signal(RunId("r"), "more", "stop", pack(-1)))
        await made.ended("r")
        got = end(made, "r").value
        assert isinstance(got, list)
        assert sorted(got) == [*range(1, 10), *range(101, 110)]


def taken(made: Cluster) -> list[Any]:
    """Return what a run has taken from its mailboxes."""
    return [e for e in events(made, "r") if isinstance(e, SignalReceived | UpdateAnswered)]


@durable
def again(turn: int) -> Flow[int]:
    """Begin anew a few times."""
    cell = yield from Checkpoint("turn", turn)
    yield from ReceiveSignal("go")
    yield from cell.set(turn + 1)
    if turn == 3:
        return turn
    yield from ContinueAsNew(turn=turn + 1)
    return 0


def reached(made: Cluster, turn: int) -> bool:
    """Tell whether a run is at that generation, or over."""
    return made.find("r").generation >= turn or not made.find("r").live


@run
async def test_correct_code_is_never_reported_as_diverging() -> None:
    """An owner that loses a run whose next generation is in the same batch replays the newest one."""
    ours = registry(again)
    reports: list[logging.LogRecord] = []
    watching = logging.Handler(logging.ERROR)
    watching.emit = reports.append  # type: ignore[method-assign]
    logging.getLogger("raftoral.executor").addHandler(watching)
    try:
        async with cluster(ours, ours) as made:
            made.start("r", again, turn=0)
            for turn in range(4):
                await made.until(partial(reached, made, turn))
                await asyncio.sleep(0.05)
                late = next(m for m in made.members if m.node == made.find("r").owner)
                late.alive = False  # It hears of nothing for a while.
                held = len(made.log)
                made.do(HandOver(RunId("r"), made.find("r").epoch, "moved", NodeId(3 - late.node)))
                made.do(Signal(RunId("r"), "go", f"go{turn}", pack(None)))
                await made.until(partial(reached, made, turn + 1))
                late.alive = True
                late.apply(made.log[held:])
                while not late.inbox.empty():
                    late.inbox.get_nowait()
            await made.ended("r")
    finally:
        logging.getLogger("raftoral.executor").removeHandler(watching)
    assert not reports, reports[0].getMessage()


@durable
def endless(way: str) -> Flow[Any]:
    """Book, then go on until the history is full: by steps, by checkpoints, or in branches."""
    if way == "done":
        return (yield from Checkpoint("end", way)).get()

    def body() -> Flow[Any]:
        yield from Compute("room", book, "room").compensate(unbook, "room")
        total = yield from Checkpoint("total", 0)
        turn = 0
        while True:
            if way == "steps":
                yield from Compute(f"turn-{turn}", book, "turn")
            elif way == "branches":
                # raftoral: allow RPY27 because either outcome will do
                yield from Parallel(
                    f"both-{turn}", Sleep("1ms"), ReceiveSignal("more").timeout("1ms")
                )
            yield from total.set(turn)
            turn += 1

    try:
        return (yield from Saga(body()))
    except WorkflowFailed as error:
        if way != "branches" or error.name != "HistoryTooLong":
            raise
        yield from ContinueAsNew("done")
    return None


@pytest.mark.long
@pytest.mark.parametrize("way", ["steps", "checkpoints", "branches"])
def test_a_history_that_gets_too_long_is_compensated(way: str) -> None:
    """Near the bound the code meets `HistoryTooLong`: it may clean up, or begin anew."""

    async def story() -> None:
        LEDGER.clear()
        ours = registry(endless)
        async with cluster(ours, ours) as made:
            made.start("r", endless, way=way)
            await made.until(lambda: not made.find("r").live or made.find("r").generation > 0)
            await made.until(lambda: LEDGER["room"] == 0)
            if way == "branches":
                assert made.find("r").generation == 1
            else:
                assert end(made, "r").value[0] == "HistoryTooLong"  # type: ignore[index]

    with (
        patch.object(history, "HISTORY_EVENTS_MAX", 60),
        patch.object(pending_events, "HISTORY_EVENTS_MAX", 60),
    ):
        virtual.run(story())


@durable
def approved() -> Flow[int]:
    """Wait for a number after something was booked."""

    def body() -> Flow[int]:
        yield from Compute("room", book, "room").compensate(unbook, "room")
        return (yield from ReceiveSignal("amount", int))

    return (yield from Saga(body()))


@run
async def test_a_signal_that_does_not_fit_is_set_aside() -> None:
    """It reaches no code; the run says so and takes the next one."""
    LEDGER.clear()
    async with cluster(registry(approved), registry(approved)) as made:
        made.start("r", approved)
        made.signal("r", "amount", "s1", "thirty")
        made.signal("r", "amount", "s2", 30)
        await made.ended("r")
        assert end(made, "r") == RunEnded("completed", 30)
        assert LEDGER["room"] == 1
        (aside,) = mail.set_aside_of(made.leader, RunId("r"))
        assert (aside.name, aside.id, aside.payload) == ("amount", "s1", "thirty")
        assert "int" in aside.reason
        made.check_same()
