"""The counters for a node's metrics.

The code that starts runs, ends attempts and commits events adds to one `Counters` object.
`raftoral.runtime.monitoring.metrics` turns that into the node's metrics. The counters have no lock, because that code
runs on the node's event loop. The two fields that other threads write say so.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Final

from raftoral.runtime.base.background import Background

BOUNDS: Final = (
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    10.0,
    60.0,
    600.0,
)
"""The inclusive upper bounds of the histogram buckets, in seconds."""
FAILURE_KINDS_MAX: Final = 1_000
"""The maximum number of distinct (activity, error) pairs. An application may put ids into error names."""


class Histogram:
    """A histogram of durations in seconds, with one bucket for each of `BOUNDS` and one for larger values."""

    def __init__(self) -> None:
        self.counts, self.sum = [0] * (len(BOUNDS) + 1), 0.0

    def add(self, seconds: float) -> None:
        """Record one duration."""
        self.counts[bisect_left(BOUNDS, seconds)] += 1
        self.sum += seconds


@dataclass
class Counters:
    """Totals since the process started, for the runs that this node owned.

    ``attempts`` is keyed by activity, ``failures`` by (activity, error name), ``steps`` and ``started`` by
    workflow, and ``ended`` by (workflow, status). ``taken_over`` counts the runs inherited from lost nodes.
    """

    attempts: defaultdict[str, Histogram] = field(default_factory=lambda: defaultdict(Histogram))
    failures: Counter[tuple[str, str]] = field(default_factory=Counter)
    steps: Counter[str] = field(default_factory=Counter)
    started: Counter[str] = field(default_factory=Counter)
    ended: Counter[tuple[str, str]] = field(default_factory=Counter)
    commits: Histogram = field(default_factory=Histogram)
    """The time from each proposal that this node makes as a run's owner until it has applied that proposal."""
    taken_over: int = 0
    elections: int = 0
    """How many Raft elections this node has won."""
    cache_misses: int = 0
    """How often a run that had taken steps was loaded by replaying its history."""
    refusals: int = 0
    """HTTP connections and waits that were refused. The thread of the HTTP servers writes this."""
    background: Background = field(default_factory=Background)
    """The outcomes of background tasks, which record them from their own threads."""

    def failed(self, activity: str, error: str) -> None:
        """Count a failed attempt. Beyond `FAILURE_KINDS_MAX`, a new kind of error is counted as "other"."""
        is_tracked = len(self.failures) < FAILURE_KINDS_MAX or (activity, error) in self.failures
        self.failures[activity, error if is_tracked else "other"] += 1
