"""The settled steps of one run: what each event holds, and its canonical bytes.

Owns the event kinds and their encoding; nothing else enters a history. An event's bytes are packed
once and are compared and stored as they are ever after.

There are three classes of events. What the code *yielded* (`CellSet`, `Logged`, `BranchesOpened`, `BranchesClosed`,
`ChildRequested`, `ChildAbandoned`, `ContinuedAsNew`, `RunEnded`) follows from the events before it. An *answer* of the owner
(`AttemptFailed`, `AttemptClaimed`, `ActivityEnded`, `TimerStarted`, `TimerFired`, `SignalReceived`, `ValueRecorded`, `CallbackOpened`, `UpdateAnswered`)
is to something that a branch waits for; `Remembered` brings one nearer. An *arrival* (`RunStarted`, `ChildEnded`, `CallbackEnded`,
`CancelRequested`, `StepSkipped`, `CompensationsRetried`, `LimitsRenewed`, `HistoryFull`, `Paused`, `Resumed`) is written by the group itself and may stand between any two.

Some answers stand *beside* the history (`is_beside`): the group keeps the newest of a step until the step
is settled, so that a new owner knows of them, and forgets them then. They fill no history.
"""

from __future__ import annotations

import re
from hashlib import blake2b
from itertools import filterfalse
from types import GenericAlias
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, cast

from raftoral.codec import (
    UNREADABLE,
    VALUE_BYTES_MAX,
    VALUE_DEPTH_MAX,
    Packed,
    Sealed,
    bounded,
    pack,
    pack_record,
    record_reader,
    trimmed,
    unpack,
    unpack_first,
    unpack_trusted,
)
from raftoral.errors import CorruptionError, ReleaseTooOld
from raftoral.replay.rules import is_known
from raftoral.values import INT_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.ids import Millis
    from raftoral.values import Value

Failure: TypeAlias = "list[Value]"
"""A failure as stored: [name, message, details]; and behind them, if an activity's code raised it, the
line that did. From format 3 on, a map of ``classes`` and ``traceback`` may follow the line, which may then be empty."""

CALL_BYTES_MAX: Final = 256
"""A call is recorded whole up to this size, and as a digest of its arguments above it."""

HISTORY_EVENTS_MAX: Final = 20_000
HISTORY_BYTES_MAX: Final = 8 * 1024 * 1024
"""How long a history may grow before the workflow meets ``HistoryTooLong``.

It has as much room again to clean up, and compensations are stored however long it gets.
"""

HISTORY_TOO_LONG: Final = "HistoryTooLong"
"""The name of the failure that a workflow meets then, and of the end of one that still goes on."""


BRANCHES_MAX: Final = 1_000
"""How many branches of one group may run at once."""

ITEMS_MAX: Final = HISTORY_EVENTS_MAX
"""How many branches a group with a limit may have in all."""

FAILURES_MAX: Final = 10
"""How many failed attempts of a step a history holds before it leaves most of them out."""

CHAIN_BYTES: Final = 16

DUE_MAX: Final = 253_402_300_799_999
"""The last moment that a timer may wait for: the end of the year 9999."""


class RunStarted(NamedTuple):
    """The first event: which definition runs, on what, since when, and by which `raftoral.replay.rules`."""

    name: str
    version: int
    meaning_hash: str
    input: Value
    at: Millis
    parent: str
    generation: int
    rules: int = 0


class CellSet(NamedTuple):
    """A checkpoint cell got a value."""

    path: str
    value: Value


class AttemptFailed(NamedTuple):
    """An attempt failed and will be repeated at ``next_at``.

    ``attempt`` counts every attempt that began, ``lost`` those of them that had no end, because their
    owner was lost. ``kept`` puts it into the history whatever its number, as commit a8fbda7 did.
    """

    path: str
    attempt: int
    error: Failure
    next_at: Millis
    lost: int = 0
    kept: bool = False


class HeartbeatNoted(NamedTuple):
    """The last heartbeat of the attempt under way. It always stands beside the history."""

    path: str
    details: Value


class Remembered(NamedTuple):
    """A part of an activity's work has a result, which every later attempt of the step gets.

    ``failures`` counts the attempts of the step that had failed by then.
    """

    path: str
    part: str
    failures: int
    value: Value


