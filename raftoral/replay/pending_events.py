"""What the code of a run has yielded, held against what its history records.

Owns the comparison. An event that the code yields is checked against the record right where it is
yielded, as long as the next record is the same; else it waits in the outbox until its record comes
by. Each branch yields in an order of its own; the order of branches is that of the log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.ids import Position
from raftoral.replay.failures import as_error
from raftoral.replay.history import (
    HISTORY_BYTES_MAX,
    HISTORY_EVENTS_MAX,
    RunEnded,
    decode,
    too_long,
)
from raftoral.replay.packing import is_same_event

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftoral.replay.joins import Branch
    from raftoral.replay.rules import Rules


class Outbox:
    """The yielded events that the history lacks, in their order; and how long the history is."""

    __slots__ = (
        "_lines", "_pushed", "_recorded", "_sequence", "_sources", "entries", "heard", "position", "size",
    )  # fmt: skip

    def __init__(self) -> None:
        self.position = Position(0)
        self.heard = Position(0)
        """Where the last event stands that the code did not yield: it runs because of that one."""
        self.size = 0
        self.entries: dict[int, bytes] = {}
        self._lines: dict[int, str] = {}
        self._sources: dict[int, object] = {}
        """What each event was made of."""
        self._sequence = 0
        self._recorded: Iterator[bytes] = iter(())
        self._pushed: bytes | None = None

    def __len__(self) -> int:
        """Return how many yielded events the history lacks."""
        return len(self.entries)

    def events(self) -> list[bytes]:
        """Return the yielded events that the history lacks, the oldest first."""
        return list(self.entries.values())

    def stream(self, history: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the events that `put` has not met meanwhile: the caller has to take those."""
        recorded = self._recorded = iter(history)
        while True:
            data, self._pushed = self._pushed, None
            if data is None:
                data = next(recorded, None)
            if data is None:
                return
            yield data

    def passed(self, data: bytes) -> None:
        """Count an event that was taken otherwise."""
        self.heard = self.position
        self.position = Position(self.position + 1)
        self.size += len(data)

    def check_room(self, size: int) -> None:
        """Refuse, with ``HistoryTooLong``, to run ahead beyond what a history may hold."""
        # Two events are left: for `HistoryFull`, and for the end.
        if (
            self.position + len(self.entries) >= 2 * HISTORY_EVENTS_MAX - 2
            or self.size + size > 2 * HISTORY_BYTES_MAX
        ):
            raise as_error(too_long())

    def put(
        self, branch: Branch, data: bytes, line: Callable[[], str], source: object = None
    ) -> bool:
        """Take what ``branch`` yields; return whether the history has it already.

        ``line`` says where the code stands, for the report of a divergence.
        """
        self.size += len(data)
        if not self.entries and self._pushed is None:
            recorded = next(self._recorded, None)
            if recorded == data:
                self.position = Position(self.position + 1)
                return True
            self._pushed = recorded
        number = self._sequence = self._sequence + 1
        self.entries[number] = data
        self._lines[number], self._sources[number] = line(), source
        branch.outbox.append(number)
        return False

    def oldest(self, branch: Branch | None) -> tuple[bytes, str] | None:
        """Return the oldest event of ``branch`` that the history lacks, and its line.

        Without a branch, that of all branches.
        """
        numbers = iter(self.entries) if branch is None else iter(branch.outbox)
        number = next(numbers, None)
        return None if number is None else (self.entries[number], self._lines[number])

    def repeats(self, branch: Branch | None, data: bytes, rules: Rules) -> bool:
        """Return whether ``data`` is the record of the `oldest` event."""
        number = next(iter(self.entries if branch is None else branch.outbox), None)
        if number is None:
            return False
        known = self.entries[number]
        return (
            known == data
            or _same_failure(known, data)
            or is_same_event(known, data, self._sources[number], rules)
        )

    def confirm(self, branch: Branch, data: bytes, rules: Rules) -> bool:
        """Drop the oldest event of ``branch`` if ``data`` is its record; return whether it is."""
        if not self.repeats(branch, data, rules):
            return False
        number = branch.outbox.popleft()
        del self.entries[number], self._lines[number], self._sources[number]
        self.position = Position(self.position + 1)
        return True

    def withdraw(self, branch: Branch) -> None:
        """Forget the newest event of ``branch`` that the history lacks: it is not to come."""
        number = branch.outbox.pop()
        self.size -= len(self.entries.pop(number))
        del self._lines[number], self._sources[number]

    def clear(self) -> None:
        """Forget everything yielded: the run is over by other means."""
        self.entries.clear()
        self._lines.clear()
        self._sources.clear()


def _same_failure(expected: bytes, recorded: bytes) -> bool:
    """Return whether both are failed ends of one name: a message may hold an address of memory."""
    mine, theirs = decode(expected), decode(recorded)
    if not isinstance(mine, RunEnded) or not isinstance(theirs, RunEnded):
        return False
    return (
        mine.status == theirs.status == "failed"
        and isinstance(mine.value, list)
        and isinstance(theirs.value, list)
        and mine.value[0] == theirs.value[0]
    )
