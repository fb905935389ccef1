"""Which nodes owned a run, and who asked it for what. Both are kept beside the history, so its bytes stay.

Release 0.2 keeps neither. So that members of both releases have equal states, a group keeps owners only after `KeepOwners`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.machines import keyspace

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.runs import Run

KEEPS_OWNERS: Final = keyspace.count_key("owners")
KEPT: Final = 32
"""How many owners and how many actions a run remembers: the newest."""


def keep_owners(step: CommandContext, _command: object) -> Result:
    """Keep the owners of runs from now on."""
    step.txn.put(KEEPS_OWNERS, b"\1")
    return ["ok"]


def owners(reader: Reader, run: Run) -> list[Any]:
    """Return ``[position, node, at]`` for each owner of a run, the present one last."""
    data = reader.get(keyspace.run_prefix(run.id) + b"o")
    return [[0, run.owner, run.started_at]] if data is None else unpack_record(data)


def note_owner(txn: Transaction, new: Run, old: Run) -> None:
    """Note that a run has another owner or another history. A run with one owner stores nothing."""
    if txn.get(KEEPS_OWNERS) is None:
        return
    is_anew = new.keys != old.keys
    found = [] if is_anew else [each for each in owners(txn, old) if each[0] <= new.length]
    if not found or found[-1][1] != new.owner:
        found.append([new.length, new.owner, keyspace.number_of(txn.get(keyspace.CLOCK))])
    key = keyspace.run_prefix(new.id) + b"o"
    if len(found) > 1 or (found[0][0] and not is_anew):
        txn.put(key, pack_record(found[-KEPT:]))
    else:
        txn.delete(key)


def actions(reader: Reader, run_id: str) -> list[Any]:
    """Return ``[at, who, what]`` for each request that changed a run and had a name, the oldest first."""
    data = reader.get(keyspace.run_prefix(run_id) + b"b")
    return [] if data is None else unpack_record(data)


def note_action(step: CommandContext, run_id: str, who: str, what: str) -> None:
    """Note who has just changed a run."""
    found = [*actions(step.txn, run_id), [step.now, who[:200], what]]
    step.txn.put(keyspace.run_prefix(run_id) + b"b", pack_record(found[-KEPT:]))
