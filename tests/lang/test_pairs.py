"""Programs by chance and their twins: one history, whatever crashes, however they are stored."""

from __future__ import annotations

import re
from random import Random
from typing import TYPE_CHECKING
from unittest.mock import patch

import pytest

from raftoral.lang import verify
from raftoral.lang.check import size
from raftoral.lang.compile import Source
from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.format import format_source
from raftoral.registry.definition import rwf_definition
from raftoral.testing import World
from tests.lang.pair_runs import compiled, history, mocks
from tests.lang.pairs import Pair, registry_of

if TYPE_CHECKING:
    from raftoral.lang.compile import WorkflowUnit

pytestmark = pytest.mark.long


def most_events(unit: WorkflowUnit) -> int:
    """Return how long the history can be, if a list whose length the text does not say has three."""
    known = size._constant_length
    with patch.object(
        size, "_constant_length", lambda node: 3 if known(node) is None else known(node)
    ):
        found = size.max_history_size(verify.decode(unit.ir).body)
    assert not found.events_per_iteration
    return found.events


def without_doubts(again: list[str], calm: list[str]) -> list[str]:
    """A lost owner may have begun a step that was then cancelled. Its heir finds the outcome, and takes it back."""
    again = [line for line in again if line in calm or ", held: Cancelled" not in line]
    paths = [line.split()[1] for line in again if line not in calm]
    doubts = {path.removesuffix("#outcome") for path in paths if path.endswith("#outcome")}
    return [line for line in again if line.split()[1].removesuffix("#outcome") not in doubts]


def lost_an_outcome(again: list[str], calm: list[str]) -> bool:
    """Return whether the first difference is an attempt in a cancelled branch: an heir does not repeat it."""
    one = next((one for one, other in zip(again, calm, strict=False) if one != other), "")
    step, cancelled, _ = one.partition("-> failed Cancelled")
    return bool(cancelled) and one not in calm and any(line.startswith(step) for line in calm)


def without_lines(events: list[str]) -> list[str]:
    """Return a history without the lines of failures, which only the language records."""
    return [re.sub(r" at pair\.rwf:\d+(?: in \w+)?", "", one) for one in events]


def check(seed: int) -> None:
    """Make a pair by a seed and hold it against all that must be true of it."""
    chance = Random(seed)
    pair = Pair(lambda n: chance.randrange(n))
    units = compiled(pair.text)
    definitions = [rwf_definition(unit) for unit in units]
    children = [one for one in definitions if one.name == "child"]
    mine = history(World(definitions=definitions, mocks=mocks(timed=True)))
    registry = registry_of(pair.python)
    if registry is not None:
        theirs = history(World(registry, definitions=children, mocks=mocks(timed=True), real=True))
        assert without_lines(mine) == without_lines(theirs)
    assert len(mine) <= most_events(units[-1])
    laid = format_source(Source("pair.rwf", pair.text).clean(), Diagnostics())
    assert laid is not None
    assert [one.meaning_hash for one in compiled(laid)] == [one.meaning_hash for one in units]
    for unit in units:
        assert verify.decode(unit.ir).encode() == unit.ir
    calm = history(World(definitions=definitions, mocks=mocks(timed=False)), crash=0)
    assert calm[-1].startswith("RunEnded")
    if not any(
        line.startswith("AttemptClaimed") for line in calm
    ):  # what may be attempted once is cut off
        for _ in range(3):
            number = 1 + chance.randrange(len(calm))
            again = history(World(definitions=definitions, mocks=mocks(timed=False)), crash=number)
            again = without_doubts(again, calm)
            if lost_an_outcome(again, calm):
                assert again[-1].startswith("RunEnded"), number
            elif any(line.startswith("ChildEnded") or "was cancelled" in line for line in calm):
                # Of children that end, or steps that are stopped, at one moment, either may be heard of first.
                assert sorted(again) == sorted(calm), number
            else:
                assert again == calm, number


@pytest.mark.in_ci(3)
@pytest.mark.parametrize(
    "seed", [*range(14), 2274270771, 2588038520, 213591503, 1292451782]
)  # the last: deeper than Python nests
def test_a_program_by_chance_and_its_twin_have_one_history(seed: int) -> None:
    """And the same one after any crash, and the same meaning after formatting and storing."""
    check(seed)


@pytest.mark.release
def test_the_pairs_are_worth_running() -> None:
    """They use every effect, many get far, and some fail."""
    kinds: set[str] = set()
    lengths: list[int] = []
    for seed in range(20):
        chance = Random(seed)
        units = compiled(Pair(lambda n: chance.randrange(n)).text)  # noqa: B023
        made = World(definitions=[rwf_definition(u) for u in units], mocks=mocks(timed=True))
        lines = history(made)
        kinds |= {line.split()[0] for line in lines}
        kinds |= {"undo" for line in lines if " undo/" in line}
        lengths.append(len(lines))
    assert kinds >= {
        "RunStarted", "CellSet", "AttemptFailed", "ActivityEnded", "TimerStarted", "TimerFired",
        "SignalReceived", "Logged", "BranchesOpened",
        "BranchesClosed", "undo", "ChildRequested", "ChildEnded", "AttemptClaimed",
        "CallbackOpened", "CallbackEnded", "UpdateAnswered", "RunEnded",
    }  # fmt: skip
    assert sum(length > 10 for length in lengths) > 6
