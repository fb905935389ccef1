"""Primitives that round money and decimals by another rule than `round`, which rounds half to even.

Up is away from zero, and down is towards it, so a refund is rounded as its charge was.
"""

from __future__ import annotations

from decimal import ROUND_DOWN, ROUND_HALF_UP, ROUND_UP
from functools import partial
from typing import TYPE_CHECKING, Final

from raftoral.lang.primitives.money import round_money
from raftoral.lang.primitives.numbers import round_normalized

if TYPE_CHECKING:
    from raftoral.lang.primitives.bounds import Table

NAMES: Final = {"round_up": ROUND_UP, "round_down": ROUND_DOWN, "round_half_up": ROUND_HALF_UP}

# An entry is "round_up.money", for example, with its number of arguments. A decimal's second argument is its places.
PRIMITIVES: Final[Table] = {
    f"{name}.{kind}": (arity, partial(function, rounding=rounding))
    for name, rounding in NAMES.items()
    for kind, arity, function in (("money", 1, round_money), ("decimal", 2, round_normalized))
}
