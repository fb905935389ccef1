"""The `.rwf` operators and built-in functions (*primitives*) for money: exact amounts, each in one currency.

Rounding and splitting exist twice. Early releases gave CLF and UYW two decimals, could round to -0, and split 1.000EUR
more finely than 1.00EUR. The runs that they started must replay with the same results, so `PRIMITIVES` keeps those
``_legacy`` functions. Newer runs use the corrected ones in `NORMALIZING`.

`exact` runs an operation with 34 digits, and turns its exceptions into failures that a workflow can catch.
"""

from __future__ import annotations

import operator
from decimal import ROUND_HALF_EVEN, Decimal
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import WorkflowFailed
from raftoral.lang.primitives.bounds import ITEMS_MAX, exact
from raftoral.lang.primitives.numbers import round_normalized, round_to
from raftoral.values import EXACT, Money

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.lang.primitives.bounds import Table

# ISO 4217 currencies with no minor unit, with three decimals, and with four. All others have two.
_NO_MINOR: Final = frozenset(
    [
        "BIF", "CLP", "DJF", "GNF", "ISK", "JPY", "KMF", "KRW", "PYG", "RWF", "UGX", "UYI", "VND",
        "VUV", "XAF", "XOF", "XPF",
    ]
)  # fmt: skip
_THOUSANDTHS: Final = frozenset(["BHD", "IQD", "JOD", "KWD", "LYD", "OMR", "TND"])
_TEN_THOUSANDTHS: Final = frozenset(["CLF", "UYW"])


def same_currency_amounts(a: Money, b: Money) -> tuple[Decimal, Decimal]:
    """Return both amounts, or fail with ``CurrencyMismatch`` if their currencies differ."""
    if a.currency != b.currency:
        raise WorkflowFailed(
            "CurrencyMismatch", f"{a} and {b} are in different currencies; convert by an activity"
        )
    return a.amount, b.amount


def add_money(a: Money, b: Money) -> Money:
    """Return the sum of two amounts in the same currency."""
    return Money(exact(EXACT.add, *same_currency_amounts(a, b)), a.currency)


def _sub_money(a: Money, b: Money) -> Money:
    return Money(exact(EXACT.subtract, *same_currency_amounts(a, b)), a.currency)


def _mul_money(a: Money, b: Any) -> Money:
    return Money(exact(EXACT.multiply, a.amount, b), a.currency)


def _div_money(a: Money, b: Any) -> Money:
    return Money(exact(EXACT.divide, a.amount, b), a.currency)


def _ratio_money(a: Money, b: Money) -> Decimal:
    return exact(EXACT.divide, *same_currency_amounts(a, b))


def minor_digits(currency: str) -> int:
    """Return how many decimals the minor unit of a currency has."""
    return 4 if currency in _TEN_THOUSANDTHS else _legacy_minor_digits(currency)


def _legacy_minor_digits(currency: str) -> int:
    if currency in _NO_MINOR:
        return 0
    return 3 if currency in _THOUSANDTHS else 2


def round_money(money: Money, rounding: str = ROUND_HALF_EVEN) -> Money:
    """Round an amount to the minor unit of its currency."""
    amount = round_normalized(money.amount, minor_digits(money.currency), rounding)
    return Money(amount, money.currency)


def _legacy_round_money(money: Money) -> Money:
    return Money(round_to(money.amount, _legacy_minor_digits(money.currency)), money.currency)


def _split_money(money: Money, parts: int) -> list[Money]:
    """Split an amount into whole minor units, or into finer ones if it has a fraction of a minor unit."""
    normalized = Money(money.amount.normalize(EXACT), money.currency)
    return _split(normalized, parts, minor_digits(money.currency))


def _legacy_split_money(money: Money, parts: int) -> list[Money]:
    return _split(money, parts, _legacy_minor_digits(money.currency))


def _split(money: Money, parts: int, digits: int) -> list[Money]:
    """Split an amount into shares that add up to it exactly: 1.00EUR into 0.34, 0.33 and 0.33.

    The unit has ``digits`` decimals, or more if the amount has. The first shares each get one unit of the remainder.
    """
    if not 1 <= parts <= ITEMS_MAX:
        raise WorkflowFailed("OutOfRange", f"an amount is split into 1 to {ITEMS_MAX:,} parts")
    exponent = min(int(money.amount.as_tuple().exponent), -digits)
    units = int(money.amount.scaleb(-exponent, EXACT))
    share, rest = divmod(abs(units), parts)
    sign = -1 if units < 0 else 1
    return [
        Money(Decimal(sign * (share + (n < rest))).scaleb(exponent, EXACT), money.currency)
        for n in range(parts)
    ]


def _compare_money(test: Callable[[Any, Any], bool]) -> Callable[[Money, Money], bool]:
    def run(a: Money, b: Money) -> bool:
        return test(*same_currency_amounts(a, b))

    return run


# By their names in a compiled program, each with its number of arguments.
PRIMITIVES: Final[Table] = {
    "add.money": (2, add_money),
    "sub.money": (2, _sub_money),
    "mul.money": (2, _mul_money),
    "div.money": (2, _div_money),
    "ratio.money": (2, _ratio_money),
    "neg.money": (1, lambda a: Money(exact(EXACT.minus, a.amount), a.currency)),
    "abs.money": (1, lambda a: Money(exact(EXACT.abs, a.amount), a.currency)),
    "round.money": (1, _legacy_round_money),
    "split.money": (2, _legacy_split_money),
    "lt.money": (2, _compare_money(operator.lt)),
    "le.money": (2, _compare_money(operator.le)),
    "gt.money": (2, _compare_money(operator.gt)),
    "ge.money": (2, _compare_money(operator.ge)),
}
NORMALIZING: Final[Table] = {"round.money": (1, round_money), "split.money": (2, _split_money)}
