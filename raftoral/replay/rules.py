"""The rules that a run follows: chosen when it starts, recorded in `RunStarted`, never changed.

A replay has to repeat what an earlier release did, even where that was wrong. So whatever a later release
does differently inside a run is a field of `Rules`, and the rest of the code asks the run's rules instead of
testing for a release. A run gets the current rules when it continues as new.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache
from typing import Final

from raftoral.convert import EARLIER_VALUES, EXACT_VALUES, Values
from raftoral.convert.hints import ALL_OR_NOTHING, EACH_ALONE, Hints
from raftoral.formats import supports


@dataclass(frozen=True, slots=True)
class Rules:
    """One set of rules; ``number`` is what `RunStarted.rules` holds."""

    number: int
    hints: Hints = EACH_ALONE
    """How the annotations of workflows, activities and classes are read."""
    values: Values = EXACT_VALUES
    """How values are stored, read and compared."""
    explains_failures: bool = True
    """Whether failures record their classes and traceback, and `.rwf` checks the fields of a caught error."""
    parks_on_bug: bool = True
    """An undeclared exception parks the run; else it is a failure like any other."""
    compensates_in_doubt: bool = True
    """A saga also compensates a step with an unknown outcome, and a race the last step of a loser."""
    compensates_concurrently: bool = True
    """A compensation that keeps failing lets older ones start, and `CompensationFailed` has details."""
    long_fan_outs: bool = True
    """Whether a group with a limit may have more branches in all than may run at once."""
    marks_done: bool = True
    """Whether a ``BadResult`` records that its activity has done its work, so that a saga can compensate it."""
    keys_are_data: bool = True
    """Whether `.rwf` takes the idempotency keys and keys of queues that Python takes; else only step names."""
    counts_from_end: bool = True
    """Whether `xs[-1]` of `.rwf` is the last item; else it is out of range."""


CURRENT: Final = Rules(number=1)

EARLIER: Final = Rules(
    number=0,
    hints=ALL_OR_NOTHING,
    values=EARLIER_VALUES,
    explains_failures=False,
    long_fan_outs=False,
    marks_done=False,
    keys_are_data=False,
    counts_from_end=False,
)
"""The rules of releases 0.2 and 0.3, and of runs that start before the upgrade from there is finished."""

LEGACY: Final = replace(
    EARLIER,
    number=-1,
    parks_on_bug=False,
    compensates_in_doubt=False,
    compensates_concurrently=False,
)
"""The rules of commit a8fbda7, for the runs that were migrated from it."""

_BY_NUMBER: Final = {each.number: each for each in (LEGACY, EARLIER, CURRENT)}


def rules_of(number: int) -> Rules:
    """Return the rules that a `RunStarted` names."""
    return _BY_NUMBER[number]


@cache
def for_language(rules: Rules) -> Rules:
    """Return rules for a `.rwf` workflow: its values are plain data, which its own types describe."""
    return replace(rules, values=EARLIER_VALUES)


def is_known(number: object) -> bool:
    """Return whether this release has rules of that number."""
    return type(number) is int and number in _BY_NUMBER


def for_new_runs(cluster_format: int) -> Rules:
    """Return the rules of a run that starts now in a cluster of that format."""
    return CURRENT if supports(cluster_format, "start.rules") else EARLIER
