"""Canary versions: how the runs of a version with a share are judged against a failure limit.

Pure: the runs are counted by `raftoral.runtime.definitions.canaries`.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple, TypeAlias

from raftoral.errors import InvalidInput

MIN_RUNS: Final = 20
"""How many runs of a canary must have an outcome before it is judged, by default."""

_WHOLE: Final = 10_000

Verdict: TypeAlias = Literal["no_limit", "too_early", "within", "beyond", "outage"]
"""In an ``outage`` the older version is beyond the limit too, so a rollback would not help."""


class Limit(NamedTuple):
    """At most ``basis_points`` of 10,000 runs may fail, once ``min_runs`` have an outcome."""

    basis_points: int
    min_runs: int

    @classmethod
    def of(cls, percent: float, min_runs: int | None) -> Limit:
        """Return the limit of a percentage, to two decimal places."""
        return cls(round(percent * 100), min_runs or MIN_RUNS)

    @property
    def percent(self) -> float:
        """The limit as a percentage."""
        return self.basis_points / 100

    @property
    def is_valid(self) -> bool:
        """Whether some runs could exceed it."""
        return 0 <= self.basis_points < _WHOLE and self.min_runs > 0


class Share(NamedTuple):
    """The percentage of the new runs that a version takes, and its `Limit` or nothing."""

    percent: int = 100
    limit: tuple[int, ...] = ()

    @classmethod
    def of(cls, percent: int, max_failed: float | None, min_runs: int | None) -> Share:
        """Return the share that a caller's arguments describe."""
        if max_failed is None and min_runs is not None:
            raise InvalidInput("min_runs belongs to a failure limit; give max_failed too")
        return cls(percent, () if max_failed is None else Limit.of(max_failed, min_runs))


ALL: Final = Share()


class Outcomes(NamedTuple):
    """Of ``total`` runs that completed, failed or parked, ``bad`` did not complete."""

    bad: int
    total: int

    def exceed(self, limit: Limit) -> bool:
        """Return whether more of them are bad than the limit allows."""
        return self.bad * _WHOLE > limit.basis_points * self.total


class Rollback(NamedTuple):
    """Why the cluster retired a version: it had a share from ``since`` on, with these outcomes."""

    since: int
    bad: int
    total: int

    def reason(self, limit: Limit) -> str:
        """Return it as a sentence."""
        return f"{self.bad} of {self.total} runs failed or parked, and its limit is {limit.percent:g} %"


def judge(limit: Limit | None, canary: Outcomes, baseline: Outcomes) -> Verdict:
    """Return how a canary stands against its limit, given the version that takes the other runs."""
    if limit is None:
        return "no_limit"
    if canary.total < limit.min_runs:
        return "too_early"
    if not canary.exceed(limit):
        return "within"
    return "outage" if baseline.exceed(limit) else "beyond"
