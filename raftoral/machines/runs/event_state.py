"""Keeps the state that a Raft group derives from single events: timers, searchable checkpoints and attempts in flight.

When a run's *owner*, the node that executes it, appends `TimerStarted`, the group also stores the due time under a key.
So it can refuse a `TimerFired` from a node whose clock is ahead, without reading the history. These functions run when
events are appended, and when a retry or a fork rebuilds that state from a whole history. Only `check_timer_due` can
refuse an event.

A step that is attempted ten thousand times, with a heartbeat every few seconds, would fill its history. So heartbeats
and most later failures are stored outside ("beside") the history, under the step's path. Only the latest of each is
kept, and only until the step ends. `Run.events_beside` counts them, and the refused updates that the history omits.

A *checkpoint* is a variable that a workflow publishes; its event is `CellSet`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.codec import Encoded, pack_record, unpack_record
from raftoral.machines import keyspace
from raftoral.machines.context import Refused, unpack_value
from raftoral.machines.records import search
from raftoral.machines.runs import callbacks
from raftoral.replay.history import AttemptFailed, encode, is_beside, is_kind
from raftoral.replay.keys import REQUEST

if TYPE_CHECKING:
    from raftoral.kv import Transaction
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.replay.history import ActivityEnded, CellSet, HeartbeatNoted, TimerStarted
    from raftoral.values import Value


def index_checkpoint(context: CommandContext, run: Run, event: CellSet) -> Run:
    """Update the search index if a checkpoint is searchable, and list it for approvers if it requests an approval."""
    # An `Approval` publishes what it asks for as a checkpoint whose path ends with `~request`.
    if event.path.endswith(REQUEST):
        callbacks.record_request(context, run, event._replace(value=_value_of(event)))
    if event.path in run.search:
        search.put(context, run, event.path, _value_of(event))
    return run


def _value_of(event: CellSet) -> Value:
    """Return the value of a checkpoint. To save time, the event's decoder may have left it as bytes (`Encoded`)."""
    value: object = event.value
    return unpack_value(value.data) if type(value) is Encoded else event.value


def start_timer(context: CommandContext, run: Run, event: TimerStarted) -> Run:
    """Store a timer's due time."""
    context.txn.put(keyspace.timer_key(run.id, event.path), keyspace.u64(event.due))
    return run


def check_timer_due(context: CommandContext, run: Run, path: str) -> None:
    """Raise `Refused` if the timer is not set or not yet due."""
    due = context.txn.get(keyspace.timer_key(run.id, path))
    if due is None:
        raise Refused("stale", f"no timer `{path}` is set")
    if keyspace.number_of(due) > context.time_of(run):
        raise Refused("early", f"timer `{path}` is not due yet")


def delete_timer(txn: Transaction, run: Run, path: str) -> None:
    """Delete a timer, if it exists."""
    txn.delete(keyspace.timer_key(run.id, path))


def record_failure(context: CommandContext, run: Run, event: AttemptFailed) -> Run:
    """Store a failure if it belongs outside the history. Any failure discards the last heartbeat."""
    data = encode(event, floats=True)
    # The failure replaces the step's earlier failure and heartbeat. One that enters the history only deletes them.
    if is_beside(data):
        return _store_outside_history(context.txn, run, event.path, [data])
    return clear_attempts(context, run, event)


def record_heartbeat(context: CommandContext, run: Run, event: HeartbeatNoted) -> Run:
    """Store an attempt's latest heartbeat, keeping the previous attempt's failure."""
    stored = context.txn.get(keyspace.attempts_key(run.id, event.path))
    events = [] if stored is None else unpack_record(stored)
    failed = [data for data in events if is_kind(data, AttemptFailed)]
    return _store_outside_history(
        context.txn, run, event.path, [*failed, encode(event, floats=True)]
    )


def _store_outside_history(txn: Transaction, run: Run, path: str, events: list[bytes]) -> Run:
    """Replace a step's stored ``events``, which are at most one failure and one heartbeat. Return the updated run."""
    txn.put(keyspace.attempts_key(run.id, path), pack_record(events))
    return run._replace(events_beside=run.events_beside + 1)


def clear_attempts(context: CommandContext, run: Run, event: ActivityEnded | AttemptFailed) -> Run:
    """Delete the events of a step that are stored outside the history."""
    # Fast path: no such event has been stored since this history began.
    if run.events_beside:
        context.txn.delete(keyspace.attempts_key(run.id, event.path))
    return run
