"""A step's attempt number, last failure and progress survive the loss of its owner."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from raftoral import Node, Parallel, Sleep
from raftoral.codec import pack
from raftoral.ids import NodeId, RunId
from raftoral.machines.commands import HandOver, Pause, Resume, Signal, StartRun, TakeOver, Update
from raftoral.machines.records import runs
from raftoral.machines.runs import update_mail
from raftoral.replay.activity.context import current
from raftoral.replay.effects import (
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    ReceiveSignal,
    activity,
    durable,
)
from raftoral.replay.effects import Update as Request
from raftoral.replay.history import ActivityEnded, AttemptFailed, CellSet, decode
from raftoral.testing import run as run_in_test
from tests import virtual
from tests.harness.bench.processes import free_port
from tests.runtime.executors import Cluster, Member, cluster, events, registry, run
from tests.runtime.takers import executing

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.interface.views import AttemptView
    from raftoral.machines.base import Result


async def restarted(made: Cluster, member: Member) -> None:
    """Kill a member's process and restart it before the others notice."""
    member.restart(made)
    made.publish(member)
    await made.until(member.port.published)


# ------------------------------------------------------------------ numbers
@pytest.mark.long
@run
async def test_each_lost_owner_raises_the_number_of_the_attempt() -> None:
    """That includes an owner that restarts at once. The retry policy counts only failures."""
    begun: list[int] = []

    @activity("charge")
    async def charge() -> str:
        begun.append(current().attempt)
        if len(begun) < 4:
            await asyncio.sleep(3_600)
        if len(begun) == 4:
            raise ConnectionError("refused")
        return "paid"

    @durable
    def w() -> Flow[str]:
        return (yield from Compute("payment", charge).retry(2, first="1s"))

    ours = registry(w)
    async with cluster(ours, ours, ours) as made:
        made.start("r", w)
        await made.until(lambda: len(begun) == 1)
        made.lose(made.owner("r"))
        await made.until(lambda: len(begun) == 2)
        await restarted(made, made.owner("r"))
        await made.until(lambda: len(begun) == 3)
        made.lose(made.owner("r"))
        await made.ended("r")
        assert begun == [1, 2, 3, 4, 5]
        done = [e for e in events(made, "r") if isinstance(e, AttemptFailed | ActivityEnded)]
        assert [e[1] if isinstance(e, AttemptFailed) else e.attempts for e in done] == [4, 5]


@pytest.mark.long
@pytest.mark.parametrize(
    ("when", "numbers"),
    [("queued", [1]), ("between", [1]), ("during", [1, 2]), ("twice", [1, 2, 3])],
)
def test_owners_that_are_lost_while_a_run_is_paused_lose_no_attempt(when, numbers):
    """Only an owner that had started the step counts, so a long wait in a queue does not park a run."""
    begun: list[int] = []

    @activity("charge")
    async def charge() -> None:
        begun.append(current().attempt)
        await asyncio.sleep(5)

    @activity("prepare")
    async def prepare() -> None:
        await asyncio.sleep(1)

    @durable
    def w() -> Flow[None]:
        if when == "between":
            yield from Compute("before", prepare)
        yield from Compute("payment", charge)

    async def story() -> None:
        async with cluster(registry(w)) as made:
            place = {"queue": "imports", "priority": 5} if when == "queued" else {}
            made.do(StartRun("r", "w", 1, "m", pack({}), 0, **place))
            for turn in range(2 if when == "twice" else 1):
                await asyncio.sleep(0.5)
                if when != "queued":
                    made.do(Pause(RunId("r"), "operator", f"pause {turn}"))
                for _ in range(7):
                    await asyncio.sleep(1)
                    await restarted(made, made.members[0])
                await asyncio.sleep(1)
                assert made.find("r").status == "paused"
                made.do(Resume(RunId("r"), f"resume {turn}"))
            await made.ended("r")
            assert begun == numbers

    virtual.run(story())


