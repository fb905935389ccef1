"""Pack, fingerprint and copy JSON data without running Python for each of its items.

The general way to store a value is a *snapshot*, a walk in Python that handles objects too
(`raftoral.convert.fast.snapshots`). But most values are what some API has returned: lists and dicts of texts and
numbers. msgspec packs those into MessagePack, and copies them, faster. It also accepts much that is no JSON, in forms
of its own, and it can crash while such an object runs Python code. So a `Survey` first proves that there is nothing
else. If a function here returns None, its caller makes a snapshot. Both ways give the same bytes.

- `pack_and_copy` gives the stored form. There, a map whose keys are not sorted has a prefix, `wire.ORDER_TAG`. msgspec
  does not write that, so `_with_order_tags` inserts it afterwards.
- `pack_call` gives a *fingerprint*: the arguments of an activity's call, packed with sorted keys, so that a replay can
  compare them with the recorded ones.
"""

from __future__ import annotations

import gc
from collections import Counter
from functools import partial
from itertools import starmap
from math import isfinite
from operator import call, is_not, ne
from types import NoneType
from typing import Any, Final

import msgspec

from raftoral.codec import ITEMS_MAX
from raftoral.convert.fast.forms import DEPTH_MAX
from raftoral.values import INT_MAX, wire

_LEAVES: Final = frozenset({NoneType, bool, int, float, str})
_CLASSES: Final = _LEAVES | {list, dict}
CONTAINERS_MIN: Final = 16
"""A snapshot stores a value with fewer lists and maps faster."""
_LAYOUTS_MAX: Final = 48
"""The most searches of the packed bytes that `_with_order_tags` makes. With more, a snapshot is faster."""
_UNPACKABLE: Final = (OverflowError, UnicodeEncodeError)
"""The errors for huge integers and lone surrogates."""
_UINT_64: Final = 0xCF
"""The byte that starts an unsigned 64-bit integer in MessagePack."""


class Survey:
    """All ``containers`` of JSON data, all their ``items``, and the ``floats`` among those."""

    __slots__ = ("containers", "floats", "items")

    def __init__(self) -> None:
        self.containers: list[Any] = []
        self.items: list[Any] = []
        self.floats: list[float] = []

    def take(self, root: list[Any] | dict[str, Any]) -> bool:
        """Look at a value, and return whether it is JSON data within the limits."""
        containers = [root]
        # Each round takes one level of nesting: `containers` are the lists and dicts at that depth.
        for _ in range(DEPTH_MAX):
            # A list that occurs twice is counted twice, so a small object can have very many items.
            count = sum(map(len, containers))
            if len(self.items) + count > ITEMS_MAX:
                return False
            # The garbage collector's `get_referents` returns the items of all these containers in one call. For a dict
            # it returns only the values if all keys are exactly `str`, and otherwise the keys too. So a wrong count
            # reveals a key that JSON does not allow.
            level = gc.get_referents(*containers)
            if len(level) != count or not (kinds := {*map(type, level)}) <= _CLASSES:
                return False
            self.containers += containers
            self.items += level
            if float in kinds:
                self.floats += [each for each in level if type(each) is float]
            if kinds <= _LEAVES:
                # This was the last level. NaN and infinity are stored as text, which msgspec would not do. Either of
                # them makes the sum not finite.
                return isfinite(sum(self.floats))
            # The collector tracks lists and dicts, and no scalars.
            containers = [*filter(gc.is_tracked, level)]
        return False

    def has_huge_integer(self, data: bytes) -> bool:
        """Return whether the packed data has an integer that msgspec packs, but that is stored as text."""
        # An integer above `INT_MAX` is packed with this byte. Searching for it is fast, and often spares the loop.
        return _UINT_64 in data and any(type(it) is int and it > INT_MAX for it in self.items)


