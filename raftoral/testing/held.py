"""Explains a held step to the author of a test."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.replay.failures import as_error
from raftoral.replay.history import AttemptOutcome

if TYPE_CHECKING:
    from raftoral.replay.waits import ComputeWait


def explain_hold(wait: ComputeWait) -> str:
    """Say why a step is held, and which declaration would let the code continue."""
    error, attempts = as_error(wait.failure), wait.attempt - 1
    if wait.outcome is AttemptOutcome.UNKNOWN:
        advice = "Its work may be done, so `raises` does not apply; only a `best_effort` step raises such an error"
    else:
        advice = f"For the workflow to see the error, declare {error.name} in `raises`, or make the step `best_effort`"
    return (
        f"step `{wait.path}` is held after {attempts:,} attempt{'s' * (attempts != 1)}: {error}. "
        f"On a node it would wait for `raftoral resolve`. {advice}"
    )
