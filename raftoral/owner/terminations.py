"""Reports the steps that may have been running when an operator terminated their run.

``terminate`` ends a run at once, while it charges a card. That attempt has left no event, so the run's Raft group does
not know of it, and would show no sign that the card may have been charged. Only a replay shows which steps were pending
(its *waits*).

So each member that can replay the run reports the steps that are *in doubt*, which may have done their work, and the
group lists them for operators (`raftoral.machines.runs.unrecorded_doubts`).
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
    # The time of the run's end, the length of its history then, and the paths of steps to exempt, here none.
    end = doubt.Termination(run.ended_at, run.length, [])

    def is_in_doubt(wait: ComputeWait) -> bool:
        # The group already knows of a step that is *held*, which waits for an operator's decision. A path that ends in
        # `OUTCOME` is no work of its own, but only finds out whether another step took effect. And the database shows
        # whether a transactional step did.
        if wait.is_held or wait.path.endswith(OUTCOME) or is_transactional(wait):
            return False
        # With `best_effort`, the author has said that the outcome does not matter. A *withheld* step is clean-up code
        # after a bug, which no node has started.
        if wait.effect.options.best_effort or replay.is_withheld(wait):
            return False
        # An earlier attempt is in doubt, or one may have been running at the end. `could_attempt` is false for a run
        # that was still waiting to start, for example, and `is_cut_off` for a step whose next attempt was not due.
        return wait.outcome is AttemptOutcome.UNKNOWN or (
            unrecorded_doubts.could_attempt(run)
            and doubt.is_cut_off(wait, end, replay.pauses, is_queued=is_queued(wait))
        )

    steps = [each for each in waits if isinstance(each, ComputeWait) and is_in_doubt(each)]
    if not steps:
        return None
    # `str.__str__` makes a plain `str` of a subclass, such as a member of a `StrEnum`.
    activities = [str.__str__(each.effect.call.activity) for each in steps]
    return NoteDoubts(run.id, run.generation, run.length, [each.path for each in steps], activities)
