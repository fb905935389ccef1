"""Create the data folder of a new single-node cluster from the states of another cluster's groups.

The folder is built under a temporary name and renamed once it is complete and synced, so a partial folder is
never mistaken for a node's data.

Group 0 (`MANAGEMENT`) is the Raft group with the cluster's metadata; the other groups hold the workflow runs. A run
whose latest steps may be lost is marked as *restored*, so that it waits for a user before it executes an
``at_most_once`` step.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from hashlib import sha256
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from raftoral.errors import StorageFailed, UsageError
from raftoral.ids import MANAGEMENT, GroupId, Millis
from raftoral.machines import management, restored_runs
from raftoral.machines.rebootstrap import reset_topology
from raftoral.raft.messages import ConfState, SnapshotMeta
from raftoral.storage.base import Identity
from raftoral.storage.rocks import RocksNodeStore
from raftoral.system import sync_folder

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from raftoral.storage.backup import GroupHeader
    from raftoral.storage.base import NodeStore


def make_folder(
    folder: Path,
    groups: Iterable[tuple[GroupHeader, Iterable[bytes]]],
    name: str,
    complete: Collection[GroupId] = (),
) -> Identity:
    """Create the data folder of a new cluster's first node, and return the node's identity.

    ``groups`` yields each group's state as chunks, in the format of `raftoral.storage.snapshots`. An empty
    ``name`` selects the default node name. Live runs are marked as restored (see
    `raftoral.machines.restored_runs`), except in the ``complete`` groups, which have lost nothing.

    Raises `UsageError` if ``folder`` is not empty, `StorageFailed` on a disk error, and whatever ``groups``
    raises. In those cases no folder is created.
    """
    check_free(folder)
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        draft = Path(tempfile.mkdtemp(dir=folder.parent, prefix=f".{folder.name}."))
    except OSError as error:
        raise StorageFailed(f"cannot write to {folder.parent}: {error.strerror}") from None
    try:
        identity = _write_store(draft, groups, name, complete)
        draft.rename(folder)  # This can replace an empty folder, but nothing else.
        sync_folder(folder.parent)
    except OSError as error:
        raise StorageFailed(f"cannot write {folder}: {error.strerror}") from None
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return identity


def check_free(folder: Path) -> None:
    """Raise `UsageError` unless ``folder`` is missing or an empty folder."""
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise UsageError(f"{folder} already exists and is not an empty folder; choose a new folder")


def _write_store(
    draft: Path,
    groups: Iterable[tuple[GroupHeader, Iterable[bytes]]],
    name: str,
    complete: Collection[GroupId],
) -> Identity:
    """Import the groups into a new store in ``draft``, with the new node as their only voter."""
    store = RocksNodeStore(draft)
    try:
        for place, chunks in groups:
            _import_group(store, place, chunks)
        if MANAGEMENT not in store.groups():
            raise UsageError(
                "group 0 is missing, which holds the workflow definitions and the list of groups"
            )
        _mark_restored(store, complete)
        _record_source(store)
        cluster = os.urandom(8).hex()
        group_zero = store.group(MANAGEMENT)
        node = reset_topology(group_zero.machine, group_zero.applied, cluster, name)
        group_zero.stage()
        for group in store.groups():
            store.group(group).set_conf(ConfState(voters=(node,)))
        node_name = name or f"node-{node}"
        identity = Identity(cluster, node, node_name)
        store.set_identity(identity)
    finally:
        store.close()
    return identity


def _mark_restored(store: NodeStore, complete: Collection[GroupId]) -> None:
    """Mark the runs that the lost cluster may have continued or started."""
    groups = [group for group in store.groups() if group != MANAGEMENT]
    if all(group in complete for group in groups):
        return
    now = Millis(time.time_ns() // 1_000_000)
    for group in groups:
        group_store = store.group(group)
        live = () if group in complete else restored_runs.mark_runs(group_store.machine)
        # Even a complete group may have asked an incomplete one to start a run, and will now ask again.
        for _ in chain(live, restored_runs.mark_starts(group_store.machine, now)):
            group_store.stage()
            store.flush(sync=False)


def _record_source(store: NodeStore) -> None:
    """Record in each execution group which cluster its state comes from."""
    formed = management.cluster(store.group(MANAGEMENT).machine)
    for group in store.groups():
        if formed is not None and group != MANAGEMENT:
            restored_runs.add_source(store.group(group).machine, formed[0])
            store.group(group).stage()


def _import_group(store: NodeStore, place: GroupHeader, chunks: Iterable[bytes]) -> None:
    """Import the state of one group as a snapshot, at the index and term that ``place`` gives."""
    meta = SnapshotMeta(place.index, place.term, ConfState())
    importer = store.group(place.group).importer(meta)
    digest = sha256()
    for chunk in chunks:
        importer.add(chunk)
        digest.update(chunk)
    importer.finish(digest.digest())
