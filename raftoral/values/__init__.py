"""The storable value types, which make up histories, inputs and results.

They are None, bool, int (64 bits), str, bytes, list, dict with string keys, and four exact types: `Decimal` (34
significant digits), `Money`, `timedelta` (whole milliseconds) and `datetime` (UTC, whole milliseconds). Floats
are not among them, because their formatting differs between platforms; `raftoral.codec` packs one only on request.

The modules of this package have the stored form of values: their type tags, their limits, and a run's labels.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import ROUND_HALF_EVEN, Context, Decimal, DivisionByZero, InvalidOperation, Overflow
from math import inf, isfinite
from operator import countOf
from typing import Any, Final, TypeAlias

Value: TypeAlias = (  # One string, since pyright does not read joined ones.
    "None | bool | int | str | bytes | Decimal | Money | timedelta | datetime | list[Value] | dict[str, Value]"
)
"""What a run stores: the arguments and results of steps, the payloads of messages, and checkpoints."""

EXACT: Final = Context(
    prec=34,
    rounding=ROUND_HALF_EVEN,
    Emin=-6143,
    Emax=6144,
    traps=[DivisionByZero, InvalidOperation, Overflow],
)
"""The context for all decimal arithmetic (IEEE 754 decimal128). The thread's own context is never used."""

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
INT_MIN: Final = -(2**63)
INT_MAX: Final = 2**63 - 1

_MILLISECOND: Final = timedelta(milliseconds=1)
_CURRENCY = re.compile(r"[A-Z]{3}\Z")


@dataclass(frozen=True, slots=True)
class Money:
    """An exact amount of one currency (ISO 4217 code). Amounts of two currencies never mix."""

    amount: Decimal
    currency: str

    def __post_init__(self) -> None:
        amount: object = self.amount
        if not isinstance(amount, Decimal):
            raise TypeError(
                f'the amount of Money is a Decimal such as Decimal("9.99"), not {type(amount).__name__}'
            )
        if not _CURRENCY.match(self.currency):
            raise ValueError(f"a currency is three capitals such as EUR, not {self.currency!r}")
        if not self.amount.is_finite():
            raise ValueError("an amount of money is a finite number")

    def __str__(self) -> str:
        return f"{self.amount:f}{self.currency}"


def millis_of(span: timedelta) -> int:
    """Return a duration in whole milliseconds, rounded down."""
    return span // _MILLISECOND


def span_of(millis: int) -> timedelta:
    """Return a duration of ``millis`` milliseconds."""
    return timedelta(milliseconds=millis)


def instant_of(millis: int) -> datetime:
    """Convert milliseconds since 1970 to a UTC datetime."""
    return EPOCH + millis * _MILLISECOND


def millis_since_epoch(at: datetime) -> int:
    """Convert a timezone-aware datetime to milliseconds since 1970."""
    # Dividing the span by a millisecond would take twice as long.
    span = at - EPOCH
    return span.days * 86_400_000 + span.seconds * 1000 + span.microseconds // 1000


# ------------------------------------------------------------------ durations as strings
_UNITS: Final = {
    "ms": 1,
    "s": 1_000,
    "m": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
    "w": 604_800_000,
}
_SPAN = re.compile(r"(?:[0-9]+(?:ms|w|d|h|m|s))+\Z")
_SPAN_PART = re.compile(r"([0-9]+)(ms|w|d|h|m|s)")


def parse_span(text: str) -> timedelta:
    """Parse a duration such as ``250ms``, ``1h30m`` or ``7d``.

    The units are ms, s, m, h, d and w; there are no months. Raises `ValueError` for anything else.
    """
    if not _SPAN.match(text):
        raise ValueError(f"a duration is written like 250ms, 10s, 1h30m or 7d, not {text!r:.40}")
    millis = sum(int(count) * _UNITS[unit] for count, unit in _SPAN_PART.findall(text))
    if millis > 10_000 * 365 * _UNITS["d"]:
        raise ValueError(f"the duration {text!r:.40} is longer than ten thousand years")
    return span_of(millis)


def to_seconds(given: object, least: float = -inf, *, reads_digits: bool = False) -> float:
    """Convert a duration or a number to seconds, ``least`` or more. Raises `ValueError` for anything else.

    ``reads_digits`` also takes a number as text, for sources that have only text.
    """
    value = given
    if isinstance(value, str):
        value = float(value) if reads_digits and not _SPAN.match(value) else parse_span(value)
    if isinstance(value, timedelta):
        value = value.total_seconds()
    # NaN fails the comparison.
    if isinstance(value, int | float) and not isinstance(value, bool) and value >= least:
        return value
    bound = "" if least == -inf else f", {least:g} or more,"
    raise ValueError(
        f"expected a number of seconds{bound} or a duration such as 10s, not {given!r:.40}"
    )


def format_span(span: timedelta) -> str:
    """Format a duration in the compact form that `parse_span` reads. A negative duration has a minus sign."""
    millis = millis_of(span)
    if millis < 0:
        return "-" + format_span(-span)
    parts = []
    for unit in ("d", "h", "m", "s", "ms"):
        count, millis = divmod(millis, _UNITS[unit])
        if count:
            parts.append(f"{count}{unit}")
    return "".join(parts) or "0s"


VECTOR_MIN: Final = 32
"""The shortest list that counts as a vector. Hot code checks this itself, to save a call of `is_vector`."""


def is_vector(value: Any) -> bool:
    """Return whether a value is a *vector*: a long list of finite floats, such as an embedding.

    Code that converts or compares values can copy such a list whole, instead of visiting each item.
    """
    return (
        type(value) is list
        and len(value) >= VECTOR_MIN
        and type(value[0]) is float
        and countOf(map(type, value), float) == len(value)
        # The sum is not finite if any item is an infinity or NaN.
        and isfinite(sum(value))
    )
