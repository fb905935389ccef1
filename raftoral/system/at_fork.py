"""Closes a node's files and sockets in forked child processes.

A child inherits all of its parent's descriptors. It would keep the node's data folder locked and its ports bound
after the node exits, and connected peers would not notice the exit.
"""

from __future__ import annotations

import os
from contextlib import suppress

from raftoral.system.platforms import after_fork

_registered: dict[int, tuple[int, int]] = {}
"""The device and inode of each registered descriptor, to detect one that was closed or reused since."""


def close_in_forks(file: int) -> None:
    """Close the descriptor ``file`` in every process that is forked from this one while it is open."""
    _registered[file] = _device_and_inode(file)


def _device_and_inode(file: int) -> tuple[int, int]:
    status = os.fstat(file)
    return status.st_dev, status.st_ino


def _close() -> None:
    """In a forked child, detach the registered descriptors from their files and sockets."""
    if not _registered:
        return
    devnull = os.open(os.devnull, os.O_RDWR)
    for file, identity in _registered.items():
        # The descriptor may have been closed since it was registered.
        with suppress(OSError):
            if _device_and_inode(file) == identity:
                # Redirect instead of closing, because the object that owns the descriptor will close it again. Do
                # not unlock it: parent and child share the lock.
                os.dup2(devnull, file, inheritable=False)
    os.close(devnull)
    _registered.clear()


after_fork(_close)
