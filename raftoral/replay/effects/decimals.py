"""Warn of a float or a string for an activity's `Decimal` parameter, which a call by function passes unchanged."""

from __future__ import annotations

import inspect
import re
from typing import TYPE_CHECKING, Any, Final

from raftoral.convert import signature_of
from raftoral.replay.slips.reporting import report

if TYPE_CHECKING:
    from collections.abc import Callable

_DECIMAL: Final = re.compile(r"""['"]?(Optional\[)?(decimal\.)?Decimal(]| \| None)?['"]?""")
"""Annotations are matched as text, since they may not be evaluable yet."""


def decimal_parameters(function: Callable[..., Any]) -> dict[int | str, str]:
    """Return the names of the `Decimal` parameters, by position and by keyword."""
    found: dict[int | str, str] = {}
    is_plain = inspect.isfunction(function) or inspect.ismethod(function)
    if not is_plain or hasattr(function, "__wrapped__"):
        return found  # A decorator may supply or convert arguments.
    for position, parameter in enumerate(signature_of(function).parameters.values()):
        if _DECIMAL.fullmatch(inspect.formatannotation(parameter.annotation)):
            found[parameter.name] = parameter.name
            if parameter.kind < parameter.KEYWORD_ONLY:
                found[position] = parameter.name
    return found


def check_decimals(
    activity: str, names: dict[int | str, str], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> None:
    """Check the arguments of a call. ``names`` is the result of `decimal_parameters`."""
    for key, value in (*enumerate(args), *kwargs.items()):
        if key in names and isinstance(value, float | str):
            report(
                f"`{names[key]}` of activity {activity} is declared as `Decimal`, but gets a "
                f"`{type(value).__name__}`, which is not converted; pass `Decimal(str(value))`"
            )
