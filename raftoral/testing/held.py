"""Explains a held step to the author of a test.

If an activity keeps failing with an error that it does not declare, or may have done its work, the workflow does not
get that error. The step is *held*: it waits for an operator's *verdict*, given with `raftoral resolve`. An author who
has mocked a failure and expects the workflow to catch it would only see a run that does not end. So the test's error
says why the step is held, and which declaration would change that.

A `ComputeWait` is a pending activity call, and a `World` is the in-memory cluster of a test. `held_step` and
`awaited_verdict` return a run's id and its step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.owner.hold_causes import hold_cause
from raftoral.replay.errors.failures import DOUBT_OF_BUG, as_error
from raftoral.replay.history import AttemptOutcome
from raftoral.replay.waits import is_compensation

if TYPE_CHECKING:
    from raftoral.replay.waits import ComputeWait
    from raftoral.testing.world import World


def lacks_mock(wait: ComputeWait) -> bool:
    """Return whether a step is held only because the test has no mock for it. No other advice applies then."""
    return as_error(wait.failure).name == "UnknownActivity"


def explain_first_hold(world: World) -> str:
    """Say which run waits for a verdict, and why; empty if none does."""
    if held := world.held_step():
        run_id, wait = held
        return f"in run {run_id}, {explain_hold_in(world, run_id, wait)}"
    if awaited := world.awaited_verdict():
        run_id, path = awaited
        return (
            f"in run {run_id}, step `{path}` may have done its work although it was cancelled, so what "
            "follows waits for a verdict. If that work may be lost, make the step `best_effort`"
        )
    return ""


def explain_hold_in(world: World, run_id: str, wait: ComputeWait) -> str:
    """Return `explain_hold` of a step in a world."""
    if lacks_mock(wait):
        return f"step `{wait.path}` is held: {as_error(wait.failure)}"
    return explain_hold(wait, next(h.since for h in world.holds(run_id) if h.path == wait.path))


def explain_hold(wait: ComputeWait, held_at: int) -> str:
    """Say why a step was held at that time, and which declaration would let the code continue."""
    # `wait.attempt` is the number of the next attempt.
    error, attempts = as_error(wait.failure), wait.attempt - 1
    alternative = ", or make the step `best_effort`"
    # Three cases. The outcome of the work is known. Or it is unknown only because a bug in the activity may have come
    # after the work (`DOUBT_OF_BUG`). Or it is really unknown, as after a timeout.
    if wait.outcome is not AttemptOutcome.UNKNOWN:
        advice = f"For the workflow to see the error, declare {error.name} in `raises`"
    elif DOUBT_OF_BUG in error.details:
        advice = f"If {error.name} means that no work was done, declare it in `raises` for the workflow to see it"
    else:
        advice = "Its work may be done, so `raises` does not apply"
        alternative = "; only a `best_effort` step raises such an error"
    # Suggest `best_effort` only for a step that neither has a compensation nor is one.
    if wait.effect.options.undo is None and not is_compensation(wait):
        advice += alternative
    noun = "attempt" if attempts == 1 else "attempts"
    return (
        f"step `{wait.path}` is held after {attempts:,} {noun}: {error}. "
        f"On a node it would wait for `raftoral resolve`, because {hold_cause(wait, held_at)}. {advice}"
    )
