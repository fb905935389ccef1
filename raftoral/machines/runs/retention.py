"""Purges finished runs in batches, once their retention has expired.

An order ends, and is to be kept for seven days. If the clock decided that, a node whose clock jumps a year ahead would
purge every finished run. So retention is measured by the Raft group's *age*, which is how long the group has been up.
While anything can expire, its leader proposes `Forget` every ten seconds. Each adds the elapsed time, but at most a
minute, so downtime hardly counts either.

A run that is retried or continues as new starts another history, and these are its *generations*. Each ended one has an
entry in the *expiry index*, which is sorted by the age at which it is due. The last generation expires last, and takes
the run with it. A small *tombstone* then keeps the id reserved (`raftoral.machines.records.purged_runs`).

A history can have tens of thousands of keys, and deleting them at once would stall the group. So no log entry deletes
more keys than its limit. The next one continues, and meanwhile the run's id cannot be used.

A run that is due is kept for longer in three cases:

- An operator has yet to decide about one of its steps.
- It is a *hub*, the built-in run that keeps the events for one key of a topic, and that key is in use.
- It is a child whose parent is live. The parent may be in another group, so the leader looks it up beforehand
  (`raftoral.runtime.control.sweeps.kept_children`), and the command carries the result.

The file has the group's age, then changes of a run's retention, then `forget` with those three cases, and last the
removal itself, which a user's deletion of a run shares (`delete_now`).
"""

from __future__ import annotations

from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final

from raftoral.ids import Millis, RunId
from raftoral.machines import group_time, keyspace, send_queue
from raftoral.machines.base import ok_result
from raftoral.machines.children import lineage
from raftoral.machines.children.children import parent_of
from raftoral.machines.context import Refused
from raftoral.machines.events import Forgotten
from raftoral.machines.records import (
    counters,
    generation_counters,
    notes,
    pieces,
    purged_runs,
    runs,
    search,
    staged_forks,
)
from raftoral.machines.topics import hubs, subscriptions
from raftoral.replay import topic_ids

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run

AGEING_MAX: Final = 60_000
"""The most that a group ages between two `Forget` commands, in milliseconds.

Leaders propose one every ten seconds. Setting the clock forward by a week thus ages the group by only a minute.
"""


KEPT_MAX: Final = 86_400_000
"""A run that is due but must be kept is looked at again after its retention, or after this time if that is shorter."""


def age(context: CommandContext) -> Millis:
    """Return the group's current age in milliseconds."""
    return _age_at(context.txn, context.log_time)


def expiry_date(reader: Reader, run: Run) -> int:
    """Return the date, on the group's clock, before which an ended run is not purged. Downtime postpones it."""
    remaining = runs.expiry(run, run.ended_age) - _age_at(reader, group_time.log_time(reader))
    return group_time.now(reader) + remaining


def _age_at(reader: Reader, log_time: Millis) -> Millis:
    """Return the group's age at ``log_time``, the timestamp of a log entry."""
    # The age at the last `Forget`, and that entry's timestamp, in eight bytes each.
    stored = reader.get(keyspace.AGE) or bytes(16)
    last_age, at = keyspace.number_of(stored[:8]), keyspace.number_of(stored[8:])
    return Millis(last_age + min(log_time - at, AGEING_MAX))


def stored_age(reader: Reader) -> Millis:
    """Return the group's age at its last `Forget`."""
    return Millis(keyspace.number_of((reader.get(keyspace.AGE) or b"")[:8]))


def has_expiring(reader: Reader) -> bool:
    """Return whether anything is waiting to expire. If not, a `Forget` would do nothing."""
    prefixes = (
        # The expiry index.
        keyspace.REMOVABLE,
        # Tombstones.
        keyspace.FREE_IDS,
        # The counters that outlive purged runs; see `record_survey`.
        keyspace.DUE_COUNTERS,
        # Runs whose start message may still arrive again; see `forget`.
        keyspace.STARTED_BY,
        # Runs that need `retain`.
        keyspace.MIGRATED,
        # Notes about deletions, such as the mark that `delete_now` stores.
        keyspace.EXPIRING_NOTES,
        # The chunks of large forks, which are copies of a run, and of large commands.
        keyspace.STAGED_FORKS,
        keyspace.UPLOADS,
    )
    return reader.get(keyspace.PARTIAL_DELETE) is not None or any(
        any(True for _ in reader.scan(prefix)) for prefix in prefixes
    )


def lacks_retention(reader: Reader) -> bool:
    """Return whether any run still needs `retain`. `Forget` must not be proposed until none does."""
    return any(True for _ in reader.scan(keyspace.MIGRATED))


