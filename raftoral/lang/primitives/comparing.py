"""Primitives for equality, ordering and hashing."""

from __future__ import annotations

import operator
from decimal import Decimal
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import InvalidInput, LimitExceeded, WorkflowFailed
from raftoral.lang.primitives.bounds import DEPTH_MAX, PARTS_MAX
from raftoral.lang.primitives.money import same_currency_amounts
from raftoral.values import EXACT, Money

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.lang.primitives.bounds import Table


def same(a: Any, b: Any) -> bool:
    """Return whether two values are equal and of the same type: 1 is not true, and 1.0 is not 1.

    Values are shared, so a small one may expand to a huge tree. Comparing such a value fails with ``TooLarge``.
    """
    if type(a) is not type(b):
        return False
    if type(a) is not list and type(a) is not dict:
        return bool(a == b)
    return _has_same_parts(a, b)


def _has_same_parts(a: Any, b: Any) -> bool:
    """Compare two lists or maps element by element, without recursion and in at most `PARTS_MAX` steps."""
    todo = [(a, b)]
    steps = 0
    while todo:
        x, y = todo.pop()
        steps += 1
        if steps > PARTS_MAX:
            raise WorkflowFailed("TooLarge", f"more than {PARTS_MAX:,} parts to be compared")
        if type(x) is not type(y):
            return False
        if type(x) is list:
            if len(x) != len(y):
                return False
            todo.extend(zip(x, y, strict=True))
        elif type(x) is dict:
            if x.keys() != y.keys():
                return False
            todo.extend((x[key], y[key]) for key in x)
        elif x != y:
            return False
    return True


def _is_different(a: Any, b: Any) -> bool:
    return not same(a, b)


def _sort_key(items: list[Any]) -> Callable[[Any], Any] | None:
    """Return the sort key for ``items``. Amounts of money must all have the same currency."""
    if items and type(items[0]) is Money:
        for item in items:
            same_currency_amounts(items[0], item)
        return operator.attrgetter("amount")
    return None


def _smallest(items: list[Any]) -> Any:
    if not items:
        raise WorkflowFailed("Empty", "min of an empty list")
    return min(items, key=_sort_key(items))


def _largest(items: list[Any]) -> Any:
    if not items:
        raise WorkflowFailed("Empty", "max of an empty list")
    return max(items, key=_sort_key(items))


def _sort(items: list[Any], descending: bool) -> list[Any]:
    return sorted(items, key=_sort_key(items), reverse=descending)


def _sort_by(items: list[Any], field: str, descending: bool) -> list[Any]:
    keys = [item[field] for item in items]
    inner = _sort_key(keys)
    if inner is not None:
        return sorted(items, key=lambda item: inner(item[field]), reverse=descending)
    return sorted(items, key=operator.itemgetter(field), reverse=descending)


def _in_list(item: Any, items: list[Any]) -> bool:
    return any(same(item, other) for other in items)


def _distinct(items: list[Any], *, signed_zero: bool = False) -> list[Any]:
    kept: list[Any] = []
    seen: set[Any] = set()
    for item in items:
        token = _hashable_key(item, signed_zero=signed_zero)
        if token not in seen:
            seen.add(token)
            kept.append(item)
    return kept


def _hashable_key(value: Any, *, signed_zero: bool) -> Any:
    """Return a hashable key that is equal for exactly those values that are the `same`."""
    if type(value) is list or type(value) is dict:
        return _digest(value, signed_zero=signed_zero)
    return (type(value), value)


def _digest(value: Any, *, signed_zero: bool = False) -> str:
    """Return the hex SHA-256 of a value's canonical bytes. Equal values have the same digest.

    With ``signed_zero``, as under older replay rules, -0 and 0 differ.
    """
    from raftoral.codec import pack  # Imported lazily: checking a program does not need it.

    try:
        return sha256(pack(_normalize(value, 0, signed_zero=signed_zero))).hexdigest()
    except (LimitExceeded, InvalidInput) as error:
        raise WorkflowFailed("TooLarge", f"the value has no hash: {error}") from None


def _normalize(value: Any, depth: int, *, signed_zero: bool) -> Any:
    """Return an equal value whose decimals have no trailing zeros, so that 1.0 and 1.00 hash alike."""
    kind = type(value)
    if kind is Decimal:
        return value.normalize(EXACT) if value or signed_zero else Decimal(0)
    if kind is Money:
        return Money(_normalize(value.amount, depth, signed_zero=signed_zero), value.currency)
    if kind is not list and kind is not dict:
        return value
    if depth >= DEPTH_MAX:
        raise WorkflowFailed("TooLarge", f"a value may be nested {DEPTH_MAX} levels deep")
    if kind is list:
        return [_normalize(item, depth + 1, signed_zero=signed_zero) for item in value]
    return {
        key: _normalize(item, depth + 1, signed_zero=signed_zero) for key, item in value.items()
    }


# By their names in a compiled program, each with its number of arguments.
PRIMITIVES: Final[Table] = {
    "eq": (2, same),
    "ne": (2, _is_different),
    "eq.plain": (2, operator.eq),
    "ne.plain": (2, operator.ne),
    "lt": (2, operator.lt),
    "le": (2, operator.le),
    "gt": (2, operator.gt),
    "ge": (2, operator.ge),
    "in.list": (2, _in_list),
    "min": (1, _smallest),
    "max": (1, _largest),
    "sort": (2, _sort),
    "sort.by": (3, _sort_by),
    "distinct": (1, partial(_distinct, signed_zero=True)),
    "hash": (1, partial(_digest, signed_zero=True)),
}
# New runs use these instead, for which -0 equals 0. Runs of early releases keep the above, so that they replay alike.
NORMALIZING: Final[Table] = {"distinct": (1, _distinct), "hash": (1, _digest)}
