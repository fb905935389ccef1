"""Stores an operator's statement that a step in doubt was not done, so that a retry can start that step again.

A user cancels an order while `charge` is in flight. The step ends *in doubt*: the card may have been charged. So a
retry is refused (`raftoral.machines.retry.effectless`). The operator finds no charge at the provider, and says so with
``raftoral resolve order-7 charge --fail``. This *verdict* lifts the refusal, and the retry treats the step as if it had
had no effect.

The history cannot record the verdict, since the step has ended, and perhaps the run. So it is stored under a key of its
own, until the retry starts the run's next history. It does not cover a step that has saved intermediate results with
`remember`, since those prove that work was done.

`raftoral.machines.runs.verdicts` calls `record`. The other functions serve the retry, which starts a new history with
some events of the old one. Its `Cut` lists the positions of those. For the order above, it takes these steps:

    `find`             reads the verdict on `charge`.
    `without_doubt`    makes the end of `charge` look like a plain failure, so that the retry is not refused.
    `restart`          removes the attempts of `charge` from the cut, so that the step starts afresh.
    `for_sagas`        would add a verdict to the new history, if the step were one that undoes another.

`unconfirmed` is for a related case: the operator gave the verdict before the step ended, and it ended in doubt anyway.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.machines import keyspace
from raftoral.machines.records import held_steps
from raftoral.machines.retry.steps import path_of
from raftoral.replay.attempt_outcomes import is_in_doubt
from raftoral.replay.effects.sagas import OUTCOME, UNDO
from raftoral.replay.history import (
    ActivityEnded,
    AttemptFailed,
    AttemptOutcome,
    AttemptState,
    Remembered,
    StepResolved,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftoral.ids import Millis
    from raftoral.kv import Reader
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event


class Verdicts(NamedTuple):
    """The steps of an ended run to which this verdict was ``given``, and those for which it is still ``possible``."""

    given: Collection[str] = ()
    possible: Collection[str] = ()


NO_VERDICTS: Final = Verdicts()


def record(context: CommandContext, run: Run, hold: held_steps.Hold) -> None:
    """Store the verdict with the current length of the history, so that it covers no later attempt.

    ``hold`` is the record by which the step is listed for operators.
    """
    # Suppose that the run has continued as new, or started again, since the step ran. A retry cannot go back that far,
    # so the verdict is of no use. Both change the run's `key_generation`, and `hold.keys` is the step's value of it.
    #
    # `supports` is false for a log entry from before this feature. Such an entry stored nothing then, and must store
    # nothing when it is applied again, or the replicas would differ.
    if hold.keys == run.key_generation and context.supports("retry.not_done"):
        context.txn.put(keyspace.not_done_key(run.id, hold.path), keyspace.u64(run.length))


def stored(reader: Reader, run: Run) -> dict[str, int]:
    """Return the length of the history at each verdict, by path."""
    prefix = keyspace.not_done_key(run.id, "")
    return {
        key[len(prefix) :].decode(): keyspace.number_of(data) for key, data in reader.scan(prefix)
    }


def find(reader: Reader, run: Run, events: Sequence[Event]) -> Verdicts:
    """Return the verdicts on a run that has ended with these events."""
    lengths = stored(reader, run)
    # The steps that still wait for an operator's verdict, and that a retry can reach (see `record`).
    listed = {
        each.path for each in held_steps.listed(reader, run) if each.keys == run.key_generation
    }
    if not (lengths or listed):
        return NO_VERDICTS
    # A result that was saved with `remember` proves that work was done, so no verdict covers such a step.
    with_saved_results = {each.path for each in events if isinstance(each, Remembered)}
    last_at = {path_of(each): at for at, each in enumerate(events)}
    # A verdict does not count if its step has an event from after it, such as another attempt.
    given = {path for path, length in lengths.items() if last_at.get(path, 0) < length}
    return Verdicts(given - with_saved_results, listed - with_saved_results)


def unconfirmed(events: Sequence[Event]) -> set[str]:
    """Return the steps that an operator has failed, and that have ended in doubt all the same.

    That happens only to a transactional step whose database does not respond. A retry may continue it: the next attempt
    has the same key, and finds out from the database whether the step has committed.
    """
    # `StepResolved` is the event of a verdict on a step that had not ended yet.
    verdicts = {each.path: each.verdict for each in events if isinstance(each, StepResolved)}
    return {
        each.path
        for each in events
        if isinstance(each, ActivityEnded)
        and verdicts.get(each.path) == "fail"
        and is_in_doubt(each)
    }


def without_doubt(events: Sequence[Event], steps: Collection[str]) -> Sequence[Event]:
    """Return the events as if ``steps`` had ended without effect."""
    if not steps:
        return events
    return [
        each._replace(outcome=AttemptOutcome.NO_EFFECT.value)
        if type(each) is ActivityEnded and each.path in steps and not each.ok
        else each
        for each in events
    ]


def restart(events: Sequence[Event], cut: Cut, steps: Collection[str]) -> Cut:
    """Return the cut without the recorded attempts of those ``steps`` that have no end among the kept events.

    A replay of those attempts would put the steps in doubt again.

    A *compensation*, a step that undoes another and whose path starts with `UNDO`, is the exception. The run has
    continued while the compensation waited for an operator, so its attempts must stay. `for_sagas` gives it a verdict
    instead.
    """
    if not steps:
        return cut
    ended = {path_of(events[at]) for at in cut.kept if isinstance(events[at], ActivityEnded)}
    restarted = {path for path in steps if not path.startswith(UNDO)} - ended
    # An `AttemptState` is any event that records the attempts or the deadline of a step, such as a failed attempt.
    kept = [
        at
        for at in cut.kept
        if not (isinstance(events[at], AttemptState) and path_of(events[at]) in restarted)
    ]
    return cut._replace(kept=kept)


def for_sagas(kept: Sequence[Event], steps: Collection[str], now: Millis) -> list[StepResolved]:
    """Return the verdicts to append to a retry's history, for the ``steps`` of sagas that still wait for an operator.

    A *saga* is a block that compensates its completed steps when it fails. It has two kinds of such steps. A
    compensation that was not done, such as ``undo/charge``, gets the verdict "again", and is attempted again. The step
    ``undo/charge#outcome`` finds out whether ``charge`` was done. It gets the verdict "fail", so the saga has nothing
    to compensate.
    """
    last = {path_of(each): each for each in kept}
    reason = "an operator has stated that it was not done"
    return [
        StepResolved(
            path,
            verdict="fail" if path.endswith(OUTCOME) else "again",
            value=None,
            at=now,
            in_doubt=False,
            by="raftoral",
            reason=reason,
        )
        for path in sorted(steps)
        # A step waits for an operator if its last event is a failed attempt with `held`.
        if path.startswith(UNDO) and isinstance(hold := last.get(path), AttemptFailed) and hold.held
    ]
