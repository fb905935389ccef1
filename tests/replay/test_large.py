"""Results that cannot be stored, and fan-outs with more items than may run at once."""

from __future__ import annotations

from typing import Any

import pytest

from raftoral import (
    RESULT,
    Compute,
    Flow,
    ForEach,
    Registry,
    Saga,
    Sleep,
    Workflow,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.errors import UsageError
from raftoral.replay.effects.compute import needs_result
from raftoral.replay.history import HISTORY_EVENTS_MAX
from raftoral.replay.rules import EARLIER
from raftoral.testing import InTurn, Takes, World, run, rwf
from raftoral.testing import world as worlds
from raftoral.values.limits import LARGE_BYTES_MAX

LARGE = b"x" * LARGE_BYTES_MAX


@activity("book", idempotent=True)
def book() -> bytes:
    return LARGE


@activity("cancel")
def cancel(what: Any) -> bytes:
    return b""


def booking(how: str) -> Flow[None]:
    step = Compute("book", book)
    if how == "once":
        step = step.at_most_once()
    elif how == "only":
        step = step.retry(3, only=("BadResult",))
    else:
        step = step.timeout("1s") if how == "late" else step.retry(3)
    if how == "result":
        yield from step.compensate(cancel, what=RESULT)
    elif how == "function":
        yield from step.undone_by(lambda _: Compute(None, cancel, "t-1").retry(2))
    else:
        yield from step.compensate(cancel, "t-1")
    raise WorkflowFailed("Later", "the next step fails")


@durable
def trip(how: str) -> Flow[None]:
    yield from Saga(booking(how))


def given_up(flow, *arguments, mocks) -> tuple[str, list[str]]:
    """Cancel a run whose step is held for its result. Return its error or "held", and its calls."""
    is_python = isinstance(flow, Workflow)
    registry, definitions = (Registry.of(flow), []) if is_python else (Registry(), [flow])
    world = World(registry, definitions=definitions, mocks=mocks, real=True)
    world.start(flow.name, arguments)
    world.run()
    assert ["BadResult" in each.error for each in world.holds()] == [True]
    world.cancel("run")
    world.run()
    ending = "held" if world.status("run") == "running" else world.events()[-1].value[0]
    return ending, [name for name, _ in world.attempts_made]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("how", "result", "error", "calls"),
    [
        ("plain", LARGE, "Cancelled", "book book cancel"),
        ("plain", object(), "Cancelled", "book book cancel"),
        ("once", LARGE, "held", "book"),
        ("function", LARGE, "Cancelled", "book book cancel"),
        ("only", LARGE, "Cancelled", "book book book book cancel"),
        ("late", InTurn(Takes("1m"), LARGE), "Cancelled", "book book book cancel"),
        ("result", LARGE, "held", "book book"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_saga_compensates_a_step_whose_result_cannot_be_stored(how, result, error, calls):
    assert given_up(trip, how, mocks={book: result, cancel: b""}) == (error, calls.split())


def test_the_result_of_a_compensation_may_be_unstorable():
    world = World(Registry(workflows=[trip]), mocks={"book": b"", "cancel": LARGE}, real=True)
    world.start(trip, "plain")
    world.run()
    with pytest.raises(WorkflowFailed, match="Later"):
        world.result()
    assert [name for name, _ in world.attempts_made] == ["book", "cancel"]


def test_a_function_needs_the_result_wherever_it_mentions_it():
    other = 1
    assert not needs_result(lambda _result: other)
    assert needs_result(lambda result: (other, result))
    assert needs_result(lambda result: [result for _ in "a"])
    assert needs_result(lambda result: lambda: result)
    assert needs_result(lambda *results: results)
    assert needs_result(str)


TEXT = """
activity seats.book() -> string timeout 5s idempotent
activity seats.free(id: string) timeout 5s idempotent

workflow by_name version 1 () -> string {
  saga {
    compute seat = seats.book() retry 3 compensate seats.free("12A")
    return seat
  }
}

workflow by_result version 1 () -> string {
  saga {
    compute seat = seats.book() retry 3 compensate seats.free("{seat}!")
    return seat
  }
}

workflow many version 1 (numbers: list<int>) -> int {
  for n in numbers parallel limit 50 collect seats {
    compute seat = seats.book()
    give seat
  }
  return len(seats)
}
"""


@pytest.fixture
def file(tmp_path):
    (tmp_path / "seats.rwf").write_text(TEXT)
    return tmp_path / "seats.rwf"


def test_the_language_knows_whether_a_compensation_reads_the_result(file):
    mocks = {"seats.book": "x" * LARGE_BYTES_MAX, "seats.free": None}
    assert given_up(rwf(file, "by_name"), mocks=mocks) == ("Cancelled", ["seats.book", *mocks])
    assert given_up(rwf(file, "by_result"), mocks=mocks) == (
        "held",
        ["seats.book"] * 2,
    )


def item(number: int) -> Flow[int]:
    if number % 1000 == 0:
        yield from Sleep("1s")
    return number


@durable
def newsletter(count: int, limit: int) -> Flow[int]:
    group = ForEach("readers", range(count), item)
    outcomes = yield from (group.tolerate().limit(limit) if limit else group.tolerate())
    return sum(outcomes.values())


@pytest.mark.release
def test_a_limit_bounds_the_branches_at_once_and_not_the_items(file):
    most = HISTORY_EVENTS_MAX
    assert run(newsletter, most, 50).result == sum(range(most))
    assert run(rwf(file, "many"), [0] * 1200, mocks={"seats.book": "a"}).result == 1200
    for count, limit, words in [(most + 1, 50, "child"), (1001, 0, "limit"), (1002, 1001, "limit")]:
        with pytest.raises(UsageError, match=words):
            run(newsletter, count, limit)


@pytest.mark.long
def test_a_run_with_the_earlier_rules_keeps_its_limit_of_items(monkeypatch, file):
    monkeypatch.setattr(worlds, "CURRENT", EARLIER)
    with pytest.raises(WorkflowFailed, match="TooLarge"):
        run(rwf(file, "many"), [0] * 1001)
    with pytest.raises(UsageError, match="before the upgrade"):
        run(newsletter, 1001, 50)
