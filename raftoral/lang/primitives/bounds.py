"""Size and range limits for the results of `.rwf` operators and built-in functions (*primitives*).

Exceeding one raises a `WorkflowFailed` with a name, such as ``Overflow``, which the program can catch.
"""

from __future__ import annotations

import decimal
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.errors import WorkflowFailed
from raftoral.values import EXACT, INT_MAX, INT_MIN, span_of

if TYPE_CHECKING:
    from datetime import timedelta
    from decimal import Decimal

STRING_MAX: Final = 256 * 1024
ITEMS_MAX: Final = 100_000
PARTS_MAX: Final = 256 * 1024
"""The most elements, at all levels of a value together, that a comparison or a conversion to JSON visits."""
DEPTH_MAX: Final = 64

Table: TypeAlias = dict[str, tuple[int, Callable[..., Any]]]
"""Maps a primitive's name to (number of arguments, or -1 for any; function)."""


def overflow_error(what: str) -> WorkflowFailed:
    """Return the ``Overflow`` failure for the operation ``what``."""
    return WorkflowFailed("Overflow", f"the result of {what} is out of range")


def check_int(value: int) -> int:
    """Return ``value``, or fail with ``Overflow`` if it needs more than 64 bits."""
    if INT_MIN <= value <= INT_MAX:
        return value
    raise overflow_error("an integer operation")


def check_text(value: str) -> str:
    """Return ``value``, or fail with ``TooLarge`` if it is longer than `STRING_MAX`."""
    if len(value) > STRING_MAX:
        raise WorkflowFailed("TooLarge", f"a text may have {STRING_MAX:,} characters")
    return value


def check_list(value: list[Any]) -> list[Any]:
    """Return ``value``, or fail with ``TooLarge`` if it has more than `ITEMS_MAX` items."""
    if len(value) > ITEMS_MAX:
        raise WorkflowFailed("TooLarge", f"a list may have {ITEMS_MAX:,} items")
    return value


def exact(operation: Callable[..., Decimal], *args: Any) -> Decimal:
    """Run an operation of `EXACT`, the 34-digit decimal context, converting its exceptions to named failures."""
    try:
        return operation(*args)
    except decimal.DivisionByZero:
        raise WorkflowFailed("DivisionByZero", "a number is divided by zero") from None
    except decimal.InvalidOperation:
        # `decimal` reports 0 / 0 as an invalid operation, and not as a division by zero.
        if operation == EXACT.divide:
            raise WorkflowFailed("DivisionByZero", "zero is divided by zero") from None
        raise overflow_error("a decimal operation") from None
    except decimal.Overflow:
        raise overflow_error("a decimal operation") from None


def exact_primitive(operation: Callable[..., Decimal]) -> Callable[[Any, Any], Decimal]:
    """Wrap a binary operation of the `EXACT` context as a primitive; see `exact`."""

    def run(a: Any, b: Any) -> Decimal:
        return exact(operation, a, b)

    return run


def to_duration(millis: int) -> timedelta:
    """Convert milliseconds to a duration, or fail with ``Overflow``."""
    try:
        return span_of(millis)
    except OverflowError:
        raise overflow_error("a duration") from None
