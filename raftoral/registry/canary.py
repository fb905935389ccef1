"""Compare the failure rate of a canary (a version that receives only a percentage of new runs) with its limit.

This module is pure; `raftoral.runtime.definitions.canaries` counts the runs.

A *parked* run has stopped until its code is corrected or a node can continue it; it counts as a failure.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple, TypeAlias

from raftoral.errors import InvalidInput

MIN_RUNS: Final = 20
"""Default number of outcomes required before a canary is judged."""

_BASIS_POINTS: Final = 10_000

Verdict: TypeAlias = Literal["no_limit", "too_early", "within", "beyond", "outage"]
"""``outage`` means that the older version exceeds the limit too, so a rollback would not help."""


class Limit(NamedTuple):
    """A failure limit: at most ``basis_points`` in 10,000 runs may fail. Applies from ``min_runs`` outcomes."""

    basis_points: int
    min_runs: int

    @classmethod
    def of(cls, percent: float, min_runs: int | None) -> Limit:
        """Build a limit from a percentage, rounded to two decimal places."""
        return cls(round(percent * 100), min_runs or MIN_RUNS)

    @property
    def percent(self) -> float:
        """The limit as a percentage."""
        return self.basis_points / 100

    @property
    def is_valid(self) -> bool:
        """Whether the limit is in range, so that it is possible to exceed it."""
        return 0 <= self.basis_points < _BASIS_POINTS and self.min_runs > 0


class Share(NamedTuple):
    """The percentage of new runs that a version receives, and its `Limit` (empty for none)."""

    percent: int = 100
    limit: tuple[int, ...] = ()

    @classmethod
    def of(cls, percent: int, max_failed: float | None, min_runs: int | None) -> Share:
        """Build a share from a caller's arguments."""
        if max_failed is None and min_runs is not None:
            raise InvalidInput("min_runs belongs to a failure limit; give max_failed too")
        return cls(percent, () if max_failed is None else Limit.of(max_failed, min_runs))


ALL: Final = Share()


class Outcomes(NamedTuple):
    """Of ``total`` runs that completed, failed or parked, ``bad`` failed or parked."""

    bad: int
    total: int

    def exceed(self, limit: Limit) -> bool:
        """Return whether the failure rate is above the limit."""
        return self.bad * _BASIS_POINTS > limit.basis_points * self.total


class Rollback(NamedTuple):
    """The record of an automatic rollback: when the version's share was set, and its outcomes since then."""

    since: int
    bad: int
    total: int

    def reason(self, limit: Limit) -> str:
        """Describe the reason for the rollback."""
        return f"{self.bad} of {self.total} runs failed or parked, and its limit is {limit.percent:g} %"


def judge(limit: Limit | None, canary: Outcomes, baseline: Outcomes) -> Verdict:
    """Compare a canary's outcomes with its limit. ``baseline`` is the version that receives the other runs."""
    if limit is None:
        return "no_limit"
    if canary.total < limit.min_runs:
        return "too_early"
    if not canary.exceed(limit):
        return "within"
    return "outage" if baseline.exceed(limit) else "beyond"
