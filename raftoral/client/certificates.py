"""A client's TLS context, which is rebuilt if a connection fails and its files have changed.

A client may run for longer than its certificate is valid. Once the files have been renewed, its next failed connection
calls `ClientTls.reload`, so the process needs no restart.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftoral.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Callable
    from ssl import SSLContext


class ClientTls:
    """Holds the current ``context``. Any thread may use it."""

    def __init__(self, load: Callable[[], SSLContext], *files: str) -> None:
        """``load`` builds a context from the ``files``, of which some may be missing, or raises `UsageError`."""
        self.files = files
        self._load = load
        self._contents = self._read()
        self.context = load()

    def reload(self) -> None:
        """Rebuild the context if the files have changed. Keep it while one is gone or unusable, as during a renewal."""
        contents = self._read()
        has_lost_file = bool(self._contents.keys() - contents.keys())
        if contents != self._contents and not has_lost_file:
            # The new certificate may be written before its key. The next failed connection tries again.
            with suppress(UsageError):
                self.context, self._contents = self._load(), contents

    def _read(self) -> dict[str, bytes]:
        """Return the contents of each file that can be read, by its path."""
        contents = {}
        for file in self.files:
            with suppress(OSError):
                contents[file] = Path(file).read_bytes()
        return contents