def retain(context: CommandContext, command: commands.Retain) -> Result:
    """Set the retention of a batch of runs that were migrated from release 0.1.0, where it was a node's setting."""
    txn = context.txn
    keys = [key for key, _ in islice(txn.scan(keyspace.MIGRATED), command.limit)]
    for key in keys:
        txn.delete(key)
        run = runs.find(txn, RunId(key[len(keyspace.MIGRATED) :].decode()))
        if run is None:
            continue
        retention = command.retention
        if runs.oldest_generation(txn, run) < run.generation:
            # A run must outlive its earlier generations, whose expiry is already fixed.
            retention = max(retention, run.retention)
        # Removing the run and storing it afresh moves its entry in the expiry index.
        runs.remove(txn, run)
        runs.put(txn, run._replace(retention=retention, id_retention=command.id_retention), None)
    return ok_result(len(keys))


def with_retention(context: CommandContext, run: Run, history: Millis, id_: Millis) -> Run:
    """Return a live run with new retention periods for its ``history`` and its id (``id_``).

    The id stays reserved for at least as long as before.
    """
    if history < run.retention and runs.oldest_generation(context.txn, run) < run.generation:
        # Suppose that the retention drops from 30 days to 1. The earlier generations still expire after 30, and the run
        # must outlive them. So keep it for at least the old period from now.
        run = run._replace(kept_until=Millis(max(run.kept_until, age(context) + run.retention)))
    return run._replace(retention=history, id_retention=max(id_, run.id_retention))


def forget(context: CommandContext, command: commands.Forget) -> Result:
    """Delete expired histories, runs and id reservations.

    Runs that another group still depends on are not in the expiry index: a child whose end has not been reported
    yet, and a run whose start message may arrive again.
    """
    # Another group may have started a run by a message, which it resends until that is acknowledged. Were the run
    # purged before, the message would start it again. This releases the runs for which that can no longer happen.
    send_queue.release_runs(context)
    now = age(context)
    context.txn.put(keyspace.AGE, keyspace.u64(now) + keyspace.u64(context.log_time))
    # The number of keys that this entry may still delete. Postponing a run counts as one.
    budget = command.limit - continue_deletion(context.txn, command.limit)
    # An entry of the index is the age at which it is due, the generation, and the run's id.
    due = takewhile(
        lambda each: each[0] <= now, islice(runs.expiring_histories(context.txn), max(budget, 0))
    )
    kept, released = {*command.kept}, {*command.released}
    for at, generation, run_id in list(due):
        if budget <= 0:
            break
        # An entry is invalid if its run has been deleted since. It is then dropped from the index, and purges nothing.
        is_valid = is_valid_expiry(context.txn, at, generation, run_id)
        if is_valid and (unresolved := _with_unresolved_step(context, run_id, generation)):
            _postpone(context.txn, unresolved, now)
            budget -= 1
            continue
        if is_valid and (hub := _needed_hub(context, run_id, generation)):
            _postpone(context.txn, hub, now)
            budget -= 1
            continue
        # The leader has looked up the parents beforehand. A child that it lists as `released` is purged, and one that
        # is `kept` is postponed. One in neither list stays due until the leader has looked it up too. A command of an
        # early release lacks `spares_children`, and purges children like any other run.
        may_be_spared = is_valid and command.spares_children and run_id not in released
        if may_be_spared and (child := _ended_child(context.txn, run_id, generation)):
            if run_id in kept:
                _postpone(context.txn, child, now)
                budget -= 1
            continue
        context.txn.delete(keyspace.removable_key(at, generation, run_id))
        budget -= _remove(context, run_id, generation, budget) if is_valid else 1
    # The rest of the budget goes to the other records that expire: tombstones, the notes about deletions, and the
    # chunks of large forks and commands whose last chunk never came.
    budget -= purged_runs.release_expired(context.txn, now, max(budget, 0))
    budget -= notes.drop_expired(context.txn, now, max(budget, 0))
    budget -= staged_forks.drop_expired(context.txn, now, max(budget, 0))
    budget -= pieces.drop_expired(context.txn, now)
    return ok_result(command.limit - budget)


def _postpone(txn: Transaction, run: Run, now: Millis) -> None:
    """Have a run that is due expire again later; see `KEPT_MAX`."""
    runs.keep_until(txn, run, Millis(now + min(run.retention, KEPT_MAX)))


