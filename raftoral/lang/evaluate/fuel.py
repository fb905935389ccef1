"""What the built-in operations (*primitives*) of `.rwf` cost in *fuel*, the budget of pure code between two steps.

Fuel stops a program that would block its node. Counting statements is not enough, because one ``sort(xs)`` can take as
long as thousands of them. So a primitive costs in proportion to its values. The elements of a value, at any depth, are
its *parts*.

Early releases charged for whole values (`by_whole_values`), and their runs must still replay that way. But then ``xs =
xs + [x]`` pays for everything inside every item, although values are immutable and the copy shares them. Newer runs pay
only for what a primitive touches (`by_touched_parts`).

Invariants: a cost depends only on the values, and not on their identity or the order of a map's keys. No primitive
costs more than its whole values would, so a program that had enough fuel still has.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, TypeAlias

from raftoral.errors import WorkflowFailed
from raftoral.lang.evaluate.frames import NODES_MAX, Meter
from raftoral.lang.primitives import same

Metered: TypeAlias = Callable[..., Any]
"""A primitive that takes a `Meter` before its arguments, and charges it."""

# How much of each kind of work costs one unit.
_ITEMS_COPIED: Final = 64
_CHARACTERS_COPIED: Final = 512
_CHARACTERS_READ: Final = 64
_PARTS_SEARCHED: Final = 16


def by_whole_values(function: Callable[..., Any]) -> Metered:
    """Return a primitive that costs all parts of its arguments and of its result."""

    def run(meter: Meter, *values: Any) -> Any:
        for value in values:
            meter.spend(_read_cost(value))
        result = function(*values)
        meter.spend(_read_cost(result))
        return result

    return run


def by_touched_parts(name: str, function: Callable[..., Any]) -> Metered:
    """Return the primitive ``name`` at the cost of the parts that it touches."""
    whole = by_whole_values(function)
    match name:
        case "eq":
            return _is_same
        case "ne":
            return lambda meter, a, b: not _is_same(meter, a, b)
        case "in.list":
            return _contains
        # Converting a string to text does nothing, and is free.
        case "text":
            return lambda meter, value: value if type(value) is str else whole(meter, value)
        case _:
            return _paid_in_advance(function, _COSTS[name]) if name in _COSTS else whole


def _paid_in_advance(function: Callable[..., Any], cost: Callable[..., int]) -> Metered:
    def run(meter: Meter, *values: Any) -> Any:
        meter.spend(cost(*values))
        return function(*values)

    return run


def _read_cost(value: Any) -> int:
    """Return the cost of reading a whole value: one for each element, and the characters of its strings.

    Fails with ``TooLarge`` for a value too large to store, since a few shared objects can form a huge tree.
    """
    if type(value) is not list and type(value) is not dict:
        return len(value) // _CHARACTERS_READ if type(value) is str else 0
    cost = 0
    todo: list[Any] = [value]
    while todo:
        container = todo.pop()
        cost += len(container)
        if cost > NODES_MAX:
            raise _too_large()
        for part in container.values() if type(container) is dict else container:
            kind = type(part)
            if kind is list or kind is dict:
                todo.append(part)
            elif kind is str:
                cost += len(part) // _CHARACTERS_READ
    return cost


def _too_large() -> WorkflowFailed:
    return WorkflowFailed("TooLarge", f"a value may have {NODES_MAX:,} parts")


# ------------------------------------------------------------------ costs that are known beforehand
def _copy_cost(*containers: Any) -> int:
    return sum(map(len, containers)) // _ITEMS_COPIED


def _slice_cost(value: Any, start: int | None, end: int | None) -> int:
    # The length of the slice, without making it.
    length = len(range(len(value))[start:end])
    return length // (_CHARACTERS_COPIED if type(value) is str else _ITEMS_COPIED)


def _shorter_cost(a: Any, b: Any) -> int:
    """Return the cost of comparing two values, which reads no more than the shorter one."""
    return min(_read_cost(a), _read_cost(b))


# For the name of a primitive, a function that takes the same arguments and returns the cost.
_COSTS: Final[dict[str, Callable[..., int]]] = {
    **dict.fromkeys(("concat.list", "merge", "reverse"), _copy_cost),
    **dict.fromkeys(("eq.plain", "ne.plain", "lt", "le", "gt", "ge", "starts"), _shorter_cost),
    "put": lambda entries, key, item: _copy_cost(entries),
    "without": lambda entries, key: _copy_cost(entries),
    "slice": _slice_cost,
    "concat": lambda *parts: sum(map(len, parts)) // _CHARACTERS_COPIED,
    "keys": len,
    "values": len,
    "sort.by": lambda items, field, descending: _read_cost([item[field] for item in items]),
}


# ------------------------------------------------------------------ comparisons, which may end early
def _is_same(meter: Meter, a: Any, b: Any) -> bool:
    """Return whether two values and their types are equal, at the cost of the parts up to the first difference."""
    # A number or a short string is compared for free.
    if type(a) is not list and type(a) is not dict and not _read_cost(a):
        return same(a, b)
    parts, is_same = 0, True
    # A stack with an entry for each open list or map: the pairs that are left to compare, and the cost of each. A map
    # is paid for at once, since all its keys are read, so its pairs cost 0.
    todo: list[tuple[Iterator[tuple[Any, Any]], int]] = [(iter([(a, b)]), 0)]
    while todo and is_same:
        pairs, cost = todo[-1]
        if (pair := next(pairs, None)) is None:
            todo.pop()
            continue
        x, y = pair
        kind = type(x)
        parts += cost
        if kind is not type(y) or (kind in (list, dict, str) and len(x) != len(y)):
            is_same = False
        elif kind is list:
            todo.append((zip(x, y, strict=True), 1))
        elif kind is dict:
            parts += len(x)
            # Compare in the order of the sorted keys, so that the cost does not depend on the map's own order.
            is_same, keys = x.keys() == y.keys(), sorted(x)
            todo.append((zip(map(x.get, keys), map(y.get, keys), strict=True), 0))
        else:
            meter.spend(_read_cost(x))
            is_same = x == y
        if parts > NODES_MAX:
            raise _too_large()
    meter.spend(parts)
    return is_same


def _contains(meter: Meter, item: Any, items: list[Any]) -> bool:
    """Return whether a list has an item, at the cost of the comparisons up to it."""
    parts = 1 + _read_cost(item)
    meter.spend(parts - 1)
    if parts <= _PARTS_SEARCHED:
        # A small item can use Python's fast search, which reads no more of each candidate than `item` has. But that
        # takes 1 and true for equal, so verify its result. After a false match, use the exact loop below.
        try:
            position = items.index(item)
        except ValueError:
            position = len(items)
        if position == len(items) or same(item, items[position]):
            meter.spend(position * parts // _PARTS_SEARCHED)
            return position < len(items)
    for other in items:
        meter.spend(1)
        if _is_same(meter, item, other):
            return True
    return False
