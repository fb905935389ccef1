"""Stops glibc from returning the memory of each large value to the system, only to fault it in again.

A node that handles values of a megabyte allocates and frees such buffers for each one. Every page that glibc has
returned in between costs a page fault. A node calls `keep_freed_memory` when the first large value arrives.
"""

from __future__ import annotations

from functools import cache
from typing import Final

_BLOCK_BYTES: Final = 8 * 1024 * 1024


@cache
def keep_freed_memory() -> None:
    """Let each heap keep 16 MB of freed memory for reuse, by allocating and freeing one block of 8 MB.

    When glibc frees a mapped block, it raises its mmap threshold to that size, and its trim threshold to twice that. It
    never lowers them. The node's periodic trim still returns the memory.

    Calling `mallopt` instead would override thresholds that the application has set. This way leaves them alone, since
    glibc no longer adjusts them once one was set. The block's pages are never touched, so this costs other C libraries
    nothing.

    Source: mallopt(3), ``M_MMAP_THRESHOLD``.
    """
    bytes(_BLOCK_BYTES)