def _with_unresolved_step(context: CommandContext, run_id: RunId, generation: int) -> Run | None:
    """Return the run if ``generation`` is its last history, and one of its steps still needs an operator's decision."""
    # `supports` is false for a log entry from before the cluster had that feature. Such an entry must have the effect
    # that it had then, or replicas would differ.
    run = runs.find(context.txn, run_id) if context.supports("kept_entries") else None
    # ``first_hold`` describes the first such step, and is empty if there is none.
    return run if run is not None and run.generation == generation and run.first_hold else None


def _needed_hub(context: CommandContext, run_id: RunId, generation: int) -> Run | None:
    """Return the run if ``generation`` is its last history, and it is a hub that must stay.

    A hub stays while its key has a subscriber or an unexpired event. It also stays while it is counted as having lost
    an event, one that expired before a subscriber had read it.
    """
    run = runs.find(context.txn, run_id) if topic_ids.is_hub_id(run_id) else None
    is_last = run is not None and run.generation == generation
    is_kept = is_last and (
        hubs.is_needed(context, run_id) or counters.has_unread(context.txn, run_id)
    )
    return run if is_kept else None


def _ended_child(reader: Reader, run_id: RunId, generation: int) -> Run | None:
    """Return the run if ``generation`` is its last history, and it is a child. Only a child's id has a slash."""
    run = runs.find(reader, run_id) if "/" in run_id else None
    return run if run is not None and run.generation == generation else None


def due_children(
    reader: Reader, log_time: Millis, limit: int
) -> dict[RunId, list[tuple[RunId, int]]]:
    """Return the children among the next ``limit`` expired histories, each with the ancestors that keep it.

    Those are its parent and its top-level run. Each is given as a pair: its id, and the `Run.key_generation` that it
    had when the child's branch of the tree began. That number rises when a run continues as new, and an ancestor keeps
    the child only while it is live with the same number. So a run that loops forever does not keep all its children.
    """
    now, due = _age_at(reader, log_time), {}
    for at, generation, run_id in islice(runs.expiring_histories(reader), limit):
        if at > now:
            break
        child = _ended_child(reader, run_id, generation)
        if child is not None and (parent := parent_of(child.parent)) is not None:
            # A child's id is like "order-7/0/pay": the top-level run, its key generation, and the steps.
            top_level, key_generation, *_ = run_id.split("/")
            due[run_id] = [
                (RunId(parent.id), parent.generation),
                (RunId(top_level), int(key_generation)),
            ]
    return due


def record_survey(context: CommandContext, command: commands.SurveyedCounters) -> Result:
    """Drop the generation counters for which the leader has found no descendants in any group.

    A child's id has its top-level run's generation, as in "order-7/0/pay". If `order-7` is purged and started again
    while that child exists, the new run must not begin at 0. So its counter outlives it.
    """
    generation_counters.record_survey(context.txn, command, age(context))
    return ok_result()


def is_valid_expiry(reader: Reader, due: Millis, generation: int, run_id: RunId) -> bool:
    """Return False for an entry of the expiry index that a deleted run has left.

    The index cannot be searched by id, so a deletion leaves the entries of a run's earlier generations in it. They must
    not purge a later run with the same id. So the deletion stores a new mark for the id, and valid entries carry that
    mark. The entry of the present run's own end is valid too.
    """
    mark = runs.expiry_mark(reader, run_id)
    if not mark or reader.get(keyspace.removable_key(due, generation, run_id)) == mark:
        return True
    run = runs.find(reader, run_id)
    return (
        run is not None
        # A run has no entry yet while it is live, or while another group depends on it (`is_referenced`).
        and not (run.live or run.is_referenced)
        and (due, generation) == (runs.expiry(run, run.ended_age), run.generation)
    )


def _remove(context: CommandContext, run_id: RunId, generation: int, limit: int) -> int:
    """Delete one generation's history, and the whole run if it is the last; return the number of keys deleted."""
    run = runs.find(context.txn, run_id)
    assert run is not None, "an index refers to a missing run"
    if run.generation != generation:
        # This is an earlier generation, so the run stays. Delete that history, and the record of the code with which it
        # ended. The 1 counts the entry of the expiry index.
        if context.txn.get(code := keyspace.final_code_key(run_id, generation)) is not None:
            context.txn.delete(code)
        return 1 + _delete_prefix(
            context.txn, keyspace.history_prefix(run_id, generation), limit - 1
        )
    return _remove_run(context, run, limit)


