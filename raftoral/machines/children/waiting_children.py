"""Records which children of a run need an operator, so that the run's time limit can be suspended meanwhile.

An order has a time limit of an hour. A step of its child `pay` fails on Friday evening, and waits for an operator.
Cancelling the order an hour later would take that decision away from them. So the child reports that it waits, and
later that it continues. `raftoral.machines.runs.alarms` sends these reports, and suspends the parent's limit.

The last report of each child is one key below the parent's prefix. Its value is the report's number, so that a late
report cannot replace a newer one. There are two sections, so that `has_any` reads only one key:

    W/1pay     the child of the step `pay` needs an operator
    W/0ship    the child of `ship` does not
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines import keyspace
from raftoral.machines.events import AlarmSet

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.kv import Reader
    from raftoral.machines.commands import ChildWaits
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run

_SECTIONS: Final = {False: b"W/0", True: b"W/1"}


def has_any(reader: Reader, run: Run) -> bool:
    """Return whether a child that the run awaits needs an operator."""
    return any(reader.scan(_key(run.id, "", waits=True)))


def record(context: CommandContext, report: ChildWaits) -> None:
    """Store a report, unless it is outdated."""
    # ``report.waits`` says whether the child needs an operator. Its last report may be in either section.
    keys = {waits: _key(report.parent_id, report.path, waits=waits) for waits in _SECTIONS}
    stored = [context.txn.get(key) for key in keys.values()]
    if all(data is None or keyspace.number_of(data) < report.number for data in stored):
        context.txn.delete(keys[not report.waits])
        context.txn.put(keys[report.waits], keyspace.u64(report.number))
        check_again(context, report.parent_id)


def forget(context: CommandContext, run_id: RunId, path: str) -> None:
    """Delete the report of a child that is no longer awaited; with an empty ``path``, those of all children."""
    # The limit may run again if this child was waiting. For all children, assume that one was.
    had_waiting = not path or context.txn.get(_key(run_id, path, waits=True)) is not None
    for waits in _SECTIONS:
        if path:
            context.txn.delete(_key(run_id, path, waits=waits))
        else:
            keyspace.clear(context.txn, _key(run_id, "", waits=waits))
    if had_waiting:
        check_again(context, run_id)


def check_again(context: CommandContext, run_id: RunId) -> None:
    """Make the group look at a run's time limit at once, by adding a timer (an *alarm*) that is due at time 0."""
    context.txn.put(keyspace.alarm_key(0, run_id), b"")
    # Wake the group's leader, which watches the alarms.
    context.events.append(AlarmSet())


def _key(run_id: RunId, path: str, *, waits: bool) -> bytes:
    return keyspace.run_prefix(run_id) + _SECTIONS[waits] + path.encode()
