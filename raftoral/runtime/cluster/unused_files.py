"""Deletes the files of large values that this node no longer stores; see `raftoral.storage.large.disk`.

A large value is stored in a file of its own beside the database, and a purge removes only the keys that refer to it.

So the file has to be deleted separately, by a *sweep*. One purge may free gigabytes, and unlinking them on the node's
loop would outlast an election timeout. So a thread does it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftoral.errors import StorageFailed
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.storage.large.disk import FileDisk

log = OwnLogger("raftoral.node")

SWEEP_EVERY_S: Final = 1.0


class Sweeper:
    """Starts one sweep at a time. ``sync`` makes the store's writes durable."""

    def __init__(self, disk: FileDisk, sync: Callable[[], None]) -> None:
        self._disk = disk
        self._sync = sync
        self._synced_at_last_tick = disk.synced
        """``disk.synced`` counts the changes that are durable. If it stays the same between two ticks, the node is
        idle."""
        self._sweep: asyncio.Future[None] | None = None
        self._has_warned = False

    def tick(self) -> None:
        """Start a sweep if a file is unused. Call this on the node's loop."""
        disk = self._disk
        if not disk.has_unused_files:
            return
        # A file may go only once the removal of its keys is synced, or a crash would bring back keys without a file. A
        # busy node syncs anyway, but an idle one never would.
        if disk.has_unsynced_changes and disk.synced == self._synced_at_last_tick:
            self._sync()
        self._synced_at_last_tick = disk.synced
        if self._sweep is None or self._sweep.done():
            # The executor raises `RuntimeError` once Python is exiting, while the node may still be stopping. The
            # node's next start then deletes the files.
            with suppress(RuntimeError):
                self._sweep = asyncio.get_running_loop().run_in_executor(None, self._sweep_or_warn)

    def _sweep_or_warn(self) -> None:
        """Delete the unused files. Of several failures in a row, log only the first."""
        try:
            self._disk.sweep()
        except StorageFailed as error:
            if not self._has_warned:
                log.warning(
                    "deleted values keep their disk space until this is repaired: %s", error
                )
            self._has_warned = True
        else:
            self._has_warned = False
