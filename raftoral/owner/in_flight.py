"""What an owner has proposed for one run and has not seen committed yet.

Owns the order of those events, and the digest of the history as it will be with them. The rule it
keeps: a settlement extends what is committed and in flight, nothing else; so once anything else takes
a place in the history, all that is in flight is given up together.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.replay.history import chained, is_beside

if TYPE_CHECKING:
    from collections.abc import Sequence


class InFlight:
    """The events on their way into one history. Nothing else changes them."""

    __slots__ = ("_events", "_tip", "length", "round", "yielded")

    def __init__(self) -> None:
        self.round = 0
        """Counts how often everything was given up; what comes of older rounds is ignored."""
        self.yielded = 0
        """How many of the events were yielded by the code; the others are answers."""
        self.length = 0
        """How many of them will stand in the history; the others stand beside it."""
        self._events: list[tuple[bytes, str | None]] = []
        self._tip = b""

    def __len__(self) -> int:
        return len(self._events)

    @property
    def answering(self) -> bool:
        """Whether an answer is in flight."""
        return len(self._events) > self.yielded

    def tip(self, chain: bytes) -> bytes:
        """Return the digest that the next settlement extends; ``chain`` is that of the history."""
        return self._tip if self._events else chain

    def take_off(self, events: Sequence[tuple[bytes, str | None]], tip: bytes) -> None:
        """Add proposed events behind ``tip``, each with the path that it answers, None if yielded."""
        self._events += events
        more = []
        for data, path in events:
            self.yielded += path is None
            if not is_beside(data):
                more.append(data)
        self.length += len(more)
        self._tip = chained(tip, more)

    def holds(self, data: bytes) -> bool:
        """Return whether such an event is in flight."""
        return any(data == each for each, _ in self._events)

    def landed(self, data: bytes) -> tuple[bool, str | None]:
        """Drop the oldest event if ``data`` is it; return whether it is, and the path it answers."""
        if not self._events or self._events[0][0] != data:
            return False, None
        _, path = self._events.pop(0)
        self.yielded -= path is None
        self.length -= not is_beside(data)
        assert 0 <= self.yielded <= len(self._events), "an answer was counted as yielded"
        return True, path

    def give_up(self) -> None:
        """Forget everything: it is to be proposed again, from where the history stands by then."""
        self._events.clear()
        self.yielded = self.length = 0
        self.round += 1
