"""Format history events as single lines, for display and for transcripts."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftoral.codec import unpack
from raftoral.errors import CorruptionError
from raftoral.replay.context import LAST_HEARTBEAT
from raftoral.replay.failures import as_error
from raftoral.replay.history import (
    PARTS_TO_REDO,
    ActivityEnded,
    AttemptClaimed,
    AttemptFailed,
    BranchesClosed,
    BranchesOpened,
    CallbackEnded,
    CallbackOpened,
    CancelRequested,
    CellSet,
    ChildAbandoned,
    ChildEnded,
    ChildRequested,
    CompensationsRetried,
    ContinuedAsNew,
    HeartbeatNoted,
    HistoryFull,
    LimitsRenewed,
    Logged,
    Paused,
    Remembered,
    Resumed,
    RunEnded,
    RunStarted,
    SignalReceived,
    StepSkipped,
    TimerFired,
    TimerStarted,
    UpdateAnswered,
    ValueRecorded,
)
from raftoral.replay.text import short, visible
from raftoral.values import instant_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftoral.errors import WorkflowFailed
    from raftoral.replay.history import Event
    from raftoral.values import Value

FIELDS_SHOWN: Final = 200


def describe(event: Event) -> str:
    """Return an event as one line: its kind, its path and the recorded data."""
    return visible(_line(event))


def _line(event: Event) -> str:
    match event:
        case RunStarted(name, version, _, value):
            return f"RunStarted {name} v{version} {short(value)}"
        case CellSet(path, value):
            return f"CellSet {path} = {short(value)}"
        case AttemptFailed(path, attempt, error, _):
            return f"AttemptFailed {path} attempt {attempt}: {_failure_text(error)}"
        case HeartbeatNoted(path, details):
            return f"HeartbeatNoted {path} {short(details)}"
        case Remembered(path, part, _, value):
            return f"Remembered {path} {part} = {short(value)}"
        case ActivityEnded(path, call, ok, value, attempts):
            tries = f" ({attempts} attempts)" if attempts > 1 else ""
            return (
                f"ActivityEnded {path} = {describe_call(call)} -> {_outcome_text(ok, value)}{tries}"
            )
        case TimerStarted(path, due):
            return f"TimerStarted {path} due {short(instant_of(due))}"
        case TimerFired(path):
            return f"TimerFired {path}"
        case SignalReceived(path, signal_id, value):
            return f"SignalReceived {path} {short(value)} ({signal_id})"
        case Logged(path, text):
            return f"Logged {path} {text!r}"
        case BranchesOpened(path, n):
            return f"BranchesOpened {path} with {n} branches"
        case BranchesClosed(path, order):
            return f"BranchesClosed {path} in the order {', '.join(map(str, order))}"
        case ChildRequested(path, child, name, version, arguments):
            return f"ChildRequested {path} = {name}{f' v{version}' if version else ''} {short(arguments)} as {child}"
        case ChildAbandoned(path):
            return f"ChildAbandoned {path}"
        case ChildEnded(path, ok, value):
            return f"ChildEnded {path} -> {_outcome_text(ok, value)}"
        case CallbackOpened(path):
            return f"CallbackOpened {path}"  # The token is a secret.
        case CallbackEnded(path, ok, value):
            return f"CallbackEnded {path} -> {_outcome_text(ok, value)}"
        case CompensationsRetried():
            return "CompensationsRetried"
        case StepSkipped(path, reason):
            return f"StepSkipped {path} {reason}".rstrip()
        case CancelRequested(reason):
            return f"CancelRequested {reason}".rstrip()
        case Paused(reason):
            return f"Paused {reason}".rstrip()
        case Resumed() | HistoryFull() | LimitsRenewed():
            return type(event).__name__
        case AttemptClaimed(path, attempt):
            return f"AttemptClaimed {path} attempt {attempt}"
        case ValueRecorded(path, kind, value):
            return f"ValueRecorded {path} {kind} {short(value)}"
        case UpdateAnswered(path, update_id, value, ok, answer):
            return (
                f"UpdateAnswered {path} {short(value)} -> {_outcome_text(ok, answer)} ({update_id})"
            )
        case ContinuedAsNew(arguments, newest):
            return f"ContinuedAsNew {short(arguments)}{' on the newest version' * newest}"
        case RunEnded("completed", value):
            return f"RunEnded completed {short(value)}"
        case RunEnded(status, value):
            return f"RunEnded {status} {_failure_text(value)}"


def _outcome_text(ok: bool, value: Value) -> str:
    return short(value) if ok else f"failed {_failure_text(value)}"


def _failure_text(value: Value) -> str:
    error = as_error(value)
    return f"{error_line(error)} at {error.where}" if error.where else error_line(error)


def error_line(error: WorkflowFailed) -> str:
    """Return an error with its fields. The message is not shortened, since it may name several errors."""
    return f"{error} {fields_text(error.details)}".rstrip()


def fields_text(details: Mapping[str, Value]) -> str:
    """Format the fields of an error, except those that the engine added; empty if there are none."""
    own = {key: each for key, each in details.items() if key not in (LAST_HEARTBEAT, PARTS_TO_REDO)}
    if own.get("outcome") == "unknown":
        del own["outcome"]
    return short(own, FIELDS_SHOWN) if own else ""


def describe_call(call: bytes) -> str:
    """Format a recorded call, for example as ``charge('o-1', 30)``."""
    match unpack(call):
        case [str(activity), list(args), dict(kwargs)]:
            parts = [short(arg, 40) for arg in args]
            parts += [f"{name}={short(value, 40)}" for name, value in kwargs.items()]
            return f"{activity}({', '.join(parts)})"
        case [str(activity), str(digest), int(size)]:
            return f"{activity}(<{size} bytes {digest[:8]}>)"
        case _:
            return "?"


def last_key(path: str) -> str:
    """Return a step's key without its branch and its counter: ``book`` for ``legs[2]/book#1``."""
    return path.rpartition("/")[2].partition("#")[0]


def step_name(event: ActivityEnded | ChildEnded | CallbackEnded) -> str:
    """Return the name of the step's activity, or its key for other steps and encrypted runs. Never raises."""
    if isinstance(event, ActivityEnded):
        with suppress(CorruptionError):
            match unpack(event.call):
                case [str(activity), *_]:
                    return activity
                case _:
                    pass
    return last_key(event.path)
