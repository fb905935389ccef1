"""Trace the error that ends a run back to the steps whose failures caused it, which a retry attempts again.

The interpreter marks an error with its `Origin` when it raises it in the code. The mark stays on the object, however
long the code saves it. An error of the code's own has the causes of the error that it wraps.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.replay import history as h

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

LEAD_TO_STEPS: Final = (
    h.BranchesOpened,
    h.BranchesClosed,
    h.CellSet,
    h.ChildRequested,
    h.ChildAbandoned,
)
"""The events past which the code continues, so that its next step can start before they are recorded."""

_ORIGIN: Final = "_raftoral_origin"
_SIBLINGS: Final = "_raftoral_siblings"
_CONTEXT: Final = "_raftoral_context"


@dataclass(slots=True, eq=False)
class Origin:
    """A step that failed, and the history position at which the code got its error.

    ``has_fallback`` is set if the next step, apart from clean-up, was requested inside an exception handler.
    """

    run_id: str
    path: str
    position: int
    has_fallback: bool = False


class Evidence(NamedTuple):
    """What the interpreter knows about a run's end, and the order of events does not show. All are paths.

    ``causes`` and ``timeouts`` are as in `RunEnded`. ``alternatives`` holds the groups whose `BranchesClosed` says so,
    and ``winners`` the branches that such events name.

    Only a replay finds the others, which describe the run at its first cancellation or `HistoryFull`. ``interrupted``
    has its open activities and asks, and ``repeatable`` those that are ``idempotent`` or ``best_effort``.
    ``unrecorded`` has a path for each event of `LEAD_TO_STEPS` that the code had yielded and the history still lacked.
    ``idempotent`` has the steps that failed in doubt, and that the replayed code declares so.
    """

    causes: Sequence[str] = ()
    timeouts: Sequence[str] = ()
    alternatives: Sequence[str] = ()
    winners: Sequence[str] = ()
    interrupted: Sequence[str] = ()
    repeatable: Sequence[str] = ()
    unrecorded: Sequence[str] = ()
    idempotent: Sequence[str] = ()


def mark(error: BaseException, origin: Origin) -> None:
    """Record that an error is the failure of a step."""
    vars(error)[_ORIGIN] = origin


def origin_of(error: BaseException) -> Origin | None:
    """Return the step whose failure an error is; None for an error of the code's own."""
    return vars(error).get(_ORIGIN)


def add_siblings(error: BaseException, others: Iterable[BaseException]) -> None:
    """Record that a group raises ``error`` for the errors of its other branches too."""
    vars(error).setdefault(_SIBLINGS, []).extend(each for each in others if each is not error)


def set_context(error: BaseException, handled: BaseException) -> None:
    """Record that ``error`` left the handler of another. Unlike ``__context__``, this changes no stored traceback."""
    if error is not handled:
        vars(error).setdefault(_CONTEXT, handled)


def copy_marks(source: BaseException, copy: BaseException) -> None:
    """Give the copy of an error the same causes."""
    marks = vars(source)
    vars(copy).update(
        {name: marks[name] for name in (_ORIGIN, _SIBLINGS, _CONTEXT) if name in marks}
    )


def causes_of(error: BaseException, run_id: str) -> list[str]:
    """Return the paths of a run's steps whose failures caused an error, in the order in which they failed.

    A failure with a fallback is no cause of an error that wraps it: the fallback may have done the work.
    An error that is a constant of a module can still refer to the failures of other runs.
    """
    found: dict[str, int] = {}
    pending, seen = [(error, False)], set[int]()
    while pending:
        error, is_wrapped = pending.pop()
        if id(error) in seen:
            continue
        seen.add(id(error))
        pending += [(each, is_wrapped) for each in vars(error).get(_SIBLINGS, ())]
        origin = _deciding_origin(error)
        if origin is None:
            pending += [(each, True) for each in _wrapped_by(error)]
        elif origin.run_id == run_id and not (is_wrapped and origin.has_fallback):
            found[origin.path] = origin.position
    return sorted(found, key=lambda path: (found[path], path))


def _deciding_origin(error: BaseException) -> Origin | None:
    """Return an error's origin, or that of its fallback's failure if the handler of that has raised it again."""
    origin, context = origin_of(error), _context_of(error)
    if origin is None or context is None or not origin.has_fallback:
        return origin
    other = origin_of(context)
    return other if other is not None and other.position > origin.position else origin


def _context_of(error: BaseException) -> BaseException | None:
    context: BaseException | None = vars(error).get(_CONTEXT, error.__context__)
    return context


def _wrapped_by(error: BaseException) -> Sequence[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return error.exceptions
    wrapped = error.__cause__ if error.__suppress_context__ else _context_of(error)
    return () if wrapped is None else (wrapped,)
