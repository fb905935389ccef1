"""Finds out whose backups a folder or a bucket's prefix has.

An operator who has lost a cluster needs its newest backup. But the place may also have those of earlier clusters, files
that were named by hand, and files of other programs. The name of a regular backup, ``auto-TIME-NODE.CLUSTER.backup``,
has its cluster and its time. Any other file has to be opened for its header.
"""

from __future__ import annotations

import shlex
import time
from io import BytesIO
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.errors import RaftoralError
from raftoral.runtime.backup.series import FUTURE_S, files_in, time_of
from raftoral.runtime.execution.threads import DaemonPool
from raftoral.storage.backup import FIRST_LINES, BackupReader

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.runtime.backup.series import Place

READERS: Final = 16
"""How many files are read at once."""
HEADER_BYTES_MAX: Final = 4096
NAMED_MAX: Final = 3
"""How many files with the same problem a message names."""


class _Origin(NamedTuple):
    """The cluster of a backup, and when it was taken."""

    cluster: str
    at: float


class Survey:
    """The files that end in ``.backup``. It may be read while `read_headers` hangs in another thread."""

    def __init__(self, folder: Place) -> None:
        """List the folder, and open no file. Raises `OSError`."""
        self.files = files_in(folder, ".backup")
        # A file whose name does not tell its origin counts as unreadable, until `read_headers` has read it.
        self._found: dict[Place, _Origin | str | None] = {
            each: _origin_in_name(each) or "it has not responded" for each in self.files
        }
        """For each file its origin, or why it cannot be read, or None if it is no backup of Raftoral."""

    def read_headers(self, on_progress: Callable[[], None] = lambda: None) -> None:
        """Read the files whose names do not tell their origin, several at once."""

        def read(file: Place) -> None:
            self._found[file] = _origin_in_header(file)
            on_progress()

        pool = DaemonPool(READERS, "raftoral-backups")
        try:
            list(pool.map(read, [each for each in self.files if not time_of(each)]))
        finally:
            pool.shutdown(wait=False)

    def newest(self) -> dict[str, Place]:
        """Return the newest backup of each cluster, from any node. The newest of all comes first."""
        origins = {file: each for file, each in self._found.items() if isinstance(each, _Origin)}

        def taken_at(file: Place) -> float:
            at = origins[file].at
            # A time in the future comes from a wrong clock, so use that of the file.
            return at if 0 < at < time.time() + FUTURE_S else self.files[file].st_mtime

        newest: dict[str, Place] = {}
        for file in sorted(origins, key=taken_at, reverse=True):
            newest.setdefault(origins[file].cluster, file)
        return newest

    def unreadable(self) -> str:
        """Name the files that cannot be read, each with its cause; an empty string if there are none."""
        causes = {file: each for file, each in self._found.items() if isinstance(each, str)}
        return _joined([f"{_quoted(file)} cannot be read ({why})" for file, why in causes.items()])

    def foreign(self) -> str:
        """Name the files that are no backups of Raftoral; an empty string if there are none."""
        files = [file for file, each in self._found.items() if each is None]
        return _joined([f"{_quoted(file)} is no backup of Raftoral" for file in files])


def _origin_in_name(file: Place) -> _Origin | None:
    """Return the origin in the name of a regular backup, or None for any other name."""
    # `time_of` returns the time in the name of a regular backup, and 0 for any other name.
    at = time_of(file)
    if not at:
        return None
    _time_and_node, cluster, _ending = file.name.split(".")
    return _Origin(cluster, at)


def _origin_in_header(file: Place) -> _Origin | str | None:
    """Return the origin in a file's header, or why that cannot be read, or None if the file is no backup."""
    try:
        with file.open("rb") as source:
            start = source.read(HEADER_BYTES_MAX)
        # Every backup starts with one of these lines.
        if not start.startswith(FIRST_LINES):
            return None
        head = BackupReader(BytesIO(start), str(file)).head
    except OSError as error:
        return error.strerror or type(error).__name__
    except RaftoralError:
        return "its header is damaged"
    return _Origin(head.cluster, head.at / 1000)


def _quoted(file: Place) -> str:
    return shlex.quote(str(file))


def _joined(problems: list[str]) -> str:
    more = f"; and {len(problems) - NAMED_MAX:,} more" if len(problems) > NAMED_MAX else ""
    return "; ".join(problems[:NAMED_MAX]) + more
