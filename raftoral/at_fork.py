"""Files and sockets that a forked process must not keep.

A fork has all that its parent had open, whether it uses it or not. So a data folder and the ports of a node
would stay taken when its process ends, and whoever is connected to it would not notice the end.
"""

from __future__ import annotations

import os
from contextlib import suppress

from raftoral.system import after_fork

_not_for_forks: dict[int, tuple[int, int]] = {}
"""Which file each number was when it was named. What was closed since then is another one, or none."""


def close_in_forks(file: int) -> None:
    """Close ``file`` in every process that is forked from this one while it is open."""
    _not_for_forks[file] = _identity(file)


def _identity(file: int) -> tuple[int, int]:
    status = os.fstat(file)
    return status.st_dev, status.st_ino


def _close() -> None:
    if not _not_for_forks:
        return
    nothing = os.open(os.devnull, os.O_RDWR)
    for file, identity in _not_for_forks.items():
        with suppress(OSError):
            if _identity(file) == identity:
                # Replaced, since the object that owns the number here will close it once more. And not
                # unlocked: parent and child have one lock.
                os.dup2(nothing, file, inheritable=False)
    os.close(nothing)
    _not_for_forks.clear()


after_fork(_close)
