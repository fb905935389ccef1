"""Keeps a node from starting on an older copy of its folder, beside a backup or an outbox that shows later work.

A single node's machine is reset to Monday's snapshot on Wednesday. The folder is intact, so the node would continue
Monday's runs, and repeat Tuesday's payments. It has no peer that could notice. But two things outside the folder may
show it:

- A backup that this node wrote on Tuesday has a log entry that the folder lacks (`refuse_older_copy`).
- The application's *outbox*, its table of starts and signals, has a *receipt* in each delivered row, with the time of a
  log entry. The folder's logs end before that time (`refuse_by_receipts`).

Reading a whole backup at each start would be slow. So after each backup, the node writes its name into a file in the
data folder. A folder with that name is at least as new as that backup, which then need not be read. The name only saves
that reading, and may be missing or outdated.
"""

from __future__ import annotations

import asyncio
import shlex
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError, UsageError
from raftoral.formats import MIGRATED
from raftoral.groups.group import split_timestamp
from raftoral.ids import MANAGEMENT, Index
from raftoral.machines import group_time
from raftoral.raft.messages import EntryKind
from raftoral.runtime.backup.recovery import lacks_entry
from raftoral.runtime.backup.regular import FolderThread
from raftoral.runtime.backup.series import LAST_BACKUP
from raftoral.runtime.transactions.lost_rows import split_receiver
from raftoral.storage.backup import BackupReader
from raftoral.values import instant_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftoral.runtime.backup.series import BackupSeries, Place
    from raftoral.storage.backup import GroupHeader
    from raftoral.storage.base import NodeStore
    from raftoral.storage.group import GroupStore

LISTING_S: Final = 5.0
"""How long a start waits for the list of backups. Backups that cannot be read prove nothing, and stop no node."""

_READ_BYTES_MAX: Final = 2**24


async def refuse_older_copy(store: NodeStore, data: str, series: BackupSeries) -> None:
    """Raise `UsageError` if the last backup of this node has log entries that ``store`` lacks.

    ``data`` is the path of the store's folder, and ``series`` lists the backups.
    """
    # A network mount or a bucket may hang, so it is used only from this thread, whose calls time out.
    with closing(FolderThread()) as thread:
        try:
            async with asyncio.timeout(LISTING_S):
                # The newest backup whose name has this node's id and cluster.
                backup = await thread.call(series.newest_with_own_id)
            # Names such as `auto-20260301-140500-...` sort by age. A backup that the folder is known to cover need not
            # be read.
            if backup is None or backup.name <= _covered_name(data):
                return
            headers = await thread.call(_group_headers, backup, thread.note_progress)
        except OSError, RaftoralError:  # That includes the timeout.
            return  # A backup that cannot be read proves nothing.
    if any(_is_behind(store, each) for each in headers):
        folder, file = shlex.quote(data), shlex.quote(str(backup))
        raise UsageError(
            f"{data} is an older copy of this node's data: the node has since written the backup {backup}, which has "
            "later work. Starting here would repeat that work. If other nodes have the latest data, move the "
            "folder's contents elsewhere, and start with --join. Otherwise move them elsewhere and run "
            f"`raftoral restore {file} --data {folder}`, or keep them and run `raftoral recover --data {folder} "
            "--force-new-cluster`. If a clone of this machine wrote that backup, stop it, and move its backups "
            "elsewhere"
        )


def refuse_by_receipts(store: NodeStore, data: str, receipts: Sequence[tuple[str, int]]) -> None:
    """Raise `UsageError` if the only voter of a cluster lacks the log entry that an outbox has a receipt of.

    Each receipt is (receiver, time), and a receiver is ``CLUSTER/GROUP``. The time is that of an applied log entry
    (`raftoral.runtime.transactions.receipts`). It is compared with the times in the logs, so no clock can mislead this.
    """
    identity = store.identity()
    if identity is None or not receipts:
        return
    # `conf` has the members of the Raft group that stores the cluster's metadata.
    _hard_state, conf = store.group(MANAGEMENT).initial_state()
    if len(conf.voters) != 1:
        return  # Other nodes have this node's later entries, and send them.
    # Only this cluster's receipts count. A migration from release 0.1.0 has added a suffix to its id.
    cluster = identity.cluster.removesuffix(MIGRATED)
    own = [
        at
        for receiver, at in receipts
        if split_receiver(receiver)[0].removesuffix(MIGRATED) == cluster
    ]
    # ``own`` has the times of this cluster's receipts. Each is the time of some log entry, so an up-to-date folder has
    # an entry that is at least as late.
    if own and max(own) > max(_last_time(store.group(each)) for each in store.groups()):
        at = instant_of(max(own)).isoformat(timespec="seconds")
        raise UsageError(
            f"{data} is an older copy of this node's data: the application's outbox has a row that the node "
            f"received at {at}, and the folder ends before that. Starting here would repeat the work since then. Put "
            "the newest copy of the folder in its place. If there is none, run `raftoral recover --data "
            f"{shlex.quote(data)} --force-new-cluster`, which treats the folder as a backup"
        )


def _last_time(group: GroupStore) -> int:
    """Return the latest timestamp among a group's entries, applied or not."""
    # Start with the time of the last applied entry, and then read the entries after it.
    latest, index = group_time.log_time(group.machine), max(group.first_index(), group.applied + 1)
    while index <= group.last_index():
        entries = group.entries(Index(index), Index(group.last_index() + 1), _READ_BYTES_MAX)
        # Only the entries with a command have a timestamp. Changes of membership and empty entries do not.
        commands = (each.data for each in entries if each.kind == EntryKind.NORMAL and each.data)
        stamps = (stamp for stamp, _command in map(split_timestamp, commands))
        latest = max([latest, *stamps])
        index += len(entries)
    return latest


def _covered_name(data: str) -> str:
    """Return the name of the last backup that the folder is known to be as new as, or "" if it names none."""
    with suppress(OSError):
        return Path(data, LAST_BACKUP).read_text("utf-8", "replace")
    return ""


def _group_headers(backup: Place, on_progress: Callable[[], None]) -> list[GroupHeader]:
    """Return a header for each Raft group in a backup: its id, and the index and term of its last entry there."""
    headers = []
    with backup.open("rb") as source:
        for header, chunks in BackupReader(source, str(backup)).groups():
            headers.append(header)
            # The file is a stream, so a group's data must be read to get to the next header.
            for _ in chunks:
                on_progress()
    return headers


def _is_behind(store: NodeStore, header: GroupHeader) -> bool:
    """Return whether the node votes in a group, and lacks the backup's last entry of it."""
    identity = store.identity()
    if identity is None or header.group not in store.groups():
        return False
    group = store.group(header.group)
    _hard_state, conf = group.initial_state()
    is_voter = identity.node in conf.voters
    # A log lacks the entry if it ends before that index, or has another term there.
    return is_voter and lacks_entry(group, header.index, header.term)
