"""Checks the marks of the classes that a workflow or an activity uses, when it is registered.

Stored values have the names of their fields. So a class that renames or removes a field says so with a *mark*, such as
``__stored_names__ = {"phone": "tel"}`` or ``__removed_fields__`` (`raftoral.convert.field_marks`). An invalid mark
would otherwise show only when a live run reads such a value. So registration visits every class that a function's
annotations or module can reach, and raises at once.

It also describes each valid mark. The descriptions are part of the code's digest, so that a change of a mark makes a
node replay its runs on the new code.
"""

from __future__ import annotations

import inspect
import typing
from collections import ChainMap
from contextlib import suppress
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

from raftoral.convert.annotations import resolve
from raftoral.convert.classes import conversion_of
from raftoral.convert.field_marks import REMOVED_FIELDS, STORED_NAMES, has_marks, renamed_members
from raftoral.convert.hints import underlying_type
from raftoral.convert.layouts import is_root, layout_of
from raftoral.errors import UsageError
from raftoral.introspection import read_globals

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, MutableMapping

_PYDANTIC: Final = "__pydantic_root_model__"
_OF_RECORDS: Final = (
    _PYDANTIC,
    "__dataclass_fields__",
    "__attrs_attrs__",
    "__struct_fields__",
    "__required_keys__",
)
"""Each class with fields has one of these attributes."""


def check_marks(function: Callable[..., Any], seen: dict[int, object]) -> set[str]:
    """Raise `UsageError` for an invalid mark in the function's annotations or its module's classes.

    ``seen`` has the types and namespaces that have passed, by id. Returns a description of each new mark.
    """
    # `resolve(...).hints` has the evaluated annotations, by name.
    pending, visited = [*resolve(function).hints.values()], dict[int, object]()
    namespace = getattr(inspect.unwrap(function), "__globals__", {})
    # Search each module's classes only once.
    if namespace and id(namespace) not in seen:
        visited[id(namespace)] = namespace
        pending += (
            each for each in read_globals(namespace).values() if _inherits(each, *_OF_RECORDS)
        )
    kinds = walk_types(pending, ChainMap(visited, seen))
    marks = {_describe_marks(kind) for kind in kinds if has_marks(kind)}
    # Update `seen` only after all classes have passed, so that one with an invalid mark is refused again the next time.
    seen |= visited
    return marks


def walk_types(
    pending: list[Any], seen: MutableMapping[int, object], *, with_fields: bool = True
) -> Iterator[Any]:
    """Yield the ``pending`` types and all types that they are made of, and add each to ``seen`` by its id.

    Types that are in ``seen`` already are skipped. Without ``with_fields``, the fields of classes are not entered.
    """
    while pending:
        kind = pending.pop()
        if id(kind) in seen:
            continue
        seen[id(kind)] = kind
        yield kind
        if with_fields or not issubclass(type(kind), type):
            # No run can store a type that cannot be evaluated, such as an alias of names under `TYPE_CHECKING`.
            with suppress(Exception):
                pending += _inner_types(kind)


def _describe_marks(kind: Any) -> str:
    """Return a text for the marks of a class. Raises `UsageError` if they are invalid."""
    # An enum can only rename members. One with `__removed_fields__` goes on to the error below.
    if issubclass(kind, Enum) and REMOVED_FIELDS not in vars(kind):
        return f"{kind.__name__} {sorted(renamed_members(kind).items())}"
    # The layout describes how a class's fields are stored. A `RootModel` is stored as one value, without names.
    layout = layout_of(kind)
    if layout is None or is_root(kind):
        raise UsageError(
            f"`{kind.__name__}` cannot have `{STORED_NAMES}` or `{REMOVED_FIELDS}`; they are for "
            "dataclasses, Pydantic models, attrs classes, msgspec structs and named tuples"
        )
    return f"{kind.__name__} {sorted(layout.renamed.items())} {sorted(layout.removed)}"


def _inner_types(kind: Any) -> list[Any]:
    """Return the types that a type is directly made of."""
    if not issubclass(type(kind), type):
        # No class, but an alias, a union or a generic type such as `list[Order]`.
        return [underlying_type(kind), typing.get_origin(kind), *typing.get_args(kind)]
    # The application has registered another type as which this class is stored.
    if (custom := conversion_of(kind)) is not None:
        return [custom.stored]
    if _inherits(kind, _PYDANTIC):
        return [info.annotation for info in kind.model_fields.values()]
    return [*resolve(kind).hints.values()] if _inherits(kind, *_OF_RECORDS) else []


def _inherits(kind: Any, *names: str) -> bool:
    """Return whether a class has one of some attributes. Unlike `hasattr`, this runs no code of its metaclass."""
    bases = kind.__mro__ if issubclass(type(kind), type) else ()
    return any(name in vars(base) for base in bases for name in names)
