"""Times the garbage collections of this process, so that the code which they interrupt is not taken for slow.

A node times each call into workflow code, and delays the runs of a workflow that is slow (the module `guard`). A
collection of 200 ms may start during any such call. So the node subtracts `seconds_since` the start of the call.

The obvious way is a small Python function in `gc.callbacks`. But Python may run a signal handler inside that function,
and the collector discards what its callbacks raise. So the application's Ctrl-C could get lost. The callback therefore
consists only of C functions, in which no handler runs.

The collector calls ``callback(phase, info)``, which here is ``getattr(_Phases(), phase, info)``. That reads the
property `start` or `stop`, whose getter advances an endless iterator, which appends ``(phase, time.monotonic())`` to
`_recent`.
"""

from __future__ import annotations

import gc
import time
from collections import deque
from functools import partial
from itertools import pairwise, repeat
from typing import Final

_recent: Final[deque[tuple[str, float]]] = deque(maxlen=64)
"""The latest phases of collections, each with its monotonic time."""


def _recording(phase: str) -> property:
    """Return a property that appends to `_recent` whenever it is read."""
    # `iter(function, None)` calls the function for each item, without end. Below, the getter is `next(iterator,
    # instance)`: the instance only serves as an unused default.
    records = zip(repeat(phase), iter(time.monotonic, None))
    return property(partial(next, map(_recent.append, records)))


class _Phases:
    start = _recording("start")
    stop = _recording("stop")


_callback: Final = partial(getattr, _Phases())


def watch() -> None:
    """Start timing the collections, unless that has been done."""
    if _callback not in gc.callbacks:
        gc.callbacks.append(_callback)


def seconds_since(since: float) -> float:
    """Return the duration of the collections that have started after a monotonic time."""
    return sum(
        end - start
        for (phase, start), (_, end) in pairwise([*_recent])
        if phase == "start" and start >= since
    )
