"""Enforces queue limits in a `World`: concurrency, per-key concurrency and rate."""

from __future__ import annotations

from bisect import insort
from collections import Counter, defaultdict, deque
from typing import TYPE_CHECKING, NamedTuple

from raftoral.ids import Millis

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.ids import RunId
    from raftoral.replay.effects.queues import Limits, Place
    from raftoral.replay.waits import ComputeWait


class QueuedAttempt(NamedTuple):
    """A waiting attempt: its activity call (``wait``), its queue, key and priority (``place``), and the limits."""

    run_id: RunId
    wait: ComputeWait
    place: Place
    limits: Limits


class AttemptQueue:
    """The queued attempts, ordered by priority and then by age."""

    def __init__(self) -> None:
        self._waiting: list[QueuedAttempt] = []
        self._started: defaultdict[str, deque[Millis]] = defaultdict(deque)
        """The start times of the admitted attempts, by queue name, for rate limiting."""

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, queued: QueuedAttempt) -> None:
        """Queue an attempt."""
        insort(self._waiting, queued, key=lambda attempt: attempt.place.priority)

    def remove(self, run_id: RunId, path: str | None = None) -> None:
        """Remove the attempt of one step, or all attempts of a run."""
        self._waiting = [
            each
            for each in self._waiting
            if each.run_id != run_id or path not in (None, each.wait.path)
        ]

    def take(self, running: Iterable[Place], now: Millis) -> QueuedAttempt | None:
        """Pop the first attempt that the limits allow to start alongside the ``running`` ones, if any."""
        by_queue, by_key = Counter[str](), Counter[tuple[str, str]]()
        for place in running:
            by_queue[place.queue] += 1
            by_key[place.queue, place.key] += 1
        for index, queued in enumerate(self._waiting):
            (queue, key, *_), limits = queued.place, queued.limits
            if (
                by_queue[queue] < limits.concurrency
                and (not key or by_key[queue, key] < limits.per_key)
                and self._allowed_at(queued) <= now
            ):
                self._started[queue].append(now)
                return self._waiting.pop(index)
        return None

    def wake_times(self, now: Millis) -> set[Millis]:
        """Return the future timestamps at which a rate limit allows a queued attempt to start."""
        return {at for at in map(self._allowed_at, self._waiting) if at > now}

    def _allowed_at(self, queued: QueuedAttempt) -> Millis:
        """Return the earliest time at which the queue's rate limit lets this attempt start."""
        started, limits = self._started[queued.place.queue], queued.limits
        return Millis(started[-limits.rate] + limits.per if len(started) >= limits.rate else 0)
