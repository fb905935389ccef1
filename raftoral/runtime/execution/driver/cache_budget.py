"""Bounds the memory of a node's waiting runs, across its groups.

A run is *weighed* when it waits, and only after its code has used enough time to have built something large.
"""

from __future__ import annotations

import gc
import sys
from collections import OrderedDict, deque
from itertools import islice
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.runtime.execution.driver.driver import CachedRun

CACHE_BYTES_MAX: Final = 128 * 2**20
OBJECTS_MAX: Final = 3_000
SAMPLES: Final = 32
CANDIDATES: Final = 16
_SHARED: Final = (type, ModuleType, CodeType, FrameType)
_OWN_REFERENCES: Final = 3
"""The references to an object that `estimate` itself holds while it counts them."""


def estimate(*roots: object) -> int:
    """Estimate the bytes that ``roots`` keep alive, from samples of large containers."""
    total, seen, queue = 0.0, set[int](), deque((root, 1.0) for root in roots)
    while queue and len(seen) < OBJECTS_MAX:
        item, copies = queue.popleft()
        if id(item) in seen or issubclass(type(item), _SHARED):
            continue
        seen.add(id(item))
        total += sys.getsizeof(item, 0) * copies
        parts = (
            [*(item.__closure__ or ())] if type(item) is FunctionType else gc.get_referents(item)
        )
        if len(parts) > (samples := 4 * SAMPLES if copies == 1 and len(queue) < 8 * SAMPLES else 8):
            count, parts = len(parts), parts[:: len(parts) // min(samples, SAMPLES) | 1]
            copies *= count / len(parts)
        for part in parts:  # What all items share exists only once.
            holders = max(1, sys.getrefcount(part) - _OWN_REFERENCES)
            queue.append((part, max(1.0, copies / holders if holders > SAMPLES else copies)))
    return int(total + sum(sys.getsizeof(item, 0) * copies for item, copies in queue))


class CacheBudget:
    """The weighed runs of a node."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self.bytes_max, self.total = bytes_max, 0
        self._runs: OrderedDict[int, tuple[CachedRun, Callable[[CachedRun], object]]] = (
            OrderedDict()
        )

    def remove(self, cached: CachedRun) -> None:
        """Forget a run whose replay is closed."""
        self._runs.pop(id(cached), None)
        self.total -= cached.size
        cached.size = 0

    def put(self, cached: CachedRun, size: int, evict: Callable[[CachedRun], object]) -> None:
        """Record a run's size. Over the budget, evict others: the cheapest to replay per byte and idle second."""
        self.remove(cached)
        cached.size = size
        self.total += size

        def worth(entry: tuple[CachedRun, object]) -> float:
            return entry[0].cost / entry[0].size / (cached.used_at - entry[0].used_at + 1)

        for _ in range(min(len(self._runs), 4 * CANDIDATES)):
            if self.total <= self.bytes_max:
                break
            candidates = [*islice(self._runs.values(), CANDIDATES)]
            for other, _evict in candidates:
                self._runs.move_to_end(id(other))
            victim, try_evict = min(candidates, key=worth)
            try_evict(victim)
        self._runs[id(cached)] = cached, evict
