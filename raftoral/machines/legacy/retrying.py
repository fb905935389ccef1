"""Retries a run exactly as release 0.1.0 did, for a command that is still in the log when a node is upgraded.

One member has applied the retry of order-7 before the upgrade, and another applies it afterwards. Both must end up with
the same bytes (`raftoral.machines.legacy.entries`), so this code must never change. It differs from today's retry
(`raftoral.machines.starts.retries`) in these ways:

- It goes back only to the last failure that equals the run's error, or else to the cancellation or the end.
- The children that the run still awaits get new ids, and so start from the beginning.
- Repeated steps get new idempotency keys: the number in those keys, `Run.key_generation`, is that of the new history.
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
    # The command is a duplicate, or the run cannot be retried.
    if run.generation != command.generation or run.live or run.status == runs.COMPLETED:
        return
    # Refuse for now if the group has its maximum number of live runs.
    check_capacity(context.txn)
    events, dropped = _split_at_failure([*map(history.decode, runs.history(context.txn, run.id))])
    # The messages that the dropped events had received go back into their mailboxes.
    for event in dropped:
        if isinstance(event, history.SignalReceived | history.UpdateAnswered):
            mail.restore(context.txn, run.id, event)
    # Delete the run's keys that a retry does not keep, and the report of its end if the parent has yet to get it.
    transitions.clear_keys(context, Transition.RETRY, run)
    send_queue.drop(context.txn, run.end_message)
    generation = run.generation + 1
    # The run gets a new *owner*, the node that executes it. The two lists of ``losses``, the times at which it has lost
    # an owner, start empty. ``ended_age``, from which retention counts, stays as it was.
    new = transitions.next_record(
        Transition.RETRY,
        run,
        cancel_asked=any(isinstance(event, CancelRequested) for event in events),
        owner_losses=(),
        planned_losses=(),
        **owners.owner_fields(context, owners.default_owner(context.txn, run.id), run.paused),
    )._replace(key_generation=generation, ended_age=run.ended_age)
    # The requests of the children and callbacks that the kept events still await. Each such child is requested again,
    # under an id with the new generation.
    waiting = open_steps(events)
    for position, event in enumerate(events):
        if isinstance(event, history.RunStarted):
            events[position] = event._replace(generation=generation)
        elif isinstance(event, history.ChildRequested) and waiting.get(event.path) is event:
            events[position] = request = event._replace(id=f"{run.id}/{generation}/{event.path}")
            children.request(context, new, request)
    # Derive the run's other keys, such as its timers, from the new history, and store that.
    generations.rebuild(context, new, events)
    generations.store_history(context, run, new, events, [context.now] * len(events))


def _split_at_failure(events: list[Event]) -> tuple[list[Event], list[Event]]:
    """Return the events that a retry keeps, and the events from the failure on."""
    failed_path, position = _failed_step(events)
    # The failed step loses its recorded attempts, so that it starts again from the first.
    attempts = history.AttemptFailed | history.AttemptClaimed | history.TimerStarted
    kept = [e for e in events[:position] if not (isinstance(e, attempts) and e.path == failed_path)]
    # The last event is the run's end.
    dropped = events[position:-1]
    # A step at ``undo/...`` is a compensation. The kept history would show work as done that has been undone.
    if any(isinstance(e, ActivityEnded) and e.ok and e.path.startswith("undo/") for e in dropped):
        raise UsageError("a run that has compensated a step cannot be retried")
    # A child or a callback that stays open would not send its result twice, so that result is kept.
    waiting = open_steps(kept).keys() - {failed_path}
    kept += [e for e in dropped if isinstance(e, ChildEnded | CallbackEnded) and e.path in waiting]
    return kept, dropped


def _failed_step(events: list[Event]) -> tuple[str, int]:
    """Return the path of the step to repeat (empty for none), and the position from which events are dropped."""
    end, last = len(events) - 1, events[-1]
    assert isinstance(last, history.RunEnded), "the history of an ended run lacks RunEnded"
    # A run that was stopped goes back to before its cancellation, or else to its end.
    if last.status != runs.FAILED:
        return "", next((at for at, e in enumerate(events) if isinstance(e, CancelRequested)), end)
    # Find the last step that has failed with the run's own error.
    for position in reversed(range(end)):
        event = events[position]
        if not isinstance(event, ActivityEnded | ChildEnded | CallbackEnded) or event.ok:
            continue
        if _pack_failure(event.value) != _pack_failure(last.value):
            continue
        # A callback waits for a result from whoever has its token. That token has been used, so go back to before the
        # callback was opened.
        if isinstance(event, CallbackEnded):
            for at, other in enumerate(events):
                if isinstance(other, history.CallbackOpened) and other.path == event.path:
                    return event.path, at
        return event.path, position
    return "", end


def _pack_failure(value: Value) -> bytes:
    return pack(value, floats=True, bytes_max=history.EVENT_BYTES_MAX)
