"""Reports the steps that may have been running when an operator terminated their run.

Suppose that ``terminate`` ends a run while it charges a card. That attempt has left no event, so the Raft group that
stores the run would show no sign that the card may have been charged. Only a *replay*, which runs the workflow's code
over its history, shows which steps were pending (its *waits*).

So each node of the group that can replay the run reports the steps that are *in doubt*, which may have done their work.
The group lists them for operators (`raftoral.machines.runs.unrecorded_doubts`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines.commands import NoteDoubts
from raftoral.machines.runs import unrecorded_doubts
from raftoral.replay import doubt
from raftoral.replay.effects.sagas import OUTCOME
from raftoral.replay.history import AttemptOutcome
from raftoral.replay.waits import ComputeWait

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.machines.records.runs import Run
    from raftoral.replay.interpreter import Replay
    from raftoral.replay.waits import Wait


def report(
    run: Run,
    replay: Replay,
    waits: Iterable[Wait],
    is_queued: Callable[[ComputeWait], bool],
    is_transactional: Callable[[ComputeWait], bool],
) -> NoteDoubts | None:
    """Return the command that lists the ``waits`` of a terminated run that are in doubt; None if none is.

    A `ComputeWait` is the pending step of an activity. ``is_queued`` says whether it needs a queue's permit to start,
    and ``is_transactional`` whether it commits its result to the application's database, together with its work.
    """
    end = doubt.Termination(at=run.ended_at, length=run.length, spared=[])

    def is_in_doubt(wait: ComputeWait) -> bool:
        # A *held* step has failed and waits for an operator's decision, so the group knows of it already.
        if wait.is_held:
            return False
        # Before a saga refunds `charge`, it may run the step `undo/charge#outcome` to find out whether the card was
        # charged. That step is no work of its own.
        if wait.path.endswith(OUTCOME):
            return False
        # The application's database shows whether such a step has committed.
        if is_transactional(wait):
            return False
        # The author has said that the outcome does not matter.
        if wait.effect.options.best_effort:
            return False
        # After a bug in the workflow's code, its clean-up steps are *withheld*: no node has started them.
        if replay.is_withheld(wait):
            return False
        # An earlier attempt may have done the work, as when it timed out.
        if wait.outcome is AttemptOutcome.UNKNOWN:
            return True
        # The run was still waiting for its start, for example, so nothing was in flight.
        if not unrecorded_doubts.could_attempt(run):
            return False
        # An attempt may have been running, unless the history rules that out: the next attempt was not due yet, say, or
        # the run was paused before it reached the step.
        return doubt.is_cut_off(wait, end, replay.pauses, is_queued=is_queued(wait))

    steps = [each for each in waits if isinstance(each, ComputeWait) and is_in_doubt(each)]
    if not steps:
        return None
    # `str.__str__` makes a plain `str` of a subclass, such as a member of a `StrEnum`.
    activities = [str.__str__(each.effect.call.activity) for each in steps]
    return NoteDoubts(run.id, run.generation, run.length, [each.path for each in steps], activities)
