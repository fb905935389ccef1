"""How long a group keeps what has ended, and how that is removed: by one entry for many.

Owns the *age* of the group, which all such times are counted on: for how long the group has been up.
The rules it keeps: a clock that jumps removes nothing, and no entry removes more keys than it may.
"""

from __future__ import annotations

from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final

from raftoral.ids import Millis, RunId
from raftoral.machines import keyspace, outbox, purged_runs, runs, search
from raftoral.machines.context import Refused
from raftoral.machines.events import Forgotten

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext

AGEING_MAX: Final = 60_000
"""How much older a group gets between two `Forget`, at most. Leaders propose one every ten seconds,
so that a clock that is set forward by a week makes the group a minute older.
"""


def age(step: CommandContext) -> Millis:
    """Return how old the group is now, in milliseconds."""
    stored = step.txn.get(keyspace.AGE) or bytes(16)
    then, at = keyspace.number_of(stored[:8]), keyspace.number_of(stored[8:])
    return Millis(then + min(step.now - at, AGEING_MAX))


def waits(reader: Reader) -> bool:
    """Return whether anything is kept only until its time is over; else a `Forget` does nothing."""
    kept = (keyspace.REMOVABLE, keyspace.FREE_IDS, keyspace.BEGAN, keyspace.MIGRATED)
    return reader.get(keyspace.LEFT_OVER) is not None or any(
        any(True for _ in reader.scan(prefix)) for prefix in kept
    )


def lacks_settings(reader: Reader) -> bool:
    """Return whether migrated runs wait for `retain`. No `Forget` may be proposed before."""
    return any(True for _ in reader.scan(keyspace.MIGRATED))


def retain(step: CommandContext, command: commands.Retain) -> Result:
    """Give some migrated runs their retention, which a8fbda7 kept in the settings of its nodes."""
    txn = step.txn
    keys = [key for key, _ in islice(txn.scan(keyspace.MIGRATED), command.limit)]
    for key in keys:
        txn.delete(key)
        run = runs.find(txn, RunId(key[len(keyspace.MIGRATED) :].decode()))
        if run is None:
            continue
        kept = command.retention
        if runs.oldest_generation(txn, run) < run.generation:
            kept = max(kept, run.retention)  # A run outlives its earlier generations.
        runs.remove(txn, run)
        runs.put(txn, run._replace(retention=kept, id_retention=command.id_retention), None)
    return ["ok", len(keys)]


def forget(step: CommandContext, command: commands.Forget) -> Result:
    """Remove histories, runs and ids whose time is over.

    Nothing that another group still needs is in an index here: a child whose end is not reported
    yet, a run that may get a second start.
    """
    outbox.let_go(step)
    now = age(step)
    step.txn.put(keyspace.AGE, keyspace.u64(now) + keyspace.u64(step.now))
    left = command.limit
    begun = step.txn.get(keyspace.LEFT_OVER)
    if begun is not None:
        left -= _clear(step.txn, begun, left)
    due = takewhile(lambda each: each[0] <= now, islice(runs.removable(step.txn), max(left, 0)))
    for at, generation, run_id in list(due):
        if left <= 0:
            break
        step.txn.delete(keyspace.removable_key(at, generation, run_id))
        left -= _remove(step, run_id, generation, left)
    left -= purged_runs.free_old(step.txn, now, max(left, 0))
    return ["ok", command.limit - left]


def _remove(step: CommandContext, run_id: RunId, generation: int, limit: int) -> int:
    """Remove the history of a generation, with the last one the run; return the number of keys."""
    run = runs.find(step.txn, run_id)
    assert run is not None, "an index names a run that is not there"
    if run.generation != generation:
        return 1 + _clear(step.txn, keyspace.history_prefix(run_id, generation), limit - 1)
    search.clear(step.txn, run)
    runs.remove(step.txn, run)
    purged_runs.remember(step.txn, run)
    step.events.append(Forgotten(run_id))
    return 1 + _clear(step.txn, keyspace.run_prefix(run_id), limit - 1)


def _clear(txn: Transaction, prefix: bytes, limit: int) -> int:
    """Delete at most ``limit`` keys under a prefix; if more may be there, the next entry goes on."""
    keys = [key for key, _ in islice(txn.scan(prefix), limit)]
    for key in keys:
        txn.delete(key)
    if len(keys) < limit:
        txn.delete(keyspace.LEFT_OVER)
    else:
        txn.put(keyspace.LEFT_OVER, prefix)
    return len(keys)


def check_cleared(reader: Reader, run_id: RunId) -> None:
    """Refuse, for now, to begin a run while one of the same id is being removed."""
    if reader.get(keyspace.LEFT_OVER) == keyspace.run_prefix(run_id):
        raise Refused("unavailable", f"an old run {run_id} is being removed just now; try again")
