"""The `.rwf` operators and built-in functions (*primitives*) for 64-bit integers and 34-digit decimals.

`check_int` and `exact` turn a result that is out of range into a failure that a workflow can catch.
"""

from __future__ import annotations

import re
from decimal import ROUND_HALF_EVEN, Decimal
from typing import TYPE_CHECKING, Final

from raftoral.errors import WorkflowFailed
from raftoral.lang.primitives.bounds import check_int, exact, exact_primitive, overflow_error
from raftoral.values import EXACT, INT_MAX, INT_MIN

if TYPE_CHECKING:
    from raftoral.lang.primitives.bounds import Table

_NUMBER = re.compile(r"-?[0-9]{1,40}(?:\.[0-9]{1,40})?\Z", re.ASCII)


def _add_int(a: int, b: int) -> int:
    value = a + b
    if INT_MIN <= value <= INT_MAX:
        return value
    raise overflow_error("an integer operation")


def _sub_int(a: int, b: int) -> int:
    return check_int(a - b)


def _mul_int(a: int, b: int) -> int:
    return check_int(a * b)


def floordiv_int(a: int, b: int) -> int:
    """Return ``a / b``, rounded down."""
    if b == 0:
        raise WorkflowFailed("DivisionByZero", "a number is divided by zero")
    return check_int(a // b)


def _mod_int(a: int, b: int) -> int:
    if b == 0:
        raise WorkflowFailed("DivisionByZero", "a number is divided by zero")
    return a % b


def round_to(number: Decimal, places: int, rounding: str = ROUND_HALF_EVEN) -> Decimal:
    """Round ``number`` to ``places`` decimals."""
    if not 0 <= places <= EXACT.prec:
        raise WorkflowFailed("OutOfRange", f"rounding to {places} places")
    # The tuple is (sign, digits, exponent): 0.01 for two places.
    return exact(Decimal(number).quantize, Decimal((0, (1,), -places)), rounding, EXACT)


def round_normalized(number: Decimal, places: int, rounding: str = ROUND_HALF_EVEN) -> Decimal:
    """Round like `round_to`, but never to a negative zero."""
    rounded = round_to(number, places, rounding)
    return rounded if rounded else rounded.copy_abs()


def _number(value: str) -> Decimal | None:
    """Parse a decimal. Returns None if the string is not a number of at most 34 digits."""
    if not _NUMBER.match(value):
        return None
    number = Decimal(value)
    return number if len(number.as_tuple().digits) <= EXACT.prec else None


def _round_to_int(number: Decimal | int) -> int:
    """Round to the nearest int, half to even."""
    if isinstance(number, int):
        return number
    return check_int(int(number.to_integral_value(ROUND_HALF_EVEN, EXACT)))


# By their names in a compiled program, each with its number of arguments.
PRIMITIVES: Final[Table] = {
    "add.int": (2, _add_int),
    "sub.int": (2, _sub_int),
    "mul.int": (2, _mul_int),
    "floordiv.int": (2, floordiv_int),
    "mod.int": (2, _mod_int),
    "neg.int": (1, lambda a: check_int(-a)),
    "abs.int": (1, lambda a: check_int(abs(a))),
    "add.decimal": (2, exact_primitive(EXACT.add)),
    "sub.decimal": (2, exact_primitive(EXACT.subtract)),
    "mul.decimal": (2, exact_primitive(EXACT.multiply)),
    "div.decimal": (2, exact_primitive(EXACT.divide)),
    "neg.decimal": (1, lambda a: exact(EXACT.minus, a)),
    "abs.decimal": (1, lambda a: exact(EXACT.abs, a)),
    "round.decimal": (2, round_to),
    "number": (1, _number),
    "whole": (1, _round_to_int),
}
# New runs use this instead. Runs of early releases could round to -0, and keep that, so that they replay alike.
NORMALIZING: Final[Table] = {"round.decimal": (2, round_normalized)}
