"""Keeps a node from starting on an older copy of its folder, beside a backup that it has written since.

The proof is a log entry that the backup has and the folder lacks. Finding it means reading the backup, so the folder
names the last one that it is known to cover. That name only saves the reading, and may be missing or outdated.
"""

from __future__ import annotations

import asyncio
import shlex
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError, UsageError
from raftoral.runtime.backup.recovery import lacks_entry
from raftoral.runtime.backup.regular import FolderThread
from raftoral.runtime.backup.series import LAST_BACKUP
from raftoral.storage.backup import BackupReader

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.runtime.backup.series import BackupSeries, Place
    from raftoral.storage.backup import GroupHeader
    from raftoral.storage.base import NodeStore

LISTING_S: Final = 5.0
"""How long a start waits for the list of backups. Backups that cannot be read prove nothing, and stop no node."""


async def refuse_older_copy(store: NodeStore, data: str, series: BackupSeries) -> None:
    """Raise `UsageError` if the last backup of this node has log entries that ``store`` lacks."""
    with closing(FolderThread()) as thread:
        try:
            async with asyncio.timeout(LISTING_S):
                backup = await thread.call(series.newest_with_own_id)
            if backup is None or backup.name <= _covered_name(data):
                return
            headers = await thread.call(_group_headers, backup, thread.note_progress)
        except OSError, RaftoralError:
            return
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


def _covered_name(data: str) -> str:
    with suppress(OSError):
        return Path(data, LAST_BACKUP).read_text("utf-8", "replace")
    return ""


def _group_headers(backup: Place, on_progress: Callable[[], None]) -> list[GroupHeader]:
    """Return the last log entry of each group in a backup."""
    headers = []
    with backup.open("rb") as source:
        for header, chunks in BackupReader(source, str(backup)).groups():
            headers.append(header)
            for _ in chunks:
                on_progress()
    return headers


def _is_behind(store: NodeStore, header: GroupHeader) -> bool:
    """Return whether the node votes in a group, and lacks the backup's last entry of it."""
    identity = store.identity()
    if identity is None or header.group not in store.groups():
        return False
    group = store.group(header.group)
    is_voter = identity.node in group.initial_state()[1].voters
    return is_voter and lacks_entry(group, header.index, header.term)
