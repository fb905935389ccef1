"""Waits and values are displayed in the terms of the workflow's source, and stored text stays as it is."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import UTC, date, datetime
from enum import Enum
from typing import Any, NamedTuple

import pytest

from raftoral import (
    Callback,
    Checkpoint,
    Flow,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    Sleep,
    UsageError,
    durable,
)
from raftoral.interface.explanations import waits_for, why
from raftoral.interface.operations.arguments import FILTER
from raftoral.interface.views import RunView, StandingView
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.registry.definition import rwf_definition
from raftoral.registry.notation import notation_of
from raftoral.replay.display.describe import describe
from raftoral.replay.display.notation import PYTHON
from raftoral.replay.display.rewording import reword
from raftoral.replay.history import CellSet
from raftoral.testing import World, run
from raftoral.testing.blocks import run_trial

CLAIM = """record Claim { id: string  amount: money<EUR> }
enum Decision { Paid(amount: money<EUR>) Open }
enum Stage { Open Closed }
error TooHigh { claim: Claim }
activity ledger.book(claim: Claim) -> Decision timeout 10s idempotent

workflow review version 1 (claim: Claim) -> Decision { return Decision.Paid(amount: claim.amount) }

workflow claim version 1 (claim: Claim) -> Decision raises TooHigh {
  signal decided(decision: Decision)
  signal withdrawn()
  require claim.amount < 1000.00EUR else TooHigh(claim: claim)
  checkpoint stage = Stage.Open
  compute opened = now()
  compute booked = ledger.book(claim)
  call second = review(claim: claim) timeout 1h best_effort
  for reminder in range(3) {
    await decided as got where got.decision != Decision.Open timeout 2d else { continue }
    return got.decision
  }
  parallel {
    branch one {
      race {
        on decided { log "late" }
        on withdrawn { log "withdrawn" }
        after 1d { log "over" }
      }
    }
    branch two { sleep 5d }
  }
  await withdrawn
  return Decision.Open
}

test "paid" for claim {
  given (claim: Claim(id: "c", amount: 250.00EUR))
  mock ledger.book returns Decision.Open
  at 1h signal decided(decision: Decision.Paid(amount: 250.00EUR))
  expect result == Decision.Open
}

test "too high" for claim { given (claim: Claim(id: "c", amount: 2000.00EUR)) }

test "undecided" for claim {
  given (claim: Claim(id: "c", amount: 250.00EUR))
  mock ledger.book returns Decision.Open
}
"""
PAID = "Decision.Paid(amount: 250.00EUR)"
RWF = notation_of("rwf", CLAIM, "claim", 1)
RUNNING = RunView("c-1", "claim", 1, "running", 1, 1, 1, 5, 1_000)
DAY = 86_400_000


@pytest.fixture(scope="module")
def compiled():
    """The file of the claim workflow, compiled."""
    result = compile_source(Source("claim.rwf", CLAIM))
    assert not result.has_errors, result.diagnostics
    return result


def test_a_history_has_the_literals_of_its_source(compiled):
    """Each kind of event has typed values, while the stored notation is unchanged."""
    events = run_trial(compiled.tests[0], compiled).events
    shown = "\n".join(describe(event, RWF) for event in events)
    for text in (
        'RunStarted claim v1 (claim: Claim(id: "c", amount: 250.00EUR))',
        "CheckpointSet stage = Stage.Open",
        "ValueRecorded opened now 2026-01-01T00:00:00Z",
        'ledger.book(Claim(id: "c", amount: 250.00EUR)) -> Decision.Open',
        'review v1 (claim: Claim(id: "c", amount: 250.00EUR))',
        f"-> {PAID}",
        f"(decision: {PAID})",
        f"RunEnded completed {PAID}",
    ):
        assert text in shown
    assert describe(events[1]) == "CellSet stage = 'Open'"
    assert describe(events[-1]) == "RunEnded completed ['Paid', {'amount': 250.00EUR}]"


def test_failed_tests_use_the_terms_of_the_source(compiled):
    """Operands, error fields and waits read as they are written."""
    assert [run_trial(each, compiled).wrong[0][1] for each in compiled.tests] == [
        f"left is {PAID}, right is Decision.Open",
        'the run ends with TooHigh (claim: Claim(id: "c", amount: 2000.00EUR))',
        "the run does not end; it waits for signal withdrawn (line 31)",
    ]


def test_a_timeout_is_a_limit_and_a_sleep_is_a_step(compiled):
    """Also inside a branch, where the line is that of the `race`."""
    definitions = [*map(rwf_definition, compiled.units)]
    world, seen = World(definitions=definitions, mocks={"ledger.book": "Open"}), []
    world.start("claim", {"claim": {"id": "c", "amount": "250.00EUR"}})
    for when in ("3d", "150h"):
        world.at(when, lambda: seen.append(world.waits(notation=RWF)))
    world.run()
    world.close()
    assert seen[0] == ["signal decided (line 18), at most 2d"]
    assert sorted(seen[1]) == [
        "signal decided or signal withdrawn (line 23), at most 1d",
        "sleep 5d (line 29)",
    ]


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("Gone", '"Gone"'),
        (["Paid"], '["Paid"]'),
        (["Paid", 1], '["Paid", 1]'),
        (None, "none"),
        (["Paid", {"amount": [1], "new": True}], "Decision.Paid(amount: [1], new: true)"),
        (["x" * 200], f'["{"x" * 95}...'),
    ],
)
def test_a_value_of_another_type_is_shown_as_it_is(value, shown):
    """A history may hold values that the current source does not declare."""
    assert RWF.value(value, "result") == shown


def test_a_source_that_no_longer_compiles_gives_untyped_values():
    """They are still written as `.rwf`."""
    assert (
        notation_of("rwf", "workflow {", "claim", 1).value({"a": None}, "result") == '{"a": none}'
    )


def test_a_view_is_described_without_paths():
    """The delay before a timer starts is rounded away, and equal steps are counted."""
    race = "reminder[0]/race#0"
    steps = [
        StandingView(f"{race}/signal/decided#0", "signal", "decided", 18, 1_000),
        StandingView(f"{race}/after/sleep#0", "sleep", "sleep", 18, 1_000, 1_004 + 2 * DAY),
    ]
    view = replace(RUNNING, standing=steps, waiting_for="signal decided (...), and 1 more")
    assert waits_for(view, RWF) == "signal decided (line 18), at most 2d"
    assert why(view, 2_000, RWF).title.endswith("the signal decided (line 18), at most 2d")
    many = [StandingView(f"all[{n}]/ship#0", "compute", "ship", 7) for n in range(20)]
    view = replace(RUNNING, standing=many, waiting_for="compute ..., and 199 more")
    assert waits_for(view, RWF) == "compute ship (line 7) in 20 branches; and more"


def test_a_python_race_has_the_line_of_its_statement():
    """Its branches are bare effects, which run in the library's code."""

    @durable
    def races() -> Flow[None]:
        yield from Race(None, go=ReceiveSignal("go"), after=Sleep("1d"))

    world, seen = World(Registry(workflows=[races]), real=True), []
    world.start(races)
    world.at("1h", lambda: seen.extend(world.waits(notation=PYTHON)))
    world.run()
    world.close()
    assert seen == [f"signal go (line {races.function.__code__.co_firstlineno + 2}), at most 1d"]


