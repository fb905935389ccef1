"""The operators and built-in functions (*primitives*) for lists and maps in our workflow language, `.rwf`.

The compiler has checked the types, and has chosen a primitive by name: ``sum(xs)`` becomes "sum.int" for a list of
integers. The evaluator looks that name up in `PRIMITIVES`. No primitive modifies its arguments. A result that is too
large raises `WorkflowFailed`, which is what the ``check_`` functions test for.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import WorkflowFailed
from raftoral.lang.primitives.bounds import (
    ITEMS_MAX,
    check_int,
    check_list,
    check_text,
    exact_primitive,
)
from raftoral.lang.primitives.money import add_money
from raftoral.lang.primitives.times import add_duration
from raftoral.values import EXACT

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.lang.primitives.bounds import Table


def _sum_int(items: list[int]) -> int:
    return check_int(sum(items))


def _sum_by(add: Callable[[Any, Any], Any]) -> Callable[[list[Any], Any], Any]:
    """Return a primitive that sums with ``add``.

    The compiler supplies its argument ``zero``, the sum of an empty list. That is None for money whose type names no
    currency, since such a list has no sum.
    """

    def run(items: list[Any], zero: Any) -> Any:
        if not items:
            if zero is None:
                raise WorkflowFailed("Empty", "the sum of no amounts has no currency")
            return zero
        total = items[0]
        for item in items[1:]:
            total = add(total, item)
        return total

    return run


def _range(start: int, end: int, step: int = 1) -> list[int]:
    if step == 0:
        raise WorkflowFailed("OutOfRange", "the step of a range must not be 0")
    # Slice it, since `len` overflows for a range of 2**63 numbers or more.
    if range(start, end, step)[ITEMS_MAX:]:
        raise WorkflowFailed("TooLarge", f"a range may have {ITEMS_MAX:,} numbers")
    return list(range(start, end, step))


def _at(items: list[Any], index: int) -> Any:
    if 0 <= index < len(items):
        return items[index]
    raise WorkflowFailed("OutOfRange", f"item {index} of a list of {len(items)}")


def _slice(value: Any, start: int | None, end: int | None) -> Any:
    return check_text(value[start:end]) if type(value) is str else value[start:end]


def _first(items: list[Any]) -> Any:
    return items[0] if items else None


def _last(items: list[Any]) -> Any:
    return items[-1] if items else None


def _keys(value: dict[str, Any]) -> list[str]:
    """Return the keys in sorted order, so that a result does not depend on how the map was built."""
    return sorted(value)


def _values(value: dict[str, Any]) -> list[Any]:
    return [value[key] for key in sorted(value)]


def _merge(a: dict[str, Any], b: dict[str, Any]) -> dict[str, Any]:
    merged = a | b
    if len(merged) > ITEMS_MAX:
        raise WorkflowFailed("TooLarge", f"a map may have {ITEMS_MAX:,} keys")
    return merged


def _put(value: dict[str, Any], key: str, item: Any) -> dict[str, Any]:
    return _merge(value, {key: item})


def _without(value: dict[str, Any], key: str) -> dict[str, Any]:
    rest = value.copy()
    rest.pop(key, None)
    return rest


def _count(items: list[bool]) -> int:
    return sum(items)


def _concat_list(a: list[Any], b: list[Any]) -> list[Any]:
    return check_list(a + b)


# By their names in a compiled program, each with its number of arguments.
PRIMITIVES: Final[Table] = {
    "in.map": (2, lambda key, value: key in value),
    "at.list": (2, _at),
    "slice": (3, _slice),
    "at.map": (2, lambda value, key: value.get(key)),
    "len": (1, len),
    "sum.int": (1, _sum_int),
    "sum.decimal": (2, _sum_by(exact_primitive(EXACT.add))),
    "sum.money": (2, _sum_by(add_money)),
    "sum.duration": (2, _sum_by(add_duration)),
    "range": (2, _range),
    "range.step": (3, _range),
    "count": (1, _count),
    "concat.list": (2, _concat_list),
    "keys": (1, _keys),
    "values": (1, _values),
    "first": (1, _first),
    "last": (1, _last),
    "reverse": (1, lambda items: items[::-1]),
    "any": (1, any),
    "all": (1, all),
    "merge": (2, _merge),
    "put": (3, _put),
    "without": (2, _without),
}
