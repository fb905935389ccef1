"""The process's file descriptor limit, and the share of it that connections may use.

Every connection takes a descriptor, and a node stops if its database cannot open a file. A flood of connections must
not cause that. So each of a node's two listeners (for peers and for the API) may use a quarter of the limit, which
leaves half for the application and the database.
"""

from __future__ import annotations

from typing import Final

from raftoral.system.platforms import open_files_max, raise_open_file_limit

OPEN_FILES_WANTED: Final = 65_536
"""The highest limit to request. Child processes inherit it, and some are slow to close every possible descriptor."""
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
    """Return how many connections one listener may accept per iteration of the event loop.

    A connection above `connections_max` is accepted first, and closed about four iterations later. So about four
    batches are open beyond the limit. With a batch of a sixteenth, they add only a quarter to the listener's share.
    """
    # Subtract 1, because newer versions of asyncio accept one more than they are asked to.
    return max(1, min(ACCEPT_BATCH_MAX, connections_max() // 16 - 1))
