"""The process's file descriptor limit, and the share of it that connections may use.

Each of a node's two listeners (for peers and for the API) may use a quarter. So half is always left for the
application and the database. The node stops if its database cannot open a file.
"""

from __future__ import annotations

from typing import Final

from raftoral.system.platforms import open_files_max, raise_open_file_limit

OPEN_FILES_WANTED: Final = 65_536
"""The highest limit to request. Some child programs iterate over every possible descriptor."""
CONNECTIONS_MAX: Final = 1_000
ACCEPT_BATCH_MAX: Final = 32


def raise_limit() -> None:
    """Raise the process's soft limit on open files, as far as the hard limit allows."""
    raise_open_file_limit(OPEN_FILES_WANTED)


def connections_max() -> int:
    """Return how many connections one listener may have, at most 1,000."""
    files = open_files_max()
    return CONNECTIONS_MAX if files is None else min(CONNECTIONS_MAX, files // 4)


def accept_batch() -> int:
    """Return how many connections one listener may accept per loop iteration.

    An excess connection is closed about four iterations after it was accepted, so that many batches are open at
    once. They must stay a small part of the listener's share. Newer Pythons accept one more than this.
    """
    return max(1, min(ACCEPT_BATCH_MAX, connections_max() // 16 - 1))
