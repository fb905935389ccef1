"""Find an argument that lacks its declared type, where Python would compute a wrong result instead of raising.

A number or a bool is passed to an activity unchanged. So ``"20" * 100`` repeats a string, and ``"false"`` is true.
"""

from __future__ import annotations

import inspect
import re
from decimal import Decimal
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Union

from raftoral.convert.annotations import signature_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

_FIXES: Final = {
    "Decimal": "Decimal(str(value))",
    "int": "int(value)",
    "float": "float(value)",
    "bool": 'value == "true"',
}
_ANNOTATION: Final = re.compile(
    rf"""['"]?(?:Optional\[)?(?:decimal\.)?({"|".join(_FIXES)})(?:]| \| None)?['"]?"""
)
"""Matches an annotation that is a string, which may not be evaluable yet."""
_UNIONS: Final = (UnionType, type(Union[int, None]))  # noqa: UP007 - its class differs before Python 3.14


class Scalar(NamedTuple):
    """A parameter for a number or a bool. ``position`` is None if it is keyword-only."""

    name: str
    position: int | None
    declared: str


def scalar_parameters(function: Callable[..., Any]) -> list[Scalar]:
    """Return the parameters whose arguments `scalar_problem` checks."""
    is_plain = inspect.isfunction(function) or inspect.ismethod(function)
    if not is_plain or hasattr(function, "__wrapped__"):
        return []  # A decorator may supply or convert arguments.
    return [
        Scalar(each.name, position if each.kind < each.KEYWORD_ONLY else None, declared)
        for position, each in enumerate(signature_of(function).parameters.values())
        if (declared := _scalar_name(each.annotation))
    ]


def _scalar_name(annotation: Any) -> str:
    """Return the name of a scalar type, also an optional one, or an empty string. It calls no application code."""
    if type(annotation) is str:
        match = _ANNOTATION.fullmatch(annotation)
        return match[1] if match else ""
    if issubclass(type(annotation), _UNIONS):
        members = [each for each in annotation.__args__ if each is not NoneType]
        annotation = members[0] if len(members) == 1 else None
    return next((each.__name__ for each in (Decimal, int, float, bool) if annotation is each), "")


def scalar_problem(parameters: list[Scalar], args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Describe a string for one of these parameters, or a float for a `Decimal`; empty if there is none."""
    for name, position, declared in parameters:
        if position is not None and position < len(args):
            given = type(args[position])
        else:
            given = type(kwargs.get(name))
        if given is str or (given is float and declared == "Decimal"):
            return (
                f"`{name}` is declared as `{declared}`, but gets a `{given.__name__}`, which is not converted; "
                f"pass `{_FIXES[declared]}`, or declare `{declared} | {given.__name__}`"
            )
    return ""
