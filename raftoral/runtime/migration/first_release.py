"""Migrates a data folder from the legacy layout (of release 0.1.0) when its node starts.

Release 0.1.0 stored its state in a layout that the present code cannot use. So each node converts its own folder,
independently of its peers. It converts its applied state, and keeps its term, its vote and the log entries after that
state, so Raft's guarantees still hold (`raftoral.machines.legacy`).

The new data is written to a *draft* beside the old store. `raftoral.storage.legacy` then *commits* the draft by an
atomic step, and *finishes* by moving it into place. After a crash, the next start begins again or only finishes.
"""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Final

from raftoral.errors import CorruptionError, StorageFailed
from raftoral.formats import MIGRATED, MIGRATED_TO
from raftoral.groups.group import split_timestamp
from raftoral.ids import MANAGEMENT, Index
from raftoral.machines import keyspace
from raftoral.machines.commands import Legacy
from raftoral.machines.legacy import state
from raftoral.machines.runs import listing
from raftoral.raft.messages import EntryKind
from raftoral.storage import legacy
from raftoral.storage.opening import FolderStore
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.raft.messages import Entry
    from raftoral.storage.base import NodeStore
    from raftoral.storage.folder import Claim
    from raftoral.storage.group import GroupStore

log = OwnLogger("raftoral.migration")

# The converted state is written to the draft whenever this many keys, or this many bytes, have been collected.
BATCH_KEYS: Final = 2_000
BATCH_BYTES: Final = 1024 * 1024
LOG_EVERY_S: Final = 5.0


def migrate(path: str, claim: Claim, report: Callable[[str], None] = lambda _: None) -> None:
    """Migrate the folder, or finish an interrupted migration. ``claim``, the folder's lock, stays held.

    ``report`` is called after each batch, and aborts the migration if it raises. Raises `StorageFailed` or
    `CorruptionError`; no data is lost, and the next start tries again.
    """
    folder = Path(path)
    try:
        # If an earlier start has committed its draft, only the last step is left.
        if not legacy.is_committed(folder):
            log.warning("%s was written by release 0.1.0; migrating it", path)
            try:
                _build_draft(folder, claim, report)
                legacy.commit(folder)
            except BaseException:
                with suppress(OSError):
                    legacy.discard_draft(folder)
                raise
        # `kept` is where the old store is now.
        kept = legacy.finish(folder)
    except (OSError, StorageFailed) as error:
        raise StorageFailed(
            f"cannot migrate {path}: {error}. No data is lost. The migration needs disk space for a "
            "second copy of the folder; free some and start the node again"
        ) from error
    except CorruptionError as error:
        raise CorruptionError(f"cannot migrate {path}, which is unchanged: {error}") from error
    log.warning(
        "%s has been migrated. The original is in %s; delete it once you are sure that you will not downgrade",
        path,
        kept,
    )


def _build_draft(folder: Path, claim: Claim, report: Callable[[str], None]) -> None:
    """Write the converted data to a new store, the draft, which replaces the old store once it is complete."""
    with (
        closing(legacy.LegacyStore(folder, claim.copy())) as old,
        closing(FolderStore(legacy.new_draft(folder), engine=old.engine)) as new,
    ):
        groups = old.groups()
        # Count the runs for the progress report. Group 0 (`MANAGEMENT`) has the cluster's metadata, and no runs.
        counts = (listing.counts(old.group(g).machine) for g in groups if g != MANAGEMENT)
        progress = _Progress(sum(sum(each.runs.values()) for each in counts), report)
        for group in groups:
            _copy_group(old.group(group), new, progress)
        progress.log()
        # The node was removed from its cluster, and must stay so.
        if old.is_retired:
            new.retire()
        identity = old.identity()
        assert identity is not None, "its identity showed that the store is old"
        # The suffix `MIGRATED` changes the cluster's id, so that old and new nodes refuse each other's connections:
        # neither could apply the other's entries. `MIGRATED_TO` is the number of the format that was written here.
        new.set_identity(replace(identity, cluster=identity.cluster + MIGRATED, format=MIGRATED_TO))


class _Progress:
    """Counts the migrated runs and reports progress."""

    def __init__(self, total: int, report: Callable[[str], None]) -> None:
        self.runs = 0
        self._total = total
        self._report = report
        self._logged_at = monotonic()

    def batch_written(self) -> None:
        self._report("it is migrating its data folder")
        if monotonic() - self._logged_at >= LOG_EVERY_S:
            self.log()

    def log(self) -> None:
        self._logged_at = monotonic()
        log.info("migrated %d of %d runs", self.runs, self._total)


def _copy_group(old: GroupStore, node: NodeStore, progress: _Progress) -> None:
    """Copy one Raft group into the store ``node``: its converted state, term and vote, and remaining log."""
    new = node.group(old.group)

    def flush() -> None:
        # Write what has been put so far to the draft, without waiting for the disk.
        new.stage()
        node.flush(sync=False)
        progress.batch_written()

    if old.applied:  # Otherwise this member is still waiting for its first snapshot.
        # Start the new log where the old applied state ends. A store's `machine` is that state, as keys and values.
        new.bootstrap(old.snapshot().meta)
        # Group 0 has the cluster's metadata, and every other group has runs. Each converter yields the new keys and
        # values.
        convert = state.convert_management if old.group == MANAGEMENT else state.convert_execution
        size = 0
        for key, value in convert(old.machine):
            new.machine.put(key, value)
            # Each converted run has one such key.
            progress.runs += key.startswith(keyspace.MIGRATED)
            size += len(value)
            if size >= BATCH_BYTES or len(new.machine.writes) >= BATCH_KEYS:
                flush()
                size = 0
    # Raft's hard state has the term and the vote.
    hard_state, _ = old.initial_state()
    new.set_hard_state(hard_state)
    # Copy the log entries that follow the applied state.
    end = Index(old.last_index() + 1)
    while (first := Index(new.last_index() + 1)) < end:
        new.append([*map(_wrap_as_legacy, old.entries(first, end, BATCH_BYTES))])
        flush()
    flush()


def _wrap_as_legacy(entry: Entry) -> Entry:
    """Wrap an entry's command in `Legacy`, which marks it as being in the old format. Its timestamp is kept."""
    # Changes of membership and the empty entries of new leaders have no command.
    if entry.kind is EntryKind.CONF or not entry.data:
        return entry
    _, command = split_timestamp(entry.data)
    # An entry's data is its timestamp and then its command, so these are the timestamp's bytes.
    stamp = entry.data[: len(entry.data) - len(command)]
    return entry._replace(data=stamp + Legacy(command).encode())
