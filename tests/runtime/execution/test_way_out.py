"""A branch that is being cancelled meets a bug, or loses its owner."""

from __future__ import annotations

import asyncio

import pytest

from raftoral import Compute, Parallel, Race, ReceiveSignal, Saga, Sleep, activity, durable
from raftoral.codec import pack
from raftoral.ids import Index, RunId, Version
from raftoral.machines.commands import Cancel, StartRun
from raftoral.replay.history import CancelRequested
from raftoral.replay.rules import CURRENT, RELEASE_0_4
from tests import virtual
from tests.runtime.executors import cluster, end, events, registry

RUN = RunId("r")


def start(made, rules=CURRENT):
    """Start the run under these rules."""
    made.do(StartRun(RUN, "w", Version(1), "m", pack({}), Index(0), rules=rules.number))


@activity("seat.hold")
async def hold() -> None:
    """Hold a seat."""


@activity("seat.free")
async def free() -> None:
    """Free a seat."""


def buggy():
    """Meet a bug when cancelled."""
    try:
        yield from ReceiveSignal("never")
    finally:
        yield from Sleep({}["missing"])


def buggy_after_a_step():
    """Meet a bug five seconds into the clean-up."""
    try:
        yield from Sleep("1s")
    finally:
        yield from Sleep("5s")
        yield from Sleep({}["missing"])


def buggy_group():
    """Meet a bug in a branch of the clean-up."""
    try:
        yield from Sleep("1s")
    finally:
        yield from Parallel("both", buggy_after_a_step(), Sleep("1s"))


def booking(rest):
    """Return a registry whose workflow holds a seat in a saga, and then runs ``rest``."""

    def body():
        yield from Compute("hold", hold).compensate(free)
        yield from rest()

    @durable
    def w():
        yield from Saga(body())

    return registry(w)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("rest", "cancelled_before"),
    [
        (lambda: Race("first", buggy(), Sleep("2s")), False),
        (lambda: Race("first", buggy_after_a_step(), Sleep("2s")), False),
        (lambda: Race("first", Parallel("two", buggy(), buggy()), Sleep("2s")), False),
        (buggy_group, False),
        (buggy, True),
        (buggy_after_a_step, True),
        (lambda: Parallel("two", buggy(), buggy()), True),
    ],
)
def test_cancel_compensates_and_ends_a_run_parked_on_its_way_out(rest, cancelled_before):
    """The bug parks the run, and one more cancellation ends it."""

    async def test():
        async with cluster(booking(rest)) as made:
            start(made)
            await asyncio.sleep(2)
            if cancelled_before:
                made.do(Cancel(RUN, "first"))
            await made.until(lambda: "KeyError" in made.find(RUN).fault)
            made.do(Cancel(RUN, "again"))
            await made.ended(RUN)
            assert end(made, RUN).status == "cancelled"
            assert events(made, RUN)[-2].path == "undo/hold"

    virtual.run(test())


def test_a_run_of_release_0_4_records_one_cancellation_only():
    """Every replica must apply the command as that release did."""

    async def test():
        async with cluster(booking(buggy)) as made:
            start(made, RELEASE_0_4)
            await asyncio.sleep(2)
            made.do(Cancel(RUN, "first"))
            await made.until(lambda: bool(made.find(RUN).fault))
            assert made.do(Cancel(RUN, "again")) == ["ok", "asked"]
            assert sum(isinstance(each, CancelRequested) for each in events(made, RUN)) == 1

    virtual.run(test())


def test_an_attempt_lost_in_the_millisecond_of_its_request_is_compensated():
    """The group's clock cannot order the request and the restart."""
    calls = []

    @activity("seat.take")
    async def take() -> None:
        calls.append("take")
        await asyncio.sleep(1)

    @durable
    def w():
        yield from Race("first", Compute("take", take).compensate(free), ReceiveSignal("stop"))

    async def test():
        async with cluster(registry(w)) as made:
            frozen = made.clock()
            made.clock = lambda: frozen
            start(made)
            await made.until(lambda: bool(calls))
            made.signal(RUN, "stop", "1", None)
            await made.until(lambda: made.find(RUN).length == 3)
            made.members[0].restart(made)
            made.publish(made.members[0])
            await made.ended(RUN)
            assert "undo/first[0]/take" in [getattr(e, "path", "") for e in events(made, RUN)]

    virtual.run(test())


def test_cancel_reports_a_compensation_that_has_a_bug():
    """The step is not compensated, so the run must not end as merely cancelled."""

    @activity("seat.take", idempotent=True)
    async def take() -> dict[str, str]:
        if not calls:
            calls.append("take")
            await asyncio.sleep(60)
        return {}

    def rest():
        step = Compute("take", take).timeout("1s")
        yield from step.undone_by(lambda seat: Compute(seat["missing"], free))

    async def test():
        async with cluster(booking(rest)) as made:
            start(made)
            await made.until(lambda: "KeyError" in made.find(RUN).fault)
            made.do(Cancel(RUN, "stop"))
            await made.ended(RUN)
            assert end(made, RUN).value[0] == "CompensationFailed"
            assert events(made, RUN)[-2].path == "undo/hold"

    calls = []
    virtual.run(test())