class ActivityEnded(NamedTuple):
    """A compute is settled: with its result, or with the failure that no attempt is left for.

    ``call`` holds the packed ``[activity, args, kwargs]`` (a digest where that is long), so that a
    replay can detect changed arguments.
    """

    path: str
    call: bytes
    ok: bool
    value: Value
    attempts: int


class TimerStarted(NamedTuple):
    """A wait began that ends at ``due``."""

    path: str
    due: Millis


class TimerFired(NamedTuple):
    """The wait ended by its timer."""

    path: str


class SignalReceived(NamedTuple):
    """A signal was taken from the mailbox; the payload is kept so that a history stands alone."""

    path: str
    signal_id: str
    value: Value


class Logged(NamedTuple):
    """A line was written to the log, once."""

    path: str
    text: str


class BranchesOpened(NamedTuple):
    """A group of ``n`` branches began: a parallel, a race or a fan-out."""

    path: str
    n: int


class BranchesClosed(NamedTuple):
    """A group of branches is over; ``order`` holds their indexes in the order in which they ended.

    Of a race the first is the winner. Results are never here: replay makes them again.
    """

    path: str
    order: list[int]


class ChildRequested(NamedTuple):
    """A child run was asked for; its group hears of it from the outbox of this one.

    ``version`` 0 is the newest one there. ``input`` is a map by name or a list by position.
    ``close`` says what happens to it when this run ends: `CLOSINGS`. The run does not wait for the
    end of a ``detached`` one.
    """

    path: str
    id: str
    name: str
    version: int
    input: Value
    close: str
    detached: bool


class ChildAbandoned(NamedTuple):
    """The branch that waited for a child was cancelled: the child is closed by its policy."""

    path: str


class ChildEnded(NamedTuple):
    """A child run ended: with its result, or with a `Failure`."""

    path: str
    ok: bool
    value: Value


class CallbackOpened(NamedTuple):
    """A token was made; its holder can complete this step.

    It fails with ``Timeout`` at ``due``, and with ``HeartbeatTimeout`` after ``beat`` milliseconds
    of silence; 0 is no limit.
    """

    path: str
    token: str
    due: Millis
    beat: int


class CallbackEnded(NamedTuple):
    """The holder of the token completed the step, or its time is up."""

    path: str
    ok: bool
    value: Value


class CancelRequested(NamedTuple):
    """The run was asked to stop: it meets a failure `Cancelled` at its next effect."""

    reason: str


class HistoryFull(NamedTuple):
    """The history has reached its bound: the code meets ``HistoryTooLong`` where it waits next."""


class Paused(NamedTuple):
    """The owner begins nothing more until `Resumed`."""

    reason: str


class Resumed(NamedTuple):
    """The owner goes on."""


class StepSkipped(NamedTuple):
    """A compensation is not to be tried any more: the code goes on as if it were done."""

    path: str
    reason: str


class CompensationsRetried(NamedTuple):
    """The run had ended, and takes back now what it could not take back before."""


class LimitsRenewed(NamedTuple):
    """The run was retried or forked: the deadlines and timeouts of its open steps start again."""


class AttemptClaimed(NamedTuple):
    """An attempt of an activity that may be attempted once only is about to begin."""

    path: str
    attempt: int


class ValueRecorded(NamedTuple):
    """The owner looked at its clock or rolled its dice; ``kind`` is one of `NOTES`."""

    path: str
    kind: str
    value: Value


class UpdateAnswered(NamedTuple):
    """A request was taken and answered: ``answer`` is a `Failure` if it was refused.

    A refused one leaves the code where it was.
    """

    path: str
    update_id: str
    value: Value
    ok: bool
    answer: Value


class ContinuedAsNew(NamedTuple):
    """The run begins again with another input; this is the last event of its generation.

    ``newest``: with the version that new runs take.
    """

    input: Value
    newest: bool = False


class RunEnded(NamedTuple):
    """The last event. ``value`` is the result if ``status`` is completed, else a `Failure`."""

    status: str
    value: Value


CLOSINGS: Final = ("abandon", "cancel", "terminate")
"""What may happen to a child when its parent ends."""

NOTES: Final = ("now", "random", "uuid")
"""What may be noted: an instant, an int of 64 bit from 0, a text."""

