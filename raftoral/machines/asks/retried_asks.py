"""What a retry must record about asks, beyond what `raftoral.machines.retry.reuse` records about any step.

An *ask* is a step that signals, updates, cancels or awaits another run (`raftoral.machines.asks.asks`). A retry cuts
the failed run's history back (`Cut`), and the code repeats the dropped steps. For each, a stored `ReusableStep` says
whether it keeps its idempotency key.

Each retry starts a new *generation* of the run, and both a step's key and the id of an ask's message contain a
generation's number. So if an ask keeps its key, the target sees a duplicate. With a new key, it sees a new message.

Suppose that order-7 has sent the update `reserve` to stock-3, has failed, and is retried:

    what had happened to the update     what the repeated step needs
    --------------------------------    ------------------------------------------------------------------
    stock-3 refused it                  A new key. The old id would only get the same refusal.
    it had no response yet              Its old key. It may have taken effect, and must not reserve twice.
    its target was a child, which       A new key. The new child has never got the message.
    starts again from the beginning
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines import keyspace
from raftoral.machines.retry import reuse
from raftoral.machines.retry.reuse import ReusableStep
from raftoral.replay.asks import open_messages
from raftoral.replay.attempt_outcomes import recorded_outcome
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.history import AskEnded, AttemptOutcome, RunAsked

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftoral.kv import Reader
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event


def still_in_doubt(
    reader: Reader, run: Run, events: Sequence[Event], cut: Cut
) -> dict[str, ReusableStep]:
    """Return the records, from an earlier retry, of the messages whose outcome is still unknown.

    An update `reserve(5)` has no response, and the run is retried. Now the code calls `reserve(6)`, which is not sent,
    because the first may have taken effect. So the step fails without a `RunAsked`, the event of a sent message. If the
    run is retried again, the step's record would be overwritten with that failure, and `reserve(5)` be forgotten.
    """
    # ``cut.dropped`` has the positions of the events that the retry drops. ``cut.handled`` has the steps whose failures
    # the code has caught, and which do not run again. `AskEnded` is the event that ends an ask.
    sent = {each.path for each in events if isinstance(each, RunAsked)}
    # Take each dropped ask that has ended without being sent, like `reserve(6)`, and that will run again. `earlier` is
    # its step's record, if that is of another call which may have taken effect, like `reserve(5)`.
    return {
        end.path: earlier
        for end in map(events.__getitem__, cut.dropped)
        if isinstance(end, AskEnded)
        and not (end.path in sent or end.path in cut.handled)
        and (earlier := reuse.other_call_in_doubt(reader, run, end.path, end.call))
    }


def record(
    context: CommandContext,
    run: Run,
    events: Sequence[Event],
    cut: Cut,
    new_key: ReusableStep,
    in_doubt: Mapping[str, ReusableStep],
) -> None:
    """Correct the records of the asks in an ended history. Call it after `dropped_steps.record_dropped`.

    ``new_key`` is the record that gives a step a new key. ``in_doubt`` has the records to keep, which `still_in_doubt`
    has returned before `dropped_steps.record_dropped` overwrote them.
    """
    dropped = {*cut.dropped}
    for at, event in enumerate(events):
        # Note each ask to a child, for `on_child_replaced`. Only the id of a child has a slash.
        if isinstance(event, RunAsked) and "/" in event.target:
            context.txn.put(keyspace.asked_child_key(run.id, event.target, event.path), b"")
        # The ask has ended without an effect, as when the target has refused it. It is repeated if the retry drops it,
        # or if it is a compensation (its path starts with `UNDO`) and the retry repeats the failed ones. A failure that
        # the code has `handled` is not repeated.
        elif isinstance(event, AskEnded) and not recorded_outcome(event).may_have_effect:
            is_repeated = at in dropped or (
                cut.retries_compensations and event.path.startswith(UNDO)
            )
            if is_repeated and event.path not in cut.handled:
                reuse.put(context, run, event.path, new_key)  # Its id would get the same refusal.
    # The messages without a response. A record names two generations for the step's key. `keys`, the old one, applies
    # if the code makes the same call again. `other`, the one that this retry starts, applies to any other call.
    for path, event in open_messages(events).items():
        keys = reuse.key_generation(context.txn, run, path, event.call)
        step = ReusableStep(
            event.call, keys, other=run.generation + 1, outcome=AttemptOutcome.UNKNOWN.value
        )
        # But clean-up, such as a message from a `finally` block, must be done again, and so needs a new key.
        reuse.put(context, run, path, new_key if path in cut.cleanup else step)
    for path, step in in_doubt.items():
        reuse.put(context, run, path, step)


def on_child_replaced(context: CommandContext, run: Run, child: str) -> None:
    """Have a retried run repeat its asks to a child that starts again from the beginning."""
    prefix = keyspace.asked_child_key(run.id, child, "")
    for key, _ in [*context.txn.scan(prefix)]:
        context.txn.delete(key)
        # No call matches an empty one, so the step's key gets the generation `other`.
        new_key = ReusableStep(call=b"", keys=0, other=run.generation)
        reuse.put(context, run, key[len(prefix) :].decode(), new_key)
