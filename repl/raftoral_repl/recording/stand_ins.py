"""Chooses the errors with which a recorded test repeats failed attempts.

There, the kind of an exception decides whether its step is retried, held or in doubt. A history has that decision, but
not the exception. So the mock raises a *stand-in*: an error whose kind leads to the same decision.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.errors import WorkflowFailed
from raftoral.replay.errors.failures import as_error, outcome_unknown

if TYPE_CHECKING:
    from raftoral.replay.history import AttemptFailed
    from raftoral.replay.waits import ComputeWait

_BUILT_IN: Final = {
    "unknown": ("Timeout", "Interrupted", "HeartbeatTimeout"),
    "unreached": ("Unavailable", "Failed"),
    "failed": ("Failed", "BadValue"),
}
"""For each outcome, the built-in errors of `.rwf` that can stand for it."""


def outcome_to_mock(event: AttemptFailed, *, was_in_doubt: bool) -> str:
    """Return the ``outcome`` of an error that has the same effect on its step as the recorded one."""
    if outcome_unknown(event.error) and not was_in_doubt:
        return "unknown"
    return "failed" if event.held else "unreached"


def with_outcome(error: WorkflowFailed, outcome: str) -> WorkflowFailed:
    """Return the stand-in for a Python test: the same error, which states its outcome."""
    return WorkflowFailed(error.name, error.message, {**error.details, "outcome": outcome})


def built_in_name(event: AttemptFailed, wait: ComputeWait, outcome: str) -> str:
    """Return the name of the stand-in for a `test` block. The step's ``retry`` treats both errors alike."""
    policy, recorded = wait.effect.options.policy, as_error(event.error)
    is_listed = policy.repeats(recorded.name, 0, recorded.classes)
    names = _BUILT_IN[outcome]
    return next((each for each in names if policy.repeats(each, 0) == is_listed), names[0])
