"""Leaves each run id in one Raft group, when a recovery combines states of different times.

When a cluster adds groups, an id moves to an added group only once its earlier group has purged all of it
(`raftoral.machines.records.heirs`). So a running cluster never has an id twice. A recovery from surviving disks can:

    March   report-1 runs in group 1. One copy of that group is from this time.
    April   Group 1 has purged the run. A new report-1 starts in the added group 3.
    May     The cluster is recovered from that old copy of group 1, and a current one of group 3.

A request looks in the earlier group first, so the outdated run would hide the later one. `keep_latest` therefore drops
it. These functions change state outside any log.

A purged run can leave two records: a *tombstone*, which reserves its id, and a *generation counter*, which keeps the
ids of its children from being used again.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import chain, combinations
from typing import TYPE_CHECKING, NamedTuple

from raftoral.ids import GroupId, RunId
from raftoral.machines import commands, keyspace, send_queue
from raftoral.machines.children.children import parent_of
from raftoral.machines.placement import chains, slot_of
from raftoral.machines.records import generation_counters, heirs, purged_runs, runs, search

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from raftoral.kv import Reader, Transaction


class ReusedId(NamedTuple):
    """An id that was ``dropped`` from one group, and ``kept`` in a later one."""

    id: RunId
    dropped: GroupId
    kept: GroupId


def keep_latest(counts: tuple[int, ...], states: Mapping[GroupId, Transaction]) -> list[ReusedId]:
    """Drop each id from all but the last group that has it, and return the dropped ids.

    ``counts`` are the numbers of groups that the cluster has had, such as ``(2, 4)``. An id that is a tombstone in each
    group is dropped too, but cannot be returned, since a tombstone holds only a digest of it.
    """
    # The cluster has never added groups.
    if len(counts) < 2:
        return []
    # An id hashes to a slot. ``by_slot`` has the groups that each slot has belonged to, oldest first: ``(1, 3)``.
    by_slot, reused = chains(counts), set[ReusedId]()
    for run_id in chain.from_iterable(map(_named_ids, states.values())):
        if len(groups := by_slot[slot_of(run_id)]) > 1:
            with_id = [group for group in groups if heirs.holds(states[group], run_id)]
            reused.update(ReusedId(run_id, group, kept=with_id[-1]) for group in with_id[:-1])
    outdated = defaultdict[GroupId, set[RunId]](set)
    for each in reused:
        outdated[each.dropped].add(each.id)
    for group, run_ids in outdated.items():
        _drop(states[group], run_ids)
    # The ids that only tombstones hold: compare each pair of groups that have shared a slot.
    for earlier, later in {pair for groups in by_slot for pair in combinations(groups, 2)}:
        purged_runs.release_shared(states[earlier], states[later])
    return sorted(reused)


def _named_ids(reader: Reader) -> Iterator[RunId]:
    """Yield the ids of a group's runs and generation counters."""
    # Every run has a key in the list index: a fixed prefix, its start time, and its id.
    before_id = keyspace.list_key(keyspace.EVERYTHING, started_at=0, run_id="")
    for key, _ in reader.scan(keyspace.LISTS + keyspace.EVERYTHING):
        yield RunId(key[len(before_id) :].decode())
    for key, _ in reader.scan(keyspace.GENERATION_COUNTERS):
        yield RunId(key.removeprefix(keyspace.GENERATION_COUNTERS).decode())


def _drop(txn: Transaction, run_ids: Collection[RunId]) -> None:
    """Remove all that a group has of these ids.

    The children of a dropped run are not cancelled, since those of the later run have the same ids.
    """
    for run_id in run_ids:
        if (run := runs.find(txn, run_id)) is not None:
            # Remove the run from the index by which lists filter on its published variables, and then from the other
            # indexes.
            search.clear(txn, run)
            runs.remove(txn, run)
        keyspace.clear(txn, keyspace.run_prefix(run_id))
        if (tombstone := purged_runs.find(txn, run_id)) is not None:
            purged_runs.release(txn, run_id, tombstone)
        generation_counters.drop(txn, run_id)
    # The entries that say when to delete the runs' histories.
    expiry_keys = [
        keyspace.removable_key(due, generation, run_id)
        for due, generation, run_id in runs.expiring_histories(txn)
        if run_id in run_ids
    ]
    for key in expiry_keys:
        txn.delete(key)
    outdated = [number for number, each in send_queue.messages(txn) if _is_outdated(each, run_ids)]
    for number in outdated:
        send_queue.drop(txn, number)


def _is_outdated(message: send_queue.Message, run_ids: Collection[RunId]) -> bool:
    """Return whether an unsent message starts a child of one of these runs, or stops them or a descendant.

    The later run and its children have the same ids, so such a message would act on them.
    """
    # A `Begin` starts a run. Any other message carries a command for the run ``message.to``.
    if isinstance(message, send_queue.Begin):
        parent = parent_of(message.parent)
        # A schedule also starts runs, and its name may equal a run's id. Only a parent that is a run has a `path`, the
        # name of the step that starts the child.
        return parent is not None and bool(parent.path) and parent.id in run_ids
    # The id of a descendant starts with that of its top-level run, and a slash.
    if message.to not in run_ids and message.to.partition("/")[0] not in run_ids:
        return False
    return isinstance(commands.decode(message.command), commands.Cancel | commands.Terminate)
