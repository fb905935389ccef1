"""Writes regular backups to an S3-compatible bucket.

The base class, `BackupSeries`, names the backups and deletes old ones. For each backup,
`raftoral.runtime.backup.regular` calls `start`, then `write` for each chunk, then `finish`, and in any case `discard`.

In a folder, a backup gets its final name only after it has been read back and checked. An object cannot be renamed, so
here it has that name before its check. Until the check has passed, this process lists it in ``_unchecked``, so that it
does not count as a backup. An object appears whole or not at all, and an upload is invisible until it ends, so two
nodes may back up at once.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING

from raftoral.errors import RaftoralError
from raftoral.runtime.backup.bucket import BucketError
from raftoral.runtime.backup.series import BackupSeries, check

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.runtime.backup.bucket import BucketPath


class BackupBucket(BackupSeries):
    """Uploads the backups of one node, without local space."""

    path: BucketPath

    def __init__(self, path: BucketPath, cluster: str, node: int) -> None:
        super().__init__(cluster, node)
        self.path = path
        self._upload = ExitStack()
        """Holds the upload in progress. Closing it completes the upload, and leaving it with an error aborts that."""

    def start(self) -> None:
        """Start an upload."""
        # `_new_name` returns a name with the present time, this node and its cluster.
        self._new = self.path / self._new_name(".backup")
        self._write = self._upload.enter_context(self._new.create())

    def write(self, part: bytes) -> None:
        """Append to the upload."""
        self._write(part)

    def finish(self, on_progress: Callable[[], None]) -> None:
        """End the upload, and read all of it back to check it. If that fails, `delete_old` deletes the object later."""
        self._unchecked.add(self._new)
        try:
            self._upload.close()
            on_progress()
            check(self._new, on_progress)
        except Exception as error:
            # `delete_old` deletes the files in `_unwanted`.
            self._unwanted.add(self._new)
            # `check` raises this for damaged contents. A failed request raises `BucketError`, which is an `OSError`.
            if isinstance(error, RaftoralError):
                raise BucketError("the store has returned other bytes than were written") from None
            raise
        self._unchecked.remove(self._new)
        # `delete_old` thins out only the backups up to this name, so that an unchecked one never displaces a good one.
        self._checked = self._new.name

    def discard(self) -> None:
        """Abort the upload, unless it has ended."""
        # Leave the upload's block as if it had raised. After `finish` the stack is empty, so this does nothing.
        self._upload.__exit__(InterruptedError, InterruptedError(), None)
