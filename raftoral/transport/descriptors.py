"""How many file descriptors this process may have, and the part of them that connections may take.

Each of the two listeners of a node gets a quarter. So however many connections there are, half is left for
the database, which stops the node if it cannot open a file, and for the application.
"""

from __future__ import annotations

from typing import Final

from raftoral.system import allow_open_files, open_files_max

ENOUGH: Final = 65_536
"""More are not asked for: some programs that a process starts go through all that it may have."""
CONNECTIONS_MAX: Final = 1_000
ACCEPTED_AT_ONCE: Final = 32
"""What a listener takes in one turn of the loop: it is refused only some turns later."""


def raise_limit() -> None:
    """Raise the soft limit of this process, as far as the hard one allows it."""
    allow_open_files(ENOUGH)


def connections_max() -> int:
    """Return how many connections one listener may have, at most 1,000."""
    files = open_files_max()
    return CONNECTIONS_MAX if files is None else min(CONNECTIONS_MAX, files // 4)