Yielded: TypeAlias = (
    CellSet
    | Logged
    | BranchesOpened
    | BranchesClosed
    | ChildRequested
    | ChildAbandoned
    | ContinuedAsNew
    | RunEnded
)
Answer: TypeAlias = (
    AttemptFailed
    | HeartbeatNoted
    | Remembered
    | AttemptClaimed
    | ActivityEnded
    | TimerStarted
    | TimerFired
    | SignalReceived
    | ValueRecorded
    | CallbackOpened
    | UpdateAnswered
)
Arrival: TypeAlias = (
    RunStarted
    | ChildEnded
    | CallbackEnded
    | CancelRequested
    | StepSkipped
    | CompensationsRetried
    | LimitsRenewed
    | HistoryFull
    | Paused
    | Resumed
)
Event: TypeAlias = Yielded | Answer | Arrival

_TAGS: Final[dict[type[Event], str]] = {
    RunStarted: "run",
    CellSet: "cell",
    AttemptClaimed: "claim",
    AttemptFailed: "retry",
    HeartbeatNoted: "beat",
    Remembered: "part",
    ActivityEnded: "done",
    TimerStarted: "timer",
    TimerFired: "fired",
    SignalReceived: "signal",
    UpdateAnswered: "update",
    ValueRecorded: "value",
    Logged: "log",
    BranchesOpened: "open",
    BranchesClosed: "close",
    ChildRequested: "child",
    ChildEnded: "childend",
    ChildAbandoned: "childleft",
    CallbackOpened: "token",
    CallbackEnded: "callback",
    CancelRequested: "cancel",
    HistoryFull: "full",
    Paused: "pause",
    Resumed: "resume",
    StepSkipped: "skip",
    CompensationsRetried: "undo",
    LimitsRenewed: "renew",
    ContinuedAsNew: "again",
    RunEnded: "end",
}
"""What each kind is called in stored bytes. A tag is never changed and never used again."""

_KINDS: Final = {tag: cast("Callable[..., Event]", kind) for kind, tag in _TAGS.items()}
_FIELDS: Final = {tag: kind._fields for kind, tag in _TAGS.items()}
_HEADS: Final = {kind: pack(tag) for kind, tag in _TAGS.items()}
_PERHAPS_BESIDE: Final = (_HEADS[HeartbeatNoted], _HEADS[AttemptFailed])
_NAMES: Final = {kind: ("kind", *kind._fields) for kind in _TAGS}


EVENT_BYTES_MAX: Final = VALUE_BYTES_MAX + 4096
"""A value of the largest size, with room for the path and the call beside it."""


def encode(event: Event, *, floats: bool = False) -> bytes:
    """Return the canonical bytes of ``event``; refuses what `raftoral.codec.pack` refuses.

    Fields at the end that have their defaults are left out. So a kind that gets another field with a
    default still has the bytes that it had before, and a replay can compare them.
    """
    kind = type(event)
    fields = [_TAGS[kind], *trimmed(event)]
    return pack(fields, floats=floats, bytes_max=EVENT_BYTES_MAX, names=_NAMES[kind])


def encode_result(path: str, call: bytes, value: bytes, attempts: int) -> bytes | None:
    """Return `encode` of an `ActivityEnded` whose result is packed already; None if that is too large."""
    data = pack_record((_TAGS[ActivityEnded], path, call, True, Packed(value), attempts))
    return data if len(data) <= EVENT_BYTES_MAX else None


_RESULT_HEAD: Final = pack_record((_TAGS[ActivityEnded], *[None] * 5))[:-5]
_read_result: Final = record_reader(
    GenericAlias(tuple, (str, str, bytes, bool, Packed, bounded(int, ge=0, le=INT_MAX)))
)


def split_result(data: bytes) -> tuple[str, bytes, bytes, int] | None:
    """Return the arguments for which `encode_result` writes ``data``; None if there are none.

    The value is not checked.
    """
    if not data.startswith(_RESULT_HEAD):
        return None
    try:
        _, path, call, ok, value, attempts = fields = _read_result(data)
    except (*UNREADABLE, RecursionError):
        return None
    return (path, call, bytes(value), attempts) if ok and pack_record(fields) == data else None


def named(event: Event) -> str:
    """Return how `raftoral.formats` calls a kind of event."""
    return f"event:{_TAGS[type(event)]}"


def is_kind(data: bytes, kind: type[Event]) -> bool:
    """Return whether canonical bytes hold an event of that kind, without decoding them."""
    return data.startswith(_HEADS[kind], 1)


def chained(chain: bytes, events: Iterable[bytes]) -> bytes:
    """Return the digest of a history that ``events`` extend; ``chain`` is that before, or empty.

    Two histories of one length have the same digest only if they are the same.
    """
    for data in events:
        chain = blake2b(chain + data, digest_size=CHAIN_BYTES).digest()
    return chain