def test_a_python_branch_named_after_is_no_timeout():
    """Only a race ends with its first branch."""

    def steps(group):
        return [
            StandingView(f"{group}/go/go#0", "signal", "go", 3, 1_000),
            StandingView(f"{group}/after/sleep#0", "sleep", "sleep", 3, 1_000, 1_000 + DAY),
        ]

    assert [waits_for(replace(RUNNING, standing=steps(g)), PYTHON) for g in ("race#0", "both")] == [
        "signal go (line 3), at most 1d",
        "signal go (line 3); sleep 1d (line 3)",
    ]


class Kind(Enum):
    """A kind of claim."""

    THEFT = "theft"


class Point(NamedTuple):
    """A positional record."""

    x: int


@dataclass
class Claim:
    """A record with nested objects."""

    kind: Kind
    at: Point
    days: dict[int, date]


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (
            Claim(Kind.THEFT, Point(1), {2: date(2026, 1, 2)}),
            "Claim(kind=Kind('theft'), at=Point(x=1), days={2: 2026-01-02})",
        ),
        ([(1,), {2}, frozenset({3}), set(), None], "[(1,), {2}, frozenset([3]), set(), None]"),
        ({"b": 1.5, "a": 2**70}, f"{{'b': 1.5, 'a': {2**70}}}"),
        ({(1, 2): b"x"}, "{(1, 2): b'x'}"),
        (datetime(2026, 1, 2, 3, 4, 5, 6, UTC), "2026-01-02T03:04:05.000006Z"),
    ],
)
def test_python_values_read_as_python(value, shown):
    """Stored values keep the names of their classes."""

    @durable
    def keeps() -> Flow[None]:
        yield from Checkpoint("kept", value, Claim if isinstance(value, Claim) else Any)

    (event,) = (each for each in run(keeps).events if isinstance(each, CellSet))
    assert describe(event, PYTHON) == f"CheckpointSet kept = {shown}"


@pytest.mark.parametrize(
    ("make", "stored", "shown"),
    [
        (
            lambda: Parallel("all", Sleep("1s")).limit(0),
            "at least one branch goes on at a time, not 0",
            "`limit` must be at least 1, not 0",
        ),
        (
            lambda: Callback("paid").timeout("0s"),
            "a timeout is longer than nothing",
            "a timeout must be greater than zero",
        ),
        (
            lambda: Race("first"),
            "a race has at least one branch",
            "a race needs at least one branch",
        ),
    ],
)
def test_stored_messages_are_reworded_only_for_display(make, stored, shown):
    """Workflow code reads the old text, and an application's own error is left alone."""
    with pytest.raises(UsageError) as raised:
        make()
    assert str(raised.value) == stored
    parked = replace(RUNNING, status="parked", reason=f"UsageError: {stored} at app.py:3")
    assert why(parked, 0).detail == f"UsageError: {shown} at app.py:3"
    assert reword(f"Declined: {stored}") == f"Declined: {stored}"


def test_a_filter_on_checkpoints_is_sent_in_the_form_that_every_release_reads():
    """Strings, and checkpoints that are named `checkpoints`, stay."""
    where = 'checkpoints.a == "\\" checkpoints.a" or cells.checkpoints > 1 or (checkpoints.b > 1)'
    sent = 'cells.a == "\\" checkpoints.a" or cells.checkpoints > 1 or (cells.b > 1)'
    assert FILTER.check(where) == sent
