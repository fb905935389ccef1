"""The rules that a run follows: chosen when it starts, recorded in `RunStarted`, never changed.

A replay has to repeat what an earlier release did, even where that was wrong. So whatever a later release
does differently inside a run is a field of `Rules`, and the rest of the code asks the run's rules instead of
testing for a release. A run gets the current rules when it continues as new.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Rules:
    """One set of rules; ``number`` is what `RunStarted.rules` holds, ``format`` the first that can store it."""

    number: int
    format: int


CURRENT: Final = Rules(number=1, format=3)

EARLIER: Final = Rules(number=0, format=1)
"""The rules of release 0.3 and before, and of runs that start before the upgrade from there is finished."""

_BY_NUMBER: Final = {each.number: each for each in (EARLIER, CURRENT)}


def rules_of(number: int) -> Rules:
    """Return the rules that a `RunStarted` names."""
    return _BY_NUMBER[number]


def is_known(number: object) -> bool:
    """Return whether this release has rules of that number."""
    return type(number) is int and number in _BY_NUMBER


def for_new_runs(cluster_format: int) -> Rules:
    """Return the rules of a run that starts now in a cluster of that format."""
    return CURRENT if cluster_format >= CURRENT.format else EARLIER
