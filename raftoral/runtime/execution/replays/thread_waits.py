"""Tells a thread that has blocked, as in a sleep or a query, from one that has only waited for a processor."""

from __future__ import annotations

import sys
from itertools import count

if sys.platform == "linux":
    from resource import RUSAGE_THREAD, getrusage

    def thread_waits() -> int:
        """Return how often this thread has blocked."""
        return getrusage(RUSAGE_THREAD).ru_nvcsw

else:
    _calls = count()

    def thread_waits() -> int:
        """Return a number that always rises: only Linux counts for each thread, so any call may have blocked."""
        return next(_calls)
