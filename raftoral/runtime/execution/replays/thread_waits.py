"""Tells a thread that has blocked, as in a sleep or a query, from one that has only waited for a processor.

A call of workflow code takes 100 ms, but uses 1 ms of CPU time. If it has called `time.sleep`, it has blocked the
node's loop, and `guard` should slow it down. If the machine was only busy, it is innocent. The kernel's count of
voluntary context switches rises only in the first case.
"""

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
