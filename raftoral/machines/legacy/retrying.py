"""Retries a run exactly as release 0.1.0 did, for a command that is still in the log when a node is upgraded.

A retry gives an ended run a new *generation*: a copy of its history without the events from the failure on. The run
continues from there, and so attempts the failed step again.

Suppose that one member of a Raft group has applied the retry of order-7 before its upgrade, and another applies it
afterwards. Both must store the same bytes, so the behaviour of this code must never change. It differs from the current
retry (`raftoral.machines.starts.retries`) in these ways:

- It goes back only to the last failure that equals the run's error, or else to the cancellation or the end.
- The child runs that the run still awaits get new ids, and so start from the beginning.
- Repeated steps get new idempotency keys, so another service does not recognize them as repeats.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.codec import pack
from raftoral.errors import UsageError
from raftoral.machines import send_queue
from raftoral.machines.children import children
from raftoral.machines.context import get_run
from raftoral.machines.records import runs
from raftoral.machines.retry.truncation import open_steps
from raftoral.machines.runs import mail, owners
from raftoral.machines.starts import generations, transitions
from raftoral.machines.starts.starting import check_capacity
from raftoral.machines.starts.transitions import Transition
from raftoral.replay import history
from raftoral.replay.history import ActivityEnded, CallbackEnded, CancelRequested, ChildEnded

if TYPE_CHECKING:
    from raftoral.machines.commands import RetryRun
    from raftoral.machines.context import CommandContext
    from raftoral.replay.history import Event
    from raftoral.values import Value


def retry(context: CommandContext, command: RetryRun) -> None:
    """Start the next *generation* (history) of a run that failed, was cancelled or was terminated."""
    run = get_run(context, command.run_id)
    # Another generation means that this retry has been applied already. A live or a completed run cannot be retried.
    if run.generation != command.generation or run.live or run.status == runs.COMPLETED:
        return
    # Refuse for now if the group has its maximum number of live runs.
    check_capacity(context.txn)
    events, dropped = _split_at_failure([*map(history.decode, runs.history(context.txn, run.id))])
    # The messages that the dropped events had received go back into their mailboxes.
    for event in dropped:
        if isinstance(event, history.SignalReceived | history.UpdateAnswered):
            mail.restore(context.txn, run.id, event)
    # Delete the entries of the key-value store that belong only to the old generation. If the run is a child, also
    # withdraw the message that tells its parent of its end, in case that is still queued.
    transitions.clear_keys(context, Transition.RETRY, run)
    send_queue.drop(context.txn, run.end_message)
    generation = run.generation + 1
    new = _next_record(context, run, events, generation)
    _move_to_generation(context, new, events, generation)
    # Recreate the timers, the callbacks and the search index from the new history. Then store it, with the present time
    # for every event.
    generations.rebuild(context, new, events)
    generations.store_history(context, run, new, events, [context.now] * len(events))


def _next_record(
    context: CommandContext, run: runs.Run, events: list[Event], generation: int
) -> runs.Run:
    """Return the run's record for the new ``generation``, whose history is ``events``."""
    record = transitions.next_record(
        Transition.RETRY,
        run,
        # A cancellation that is among the kept events still stands.
        cancel_asked=any(isinstance(event, CancelRequested) for event in events),
        # The run gets an *owner*, the node that executes it, and forgets when it has lost earlier ones.
        owner_losses=(),
        planned_losses=(),
        **owners.owner_fields(context, owners.default_owner(context.txn, run.id), run.paused),
    )
    # `key_generation` is a part of each idempotency key, so raising it changes them all. `ended_age`, from which the
    # run's retention counts, is carried over, because release 0.1.0 stored it so.
    return record._replace(key_generation=generation, ended_age=run.ended_age)


def _move_to_generation(
    context: CommandContext, new: runs.Run, events: list[Event], generation: int
) -> None:
    """Write the generation into the first of the ``events``, and request each awaited child again under a new id."""
    # For each child or callback that the history still awaits, the event that has opened it, by the step's path.
    waiting = open_steps(events)
    for position, event in enumerate(events):
        if isinstance(event, history.RunStarted):
            events[position] = event._replace(generation=generation)
        elif isinstance(event, history.ChildRequested) and waiting.get(event.path) is event:
            events[position] = request = event._replace(id=f"{new.id}/{generation}/{event.path}")
            children.request(context, new, request)


def _split_at_failure(events: list[Event]) -> tuple[list[Event], list[Event]]:
    """Return the events that a retry keeps, and the events from the failure on."""
    failed_path, position = _failed_step(events)
    # The failed step loses its recorded attempts, so that it starts again from the first.
    attempts = history.AttemptFailed | history.AttemptClaimed | history.TimerStarted
    kept = [e for e in events[:position] if not (isinstance(e, attempts) and e.path == failed_path)]
    # The last event is the run's end.
    dropped = events[position:-1]
    # A step whose path starts with `undo/` has undone an earlier step. Without its event, the history would show that
    # earlier work as still done.
    if any(isinstance(e, ActivityEnded) and e.ok and e.path.startswith("undo/") for e in dropped):
        raise UsageError("a run that has compensated a step cannot be retried")
    # Suppose that a child was started before the failure, and reported its result after it. It will not report again,
    # so keep that result. The same goes for a *callback*, a step that waits for a result from outside.
    waiting = open_steps(kept).keys() - {failed_path}
    kept += [e for e in dropped if isinstance(e, ChildEnded | CallbackEnded) and e.path in waiting]
    return kept, dropped


def _failed_step(events: list[Event]) -> tuple[str, int]:
    """Return the path of the step to repeat (empty for none), and the position from which events are dropped."""
    end, last = len(events) - 1, events[-1]
    assert isinstance(last, history.RunEnded), "the history of an ended run lacks RunEnded"
    # A cancelled or terminated run has no failed step. Drop its events from the cancellation on, or only its end if
    # there was none.
    if last.status != runs.FAILED:
        return "", next((at for at, e in enumerate(events) if isinstance(e, CancelRequested)), end)
    # Find the last step that has failed with the run's own error.
    for position in reversed(range(end)):
        event = events[position]
        if not isinstance(event, ActivityEnded | ChildEnded | CallbackEnded) or event.ok:
            continue
        if _pack_failure(event.value) != _pack_failure(last.value):
            continue
        # A callback's token takes one result, and has been used. Go back to before the callback was opened, so that the
        # code opens it again.
        if isinstance(event, CallbackEnded):
            for at, other in enumerate(events):
                if isinstance(other, history.CallbackOpened) and other.path == event.path:
                    return event.path, at
        return event.path, position
    # No step has failed with that error, as when the code has raised it itself. Drop only the run's end.
    return "", end


def _pack_failure(value: Value) -> bytes:
    """Return a failure as bytes, by which two failures are compared."""
    return pack(value, floats=True, bytes_max=history.EVENT_BYTES_MAX)