def paying():
    """Return a workflow of one slow step, and the numbers of the started attempts."""
    begun: list[int] = []

    @activity("charge", idempotent=True)
    async def charge() -> None:
        begun.append(current().attempt)
        await asyncio.sleep(1)

    @durable
    def w() -> Flow[None]:
        yield from Compute("payment", charge)

    return w, begun


@pytest.mark.long
@run
async def test_an_attempt_outlives_a_snapshot() -> None:
    """The owner lagged and stays the owner, so its attempt continues."""
    w, begun = paying()
    async with cluster(registry(w)) as made:
        made.start("r", w)
        await made.until(lambda: len(begun) == 1)
        made.members[0].executor.reload()
        await made.ended("r")
        assert begun == [1]


@run
async def test_an_interrupted_attempt_still_counts_after_a_snapshot() -> None:
    """A node that stops was cut off, and catches up before it hands the run over."""
    w, begun = paying()
    async with cluster(registry(w), registry(w)) as made:
        made.start("r", w)
        await made.until(lambda: len(begun) == 1)
        owner = made.owner("r")
        owner.executor.stop()
        executing(owner.executor.attempts_in_flight()[0]).task.cancel()
        await made.until(lambda: not owner.executor.attempts_in_flight())
        owner.executor.reload()
        made.commit(TakeOver(owner.node, [], 0).encode())
        await made.until(lambda: owner.executor.tick() or len(begun) == 2)
        assert begun == [1, 2]


@run
async def test_an_attempt_counts_if_its_workflow_gets_stuck_on_that_node() -> None:
    """The next owner repeats it under a new number."""
    begun: list[int] = []
    breaks = [KeyboardInterrupt()]

    @activity("charge")
    async def charge() -> None:
        begun.append(current().attempt)
        await asyncio.sleep(1)

    def pay() -> Flow[None]:
        yield from Compute("payment", charge)

    def other() -> Flow[None]:
        yield from Sleep("100ms")
        if breaks:
            raise breaks.pop()

    @durable
    def w() -> Flow[None]:
        yield from Parallel("both", pay(), other())

    async with cluster(registry(w), registry(w)) as made:
        made.start("r", w)
        await made.ended("r")
        assert begun == [1, 2]


@pytest.mark.long
@run
async def test_a_replaced_owner_that_lags_begins_no_attempt_after_a_pause() -> None:
    """A partition has just ended: it hears the leader again, but has not applied the takeover yet."""
    begun: list[int] = []

    @activity("charge")
    async def charge() -> None:
        begun.append(current().attempt)
        if len(begun) == 1:
            raise ConnectionError

    @durable
    def w() -> Flow[None]:
        yield from Compute("payment", charge).retry(3, first="5s")

    async with cluster(registry(w), registry(w)) as made:
        made.start("r", w)
        await asyncio.sleep(1)
        found = runs.find(made.leader, RunId("r"))
        assert found is not None
        made.members[found.owner - 1].apply = lambda _batch: None
        made.commit(TakeOver(found.owner, [NodeId(3 - found.owner)], 10).encode())
        await asyncio.sleep(10)
        assert begun == [1, 2]


@run
async def test_a_step_that_loses_five_owners_in_a_row_parks_its_run() -> None:
    """An activity that kills its process is started five times, and again after a resume."""
    begun: list[int] = []

    @activity("crash")
    async def crash() -> None:
        begun.append(current().attempt)
        await asyncio.sleep(3_600)

    @durable
    def w() -> Flow[None]:
        yield from Compute("crash", crash)

    ours = registry(w)
    async with cluster(ours, ours, ours) as made:
        made.start("r", w)
        for number in range(1, 6):
            await made.until(partial(lambda count: len(begun) == count, number))
            await restarted(made, made.owner("r"))
        await made.until(lambda: made.find("r").status == runs.PARKED)
        await asyncio.sleep(60)
        assert begun == [1, 2, 3, 4, 5]
        assert "crash (crash) lost 5 owners in a row" in made.find("r").reason
        made.do(Resume(RunId("r")))
        await made.until(lambda: begun == [1, 2, 3, 4, 5, 6])
        made.lose(made.owner("r"))
        await made.until(lambda: begun == [1, 2, 3, 4, 5, 6, 7])
        made.check_same()


