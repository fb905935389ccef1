"""Chooses the next run to process, alternating between runs with new events and the backlog."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.ids import RunId


class Agenda:
    """Two FIFO queues of runs that need processing, each without duplicates.

    The backlog holds runs that arrive in bulk, when the node starts or takes over from a lost owner. Alternating
    between the queues means that a start or a signal does not wait for the backlog, and that load cannot starve
    it.
    """

    def __init__(self) -> None:
        self._events: OrderedDict[RunId, None] = OrderedDict()
        self._backlog: OrderedDict[RunId, None] = OrderedDict()
        self._backlog_is_next = False

    def __bool__(self) -> bool:
        return bool(self._events or self._backlog)

    def add(self, run_id: RunId) -> None:
        """Queue a run that has a new event. If it is already in that queue, it keeps its position."""
        self._events[run_id] = None

    def add_backlog(self, run_ids: Iterable[RunId]) -> None:
        """Queue runs that arrived in bulk."""
        self._backlog.update(dict.fromkeys(run_ids))

    def next(self) -> RunId | None:
        """Remove and return the next run to process, or None if both queues are empty."""
        first, second = self._events, self._backlog
        if not (first or second):
            return None
        if self._backlog_is_next:
            first, second = second, first
        self._backlog_is_next = not self._backlog_is_next
        return (first or second).popitem(last=False)[0]

    def clear(self) -> None:
        """Empty both queues."""
        self._events.clear()
        self._backlog.clear()
