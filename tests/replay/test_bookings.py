"""Sagas, branches and retries by chance: whatever fails, nothing is left booked that belongs to no result."""

from __future__ import annotations

from collections import Counter
from itertools import count
from random import Random
from typing import TYPE_CHECKING, Any

import pytest

from raftoral.errors import Cancelled, WorkflowFailed
from raftoral.ids import RunId
from raftoral.machines import commands
from raftoral.machines.records import runs
from raftoral.registry.app import Registry
from raftoral.replay.activity.context import current
from raftoral.replay.effects import (
    RESULT,
    Compute,
    Flow,
    Parallel,
    Race,
    Saga,
    Sleep,
    durable,
)
from raftoral.testing import Takes, World

if TYPE_CHECKING:
    from collections.abc import Iterator

REFUSED = ConnectionRefusedError("refused")
SOLD_OUT = WorkflowFailed("SoldOut", "nothing is left")


class Ledger:
    """What is booked in the world: a booking counts once for each idempotency key.

    Calls fail before anything is done, or answer too late although all is done, until it is ``calm``.
    """

    def __init__(self, chance: Random) -> None:
        self.chance = chance
        self.calm = False
        self.booked: dict[str, str] = {}
        self.cancelled: set[str] = set()

    def _takes(self, *, done: bool = False) -> str:
        if self.calm or self.chance.random() < 0.6:
            return "1s"
        if self.chance.random() < 0.5:
            raise REFUSED if done or self.chance.random() < 0.5 else SOLD_OUT
        return "2m"

    def book(self, what: str) -> Takes:
        """Book something; the result is what it is cancelled by."""
        key = current().idempotency_key
        span = self._takes(done=key in self.booked)
        self.booked.setdefault(key, what)
        return Takes(span, key)

    def cancel(self, booking: str) -> Takes:
        """Cancel a booking."""
        span = self._takes()
        self.cancelled.add(booking)
        return Takes(span)

    def open(self) -> Counter[str]:
        """Return what is booked and not cancelled."""
        return Counter(what for key, what in self.booked.items() if key not in self.cancelled)


# ------------------------------------------------------------------ workflows by chance
def plan(chance: Random, numbers: Iterator[int], depth: int = 3) -> list[Any]:
    """Return some steps, one behind the other, each as ``[kind, name, ...]``."""
    steps: list[Any] = []
    for _ in range(chance.randrange(1, 4)):
        name = f"s{next(numbers)}"
        inner = [plan(chance, numbers, depth - 1) for _ in range(2)] if depth else []
        match chance.randrange(6) if depth else 0:
            case 1:
                steps.append(["saga", name, inner[0]])
            case 2:
                steps.append(["parallel", name, *inner])
            case 3:
                steps.append(["race", name, *inner])
            case 4:
                steps.append(["limited", name, inner[0], chance.choice(("1s", "90s", "1h"))])
            case _:
                steps.append(["book", name, chance.choice((1, 2, 5)), chance.choice((0, 1, 2, 6))])
    return steps


@durable
def trip(steps: list[Any]) -> Flow[list[str]]:
    """Carry a plan out, all of it or nothing; the result is what was booked."""
    return (yield from Saga(carried_out(steps)))


def carried_out(steps: list[Any]) -> Flow[list[str]]:
    """Carry out steps one behind the other."""
    got: list[str] = []
    for step in steps:
        got += yield from one_step(step)
    return got


def one_step(step: list[Any]) -> Flow[list[str]]:
    """Carry out one step."""
    match step:
        case ["saga", _, inner]:
            return (yield from Saga(carried_out(inner)))
        case ["parallel", name, first, second]:
            both = yield from Parallel(name, carried_out(first), carried_out(second))
            return [*both[0], *both[1]]
        case ["race", name, first, second]:
            return list((yield from Race(name, carried_out(first), carried_out(second))).value)
        case ["limited", name, inner, limit]:
            return list((yield from Race(name, carried_out(inner), Sleep(limit))).value or [])
        case ["book", name, tries, back]:
            booking = Compute(name, "book", name).raises("SoldOut").timeout("1m").retry(tries)
            if back:
                booking = booking.undone_by(
                    lambda key: Compute("b", "cancel", key).raises(ConnectionError).retry(back)
                )
            else:
                booking = booking.compensate("cancel", RESULT)
            yield from booking
            return [str(name)]
        case _:
            raise WorkflowFailed("Unplanned", str(step))


# ------------------------------------------------------------------ the law
@pytest.mark.in_ci(5)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(60))
def test_whatever_fails_nothing_is_left_booked(seed: int) -> None:
    """Each booking belongs to the result of the run or was cancelled, whatever an operator has to repeat."""
    chance = Random(seed)
    ledger = Ledger(chance)
    world = World(
        Registry(workflows=[trip]), mocks={"book": ledger.book, "cancel": ledger.cancel}, real=True
    )
    steps, run = [plan(chance, count())], "run"
    world.start("trip", steps)
    if chance.random() < 0.3:
        world.at(f"{chance.randrange(1, 400)}s", lambda: cancel(world))
    for turn in range(40):
        ledger.calm = turn > 19
        world.run()
        if world.status(run) == "completed":
            break
        if holds := [each for each in world.holds(run) if not each.ended]:
            world.resolve(run, chance.choice(holds).path, "again")
        elif ledger.open():
            assert how_it_ended(world, run) == "CompensationFailed"
            generation = runs.find(world.reader, run).generation
            world.propose(commands.RetryRun(RunId(run), generation, thorough=True))
        else:
            run = world.start("trip", steps, run_id=f"run-{turn}")
    assert Counter(world.result(run)) == ledger.open()  # type: ignore[arg-type]
    world.close()


def cancel(world: World) -> None:
    """Ask the run to stop, if it goes on."""
    if world.status("run") == "running":
        world.cancel("run")


def how_it_ended(world: World, run: str) -> str:
    """Return the name of the failure of a run that has ended."""
    with pytest.raises((WorkflowFailed, Cancelled)) as caught:
        world.result(run)
    return getattr(caught.value, "name", "Cancelled")