# ------------------------------------------------------------------ failures
@pytest.mark.long
def test_a_step_can_be_attempted_a_thousand_times_without_filling_its_history() -> None:
    """Failures are events up to the tenth, then those whose number is a power of two."""
    count = 0

    def flaky() -> int:
        nonlocal count
        count += 1
        if count < 1_000:
            raise ConnectionError("refused")
        return count

    @durable
    def w() -> Flow[Any]:
        return (yield from Compute("flaky", "flaky").retry(2_000, first="1s", longest="1s"))

    tested = run_in_test(w, mocks={"flaky": flaky})
    assert tested.result == 1_000
    failed = [event.attempt for event in tested.events if isinstance(event, AttemptFailed)]
    assert failed == [*range(1, 11), 16, 32, 64, 128, 256, 512]
    assert [e.attempts for e in tested.events if isinstance(e, ActivityEnded)] == [1_000]


@pytest.mark.long
@run
async def test_a_new_owner_knows_of_attempts_that_are_not_in_the_history() -> None:
    """It continues the count after the last failure, and keeps the recorded delay."""
    begun: list[tuple[int, float]] = []
    loop = asyncio.get_running_loop()

    @activity("flaky")
    async def flaky() -> int:
        begun.append((current().attempt, loop.time()))
        if len(begun) <= 13:
            raise ConnectionError("refused")
        return 1

    @durable
    def w() -> Flow[int]:
        return (yield from Compute("flaky", flaky).retry(14, first="1s", longest="1s"))

    ours = registry(w)
    async with cluster(ours, ours) as made:
        made.start("r", w)
        await asyncio.sleep(12.5)
        assert len(begun) == 13
        assert made.find("r").length == 11
        made.lose(made.owner("r"))
        await made.ended("r")
        # The owner that was lost could have begun number 14 before it heard of the next one.
        assert [number for number, _ in begun] == [*range(1, 14), 15]
        assert begun[-1][1] - begun[-2][1] == pytest.approx(1, abs=0.1)
        made.check_same()


# ------------------------------------------------------------------ heartbeats
@pytest.mark.long
@run
async def test_what_an_attempt_told_outlives_its_owner() -> None:
    """The next attempt, on another node, starts about where the lost one was."""
    known: list[Any] = []

    @activity("copy")
    async def copy() -> int:
        told: Any = current().last_heartbeat
        page: int = told or 0
        known.append(page)
        while page < 60:
            page += 1
            current().heartbeat(page)
            await asyncio.sleep(0.2)
        return page

    @durable
    def w() -> Flow[int]:
        return (yield from Compute("copy", copy))

    ours = registry(w)
    async with cluster(ours, ours) as made:
        made.start("r", w)
        for _ in range(32):
            await asyncio.sleep(0.25)  # forty pages in all
            for member in made.members:
                member.executor.tick()
        made.lose(made.owner("r"))
        await made.ended("r")
        assert known[0] == 0
        assert 25 <= known[1] <= 40
        assert made.find("r").length == 3, "no heartbeat is in the history"
        made.check_same()


# ------------------------------------------------------------------ owners
@run
async def test_a_run_that_goes_on_elsewhere_shows_no_old_refusal() -> None:
    """A healthy run does not show why its previous owner gave it up."""

    @durable
    def w() -> Flow[None]:
        yield from ReceiveSignal("go")

    ours = registry(w)
    async with cluster(ours, ours) as made:
        made.start("r", w)
        epoch = made.find("r").epoch
        made.do(HandOver(RunId("r"), epoch, "node 1 has no activity `ship`", NodeId(0)))
        assert made.find("r").status == runs.RUNNING
        assert made.find("r").reason == ""


