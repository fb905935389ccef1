"""Helps to stop an old run whose ``except`` clause would miss the failure of a step.

In a new run, a step that fails with `Declined` can be caught by ``except Declined``. An *old* run, one that started
before the cluster had finished its upgrade from release 2.0, gets each failure as a plain `WorkflowFailed` instead.

Suppose that order-7 is an old run. On Tuesday its code is edited to have ``except Declined`` around the step
``charge``, and on Wednesday that step fails with `Declined`. The handler would not run, and the order would fail and
undo its steps.

So before the interpreter raises a step's failure in an old run, it looks for such a handler in `frames_around` the
step. If it finds one, it *parks* the run: the code stays suspended at the step, and an operator sees `park_reason`. The
failure has not been raised, so the run can continue once the handler is corrected.

Two cases do not park a run:

- The other code in the ``try`` can raise that class too, so the handler has a purpose without the step. The linter of
  release 2.0 has accepted only such handlers, so a program that was written for it is not affected.
- The failure was raised before the handler was added, and the history has later events. The replay then reports that
  the code does not match the history, as after any other edit that changes the past.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from types import FrameType

    from raftoral.errors import WorkflowFailed
    from raftoral.replay.joins import Branch

    type FindHandler = Callable[[Sequence[FrameType], WorkflowFailed, WorkflowFailed], str]
    """Takes the frames around a step, and its failure both as an old run and as a new run would get it.

    Returns the classes of the handler that only a new run would enter, such as "Declined", or "" if there is none.
    `raftoral.registry.mail.Mailboxes.missed_handler` is such a function.
    """


def park_reason(failure: WorkflowFailed, classes: str) -> str:
    """Return why a run is parked whose handler for ``classes`` would miss ``failure``."""
    return (
        f"a step has failed with {failure.name}, and the handler for `{classes}` would miss that, since the run "
        "started before the upgrade from 2.0 was finished. Catch it with `except WorkflowFailed as failure:` "
        "instead, and test `failure.name`. If that handler is not meant for the step, narrow its `try`"
    )


def frames_around(branch: Branch) -> Iterator[FrameType]:
    """Yield the Python frames through which an error in a branch may propagate, innermost first.

    A *branch* is a generator that runs workflow code: the workflow itself, or one of several parallel parts of it.
    """
    frames: list[FrameType] = []
    generator: Any = branch.generator
    # Follow the chain of `yield from` inwards. It ends at None, or at anything else that has no frame.
    while (frame := getattr(generator, "gi_frame", None)) is not None:
        frames.append(frame)
        generator = generator.gi_yieldfrom
    yield from reversed(frames)
    # A parallel branch has a `join`, at which its parent waits for it. The error may be raised there next.
    if branch.join is not None:
        yield from frames_around(branch.join.parent)
