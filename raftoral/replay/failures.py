"""Failures as data: what a history keeps of an exception, and the exception that it becomes again."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.codec import VALUE_BYTES_MAX, pack_value
from raftoral.convert import result_as, to_plain
from raftoral.convert.annotations import written
from raftoral.convert.tagged_encode import holds_objects
from raftoral.errors import Cancelled, CorruptionError, InvalidInput, LimitExceeded, WorkflowFailed
from raftoral.replay.frames import entry_package, own_frames
from raftoral.replay.outcomes import FAILED, UNKNOWN, UNREACHED, outcome_of
from raftoral.replay.rules import CURRENT, EARLIER, Rules
from raftoral.replay.tracebacks import message_of, traceback_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftoral.replay.history import Failure
    from raftoral.values import Value

MESSAGE_MAX: Final = 4_000
"""How many characters of a failure's message are kept."""

WHERE_MAX: Final = 300
CLASSES_MAX: Final = 20

FIELDS_BYTES_MAX: Final = VALUE_BYTES_MAX - 4 * MESSAGE_MAX - 1024
"""A value's size, less the room for name and message."""

Declared: TypeAlias = "Mapping[str, Sequence[str]] | None"
"""The fields that a `.rwf` program declares, by the name of their error."""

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


def failure_of(error: BaseException, declared: Declared = None, rules: Rules = EARLIER) -> Failure:
    """Return an exception as stored: its name, message and declared fields. Never fails.

    Only fields that the exception's class declares by annotation, or that are ``declared`` for its name,
    are kept: other attributes may hold secrets or be unequal on another node. A field that cannot be
    stored, or is too large, is left out, and the message says so; it is cut at 4,000 characters.
    Without the ``rules`` of a run, the fields have the form that every release reads.
    """
    if isinstance(error, WorkflowFailed):
        name, message = str(error.name), str(error.message)
    elif isinstance(error, Cancelled):
        name, message = "Cancelled", error.reason
    else:
        name, message = type(error).__name__, message_of(error)
    name, message = _storable(name, 200), _storable(message, MESSAGE_MAX)
    details, unfit = _stored_fields(_fields(error, declared), rules)
    if unfit:
        left_out = _storable(f" ({'; '.join(unfit)})", 500)
        message = message[: MESSAGE_MAX - len(left_out)] + left_out
    return [name, message, details]


def recorded(error: BaseException, *, explained: bool = True) -> Failure:
    """Return the failure that `as_error` made an exception of.

    Classes and traceback need format 3, so only a failure that is to be ``explained`` has them.
    """
    return _passed_on(error, CURRENT if explained else EARLIER)


def _passed_on(error: BaseException, rules: Rules) -> Failure:
    failure = failure_of(error, None, rules)
    if not isinstance(error, WorkflowFailed):
        return failure
    if not rules.explains_failures:
        return _with_origin(failure, error.where, (), "")
    return _with_origin(failure, error.where, error.classes, error.traceback)


def ended_by(error: BaseException, rules: Rules) -> Failure:
    """Return the failure of a run. If the workflow's own code raised it, the traceback is that code's.

    A replay compares such an end by its name alone, so the lines may move.
    """
    passed_on = isinstance(error, WorkflowFailed) and (error.attempts or error.traceback)
    if passed_on or not rules.explains_failures or isinstance(error, Cancelled):
        return _passed_on(error, rules)
    where = _storable(error.where, WHERE_MAX) if isinstance(error, WorkflowFailed) else ""
    return _with_origin(failure_of(error, None, rules), where, _classes(error), traceback_of(error))


def raised(
    error: BaseException, declared: Declared = None, rules: Rules = CURRENT, *, located: bool = True
) -> Failure:
    """Return the failure of an attempt: `failure_of` what it raised, and all that only the live exception knows.

    That is whether its outcome is in doubt, its classes, its traceback and, if it is to be ``located``, the
    last line of the application's own code.
    """
    failure: Any = failure_of(error, declared, rules)
    outcome = outcome_of(error)
    implied = _MAYBE_DONE if outcome == UNKNOWN else _NOT_REACHED
    if outcome != FAILED and failure[0] not in implied:
        failure[2]["outcome"] = outcome
    frames = own_frames(error, entry_package(error)) if located else []
    where = _storable(str(frames[-1]), WHERE_MAX) if frames else ""
    return _with_origin(failure, where, _classes(error), traceback_of(error))


