"""A bug in the code of a workflow stops the run where it is: nothing is lost, nothing is undone."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import pytest

from raftoral.ids import RunId
from raftoral.machines.commands import Cancel
from raftoral.machines.records import runs
from raftoral.registry.app import Registry
from raftoral.replay.effects import (
    Compute,
    Flow,
    Parallel,
    Race,
    ReceiveSignal,
    Saga,
    activity,
    durable,
)
from raftoral.replay.history import ActivityEnded, RunEnded
from raftoral.testing import run as run_in_test
from tests.runtime.executors import Cluster, cluster, end, events, registry, run

LEDGER: Counter[str] = Counter()
PRICES = {"lamp": 30}


@activity("book")
async def book(what: str) -> str:
    """Book something."""
    await asyncio.sleep(0.02)
    LEDGER[what] += 1
    return what


@activity("unbook")
async def unbook(what: str) -> None:
    """Take a booking back."""
    LEDGER[what] -= 1


def booking(what: str) -> Flow[int]:
    """Book, then look a price up that may be missing."""
    yield from Compute(what, book, what).compensate(unbook, what)
    return PRICES[what]


@durable
def buggy() -> Flow[Any]:
    """Book two things at once; the price of the second is missing."""

    def body() -> Flow[Any]:
        return (yield from Parallel("all", lamp=booking("lamp"), desk=booking("desk")))

    return (yield from Saga(body()))


async def parked(made: Cluster) -> runs.Run:
    """Wait until the run is parked and the lamp is booked; return its record."""
    await made.until(lambda: made.find("r").status == runs.PARKED)
    await made.until(
        lambda: sum(isinstance(event, ActivityEnded) for event in events(made, "r")) == 2
    )
    return made.find("r")


@run
async def test_a_bug_parks_the_run_with_its_line_and_undoes_nothing() -> None:
    """The owner stays, the other branch goes on to its end, and both bookings stand."""
    LEDGER.clear()
    async with cluster(registry(buggy), registry(buggy)) as made:
        made.start("r", buggy)
        owner = made.find("r").owner
        found = await parked(made)
        assert (found.owner, LEDGER) == (owner, Counter(lamp=1, desk=1))
        assert "KeyError: 'desk'" in found.reason
        assert f"{__file__}:{booking.__code__.co_firstlineno + 3}" in found.reason
        made.check_same()


@run
async def test_cancelling_a_parked_run_compensates_without_its_code() -> None:
    """What was booked is taken back, newest first, and the run ends as cancelled."""
    LEDGER.clear()
    async with cluster(registry(buggy)) as made:
        made.start("r", buggy)
        await parked(made)
        made.do(Cancel(RunId("r"), "we give up"))
        await made.ended("r")
        assert end(made, "r").status == "cancelled"
        assert Counter(lamp=0, desk=0) == LEDGER


@durable
def racing(beside: str) -> Flow[Any]:
    """One arm has a bug; the other one books, or waits."""
    other = booking("lamp") if beside == "books" else ReceiveSignal("never")
    return (yield from Race("either", booking("desk"), other))


@run
async def test_a_bug_decides_no_race() -> None:
    """The run is parked, and nothing is taken back; if the other arm is through, it has won."""
    LEDGER.clear()
    async with cluster(registry(racing)) as made:
        made.start("r", racing, beside="waits")
        await made.until(lambda: made.find("r").status == runs.PARKED)
        assert Counter(desk=1) == LEDGER
        made.start("s", racing, beside="books")
        await made.ended("s")
        assert Counter(desk=1, lamp=1) == LEDGER


@durable(raises=(LookupError,))
def refusing() -> Flow[int]:
    """Raise a type of its own on purpose."""
    yield from Saga(booking("desk"))
    return 1


@run
async def test_what_a_workflow_lists_ends_the_run_and_compensates_it() -> None:
    """A type listed on the workflow, or one below it, is no bug."""
    LEDGER.clear()
    async with cluster(registry(refusing)) as made:
        made.start("r", refusing)
        await made.ended("r")
        assert end(made, "r") == RunEnded("failed", ["KeyError", "'desk'", {}], edition=2)
        assert Counter(desk=0) == LEDGER


def test_in_a_test_a_bug_fails_the_test() -> None:
    """The exception comes as it is, with its traceback."""
    with pytest.raises(KeyError, match="desk"):
        run_in_test(buggy, mocks={"book": "x", "unbook": None}, registry=Registry())
