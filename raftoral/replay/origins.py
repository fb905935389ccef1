"""Trace the error that ends a run back to the steps whose failures caused it, which a retry attempts again.

A run fails, and an operator retries it. Its history has two failed steps::

    try:
        yield from Compute("card", charge_card, order)          # fails
    except WorkflowFailed:
        yield from Compute("invoice", send_invoice, order)      # the *fallback*; it succeeds
    yield from Compute("ship", ship, order)                     # fails, and ends the run

Only ``ship`` may be attempted again. A second attempt of ``card`` could make the customer pay twice. The order of
events does not show the cause in general, since code can save an error and raise it later, or wrap it.

So the interpreter marks an error with its `Origin` when it raises it in the code. The mark stays on the object, however
long the code saves it. An error of the code's own has the causes of the error that it wraps. `causes_of` follows these
links when the run ends, and `raftoral.machines.retry.causes` uses the result.

This module also defines `Evidence`, which carries those causes and the other facts that a retry needs. A step is named
by its *path*. A *group* runs several *branches* of the code concurrently.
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
"""The events that the code yields without waiting for their commit.

So the step after one of them can start, and do its work, while the history still lacks the event.
"""

# The attributes that this module sets on exceptions: see `mark`, `add_siblings` and `set_context`.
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
    """What a retry needs to know about a run's end, and the order of events does not show. All values are paths.

    The history records the first four, unless an early release has started the run:

    - ``causes``: the steps whose failures caused the run's error.
    - ``timeouts``: if that error is the code's own, the last timer that ended a wait or a group in each branch.
    - ``alternatives``: the groups of concurrent branches that had enough successes, or that start some branches only if
      others fail.
    - ``winners``: the branches that won a race, or whose success was enough.

    Only a replay finds the others. The first three of them describe the run when it was first cancelled, or its history
    filled up:

    - ``interrupted``: its open activities, and its open steps on other runs.
    - ``repeatable``: those of the activities that are ``idempotent`` or ``best_effort``.
    - ``unrecorded``: the events of `LEAD_TO_STEPS` that the code had yielded, and the history still lacked.
    - ``idempotent``: the steps that failed with an unknown outcome, and that the replayed code declares idempotent.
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
    """Record that several branches of a group have failed, and that ``error`` is raised for them all."""
    vars(error).setdefault(_SIBLINGS, []).extend(each for each in others if each is not error)


def set_context(error: BaseException, handled: BaseException) -> None:
    """Record that ``error`` was raised while ``handled`` was being handled.

    Python's ``__context__`` says the same, but setting that would change the traceback that the history stores.
    """
    # The evaluator of `.rwf`, Raftoral's own language, calls this.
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

    A failure with a fallback is no cause of an error that wraps it: the fallback may have done the work. Only the steps
    of ``run_id`` count. An exception object that a module keeps as a constant is shared by all runs, and can have marks
    from others.
    """
    # The history position of each cause, by path.
    found: dict[str, int] = {}
    # Each pending error is paired with whether another error has wrapped it.
    pending, seen = [(error, False)], set[int]()
    while pending:
        error, is_wrapped = pending.pop()
        if id(error) in seen:
            continue
        seen.add(id(error))
        # If the error was raised for several failed branches, the errors of the others are causes too.
        pending += [(each, is_wrapped) for each in vars(error).get(_SIBLINGS, ())]
        origin = _deciding_origin(error)
        if origin is None:
            # The error is the code's own, so look at those that it wraps.
            pending += [(each, True) for each in _wrapped_by(error)]
        elif origin.run_id == run_id and not (is_wrapped and origin.has_fallback):
            found[origin.path] = origin.position
    return sorted(found, key=lambda path: (found[path], path))


def _deciding_origin(error: BaseException) -> Origin | None:
    """Return the origin that counts for an error.

    That is its own, with one exception. The code catches the error, tries a fallback, which fails too, and raises the
    first error again while it handles the second. The fallback's failure has then decided the run's end.
    """
    origin, context = origin_of(error), _context_of(error)
    if origin is None or context is None or not origin.has_fallback:
        return origin
    other = origin_of(context)
    return other if other is not None and other.position > origin.position else origin


def _context_of(error: BaseException) -> BaseException | None:
    """Return the error that was being handled when this one was raised. One from `set_context` has precedence."""
    context: BaseException | None = vars(error).get(_CONTEXT, error.__context__)
    return context


def _wrapped_by(error: BaseException) -> Sequence[BaseException]:
    """Return the errors that a traceback would show as the cause of this one, or as the members of its group."""
    if isinstance(error, BaseExceptionGroup):
        return error.exceptions
    # ``raise ... from ...`` sets ``__suppress_context__``.
    wrapped = error.__cause__ if error.__suppress_context__ else _context_of(error)
    return () if wrapped is None else (wrapped,)