def delete_now(context: CommandContext, run: Run, limit: int) -> int:
    """Delete an ended run with all its generations, before they expire; return the number of keys deleted.

    No other deletion may be unfinished; see `continue_deletion`.
    """
    if runs.oldest_generation(context.txn, run) < run.generation:
        # The earlier generations leave their entries in the expiry index. This mark invalidates those
        # (`is_valid_expiry`). It is needed only until the run would have expired, since they expire no later.
        until = runs.expiry(run, run.ended_age)
        notes.put(context.txn, notes.deleted_generations(run.id), context.index, until)
    return _remove_run(context, run, limit, deleted=True)


def _remove_run(context: CommandContext, run: Run, limit: int, *, deleted: bool = False) -> int:
    """Remove a run's record and up to ``limit`` keys; return their number. It is ``deleted`` if a user has asked."""
    # A run that has not completed keeps its subscriptions to topics until now, since it may be retried.
    if run.subscribes:
        subscriptions.end_all(context, run)
    # Suppose that a user terminates a run and deletes it, while an attempt is still in a transaction on the
    # application's database. The node keeps that from committing by writing a conflicting row, a *bar*. It needs the
    # run's history for that, so the event `Forgotten` carries it.
    may_need_bars = deleted and run.status == runs.TERMINATED
    history = (*runs.history(context.txn, run.id),) if may_need_bars else ()
    _remove_record(context.txn, run, deleted=deleted, keeps_sent=context.supports("inputs_as_sent"))
    context.events.append(Forgotten(run.id, history))
    return 1 + _delete_prefix(context.txn, keyspace.run_prefix(run.id), limit - 1)


def _remove_record(txn: Transaction, run: Run, *, deleted: bool, keeps_sent: bool) -> None:
    """Replace a run's record and indexes with its tombstone, and with what a later run with its id must know.

    With ``keeps_sent``, the tombstone also has a digest of the start request as its caller sent it. That is false for
    the log entries of earlier releases.
    """
    search.clear(txn, run)
    runs.remove(txn, run)
    purged_runs.add_tombstone(txn, run, deleted=deleted, keeps_sent=keeps_sent)
    # If it has had children, keep its last generation, so that a later run gives its children other ids.
    generation_counters.keep(txn, run)
    # For a run of a schedule, record for how long its id stays reserved.
    lineage.note_purge(txn, run)


def drop_unreadable(txn: Transaction, run: Run) -> None:
    """Delete an ended run whose own keys may be missing. Only the offline recovery of a damaged cluster calls this."""
    _remove_record(txn, run, deleted=True, keeps_sent=True)
    keyspace.clear(txn, prefix := keyspace.run_prefix(run.id))
    # An unfinished deletion within this run has nothing left to delete.
    if (txn.get(keyspace.PARTIAL_DELETE) or b"").startswith(prefix):
        txn.delete(keyspace.PARTIAL_DELETE)
    # The run also has entries in the index for listings and in the expiry index. Their keys cannot be computed without
    # the run's data, so scan both. Each key is the prefix, then 16 bytes, then the run's id.
    for index in (keyspace.LISTS, keyspace.REMOVABLE):
        for key in [key for key, _ in txn.scan(index) if key[len(index) + 16 :] == run.id.encode()]:
            txn.delete(key)


def continue_deletion(txn: Transaction, limit: int) -> int:
    """Delete at most ``limit`` keys of the unfinished deletion, and return their number. Fewer means that it is done.

    A group has at most one unfinished deletion, whose key prefix is stored under ``PARTIAL_DELETE``.
    """
    unfinished = txn.get(keyspace.PARTIAL_DELETE)
    return 0 if unfinished is None else _delete_prefix(txn, unfinished, limit)


def _delete_prefix(txn: Transaction, prefix: bytes, limit: int) -> int:
    """Delete at most ``limit`` keys under a prefix. If more may remain, the next `Forget` continues there."""
    keys = [key for key, _ in islice(txn.scan(prefix), limit)]
    for key in keys:
        txn.delete(key)
    if len(keys) < limit:
        txn.delete(keyspace.PARTIAL_DELETE)
    else:
        txn.put(keyspace.PARTIAL_DELETE, prefix)
    return len(keys)


def is_being_removed(reader: Reader, run_id: RunId) -> bool:
    """Return whether some keys of a removed run are still to be deleted."""
    return reader.get(keyspace.PARTIAL_DELETE) == keyspace.run_prefix(run_id)


def check_cleared(reader: Reader, run_id: RunId) -> None:
    """Raise a temporary refusal while an earlier run with this id is still being deleted."""
    if is_being_removed(reader, run_id):
        raise Refused("unavailable", f"an old run {run_id} is being removed just now; try again")
