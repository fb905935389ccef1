"""Retry a run as release 0.1.0 did: it cut the history at another position, and gave children new ids."""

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
    """Start the next generation of a run that failed, was cancelled or was terminated."""
    run = get_run(context, command.run_id)
    if run.generation != command.generation or run.live or run.status == runs.COMPLETED:
        return
    check_capacity(context.txn)
    events, dropped = _split_at_failure([*map(history.decode, runs.history(context.txn, run.id))])
    for event in dropped:
        if isinstance(event, history.SignalReceived | history.UpdateAnswered):
            mail.restore(context.txn, run.id, event)
    transitions.clear_keys(context, Transition.RETRY, run)
    send_queue.drop(context.txn, run.end_message)
    generation = run.generation + 1
    new = transitions.next_record(
        Transition.RETRY,
        run,
        cancel_asked=any(isinstance(event, CancelRequested) for event in events),
        owner_losses=(),
        planned_losses=(),
        **owners.owner_fields(context, owners.default_owner(context.txn, run.id), run.paused),
    )._replace(key_generation=generation, ended_age=run.ended_age)
    waiting = open_steps(events)
    for position, event in enumerate(events):
        if isinstance(event, history.RunStarted):
            events[position] = event._replace(generation=generation)
        elif isinstance(event, history.ChildRequested) and waiting.get(event.path) is event:
            events[position] = request = event._replace(id=f"{run.id}/{generation}/{event.path}")
            children.request(context, new, request)
    generations.rebuild(context, new, events)
    generations.store_history(context, run, new, events, [context.now] * len(events))


def _split_at_failure(events: list[Event]) -> tuple[list[Event], list[Event]]:
    """Return the events that a retry keeps, and the events from the failure on."""
    failed_path, position = _failed_step(events)
    attempts = history.AttemptFailed | history.AttemptClaimed | history.TimerStarted
    kept = [e for e in events[:position] if not (isinstance(e, attempts) and e.path == failed_path)]
    dropped = events[position:-1]
    if any(isinstance(e, ActivityEnded) and e.ok and e.path.startswith("undo/") for e in dropped):
        raise UsageError("a run that has compensated a step cannot be retried")
    waiting = open_steps(kept).keys() - {failed_path}
    kept += [e for e in dropped if isinstance(e, ChildEnded | CallbackEnded) and e.path in waiting]
    return kept, dropped


def _failed_step(events: list[Event]) -> tuple[str, int]:
    """Return the path of the step to repeat, if there is one, and the position to cut at."""
    end, last = len(events) - 1, events[-1]
    assert isinstance(last, history.RunEnded), "the history of an ended run lacks RunEnded"
    if last.status != runs.FAILED:
        return "", next((at for at, e in enumerate(events) if isinstance(e, CancelRequested)), end)
    for position in reversed(range(end)):
        event = events[position]
        if not isinstance(event, ActivityEnded | ChildEnded | CallbackEnded) or event.ok:
            continue
        if _pack_failure(event.value) != _pack_failure(last.value):
            continue
        if isinstance(event, CallbackEnded):
            for at, other in enumerate(events):
                if isinstance(other, history.CallbackOpened) and other.path == event.path:
                    return event.path, at
        return event.path, position
    return "", end


def _pack_failure(value: Value) -> bytes:
    return pack(value, floats=True, bytes_max=history.EVENT_BYTES_MAX)