_TOKEN: Final = re.compile(rb"(rcb9[a-z2-7]+9)[a-z2-7]{26}")


def without_secrets(data: bytes) -> bytes:
    """Return packed bytes with ``aaa...`` for the secret of each callback's token in them.

    What leaves the cluster goes through here: a caller that may only read a run cannot complete its
    steps. The run's code meets the same text in each place, and so repeats the history all the
    same.
    """
    return _TOKEN.sub(rb"\1" + b"a" * 26, data) if b"rcb9" in data else data


def is_log(data: bytes) -> bool:
    """Return whether canonical bytes hold a `Logged`, without decoding them."""
    return data.startswith(_HEADS[Logged], 1)


def too_long() -> Failure:
    """Return the failure of a history that has reached its bound."""
    message = (
        f"the history has reached its bound of {HISTORY_EVENTS_MAX:,} events or "
        f"{HISTORY_BYTES_MAX:,} bytes; begin anew with what is needed (`ContinueAsNew`, `restart "
        "with`), or split the work into several runs"
    )
    return [HISTORY_TOO_LONG, message, {}]


def is_child(data: bytes) -> bool:
    """Return whether canonical bytes hold a `ChildRequested`, without decoding them."""
    return is_kind(data, ChildRequested)


def is_beside(data: bytes) -> bool:
    """Return whether canonical bytes hold an event that stands beside the history, not in it.

    These are heartbeats, and each failure of a step after the tenth whose number is not a power of
    two: so a step can be attempted ten thousand times. One that names parts to do again stands in it.
    """
    if not data.startswith(_PERHAPS_BESIDE, 1):
        return False
    if is_kind(data, HeartbeatNoted):
        return True
    event = cast("AttemptFailed", decode(data))
    failures = event.attempt - event.lost
    return (
        failures > FAILURES_MAX
        and not event.kept
        and failures & (failures - 1) != 0
        and not parts_to_redo(event.error)
    )


def in_history(events: Iterable[bytes]) -> list[bytes]:
    """Return the events without those that stand beside the history."""
    return [*filterfalse(is_beside, events)]


def decode(data: bytes) -> Event:
    """Return the event of bytes that `take` has taken before; `CorruptionError` for damage."""
    return _event(unpack_trusted(data), data)


def _event(fields: Any, data: bytes) -> Event:
    try:
        kind, *rest = fields
        return _KINDS[kind](*rest)
    except (TypeError, KeyError, ValueError):
        raise CorruptionError(f"these bytes hold no event: {data[:40]!r}") from None


_TAKEN_MAX: Final = 256
_TAKEN_BYTES_MAX: Final = 1_024
_taken: Final[dict[bytes, Event]] = {}
"""Results of activities that `take` has decoded for a machine, which does not keep them.

The owner replays each right afterwards. An entry goes to one replay only, so no two share an object.
"""


def decode_for_replay(data: bytes) -> Event:
    """Return `decode`, but without the value of a `Remembered`: only an attempt needs that."""
    if len(data) <= _TAKEN_BYTES_MAX and (event := _taken.pop(data, None)) is not None:
        return event
    if data.startswith(_HEADS[Remembered], 1):
        _, path, part, failures = unpack_first(data, 4)
        return Remembered(path, part, failures, None)
    return _event(unpack_trusted(data), data)


PARTS_TO_REDO: Final = "raftoral.redo"
"""The name under which a failure's details keep the parts that the next attempt does again."""


def parts_to_redo(failure: Value) -> list[str]:
    """Return the parts of a step that its next attempt does again, because of this stored failure."""
    match failure:
        case [_, _, dict(details), *_]:
            parts = details.get(PARTS_TO_REDO, [])
            return [part for part in parts if isinstance(part, str)] if type(parts) is list else []
        case _:
            return []


SEALED_FAILURE: Final = "raftoral.sealed"
"""The name under which the details of an encrypted failure keep the whole of it."""


def sealed_in(value: object) -> Sealed | None:
    """Return what a codec has made of a stored value or failure; None if it is plain."""
    if type(value) is list and len(value) == 3 and type(value[2]) is dict:
        value = value[2].get(SEALED_FAILURE)
    return value if type(value) is Sealed else None


