"""Bounds the memory of a node's waiting runs, across its groups.

A node caches the suspended generators of up to 2,000 runs, so that it need not replay a history for every step. That
limit alone is not enough: if each run keeps a list of 5 MB in a variable while it awaits an approval, they take 10 GB.
So the waiting runs also share a budget of bytes, 128 MB by default. Over the budget, the node *evicts* runs: it drops
their generators, which a replay rebuilds on demand. A wrong estimate costs memory or a replay, and never changes a
result.

To *weigh* a run is to estimate its memory (`object_sizes`), which costs as much as several steps. So a run is weighed
as soon as it waits only if it may be large: its code has used much time, or its workflow version is not known to have
small runs. The node's periodic `CacheBudget.tick` weighs the others once they have been idle for `IDLE_S`.

Invariant: the weights of the runs that can be evicted exceed the budget by at most one run.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from raftoral.runtime.execution.driver.object_sizes import estimate_size
from raftoral.runtime.execution.replays.guard import RUN
from raftoral.runtime.settings import CACHE_MB

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftoral.ids import RunId
    from raftoral.runtime.execution.driver.driver import CachedRun
    from raftoral.runtime.execution.replays.guard import Guard

MB: Final = 2**20
SMALL_BYTES: Final = 64 * 1024
"""Runs below this size fill the default budget no sooner than they reach the limit on their number."""
IDLE_S: Final = 1.0
TICK_SLICE_S: Final = 0.005
"""How long one tick may spend on weighing."""
REWEIGH_FACTOR: Final = 20
"""A busy run is weighed again when its code has used this many times as long as the last estimate took."""
LOW_WATER: Final = 15 / 16
"""Eviction continues down to this share of the budget, so that the runs are not sorted for every eviction."""
EVENT_S: Final = 50e-6
"""The least time that reading and replaying an event takes."""
RECENT_S: Final = 600.0
"""For how long after the budget was exceeded `CacheBudget.largest_use` names a cause."""


class Cache(Protocol):
    """The cached runs of one group."""

    @property
    def cached(self) -> Mapping[RunId, CachedRun]:
        """The runs by id."""

    def evict_if_idle(self, cached: CachedRun) -> bool:
        """Evict a run unless it has work, and return whether it was evicted."""


class MemoryUse(NamedTuple):
    """The cached runs of one workflow version that wait at the source ``line``, and their ``size`` in bytes."""

    workflow: str
    version: int
    line: str
    runs: int
    size: int


# A run that has been weighed, the cache that holds it, and the source line at which it waited then.
class _Weighed(NamedTuple):
    cached: CachedRun
    cache: Cache
    line: str


def replay_seconds(cached: CachedRun) -> float:
    """Return how long it would take to load a run again: the time that its code has used, or a floor per event."""
    return max(cached.cost, EVENT_S * cached.core.run.length)


class CacheBudget:
    """The weighed runs of a node. Call all methods on its loop."""

    def __init__(self, guard: Guard, bytes_max: int = CACHE_MB * MB) -> None:
        """``guard`` runs application code under a time limit, and has the clock."""
        self.bytes_max, self.total = bytes_max, 0
        """The budget, and the sum of the weights of all weighed runs."""
        self.evictions = 0
        """How many runs were evicted to free memory."""
        self.changed: OrderedDict[RunId, Cache] = OrderedDict()
        """The runs whose weight may be outdated, each with its group's cache. The code that executes a group's runs
        adds them, and removes those that end."""
        self.small_versions: set[tuple[str, int]] = set()
        """The versions of which this node has weighed runs, and only small ones."""
        self._large_versions: set[tuple[str, int]] = set()
        self._guard = guard
        self._runs: dict[RunId, _Weighed] = {}
        self._full_at: float | None = None
        """When the budget was last exceeded."""
        self._newest: RunId | None = None
        """The run that was weighed last."""

    def weigh(self, cached: CachedRun, cache: Cache) -> None:
        """Estimate a run's memory if it is waiting, and evict others if that exceeds the budget."""
        replay, run = cached.core.replay, cached.core.run
        # `core` is the run's state machine, and `replay` has its generators and variables.
        if replay is None or not cached.core.is_evictable():
            return
        # The stored size of the history is the base, to which the estimate of the objects is added.
        started, size = self._guard.clock(), run.size
        # `__sizeof__` is application code, and may raise or be aborted. The base alone counts then.
        with suppress(BaseException):
            # `root` is the run's top branch of code, and `cells` are the handles of its checkpoints.
            estimate = partial(estimate_size, replay.root, replay.cells)
            # The guard charges the time to this workflow version. `is_final` grants the full time limit.
            size += self._guard.run((RUN, run.name, run.version), estimate, run, is_final=True)
        # `cost` is the time that the run's code has used. Once it has passed `weigh_at`, the run is weighed as soon as
        # it waits again.
        cached.weigh_at = cached.cost + REWEIGH_FACTOR * (self._guard.clock() - started)
        self.total += size - cached.size
        cached.size, self._newest = size, cached.id
        self._runs[cached.id] = _Weighed(cached, cache, replay.where())
        self.changed.pop(cached.id, None)
        version = run.name, run.version
        # One large run marks its version as large for good. The executor reads `small_versions` to decide whether a run
        # may be weighed later, by `tick`.
        if size > SMALL_BYTES:
            self._large_versions.add(version)
            self.small_versions.discard(version)
        elif version not in self._large_versions:
            self.small_versions.add(version)
        self._shrink()

    def remove(self, cached: CachedRun) -> None:
        """Forget a run that has left the cache."""
        self._runs.pop(cached.id, None)
        if self._newest == cached.id:
            self._newest = None
        self.total -= cached.size
        cached.size = 0

    def tick(self) -> None:
        """Weigh the changed runs that have become idle, for one time slice."""
        now = self._guard.clock()
        # Look at each changed run at most once. One that was used too recently goes to the back, for a later tick.
        for _ in range(len(self.changed)):
            run_id, cache = self.changed.popitem(last=False)
            if (cached := cache.cached.get(run_id)) is None:
                continue
            if now - cached.used_at < IDLE_S:
                self.changed[run_id] = cache
                continue
            self.weigh(cached, cache)
            if self._guard.clock() > now + TICK_SLICE_S:
                break
        self._shrink()  # Runs that had work may be waiting again.

    def _shrink(self) -> None:
        """If the budget is exceeded, evict the runs that are least worth keeping, but not the one weighed last."""
        if self.total <= self.bytes_max:
            return
        now = self._full_at = self._guard.clock()
        newest = self._runs.get(self._newest) if self._newest else None
        # The newest run stays. If it alone exceeds the budget, evicting all the others would not help, so its size is
        # left out of the total.
        excess = newest.cached.size if newest and newest.cached.size > self.bytes_max else 0

        def worth(each: _Weighed) -> float:
            """Return the value of keeping a run: high if it is slow to replay, small, and recently used."""
            # Seconds of replay saved per byte, divided by the idle time. The 1 keeps that divisor above zero.
            return replay_seconds(each.cached) / each.cached.size / (now - each.cached.used_at + 1)

        for each in sorted(self._runs.values(), key=worth):
            if self.total - excess <= LOW_WATER * self.bytes_max:
                break
            if each is not newest:
                self.evictions += each.cache.evict_if_idle(each.cached)

    def largest_use(self) -> MemoryUse | None:
        """Return what takes most of the budget; None unless that was exceeded recently and is still half full."""
        if self._full_at is None or self._guard.clock() - self._full_at > RECENT_S:
            return None
        if 2 * self.total <= self.bytes_max:
            return None
        sizes, counts = Counter[tuple[str, int, str]](), Counter[tuple[str, int, str]]()
        for cached, _, line in self._runs.values():
            place = cached.core.run.name, int(cached.core.run.version), line
            sizes[place] += cached.size
            counts[place] += 1
        [(place, size)] = sizes.most_common(1)
        return MemoryUse(*place, counts[place], size)
