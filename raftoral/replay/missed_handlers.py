"""Parks a run of release 2.0 or earlier before a step's failure passes a handler for its class by.

Such a run gets each failure as a plain `WorkflowFailed`, and so does one that starts before the upgrade from 2.0 is
finished. Suppose that order-7 started on Monday under those rules. On Tuesday it gets code with ``except Declined``
around the step ``charge``, by an edit or a migration, and on Wednesday that step fails with `Declined`. The handler
would not run, and the order would fail and undo its steps.

However the run has come to its code, the interpreter delivers that failure. So it checks there, and suspends the branch
as at a bug. The failure is not raised, so code with a corrected handler can replay the history and continue.

Only a handler that the lint of release 2.0 has refused counts: an `except` for a class that the other code of its `try`
cannot raise. So a program of that release never parks here. If the history has gone on from the failure, the handler
has been added since, and the replay reports a mismatch, as after any other edit that changes the past.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from types import FrameType

    from raftoral.errors import WorkflowFailed
    from raftoral.replay.joins import Branch

    type FindHandler = Callable[[Sequence[FrameType], WorkflowFailed, WorkflowFailed], str]
    """The signature of `raftoral.registry.mail.Mailboxes.missed_handler`."""


def park_reason(failure: WorkflowFailed, classes: str) -> str:
    """Return why a run is parked whose handler for ``classes`` would miss ``failure``."""
    return (
        f"a step has failed with {failure.name}, and the handler for `{classes}` would miss that, since the run "
        "started before the upgrade from 2.0 was finished. Catch it with `except WorkflowFailed as failure:` "
        "instead, and test `failure.name`. If that handler is not meant for the step, narrow its `try`"
    )


def frames_around(branch: Branch) -> Iterator[FrameType]:
    """Yield the frames that an error in a branch may pass, innermost first, and on through the branch's parents."""
    frames: list[FrameType] = []
    generator: Any = branch.generator
    while (frame := getattr(generator, "gi_frame", None)) is not None:
        frames.append(frame)
        generator = generator.gi_yieldfrom
    yield from reversed(frames)
    if branch.join is not None:
        yield from frames_around(branch.join.parent)
