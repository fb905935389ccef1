"""Judge a canary (a version that receives only a percentage of new runs) by its failure limit and its baseline.

Version 4 gets 10 % of the new runs, and must be rolled back if more than 5 % of them fail. Its *baseline* is version 3,
which gets the others. Comparing the failure rate with the limit is not enough:

- Failures come at once, and successes perhaps after days. So among the ended runs, nearly all may be failures, in both
  versions. The rate is therefore taken over all runs, including live ones.
- Many live runs would then hide failures that come late in a run. `_fails_late` recognizes those by more failures
  together with fewer completions than the baseline has.
- If a payment service is down, both versions fail, and a rollback would not help.
- The check is repeated regularly, which invites false positives. So a difference counts only if it makes the observed
  numbers 500 times likelier than no difference would.

A *parked* run, which is blocked until its code is corrected or a node can continue it, counts as a failure. This module
is pure; `raftoral.runtime.definitions.canaries` counts the runs.
"""

from __future__ import annotations

from math import inf, log
from typing import Final, Literal, NamedTuple, TypeAlias

from raftoral.errors import InvalidInput

MIN_RUNS: Final = 20
"""Default number of runs required before a canary is judged."""

OUTAGE_FAILURES_MIN: Final = 3
"""A baseline with fewer failures is no evidence of an outage."""

_SIGNIFICANT: Final = log(500)
"""The log-likelihood ratio from which a difference is significant. It is strict, since the test is repeated."""

_BASIS_POINTS: Final = 10_000

Verdict: TypeAlias = Literal["no_limit", "too_early", "within", "beyond", "outage"]
"""The result of `judge`.

``within`` and ``beyond`` refer to the limit, and ``beyond`` calls for a rollback. ``too_early`` means that there is not
enough evidence yet. ``outage`` means that the baseline fails about as often, so a rollback would not help.
"""


class Limit(NamedTuple):
    """A failure limit: at most ``basis_points`` in 10,000 runs may fail. Applies from ``min_runs`` runs."""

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
    """The percentage of new runs that a version receives, and the fields of its `Limit` (empty for none)."""

    percent: int = 100
    limit: tuple[int, ...] = ()

    @classmethod
    def of(cls, percent: int, max_failed: float | None, min_runs: int | None) -> Share:
        """Build a share from a caller's arguments."""
        if max_failed is None and min_runs is not None:
            raise InvalidInput("min_runs belongs to a failure limit; give max_failed too")
        return cls(percent, () if max_failed is None else Limit.of(max_failed, min_runs))


ALL: Final = Share()
"""The share of a version that is no canary: all new runs, without a limit."""


class Outcomes(NamedTuple):
    """Of ``total`` runs, ``bad`` failed or parked."""

    bad: int
    total: int

    def exceed(self, limit: Limit) -> bool:
        """Return whether the failure rate is above the limit."""
        return self.bad * _BASIS_POINTS > limit.basis_points * self.total


class Tally(NamedTuple):
    """The runs of one version: ``bad`` ones have failed or parked, and ``running`` ones may still do so."""

    bad: int
    completed: int
    running: int

    @property
    def total(self) -> int:
        """The number of runs."""
        return self.bad + self.completed + self.running

    @property
    def overall(self) -> Outcomes:
        """The failures among all runs."""
        return Outcomes(self.bad, self.total)

    @property
    def decided(self) -> Outcomes:
        """The failures among the runs that are no longer running."""
        return Outcomes(self.bad, self.bad + self.completed)


class Rollback(NamedTuple):
    """The record of an automatic rollback: when the version's share was set, and its outcomes since then."""

    since: int
    bad: int
    total: int

    def reason(self, limit: Limit) -> str:
        """Describe the reason for the rollback."""
        # A held run has a step that waits for an operator's decision.
        return f"{self.bad} of {self.total} runs failed, parked or were held, and its limit is {limit.percent:g} %"


def judge(limit: Limit | None, canary: Tally, baseline: Tally) -> Verdict:
    """Return the verdict on a canary.

    A failure rate above the limit is not enough for ``beyond``: it must be significant, and no outage.
    """
    if limit is None:
        return "no_limit"
    if canary.total < limit.min_runs:
        return "too_early"
    # Whether the canary fails significantly more often than the baseline.
    is_worse = _is_higher(canary.bad, canary.total, baseline.bad, baseline.total)
    # The rate over all runs is within the limit, but live runs may hide failures that come late.
    if not canary.overall.exceed(limit):
        return "beyond" if is_worse and _fails_late(limit, canary, baseline) else "within"
    if is_worse:
        return "beyond"
    # The canary is above the limit, but not clearly worse. If the baseline is above it too, both share a cause.
    if baseline.bad >= OUTAGE_FAILURES_MIN and baseline.overall.exceed(limit):
        return "outage"
    # The comparison has decided nothing, as when the baseline has few runs or is close to the limit. So test the canary
    # against the limit itself. If all its runs have failed, no test is needed.
    evidence = _log_likelihood_ratio(canary.bad, canary.total, limit.basis_points / _BASIS_POINTS)
    return "beyond" if canary.bad == canary.total or evidence >= _SIGNIFICANT else "too_early"


def _fails_late(limit: Limit, canary: Tally, baseline: Tally) -> bool:
    """Return whether the canary's runs fail where the baseline's complete, even if most have not come that far."""
    if canary.decided.total < limit.min_runs or not canary.decided.exceed(limit):
        return False
    # Suppose that the baseline has completed 30 % of its runs. A canary with 200 runs should then have 60 completions.
    # If it has 20, then 40 of 60 are missing, and that rate is compared with the limit. The shortfall must also be
    # significant.
    expected = round(baseline.completed * canary.total / baseline.total)
    missing = Outcomes(expected - canary.completed, expected)
    return missing.exceed(limit) and _is_higher(
        baseline.completed, baseline.total, canary.completed, canary.total
    )


def _is_higher(count: int, total: int, other_count: int, other_total: int) -> bool:
    """Return whether the first proportion is significantly higher than the second (a G-test)."""
    # This compares count / total with other_count / other_total, without dividing by a total that may be 0.
    if count * other_total <= other_count * total:
        return False
    # If there were no difference, both samples would have this common rate. Add up how badly it fits each.
    pooled = (count + other_count) / (total + other_total)
    evidence = _log_likelihood_ratio(count, total, pooled)
    return evidence + _log_likelihood_ratio(other_count, other_total, pooled) >= _SIGNIFICANT


def _log_likelihood_ratio(count: int, total: int, rate: float) -> float:
    """Return the log of how much likelier ``count`` of ``total`` is under its own rate than under ``rate``."""
    # Each pair is the number that was seen, and the number that `rate` predicts.
    hits = count, total * rate
    misses = total - count, total * (1 - rate)
    # A number that is 0 adds nothing. One that `rate` rules out, but that was seen, is infinite evidence.
    return sum(
        seen * log(seen / expected) if expected else inf
        for seen, expected in (hits, misses)
        if seen
    )
