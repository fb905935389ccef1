"""Chooses the errors with which a recorded test repeats failed attempts.

`generate` writes a test that repeats a recorded run. Suppose that `charge` lost its connection after sending its
request. The step was *held* for an operator, and was *in doubt*: the card may have been charged. In a test, as on a
node, the kind of an exception decides whether its step is retried, held or in doubt. But a history has only that
decision, and not the exception. So the mock raises a *stand-in*: an error whose kind leads to the same decision.

The kinds, or ``outcomes``, are "unknown" if the work may be done, "unreached" for an attempt that was retried, and
"failed" for one that held its step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.errors import WorkflowFailed
from raftoral.replay.errors.failures import DOUBT_OF_BUG, as_error, outcome_unknown
from raftoral.replay.stored_failures import failure_details
from raftoral.replay.waits import ComputeWait

if TYPE_CHECKING:
    from raftoral.replay.history import AttemptFailed
    from raftoral.replay.waits import Wait

_BUILT_IN: Final = {
    "unknown": ("Timeout", "Interrupted", "HeartbeatTimeout"),
    "unreached": ("Unavailable", "Failed"),
    "failed": ("Failed", "BadValue"),
}
"""For each outcome, the built-in errors of `.rwf` that can stand for it."""


def leaves_doubt(event: AttemptFailed, wait: Wait) -> bool:
    """Return whether a stand-in must leave its step in doubt.

    That is so if the recorded attempt may have done its work, except after a bug in an idempotent activity. Such a bug
    has held its step, whereas an error with an unknown outcome would be retried.
    """
    is_idempotent = isinstance(wait, ComputeWait) and wait.effect.call.idempotent
    is_bug = DOUBT_OF_BUG in failure_details(event.error)
    return outcome_unknown(event.error) and not (is_bug and is_idempotent)


def outcome_to_mock(event: AttemptFailed, wait: Wait, *, was_in_doubt: bool) -> str:
    """Return the ``outcome`` of an error that has the same effect on its step as the recorded one."""
    # Once a step is in doubt it stays so, and later attempts need not state that again.
    if leaves_doubt(event, wait) and not was_in_doubt:
        return "unknown"
    return "failed" if event.held else "unreached"


def with_outcome(error: WorkflowFailed, outcome: str) -> WorkflowFailed:
    """Return the stand-in for a Python test: the same error, which states its outcome."""
    return WorkflowFailed(error.name, error.message, {**error.details, "outcome": outcome})


def built_in_name(event: AttemptFailed, wait: ComputeWait, outcome: str) -> str:
    """Return the name of the stand-in for a `test` block. The step's ``retry`` treats both errors alike."""
    policy, recorded = wait.effect.options.policy, as_error(event.error)
    # With attempt 0, only the policy's lists of errors decide, and not its limit on attempts.
    is_listed = policy.repeats(recorded.name, attempt=0, classes=recorded.classes)
    names = _BUILT_IN[outcome]
    return next((each for each in names if policy.repeats(each, attempt=0) == is_listed), names[0])