def is_inside(part: str, others: Iterable[str]) -> bool:
    """Return whether a part is one of ``others``, or a part of one of them."""
    return any(part == other or part.startswith(f"{other}/") for other in others)


def take(data: bytes) -> Event:
    """Return the event of bytes from outside; `CorruptionError` unless `encode` would write them.

    Its fields are checked too, since a replay, which reads only what a group has taken, trusts them.
    Raises `ReleaseTooOld` for an event that has a tag or a field more than this release knows.
    """
    if (parts := split_result(data)) is not None:
        path, call, value, attempts = parts
        result = ActivityEnded(path, call, True, unpack(value, VALUE_DEPTH_MAX), attempts)
        if len(data) <= _TAKEN_BYTES_MAX and not isinstance(result.value, Sealed):
            if len(_taken) >= _TAKEN_MAX:
                _taken.clear()
            _taken[data] = result
        return result
    fields: Any = unpack(data)
    tag = fields[0] if isinstance(fields, list) and fields else None
    if isinstance(tag, str) and (tag not in _KINDS or len(fields) > len(_FIELDS[tag]) + 1):
        raise ReleaseTooOld(f"the event `{tag:.40}`, or a new field of it")
    event = _event(fields, data)
    check(event)
    if len(trimmed(event)) != len(fields) - 1:
        raise CorruptionError(f"this {type(event).__name__} holds a default that is left out")
    return event


def check(event: Event) -> None:
    """Refuse an event whose fields are not what they must be, with `CorruptionError`."""
    if not _fits(event) and not _fits_sealed(event):
        raise CorruptionError(
            f"the fields of this {type(event).__name__} are not what they must be"
        )


def _fits_sealed(event: Event) -> bool:
    if isinstance(event, Logged) and sealed_in(event.text):
        return _fits(event._replace(text=""))
    if isinstance(event, ChildRequested | ContinuedAsNew) and sealed_in(event.input):
        return _fits(event._replace(input=[]))
    return False


def _fits(event: Event) -> bool:
    match event:
        case RunEnded("completed", _):
            return True
        case ActivityEnded(str(), bytes(), bool(ok), value, int()):
            return ok or _is_failure(value)
        case RunStarted(str(), int(), str(), _, int(), str(), int(), rules):
            return is_known(rules)
        case (
            CellSet(str(), _)
            | HeartbeatNoted(str(), _)
            | TimerFired(str())
            | SignalReceived(str(), str(), _)
            | Logged(str(), str())
        ):
            return True
        case AttemptFailed(str(), int(), failure, int(), int(), bool()):
            return _is_failure(failure)
        case Remembered(str(), str(part), int(failures), _):
            return part != "" and type(failures) is int and failures >= 0
        case ChildEnded(str(), bool(ok), value) | CallbackEnded(str(), bool(ok), value):
            return ok or _is_failure(value)
        case UpdateAnswered(str(), str(), _, bool(ok), answer):
            return ok or _is_failure(answer)
        case TimerStarted(str(), int(due)):
            return type(due) is int and 0 <= due <= DUE_MAX
        case BranchesOpened(str(), int(n)):
            return type(n) is int and 0 <= n <= ITEMS_MAX
        case BranchesClosed(str(), list(order)):
            return len(order) <= ITEMS_MAX and all(type(index) is int for index in order)
        case ChildRequested(str(), str(), str(), int(), list() | dict(), close, bool()):
            return close in CLOSINGS
        case ValueRecorded(str(), kind, _):
            return kind in NOTES
        case CallbackOpened(str(), str(), int(due), int(beat)):
            return type(due) is type(beat) is int and 0 <= due <= DUE_MAX and 0 <= beat <= DUE_MAX
        case AttemptClaimed(str(), int()) | ChildAbandoned(str()):
            return True
        case StepSkipped(str(), str()) | CancelRequested(str()) | Paused(str()):
            return True
        case Resumed() | HistoryFull() | CompensationsRetried() | LimitsRenewed():
            return True
        case ContinuedAsNew(dict() | list()):
            return True
        case RunEnded("failed" | "cancelled" | "terminated", value):
            return _is_failure(value)
        case _:
            return False


def _is_failure(value: Value) -> bool:
    match value:
        case [str(), str(), dict()]:
            return True
        case [str(), str(), dict(), str(where)]:
            return where != ""
        case [str(), str(), dict(), str(), {"classes": list(classes), "traceback": str()}]:
            return all(type(name) is str for name in classes)
        case _:
            return False
