"""What a node counts while it works, as plain numbers. Only the node's loop writes them, so there is no lock."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Final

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
KINDS_MAX: Final = 1_000
"""So many pairs of an activity and an error are counted apart: an application may put an id into the name of one."""


class Times:
    """How many durations lie up to each of `BOUNDS` and above, and their sum in seconds."""

    def __init__(self) -> None:
        self.counts, self.sum = [0] * (len(BOUNDS) + 1), 0.0

    def add(self, seconds: float) -> None:
        """Count one."""
        self.counts[bisect_left(BOUNDS, seconds)] += 1
        self.sum += seconds


@dataclass
class Counters:
    """Since the start of the process; of the runs that it owned."""

    attempts: defaultdict[str, Times] = field(default_factory=lambda: defaultdict(Times))
    failures: Counter[tuple[str, str]] = field(default_factory=Counter)
    steps: Counter[str] = field(default_factory=Counter)
    started: Counter[str] = field(default_factory=Counter)
    ended: Counter[tuple[str, str]] = field(default_factory=Counter)
    commits: Times = field(default_factory=Times)
    taken_over: int = 0
    elections: int = 0

    def failed(self, activity: str, error: str) -> None:
        """Count an attempt that has failed."""
        has_room = len(self.failures) < KINDS_MAX or (activity, error) in self.failures
        self.failures[activity, error if has_room else "other"] += 1