def pack_and_copy(value: Any) -> tuple[bytes, Any] | None:
    """Return the packed stored form of a list or a dict, and a copy. None if a snapshot must do that."""
    survey = Survey()
    if not survey.take(value) or len(survey.containers) < CONTAINERS_MIN:
        return None
    # Try a small buffer, then a larger one. Neither can grow: a list that has one long text a million times is small in
    # memory, but its packed bytes would not be.
    for buffer in wire.buffers_for(len(survey.containers)):
        try:
            found = _pack_unchanged(value, survey, buffer)
        except BufferError:
            continue
        except _UNPACKABLE:
            return None
        if found is None or survey.has_huge_integer(data := bytes(buffer)):
            return None
        layouts, copy = found
        tagged = _with_order_tags(data, Counter(layouts))
        return None if tagged is None else (tagged, copy)
    return None


def _pack_unchanged(value: Any, survey: Survey, buffer: bytearray) -> tuple[list[Any], Any] | None:
    """Pack a value into a buffer, and return the keys of each of its maps, and a copy.

    Return None if another thread has changed the value since its survey. No thread may run between that check and the
    packing. So all steps are functions in C over lazy iterators, and one `any` calls them until one returns true.
    """
    containers, items = survey.containers, survey.items
    maps = [it for it in containers if type(it) is dict]
    layouts: list[Any] = []
    copies: list[Any] = []
    # Both are lazy iterators with one item, which is computed when a step reads it: the total length of the containers,
    # and the list of their items.
    count_now = map(sum, [map(len, containers)])
    items_now = starmap(gc.get_referents, [containers])
    steps: Any = (
        # Like `count_now != len(items)`.
        partial(any, map(ne, count_now, [len(items)])),
        # Like `any(old is not new for old, new in zip(items, items_now))`.
        partial(any, map(any, map(partial(map, is_not, items), items_now))),
        # Nothing has changed. Pack the value, note the keys of each map, and copy the value. These three return None,
        # so `any` calls them all.
        partial(wire.pack_into, value, buffer),
        partial(layouts.extend, map(tuple, maps)),
        partial(copies.extend, map(msgspec.to_builtins, [value])),
    )
    # While a view of the buffer exists, it cannot grow, and packing too much raises `BufferError`.
    with memoryview(buffer):
        has_changed = any(map(call, steps))
    return None if has_changed else (layouts, copies[0])


def _with_order_tags(data: bytes, layouts: Counter[tuple[str, ...]]) -> bytes | None:
    """Tag each packed map whose keys are not sorted. ``layouts`` counts the maps with each sequence of keys.

    The maps are found without parsing, by their first bytes: their length and first key. If those bytes occur exactly
    as often as such maps do, each match is one of them. Otherwise return None.
    """
    counts: dict[bytes, int] = {}
    for keys, count in layouts.items():
        if [*keys] != sorted(keys):
            start = wire.map_head(len(keys)) + wire.pack(keys[0])
            counts[start] = counts.get(start, 0) + count
    if len(counts) > _LAYOUTS_MAX:
        return None
    for start, count in counts.items():
        pieces = data.split(start)
        # If the first byte occurs again in `start`, two matches could overlap, and `split` would count only one.
        may_overlap = start[0] in start[1:]
        if may_overlap or len(pieces) != count + 1:
            return None
        data = (wire.ORDER_TAG + start).join(pieces)
    return data


def pack_call(activity: str, values: list[Any]) -> tuple[bytes, bool] | None:
    """Return the fingerprint of a call, and whether its arguments share a part. None unless they are JSON data.

    ``values`` has the positional arguments, and last a dict of the others.
    """
    if not _CLASSES.issuperset(map(type, values)):
        return None
    survey = Survey()
    # A fingerprint stores 3.0 as the integer 3, which msgspec would not do.
    if not survey.take(values) or any(map(float.is_integer, survey.floats)):
        return None
    containers = survey.containers
    try:
        data = wire.pack_within(
            (activity, values[:-1], values[-1]), len(containers), is_sorted=True
        )
    except _UNPACKABLE:
        return None
    if data is None or survey.has_huge_integer(data):
        return None
    has_shared_part = len({*map(id, containers)}) < len(containers)
    return data, has_shared_part
