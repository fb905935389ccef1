"""The limits of queues in a `World`: which waiting attempt may start now, and when a rate allows the next."""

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


class Ticket(NamedTuple):
    """An attempt that waits in a queue."""

    run_id: RunId
    wait: ComputeWait
    place: Place
    limits: Limits


class Queueing:
    """The attempts that wait, by priority and then by age."""

    def __init__(self) -> None:
        self._waiting: list[Ticket] = []
        self._started: defaultdict[str, deque[Millis]] = defaultdict(deque)

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, ticket: Ticket) -> None:
        """Let an attempt wait."""
        insort(self._waiting, ticket, key=lambda each: each.place.priority)

    def remove(self, run_id: RunId, path: str | None = None) -> None:
        """Drop the attempt of a step, or all of a run."""
        self._waiting = [
            each
            for each in self._waiting
            if each.run_id != run_id or path not in (None, each.wait.path)
        ]

    def take(self, running: Iterable[Place], now: Millis) -> Ticket | None:
        """Return the first attempt that the limits let start beside those that are running."""
        by_queue, by_key = Counter[str](), Counter[tuple[str, str]]()
        for place in running:
            by_queue[place.queue] += 1
            by_key[place.queue, place.key] += 1
        for at, ticket in enumerate(self._waiting):
            (queue, key, *_), limits = ticket.place, ticket.limits
            if (
                by_queue[queue] < limits.concurrency
                and (not key or by_key[queue, key] < limits.per_key)
                and self._free_at(ticket) <= now
            ):
                self._started[queue].append(now)
                return self._waiting.pop(at)
        return None

    def moments(self, now: Millis) -> set[Millis]:
        """Return when rates that hold attempts up allow another start."""
        return {at for at in map(self._free_at, self._waiting) if at > now}

    def _free_at(self, ticket: Ticket) -> Millis:
        started, limits = self._started[ticket.place.queue], ticket.limits
        return Millis(started[-limits.rate] + limits.per if len(started) >= limits.rate else 0)