def _with_origin(failure: Failure, where: str, classes: Sequence[str], traceback: str) -> Failure:
    if classes or traceback:
        whole: Failure = [*failure, where, {"classes": [*classes], "traceback": traceback}]
        with suppress(InvalidInput, LimitExceeded):
            pack_value(whole)
            return whole
    return [*failure, where] if where else failure


def _classes(error: BaseException) -> Sequence[str]:
    """Return the names of an exception's class and its bases, without those that all have."""
    if type(error) is WorkflowFailed:
        return error.classes
    kinds = (kind for kind in type(error).__mro__ if issubclass(kind, BaseException))
    own = [kind for kind in kinds if kind not in (Exception, BaseException)][:CLASSES_MAX]
    return [_storable(class_name(kind), WHERE_MAX) for kind in own]


def class_name(kind: type) -> str:
    """Return the name of an exception class with its module, the same in a node and its worker processes."""
    module = kind.__module__
    return f"{'__main__' if module.startswith('__') else module}.{kind.__name__}"


def _fields(error: BaseException, declared: Declared) -> dict[str, Any]:
    if isinstance(error, Cancelled):
        return {}
    found = dict(error.details) if isinstance(error, WorkflowFailed) else {}
    for kind in reversed(type(error).__mro__):
        if kind.__module__.partition(".")[0] == "raftoral":
            continue
        for name in (*_annotated(kind), *(declared or {}).get(kind.__name__, ())):
            with suppress(Exception):  # It is not set, or a property that raises.
                found.setdefault(name, getattr(error, name))
    return found


def _annotated(kind: type) -> list[str]:
    """Return the public fields that a class itself declares; no class variables."""
    hints = written(kind).items()
    return [name for name, hint in hints if "ClassVar" not in str(hint) and name[0] != "_"]


def _stored_fields(fields: dict[str, Any], rules: Rules) -> tuple[dict[str, Value], list[str]]:
    """Return the fields that can be stored, and what is wrong with each of the others."""
    plain: dict[str, Any] = {}
    sizes, unfit = {}, []
    for name, value in fields.items():
        try:
            stored = rules.values.data(value)
            # No class is declared where an error is read, so an object is kept as plain data.
            field = {str(name): to_plain(value) if holds_objects(stored) else stored}
            sizes[str(name)] = len(pack_value([field]))
            plain |= field
        except Exception as error:
            unfit.append(f"field `{name}` is left out: {message_of(error)}")
    size = sum(sizes.values())
    for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if size <= FIELDS_BYTES_MAX:
            break
        size -= sizes[name]
        plain.pop(name, None)
        unfit.append(f"field `{name}` is left out: it is too large")
    return plain, unfit


def _storable(text: str, length_max: int) -> str:
    """Return ``text`` as any history can hold it: cut, and without halves of characters."""
    return text[:length_max].encode("utf-8", "replace").decode()


def thrown(failure: Value, attempts: int = 0) -> WorkflowFailed:
    """Return a stored failure as the application's code gets it: its fields are the values that went in."""
    error = as_error(failure, attempts)
    error.details = {name: result_as(each) for name, each in error.details.items()}
    return error


def as_error(failure: Value, attempts: int = 0) -> WorkflowFailed:
    """Return a stored failure as an exception, with its fields in their stored form."""
    match failure:
        case [str(name), str(message), dict(details)]:
            return WorkflowFailed(name, message, details, attempts=attempts)
        case [str(name), str(message), dict(details), str(where)]:
            return WorkflowFailed(name, message, details, attempts=attempts, where=where)
        case [str(name), str(message), dict(details), str(where), dict(origin)]:
            known: dict[str, Any] = {key: origin[key] for key in ("classes", "traceback")}
            return WorkflowFailed(name, message, details, attempts=attempts, where=where, **known)
        case _:
            pass
    raise CorruptionError(f"this is no stored failure: {failure!r:.80}")
