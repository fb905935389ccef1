"""Cache the parser tables in the user's cache folder, so that later commands start faster.

The cache is best-effort: read and write errors are ignored.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Final

FILES_KEPT: Final = 4


class FolderCache:
    """A cache that stores each entry as a file in one folder."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def read(self, name: str) -> bytes | None:
        """Return the contents of an entry, or None if it cannot be read."""
        try:
            return (self._path / name).read_bytes()
        except OSError:
            return None

    def write(self, name: str, data: bytes) -> None:
        """Write an entry atomically."""
        try:
            self._path.mkdir(parents=True, exist_ok=True, mode=0o700)
            handle, temporary = tempfile.mkstemp(dir=self._path, prefix=".new-")
        except OSError:
            return
        try:
            with os.fdopen(handle, "wb") as file:
                file.write(data)
            Path(temporary).replace(self._path / name)
            self._prune(name.split("-")[0])
        except OSError:
            Path(temporary).unlink(missing_ok=True)

    def _prune(self, kind: str) -> None:
        """Delete all but the `FILES_KEPT` newest files of a kind. Older files belong to earlier grammars."""
        files = sorted(self._path.glob(f"{kind}-*"), key=lambda path: path.stat().st_mtime)
        for path in files[:-FILES_KEPT]:
            path.unlink(missing_ok=True)


def keep_tables() -> None:
    """Cache the parser tables in ``$XDG_CACHE_HOME/raftoral``, or else in ``~/.cache/raftoral``."""
    from raftoral.lang.grammar import keep_tables

    base = os.environ.get("XDG_CACHE_HOME")
    try:
        folder = Path(base) if base else Path.home() / ".cache"
    except RuntimeError:  # the user has no home directory
        return
    keep_tables(FolderCache(folder / "raftoral"))