# ------------------------------------------------------------------ updates
@durable
def account(balance: int) -> Flow[None]:
    """Keep a balance; continue as new after each third booking."""
    cell = yield from Checkpoint("balance", balance)
    for _ in range(3):
        more = yield from Request("book", int)
        yield from cell.set(cell.value + more)
    yield from ReceiveSignal("next")
    yield from ContinueAsNew(balance=cell.value)


@run
async def test_an_update_is_answered_once_its_cells_are_there() -> None:
    """After each entry of the log, a caller that has a response finds the new balance in the checkpoints."""
    ours = registry(account)
    seen: list[tuple[int, int]] = []
    async with cluster(ours, ours) as made:
        commit = made.commit

        def watched(command: bytes) -> Result:
            result = commit(command)
            cells = [event.value for event in events(made, "r") if isinstance(event, CellSet)]
            answers = [update_mail.answer_of(made.leader, RunId("r"), f"u{n}") for n in range(3)]
            seen.append((sum(map(bool, answers)), int(str(cells[-1])) if cells else 0))
            return result

        made.start("r", account, balance=0)
        made.commit = watched  # type: ignore[method-assign]
        for number in range(3):
            made.do(Update(RunId("r"), "book", f"u{number}", pack(1)))
        await made.until(lambda: seen[-1] == (3, 3))
        assert all(answered <= balance for answered, balance in seen), seen


@run
async def test_a_generation_that_has_just_begun_says_that_its_cells_are_to_come() -> None:
    """So a query waits for them, instead of returning a balance of 0."""
    ours = registry(account)
    async with cluster(ours) as made:
        made.start("r", account, balance=7)
        for number in range(3):
            made.do(Update(RunId("r"), "book", f"u{number}", pack(1)))
        made.do(Signal(RunId("r"), "next", "s", pack(None)))
        await made.until(lambda: made.find("r").generation == 1)
        run_ = made.find("r")
        assert not any(isinstance(decode(data), CellSet) for data in made.history("r"))
        assert run_.catching_up is not None
        await made.until(lambda: made.find("r").catching_up is None)
        assert events(made, "r")[1] == CellSet("balance", 10)


# ------------------------------------------------------------------ what is shown
@pytest.mark.long
@pytest.mark.processes
def test_any_node_shows_how_a_step_stands() -> None:
    """Its attempt, its last failure and the time of the next attempt; while it runs, its progress."""

    @activity("payments.charge", idempotent=True)
    async def charge() -> None:
        if current().attempt == 1:
            raise ConnectionError("refused")
        current().heartbeat("page 7")
        await asyncio.sleep(3_600)

    @durable
    def w() -> Flow[None]:
        yield from Compute("pay", charge).retry(2, first="3s")

    async def main() -> None:
        first = f"127.0.0.1:{free_port()}"
        async with (
            Node(registry(w), data=":memory:", listen=first, stop_grace=0) as one,
            Node(registry(w), listen=f"127.0.0.1:{free_port()}", join=[first], stop_grace=0) as two,
        ):
            await one.start_run(w, id="r")
            for node in (one, two):
                waits = await shown(node, lambda step: step.next_ms > 0)
                assert (waits.activity, waits.attempt) == ("payments.charge", 2)
                assert waits.error == "ConnectionError: refused"
                assert waits.next_ms <= 3_000
            for node in (one, two):
                runs_ = await shown(node, lambda step: step.heartbeat is not None)
                assert (runs_.attempt, runs_.next_ms, runs_.heartbeat) == (2, 0, "page 7")

    asyncio.run(main())


async def shown(node: Node, wanted: Callable[[AttemptView], bool]) -> AttemptView:
    """Poll a node until the run's step has the wanted state."""
    async with asyncio.timeout(20):
        while True:
            for step in (await node.show("r")).attempts:
                if wanted(step):
                    return step
            await asyncio.sleep(0.05)
