"""What a retry must record about asks, beyond what `raftoral.machines.retry.reuse` records about any step.

An *ask* is a step that signals, updates, cancels or awaits another run (`raftoral.machines.asks.asks`). A retry cuts
the failed run's history back (`Cut`), and the code repeats the dropped steps. For each, a `ReusableStep` says whether
it keeps its idempotency key. The id of an ask's message contains the generation of that key. So an ask that keeps its
key is a duplicate at the target, and one with a new key is a new message.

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

    After that retry, the step made another call, and ended without sending it. This retry would overwrite the record
    with that end, and so forget that the first message may have taken effect.
    """
    sent = {each.path for each in events if isinstance(each, RunAsked)}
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
    """Correct the records of the asks in an ended history. Call it after `reuse.record_dropped`.

    ``in_doubt`` holds the records to keep, which `still_in_doubt` has returned before that.
    """
    dropped = {*cut.dropped}
    for at, event in enumerate(events):
        # Only the id of a child has a slash. `on_child_replaced` reads this key.
        if isinstance(event, RunAsked) and "/" in event.target:
            context.txn.put(keyspace.asked_child_key(run.id, event.target, event.path), b"")
        elif isinstance(event, AskEnded) and not recorded_outcome(event).may_have_effect:
            is_repeated = at in dropped or (
                cut.retries_compensations and event.path.startswith(UNDO)
            )
            if is_repeated and event.path not in cut.handled:
                reuse.put(context, run, event.path, new_key)  # Its id would get the same refusal.
    for path, event in open_messages(events).items():
        keys = reuse.key_generation(context.txn, run, path, event.call)
        step = ReusableStep(
            event.call, keys, other=run.generation + 1, outcome=AttemptOutcome.UNKNOWN.value
        )
        # The message has no response. It keeps its key, unless it belongs to clean-up that this retry drops.
        reuse.put(context, run, path, new_key if path in cut.cleanup else step)
    for path, step in in_doubt.items():
        reuse.put(context, run, path, step)


def on_child_replaced(context: CommandContext, run: Run, child: str) -> None:
    """Have a retried run repeat its asks to a child that starts again from the beginning."""
    prefix = keyspace.asked_child_key(run.id, child, "")
    for key, _ in [*context.txn.scan(prefix)]:
        context.txn.delete(key)
        new_key = ReusableStep(call=b"", keys=0, other=run.generation)
        reuse.put(context, run, key[len(prefix) :].decode(), new_key)
