"""A run's audit trail: the nodes that have executed it, its *owners*, and the users who changed it.

An operator who investigates order-7 wants to know which node made its charge, and who cancelled it:

    owners    [[0, 1, 09:00], [12, 3, 09:05]]    node 1 from the first event on, node 3 from event 12 on
    actions   [[09:07, "ana", "cancel"]]

Both lists are stored outside the history, so they do not affect its bytes. Release 0.2 stores neither. To keep the
states of mixed releases equal, a Raft group records owners only after it has applied the command `KeepOwners`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.machines import group_time, keyspace
from raftoral.machines.base import ok_result

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run

KEEPS_OWNERS: Final = keyspace.count_key("owners")
ENTRIES_MAX: Final = 32
"""How many of the most recent owners, and of the most recent actions, are kept per run."""

_POSITION, _NODE = 0, 1
"""The items of an entry ``[position, node, time]`` in the list of owners."""


def keep_owners(context: CommandContext, _command: object) -> Result:
    """Start recording the owners of runs."""
    context.txn.put(KEEPS_OWNERS, b"\1")
    return ok_result()


def owner_history(reader: Reader, run: Run) -> list[Any]:
    """Return ``[history position, node, time]`` for each owner of a run, the current owner last."""
    # Among the keys of a run, "o" has its owners, and "b" its actions.
    data = reader.get(keyspace.run_prefix(run.id) + b"o")
    return [[0, run.owner, run.started_at]] if data is None else unpack_record(data)


def record_owner(txn: Transaction, new: Run, old: Run) -> None:
    """Update a run's list of owners, when its record changes from ``old`` to ``new``.

    This is called if the run has another owner, or another history (*generation*) after a retry or a continue-as-new.
    Nothing is stored for a run that has had only one owner.
    """
    if txn.get(KEEPS_OWNERS) is None:
        return
    # A run that continues as new starts an empty history, so its earlier owners are dropped. Its `key_generation` then
    # changes. A retry keeps that number and only shortens the history, so the owners of the remaining positions stay.
    is_new_history = new.key_generation != old.key_generation
    entries = (
        []
        if is_new_history
        else [each for each in owner_history(txn, old) if each[_POSITION] <= new.length]
    )
    if not entries or entries[-1][_NODE] != new.owner:
        entries.append([new.length, new.owner, group_time.now(txn)])
    key = keyspace.run_prefix(new.id) + b"o"
    # Without a key, `owner_history` reports the current owner from position 0 on. Store the list only if that would be
    # wrong: if it has several owners, or one that took over at a later position. The owner of a new history has had it
    # from its start, whatever its length is by now.
    if len(entries) > 1 or (entries[0][_POSITION] and not is_new_history):
        txn.put(key, pack_record(entries[-ENTRIES_MAX:]))
    else:
        txn.delete(key)


def user_actions(reader: Reader, run_id: str) -> list[Any]:
    """Return ``[time, user, action]`` for each change that a named user made to a run, oldest first."""
    data = reader.get(keyspace.run_prefix(run_id) + b"b")
    return [] if data is None else unpack_record(data)


def record_action(context: CommandContext, run_id: str, who: str, what: str) -> None:
    """Record that ``who`` has just changed a run."""
    entries = [*user_actions(context.txn, run_id), [context.now, who[:200], what]]
    context.txn.put(keyspace.run_prefix(run_id) + b"b", pack_record(entries[-ENTRIES_MAX:]))
