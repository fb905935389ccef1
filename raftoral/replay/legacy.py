"""Convert events from and to the legacy encoding, which tagged them by class name and stored no times.

An event is a MessagePack list that starts with its tag. Release 0.1.0 wrote ``["TimerSet", path, due]`` where later
releases write ``["timer", path, due]``. The other fields are the same, so only the tag's bytes are replaced.

Only the migration of that release's data and the reader of old exports import this module.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING, Final

from raftoral.codec import pack
from raftoral.errors import CorruptionError
from raftoral.replay import history
from raftoral.replay.history import AttemptFailed, RunStarted, decode, encode, is_kind
from raftoral.replay.rules import LEGACY

if TYPE_CHECKING:
    from collections.abc import Sequence

_TAGS: Final = {
    "Started": "run",
    "Set": "cell",
    "Retry": "retry",
    "Done": "done",
    "TimerSet": "timer",
    "TimerFired": "fired",
    "Taken": "signal",
    "Logged": "log",
    "Ended": "end",
    "Opened": "open",
    "Closed": "close",
    "ChildAsked": "child",
    "ChildLeft": "childleft",
    "ChildDone": "childend",
    "CallbackOpened": "token",
    "CallbackDone": "callback",
    "CancelAsked": "cancel",
    "Paused": "pause",
    "Resumed": "resume",
    "Asked": "claim",
    "Noted": "value",
    "Updated": "update",
    "Restarted": "again",
}
"""Maps each legacy class name to the event's current tag."""
_FORWARD: Final = {pack(name): pack(tag) for name, tag in _TAGS.items()}
_BACKWARD: Final = {tag: name for name, tag in _FORWARD.items()}


def _replace_tag(data: bytes, names: dict[bytes, bytes]) -> bytes:
    """Replace the first item of a packed event. Both the list and the name have one-byte headers."""
    # Byte 0 is the list's header. Byte 1 is the string's, whose low five bits are its length.
    end = 2 + (data[1] & 0x1F) if len(data) > 1 else 0
    name = names.get(data[1:end])
    if name is None:
        raise CorruptionError(f"these bytes hold no event of release 0.1.0: {data[:16]!r}")
    return data[:1] + name + data[end:]


def upgrade_event(data: bytes) -> bytes:
    """Return a legacy event in the current encoding; raise `CorruptionError` for other bytes."""
    return mark_as_legacy(_replace_tag(data, _FORWARD))


def mark_as_legacy(data: bytes) -> bytes:
    """Return an event in the current encoding, with the flags that select the legacy replay behaviour."""
    if is_kind(data, RunStarted) or history.is_beside(data):
        match decode(data):
            case RunStarted() as started:
                # `rules` selects the release whose behaviour a replay of this run repeats.
                return encode(started._replace(rules=LEGACY.number), floats=True)
            case AttemptFailed() as failed:
                # Later releases store most failures after a step's tenth outside the history (`is_beside`). Release
                # 0.1.0 has stored this one in the history, and `kept` makes it keep its position there.
                return encode(failed._replace(kept=True), floats=True)
            case _:
                pass
    return data


def downgrade_event(data: bytes) -> bytes:
    """Return an event in the legacy encoding; the inverse of `upgrade_event`."""
    if is_kind(data, RunStarted) or is_kind(data, AttemptFailed):
        match decode(data):
            case RunStarted() as started:
                data = encode(started._replace(rules=0), floats=True)
            case AttemptFailed() as failed:
                data = encode(failed._replace(kept=False), floats=True)
            case _:
                pass
    return _replace_tag(data, _BACKWARD)


def estimated_times(events: Sequence[bytes], ended_at: int = 0) -> list[int]:
    """Estimate a timestamp for each upgraded event: the nearest known time in the history.

    The known times are the start, the end (0 if there is none), each ``Now()`` and each timer that fired. No
    event takes the time of a later timer, which may have waited for months. Times never decrease.
    """
    # The known times, by history position.
    known = {0: 0}
    # The due time of each timer, by its step's path, and the positions at which timers fired.
    timers: dict[str, int] = {}
    fired: set[int] = set()
    kinds = (RunStarted, history.TimerStarted, history.TimerFired, history.ValueRecorded)
    for position, data in enumerate(events):
        if any(is_kind(data, kind) for kind in kinds):
            match decode(data):
                case RunStarted(at=at) | history.ValueRecorded(_, "now", int(at)):
                    known[position] = at
                case history.TimerStarted(path, due):
                    timers[path] = due
                case history.TimerFired(path) if path in timers:
                    known[position] = timers[path]
                    fired.add(position)
                case _:
                    pass
    if ended_at:
        known[len(events) - 1] = ended_at
    known_positions = sorted(known)
    times: list[int] = []
    latest = 0
    for position in range(len(events)):
        # `before` is the last position with a known time up to this one, and `after` the next, if there is one.
        at = bisect_right(known_positions, position)
        before, after = known_positions[at - 1], known_positions[min(at, len(known_positions) - 1)]
        is_nearer = after - position < position - before and after not in fired
        latest = max(latest, known[after if is_nearer else before])
        times.append(min(latest, ended_at or history.DUE_MAX))
    return times
