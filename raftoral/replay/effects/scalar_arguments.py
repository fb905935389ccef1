"""Warn of an argument that lacks its declared type, where Python would compute a wrong result instead of raising.

A call by function passes its arguments unchanged. So ``"20" * 100`` repeats a string, and ``"false"`` is true.
"""

from __future__ import annotations

import inspect
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.convert import signature_of
from raftoral.replay.slips.reporting import report

if TYPE_CHECKING:
    from collections.abc import Callable

_FIXES: Final = {
    "Decimal": "Decimal(str(value))",
    "int": "int(value)",
    "float": "float(value)",
    "bool": 'value == "true"',
}
_ANNOTATION: Final = re.compile(
    rf"""['"]?(?:Optional\[)?(?:decimal\.)?({"|".join(_FIXES)})(?:]| \| None)?['"]?"""
)
"""Annotations are matched as text, since they may not be evaluable yet."""


class Scalar(NamedTuple):
    """A parameter for a number or a bool. ``position`` is None if it is keyword-only."""

    name: str
    position: int | None
    declared: str


def scalar_parameters(function: Callable[..., Any]) -> list[Scalar]:
    """Return the parameters whose arguments `check_scalars` checks."""
    is_plain = inspect.isfunction(function) or inspect.ismethod(function)
    if not is_plain or hasattr(function, "__wrapped__"):
        return []  # A decorator may supply or convert arguments.
    return [
        Scalar(each.name, position if each.kind < each.KEYWORD_ONLY else None, match[1])
        for position, each in enumerate(signature_of(function).parameters.values())
        if (match := _ANNOTATION.fullmatch(inspect.formatannotation(each.annotation)))
    ]


def check_scalars(
    activity: str, parameters: list[Scalar], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> None:
    """Warn of a string for one of these parameters, and of a float for a `Decimal`."""
    for name, position, declared in parameters:
        if position is not None and position < len(args):
            given = type(args[position])
        else:
            given = type(kwargs.get(name))
        if given is str or (given is float and declared == "Decimal"):
            report(
                f"`{name}` of activity {activity} is declared as `{declared}`, but gets a "
                f"`{given.__name__}`, which is not converted; pass `{_FIXES[declared]}`"
            )
