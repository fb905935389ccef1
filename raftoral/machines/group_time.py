"""A group's stored clock, and the three time scales that follow from it.

The leader stamps each log entry with its clock, and stamps never decrease. Suppose that a leader's clock is a year
ahead for a moment. The group's time would then stay in the future, long after that clock was corrected. An operator can
set it back with `SetTimeBack`. But histories and timers already hold the late times, and their intervals must stay
right. So the command only increases an *offset*:

- *Log time* is the timestamp of an entry. It never decreases. Use it for intervals that belong to no run.
- The *group's time* is the log time minus the group's offset. It follows the wall clocks. Use it for dates.
- A *run's time* is the log time minus the offset that the group had when the run's history started. Use it for
  everything that is compared with that history.

All three are equal until the offset first grows. That changes no interval in log time or in a run's time, so no timer,
history or proposal in flight has to be rewritten.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.ids import Millis

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction

CLOCK: Final = b"c"
"""The key of the last entry's log time, followed by the offset unless that is 0. Each takes eight bytes."""

AHEAD_MAX_MS: Final = 60_000
"""A group that is less far ahead is not set back. So a duplicate of `SetTimeBack` changes nothing."""


def advance(txn: Transaction, at: Millis) -> tuple[Millis, int]:
    """Store the log time of an entry with the timestamp ``at``; return the group's time and its offset."""
    # ``stored[:8]`` is the last log time, and ``stored[8:]`` the offset. This runs for every entry, so it does not call
    # the functions below.
    stored = txn.get(CLOCK) or b""
    at = max(at, int.from_bytes(stored[:8], "big"))  # type: ignore[assignment]
    txn.put(CLOCK, at.to_bytes(8, "big") + stored[8:])
    offset = int.from_bytes(stored[8:], "big") if stored[8:] else 0
    return Millis(at - offset), offset


def log_time(reader: Reader) -> Millis:
    """Return the log time of the last applied entry; 0 before the first."""
    return Millis(int.from_bytes((reader.get(CLOCK) or b"")[:8], "big"))


def offset(reader: Reader) -> int:
    """Return by how many milliseconds the group's time has been set back in total."""
    return int.from_bytes((reader.get(CLOCK) or b"")[8:], "big")


def now(reader: Reader) -> Millis:
    """Return the group's time at the last applied entry."""
    return Millis(log_time(reader) - offset(reader))


def set_back(txn: Transaction, to: Millis) -> int:
    """Set the group's time back to ``to``; return by how many milliseconds, or 0 if it is not far ahead."""
    by = now(txn) - to
    if by <= AHEAD_MAX_MS:
        return 0
    txn.put(CLOCK, log_time(txn).to_bytes(8, "big") + (offset(txn) + by).to_bytes(8, "big"))
    return by
