"""Estimates the memory that a replay keeps alive, by visiting a bounded sample of its objects.

A node keeps the suspended generators of waiting runs in a cache, and must know roughly how large each run is
(`cache_budget`). Suppose that a run has a list of 100,000 dicts in a local variable. Visiting every object would block
the node's loop, and `tracemalloc` would slow down the whole application. So about 32 of the dicts are visited, and each
is counted some 3,000 times. That factor is called ``copies``.

Two corrections keep a sample from misleading. Items far above the average size are sampled separately. And an object
that many items share is not counted once for each of them.

Classes, modules, their globals and compiled `.rwf` code are shared by all runs, and do not count.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from itertools import repeat
from types import BuiltinFunctionType, CodeType, FrameType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Final

from raftoral.replay.effects import Activity, Workflow
from raftoral.replay.rules import Rules

if TYPE_CHECKING:
    from collections.abc import Iterator

VISITS_MAX: Final = 3_000
"""After about this many objects, the search follows no further references, and only adds up what it has queued."""
SAMPLES: Final = 32
NESTED_SAMPLES: Final = 8
"""How many items represent a large container; fewer if it is itself a sample, or the visits are running out."""
MEASURED_MAX: Final = 20_000
"""The largest container that is searched for outliers, which a sample would miss or multiply."""
OUTLIER_FACTOR: Final = 16
"""An item is an outlier if it is this many times as large as its container's average item."""

_SHARED: Final = (
    type,
    ModuleType,
    CodeType,
    FrameType,
    BuiltinFunctionType,
    Rules,
    Workflow,
    Activity,
)
"""The classes of objects that do not belong to one run. The search neither counts nor enters them."""
_OWN_REFERENCES: Final = 4
"""The references to an object that this module itself holds while `_sample_of` counts them."""


def estimate_size(*roots: object) -> int:
    """Return the approximate bytes that ``roots`` keep alive. This calls the application's ``__sizeof__`` methods."""
    total = 0.0
    visits = 0
    seen: set[int] = set()
    queue = deque((root, 1.0) for root in roots)  # Each object, and how many it represents.
    while queue:
        item, copies = queue.popleft()
        if id(item) in seen or issubclass(type(item), _SHARED):
            continue
        seen.add(id(item))
        total += sys.getsizeof(item, 0) * copies
        visits += 1
        # Keep counting the objects in the queue, but add no more.
        if visits > VISITS_MAX:
            continue
        # `parts` are the objects that this one refers to. For a function, those would include its module's globals.
        parts = _closure_of(item, seen) if type(item) is FunctionType else gc.get_referents(item)
        if copies == 1 and len(parts) <= SAMPLES:  # Nearly every object of a small run.
            queue.extend(zip(parts, repeat(1.0)))
            continue
        # Take a larger sample of a container that is no sample itself, while there are visits to spare.
        is_detailed = copies == 1 and len(queue) < VISITS_MAX // 8
        queue.extend(_sample_of(parts, copies, is_detailed=is_detailed))
        # The search for outliers measures every item of the container. Count 100 of those as one visit.
        visits += len(parts) // 100 if len(parts) <= MEASURED_MAX else 0
    return int(total)


def _sample_of(
    parts: list[object], copies: float, *, is_detailed: bool
) -> Iterator[tuple[object, float]]:
    """Yield some parts of an object that represents ``copies`` objects, each with how many it represents."""
    sample_size = SAMPLES if is_detailed else NESTED_SAMPLES
    # Up to this many items are all visited.
    unsampled_max = 4 * SAMPLES if is_detailed else SAMPLES
    # Sample the outliers and the other items separately. Each such group is a stratum.
    strata = _split_outliers(parts) if len(parts) > SAMPLES else (parts,)
    for stratum in strata:
        # `gc.get_referents` can list a dict's keys and values alternately. An even stride would then pick only keys, or
        # only values, so make it odd.
        stride = (len(stratum) // sample_size) | 1 if len(stratum) > unsampled_max else 1
        sample = stratum[::stride]
        for part in sample:
            share = copies * len(stratum) / len(sample)
            holders = sys.getrefcount(part) - _OWN_REFERENCES
            # `share` is how many objects this part stands for, and `holders` how many refer to it. If 1,000 dicts all
            # refer to one string, its share is 1,000, but it exists once. So divide the share of a widely held object
            # by its holders.
            yield part, max(1.0, share / holders) if holders > SAMPLES else share


def _closure_of(function: FunctionType, seen: set[int]) -> list[object]:
    """Return the closure cells of a function, and add the globals of its module to ``seen``, so that none counts."""
    # A function from `raftoral.lang` is the compiled code of a workflow in our `.rwf` language, which all runs of that
    # workflow share.
    if str(function.__module__).startswith("raftoral.lang."):
        return []
    if id(function.__globals__) not in seen:
        seen.add(id(function.__globals__))
        seen.update(map(id, [*function.__globals__.values()]))
    return [*(function.__closure__ or ())]


def _split_outliers(parts: list[object]) -> tuple[list[object], ...]:
    """Separate the items that are far larger than the average from the others."""
    if len(parts) > MEASURED_MAX:
        return (parts,)
    sizes = [sys.getsizeof(part, 0) for part in parts]
    limit = OUTLIER_FACTOR * sum(sizes) / len(sizes)
    if max(sizes) <= limit:
        return (parts,)
    return (
        [part for part, size in zip(parts, sizes, strict=True) if size > limit],
        [part for part, size in zip(parts, sizes, strict=True) if size <= limit],
    )
