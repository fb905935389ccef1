"""Failures as data: what a history keeps of an exception, and the exception that it becomes again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

from raftoral.codec import pack
from raftoral.convert import to_plain
from raftoral.convert.annotations import written
from raftoral.errors import Cancelled, CorruptionError, WorkflowFailed
from raftoral.replay.frames import entry_package, own_frames
from raftoral.replay.outcomes import FAILED, UNKNOWN, UNREACHED, outcome_of

if TYPE_CHECKING:
    from raftoral.replay.history import Failure
    from raftoral.values import Value

MESSAGE_MAX: Final = 4_000
"""How many characters of a failure's message are kept."""

WHERE_MAX: Final = 300

_MAYBE_DONE: Final = frozenset(
    {
        "BadResult", "BrokenPipeError", "ConnectionAbortedError", "ConnectionResetError",
        "HeartbeatTimeout", "Interrupted", "ProcessDied", "Timeout", "TimeoutError",
    }
)  # fmt: skip
"""The failures of attempts that may have worked: their answer was lost, or came too late.

Never add a name: replays read this set. `raftoral.replay.outcomes` judges all other errors.
"""

_NOT_REACHED: Final = frozenset(
    {"ConnectionError", "ConnectionRefusedError", "Unavailable", "gaierror"}
)
"""The failures of attempts that did not work. They say nothing about the attempts before."""


def outcome_unknown(failure: Value) -> bool:
    """Return whether a step that ended in this stored failure may still have worked."""
    match failure:
        case [str(name), _, dict(details), *_]:
            return name in _MAYBE_DONE or details.get("outcome") == "unknown"
        case _:
            return False


def still_unknown(failure: Failure, *, whatever: bool = False) -> Failure:
    """Return the failure of an attempt behind one that may have worked.

    It says that the outcome of the step is unknown, if the failure says nothing about the attempts
    before; with ``whatever`` it always says so.
    """
    name, message, details, *where = failure
    if not isinstance(details, dict):
        return failure
    if not (whatever or name in _NOT_REACHED or details.get("outcome") == UNREACHED):
        return failure
    return [name, message, {**details, "outcome": "unknown"}, *where]


def concluded(failure: Failure, *, unsure: bool) -> Failure:
    """Return the failure of an attempt as it is recorded; ``unsure`` if an earlier one may have worked."""
    name, message, details, *rest = still_unknown(failure) if unsure else failure
    if isinstance(details, dict) and details.get("outcome") == UNREACHED:
        details = {key: value for key, value in details.items() if key != "outcome"}
    return [name, message, details, *rest]


def failure_of(error: BaseException) -> Failure:
    """Return an exception as stored: its name, message and declared fields. Never fails.

    Only fields that the exception's class declares by annotation are kept: other attributes of an
    exception may hold secrets or be unequal on another node. Fields that cannot be stored, or not
    within what a value may take, are left out, and the message says so; it is cut at 4,000
    characters.
    """
    if isinstance(error, WorkflowFailed):
        name, message = str(error.name), str(error.message)
    elif isinstance(error, Cancelled):
        name, message = "Cancelled", error.reason
    else:
        name, message = type(error).__name__, _message_of(error)
    name, message = _storable(name, 200), _storable(message, MESSAGE_MAX)
    try:
        details: Any = to_plain(_fields(error))
        pack([name, message, details])
    except Exception as unfit:
        left_out = _storable(f" (its fields are left out: {_message_of(unfit)})", 500)
        message, details = message[: MESSAGE_MAX - len(left_out)] + left_out, {}
    return [name, message, details]


def recorded(error: BaseException) -> Failure:
    """Return `failure_of` an exception that a workflow met, with the line of the activity that raised it."""
    where = error.where if isinstance(error, WorkflowFailed) else ""
    return [*failure_of(error), where] if where else failure_of(error)


def raised(error: BaseException) -> Failure:
    """Return `failure_of` what an activity raised, with the last line of the application's own code.

    For activities only. Their failures are recorded once, while the lines of a workflow may have moved
    on another node.
    """
    frames = own_frames(error, entry_package(error))
    return [*judged(error), *(_storable(str(frame), WHERE_MAX) for frame in frames[-1:])]


def judged(error: BaseException) -> Failure:
    """Return `failure_of` what an activity raised; its details say if the outcome is in doubt."""
    failure: Any = failure_of(error)
    outcome = outcome_of(error)
    if outcome != FAILED and failure[0] not in (
        _MAYBE_DONE if outcome == UNKNOWN else _NOT_REACHED
    ):
        failure[2]["outcome"] = outcome
    return cast("Failure", failure)


def class_name(kind: type) -> str:
    """Return the name of an exception class with its module, the same in a node and its worker processes."""
    module = kind.__module__
    return f"{'__main__' if module.startswith('__') else module}.{kind.__name__}"


def _fields(error: BaseException) -> dict[str, Any]:
    if isinstance(error, WorkflowFailed):
        return dict(error.details)
    if isinstance(error, Cancelled):
        return {}
    return {key: getattr(error, key) for key in _declared(type(error)) if hasattr(error, key)}


def _declared(kind: type) -> list[str]:
    """Return the public fields that an exception's class and its bases declare; no class variables."""
    return [
        name
        for base in reversed(kind.__mro__)
        for name, hint in written(base).items()
        if "ClassVar" not in str(hint) and not name.startswith("_")
    ]


def _message_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "(its message cannot be shown)"


def _storable(text: str, length_max: int) -> str:
    """Return ``text`` as any history can hold it: cut, and without halves of characters."""
    return text[:length_max].encode("utf-8", "replace").decode()


def as_error(failure: Value, attempts: int = 0) -> WorkflowFailed:
    """Return a stored failure as the exception that is thrown into a workflow."""
    match failure:
        case [str(name), str(message), dict(details)]:
            return WorkflowFailed(name, message, details, attempts=attempts)
        case [str(name), str(message), dict(details), str(where)]:
            return WorkflowFailed(name, message, details, attempts=attempts, where=where)
        case _:
            pass
    raise CorruptionError(f"this is no stored failure: {failure!r:.80}")
