"""What a group keeps beside a history because of single events: timers, cells that are searched, attempts.

The same functions follow a settlement and rebuild everything from a history. Only `check_fired` can
refuse.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.codec import pack_record, unpack_record
from raftoral.machines import keyspace, search
from raftoral.machines.context import Refused
from raftoral.replay.history import AttemptFailed, encode, is_beside, is_kind

if TYPE_CHECKING:
    from raftoral.kv import Transaction
    from raftoral.machines.context import CommandContext
    from raftoral.machines.runs import Run
    from raftoral.replay.history import ActivityEnded, CellSet, HeartbeatNoted, TimerStarted


def cell_set(step: CommandContext, run: Run, event: CellSet) -> Run:
    """Note a cell that lists may ask for."""
    if event.path in run.search:
        search.put(step, run, event.path, event.value)
    return run


def timer_set(step: CommandContext, run: Run, event: TimerStarted) -> Run:
    """Set a timer."""
    step.txn.put(keyspace.timer_key(run.id, event.path), keyspace.u64(event.due))
    return run


def check_fired(step: CommandContext, run: Run, path: str) -> None:
    """Refuse a timer that is not set, or not due."""
    due = step.txn.get(keyspace.timer_key(run.id, path))
    if due is None:
        raise Refused("stale", f"no timer `{path}` is set")
    if keyspace.number_of(due) > step.now:
        raise Refused("early", f"timer `{path}` is not due yet")


def timer_over(txn: Transaction, run: Run, path: str) -> None:
    """Drop a timer, if it is there."""
    txn.delete(keyspace.timer_key(run.id, path))


def attempt_failed(step: CommandContext, run: Run, event: AttemptFailed) -> Run:
    """Keep a failure that does not stand in the history; any failure removes the last heartbeat."""
    data = encode(event, floats=True)
    if is_beside(data):
        return _keep_beside(step.txn, run, event.path, [data])
    return attempt_over(step, run, event)


def heartbeat_noted(step: CommandContext, run: Run, event: HeartbeatNoted) -> Run:
    """Keep the last heartbeat of an attempt, next to the failure of the attempt before."""
    known = step.txn.get(keyspace.attempts_key(run.id, event.path))
    events = [] if known is None else unpack_record(known)
    failed = [data for data in events if is_kind(data, AttemptFailed)]
    return _keep_beside(step.txn, run, event.path, [*failed, encode(event, floats=True)])


def _keep_beside(txn: Transaction, run: Run, path: str, events: list[bytes]) -> Run:
    txn.put(keyspace.attempts_key(run.id, path), pack_record(events))
    return run._replace(beside=run.beside + 1)


def attempt_over(step: CommandContext, run: Run, event: ActivityEnded | AttemptFailed) -> Run:
    """Forget what was kept beside the history of a step."""
    if run.beside:
        step.txn.delete(keyspace.attempts_key(run.id, event.path))
    return run
