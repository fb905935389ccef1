"""`crash_at_every_event` and `run_twice`: what they let pass, and what they find."""

from __future__ import annotations

import pytest

from raftoral.codec import pack
from raftoral.errors import UsageError, WorkflowFailed
from raftoral.replay.effects import CallWorkflow, Compute, Flow, Race, Saga, Sleep, durable
from raftoral.replay.history import ActivityEnded
from raftoral.testing import InTurn, Request, Signal, Takes, crash_at_every_event, run_twice, rwf
from raftoral.testing.crashing import _describe_difference
from tests.testing import flows
from tests.testing.examples import MOCKS, WORKFLOWS

EVERYTHING = {
    "signals": [Signal("approved", True, after="30m")],
    "updates": [Request("wanted", 4, after="2h")],
    "callbacks": {"review": Takes("3h", "fine")},
    "children": [flows.child],
    "real": True,
}


@pytest.mark.long
def test_a_sound_workflow_survives_a_crash_anywhere() -> None:
    """Behind each event and in each attempt, the run goes on to the same history."""
    mocks = {**MOCKS, flows.charge: InTurn(WorkflowFailed("Busy"), "p-1")}
    tested = crash_at_every_event(flows.order, "o-1", mocks=mocks)
    assert tested.result.id == "o-1"
    assert crash_at_every_event(flows.everything, ["a", "b"], **EVERYTHING).result["once"] == "ONCE"
    hello = rwf(WORKFLOWS / "hello.rwf")
    assert crash_at_every_event(hello, "Ann", mocks={"people.greet": "Hi"}).result == "Hi"


@pytest.mark.long
def test_a_crash_beside_what_may_be_attempted_once_is_no_difference() -> None:
    """The attempt is lost by a crash behind another branch's event too, and ends as it promises."""

    @durable
    def once() -> Flow[int]:
        step = Compute("a", flows.plain, "x").at_most_once().best_effort()
        won = yield from Race("r", step, Sleep("10m"), Sleep("20m"))
        return won.index

    assert crash_at_every_event(once, mocks={flows.plain: Takes("1h", "X")}).result == 1


@pytest.mark.long
def test_branches_keep_their_order_after_a_crash() -> None:
    """An attempt that a crash has lost ends when it would have, so what follows it comes no later."""

    @durable
    def racing() -> Flow[str]:
        def slow(name: str) -> Flow[str]:
            yield from Compute("work", flows.plain, name).best_effort()
            yield from Sleep("20m")
            return name

        won = yield from Race("r", slow("a"), slow("b"), Sleep("65m"))
        return str(won.index)

    mocks = {flows.plain: lambda name: Takes("30m" if name == "a" else "40m", name)}
    assert crash_at_every_event(racing, mocks=mocks).result == "0"


@pytest.mark.long
def test_a_failing_run_fails_in_the_same_way_after_any_crash() -> None:
    """A failure is a history like any other."""
    tested = crash_at_every_event(flows.order, "o-1", mocks={flows.charge: WorkflowFailed("Broke")})
    with pytest.raises(WorkflowFailed, match="Broke"):
        tested.result  # noqa: B018


@pytest.mark.long
def test_a_lost_attempt_before_a_failure_is_no_difference():
    """Not in the failures of step, child and run, and not in a saga."""
    seat = Compute("seat", flows.plain, "seat").raises("Unavailable")

    def booking():
        yield from seat.compensate(flows.plain, "release")

    @durable
    def plain_kid():
        yield from seat.retry(2)

    @durable
    def saga_kid():
        yield from Saga(booking())

    @durable
    def parent(kid: str):
        yield from CallWorkflow("kid", kid)

    mocks = {flows.plain: Takes("1s", WorkflowFailed("Unavailable"))}
    kids = [plain_kid, saga_kid]
    runs = [crash_at_every_event(kid, mocks=mocks) for kid in kids]
    runs += [crash_at_every_event(parent, kid.name, mocks=mocks, children=kids) for kid in kids]
    assert [run.events[-1].status for run in runs] == ["failed"] * 4


@pytest.mark.long
def test_a_saga_that_checks_a_lost_and_cancelled_attempt_is_no_difference():
    """The step may have worked, so it is attempted again and compensated; the run ends the same."""
    seat = Compute("seat", flows.plain, "seat").raises("Unavailable")

    def booking():
        yield from Sleep("10m")
        yield from seat.compensate(flows.plain, "release")

    @durable
    def impatient():
        return (yield from Race("r", Saga(booking()), Sleep("30m"))).index

    assert crash_at_every_event(impatient, mocks={flows.plain: Takes("1h", "X")}).result == 1


def test_the_report_shows_the_difference_that_counted():
    """Not the first one, if that is only the number of an attempt."""
    first, second = (ActivityEnded(path, pack(["f", [], {}]), True, 1, 1) for path in "ab")
    report = _describe_difference(
        [first, second], [first._replace(attempts=2), second._replace(value=2)]
    )
    assert [line.split()[3] for line in report.splitlines()] == ["b", "b"]


def test_state_that_outlives_a_run_is_found() -> None:
    """Code that remembers something outside of the run is told, with what it did and does."""
    with pytest.raises(AssertionError) as found:
        crash_at_every_event(flows.remembers, registry=flows.careless, real=True)
    text = str(found.value)
    assert text.startswith("after a crash following event 1 (RunStarted remembers v1")
    assert "had a different history" in text
    assert "`step-1` is called `step-3` now" in text
    assert "flows.py:" not in text.splitlines()[0]


def test_state_that_changes_between_replays_is_found() -> None:
    """Code whose rebuilt generator asks for something else is told where."""
    seen: list[int] = []

    @durable
    def grows() -> Flow[None]:
        seen.append(1)
        yield from Compute(f"step-{'even' if len(seen) % 2 else 'odd'}", flows.plain, "x")

    flows.careless.add_workflow(grows)
    with pytest.raises(AssertionError, match=r"after a crash following event") as found:
        crash_at_every_event(grows, registry=flows.careless, real=True)
    assert "step-" in str(found.value)


@pytest.mark.release
def test_the_order_of_sets_is_found_in_other_processes() -> None:
    """A workflow that goes through a set does not repeat its history under another hash seed."""
    names = ["ann", "bob", "cid", "dee", "eve", "fay"]
    with pytest.raises(AssertionError, match="with PYTHONHASHSEED=") as found:
        run_twice(flows.unordered, names, registry=flows.careless, real=True)
    assert "flows.py:" in str(found.value)


@pytest.mark.release
def test_a_sound_workflow_repeats_itself_everywhere() -> None:
    """Other hash seeds and other latencies change nothing."""
    assert run_twice(flows.everything, ["a", "b"], **EVERYTHING).status == "completed"
    hello = rwf(WORKFLOWS / "hello.rwf")
    assert run_twice(hello, "Ann", mocks={"people.greet": "Hi"}).result == "Hi"


def test_a_workflow_that_no_other_process_finds_is_refused() -> None:
    """Another process imports a module; it cannot reach into a function."""

    @durable
    def inner() -> Flow[None]:
        yield from Compute("x", flows.plain, "x")

    with pytest.raises(UsageError, match="define it at module level"):
        run_twice(inner, real=True)
