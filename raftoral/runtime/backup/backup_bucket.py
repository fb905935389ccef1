"""Regular backups below a bucket's prefix.

An object appears whole or not at all, and cannot be renamed, so a backup has its final name before its check. An upload
is invisible until it ends, so two nodes may back up at once.
"""

from __future__ import annotations

from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from raftoral.errors import RaftoralError
from raftoral.runtime.backup.bucket import BucketError
from raftoral.runtime.backup.series import BackupSeries, check

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.runtime.backup.bucket import BucketPath
    from raftoral.runtime.backup.series import Place


class BackupBucket(BackupSeries):
    """Uploads the backups of one node, without local space."""

    path: BucketPath

    def __init__(self, path: BucketPath, cluster: str, node: int) -> None:
        super().__init__(cluster, node)
        self.path = path
        self._upload = ExitStack()
        self._unchecked: BucketPath | None = None
        """The newest object, from the start of its upload until it is checked or deleted."""
        self._has_outdated = False

    def start(self) -> None:
        """Start an upload, after deleting one that has failed its check."""
        self._delete_unchecked()
        self._unchecked = self.path / self._new_name(".backup")
        self._write = self._upload.enter_context(self._unchecked.create())

    def write(self, part: bytes) -> None:
        """Append to the upload."""
        self._write(part)

    def finish(self, on_progress: Callable[[], None]) -> None:
        """End the upload, read all of it back, and only then delete older ones."""
        assert self._unchecked is not None
        self._upload.close()
        on_progress()
        try:
            check(self._unchecked, on_progress)
        except RaftoralError:
            raise BucketError("the store has returned other bytes than were written") from None
        self._unchecked, self._has_outdated = None, True
        self.retry_deletions(on_progress)

    def discard(self) -> None:
        """Abort the upload or delete its object, unless it is finished."""
        self._upload.__exit__(InterruptedError, InterruptedError(), None)
        with suppress(BucketError):
            self._delete_unchecked()

    def retry_deletions(self, on_progress: Callable[[], None]) -> None:
        """Repeat the deletions that have failed, so that `doctor` warns for as long as the store refuses them."""
        self._delete_unchecked()
        if self._has_outdated:
            self._delete_outdated(on_progress)
            self._has_outdated = False

    def _delete_unchecked(self) -> None:
        if self._unchecked is not None and self._unchecked.exists():
            self._unchecked.unlink()
        self._unchecked = None

    def _sizes(self) -> dict[Place, int]:
        return {each: size for each, size in super()._sizes().items() if each != self._unchecked}
