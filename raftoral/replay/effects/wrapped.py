"""Finds the activity behind a plain function, whose options a step with that function does not get."""

from __future__ import annotations

from contextlib import suppress
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterator

T = TypeVar("T")

DEPTH_MAX: Final = 4


def wrapped_in(function: Any, kind: type[T], depth: int = 0) -> Iterator[T]:
    """Yield the objects of a ``kind`` that a function decorates or refers to. This does not call it."""
    if issubclass(type(function), kind):
        yield function
    elif depth < DEPTH_MAX and (inner := _wrapped_by(function)) is not None:
        yield from wrapped_in(inner, kind, depth + 1)
    elif type(function) is FunctionType and {"task", "function"}.isdisjoint(
        function.__code__.co_names
    ):
        yield from (each for each in _references(function) if issubclass(type(each), kind))


def _wrapped_by(function: Any) -> Any:
    try:
        return function.__wrapped__
    except Exception:  # The `__getattr__` of a callable object may raise anything.
        return None


def _references(function: FunctionType) -> Iterator[Any]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # The cell is empty.
            yield cell.cell_contents
    names = function.__code__.co_names
    for value in map(function.__globals__.get, names):
        yield from map(vars(value).get, names) if type(value) is ModuleType else [value]
