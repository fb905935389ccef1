"""Checks the marks of the classes that a workflow or an activity uses, when it is registered."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from raftoral.convert import has_fields
from raftoral.convert.annotations import resolve
from raftoral.convert.field_marks import REMOVED_FIELDS, STORED_NAMES, has_marks
from raftoral.convert.hints import parts_of
from raftoral.convert.layouts import is_root, layout_of
from raftoral.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Callable


def check_marks(function: Callable[..., Any], seen: set[int]) -> set[str]:
    """Raise `UsageError` for an invalid mark in the function's annotations or its module's classes.

    ``seen`` has the ids of the classes and namespaces that have passed. Returns a description of the others' marks.
    """
    kinds, visited = [*resolve(function).hints.values()], set[int]()
    marks: set[str] = set()
    namespace = getattr(inspect.unwrap(function), "__globals__", {})
    if namespace and id(namespace) not in seen:
        visited.add(id(namespace))
        classes = (each for each in [*namespace.values()] if issubclass(type(each), type))
        kinds += filter(has_fields, classes)

    def check(kind: Any) -> dict[str, Any]:
        """Check a class, and return the types of its fields."""
        if id(kind) in seen or id(kind) in visited:
            return {}
        visited.add(id(kind))
        if has_marks(kind) and (layout_of(kind) is None or is_root(kind)):
            raise UsageError(
                f"`{kind.__name__}` cannot have `{STORED_NAMES}` or `{REMOVED_FIELDS}`; they are for "
                "dataclasses, Pydantic models, attrs classes, msgspec structs and named tuples"
            )
        if has_marks(kind) and (layout := layout_of(kind)):
            marks.add(f"{kind.__name__} {sorted(layout.renamed.items())} {sorted(layout.removed)}")
        if hasattr(kind, "__pydantic_root_model__"):
            return {name: info.annotation for name, info in kind.model_fields.items()}
        return resolve(kind).hints if has_fields(kind) else {}

    for kind in kinds:
        for _ in parts_of(kind, check):
            pass
    seen |= visited
    return marks
