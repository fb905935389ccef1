"""The parts of an annotation in which a converted argument differs from plain data."""

from __future__ import annotations

import inspect
import types
import typing
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, ReprEnum
from typing import Any, Final

from raftoral.convert.arguments import names_classes
from raftoral.convert.classes import is_stored_as_string
from raftoral.convert.hints import hints_of
from raftoral.convert.layouts import layout_of
from raftoral.convert.raw import unwrap_alias
from raftoral.convert.validators import is_typed_dict

_DEPTH_MAX: Final = 6


@dataclass(frozen=True, slots=True)
class Shape:
    """A value that is converted to one of ``classes``, or a container of such values.

    ``plain`` is its type without the conversion. ``item`` is the shape of its elements or values, ``key`` that of its
    keys, and ``parts`` those of single elements by index or key. ``held`` lists what it contains at unknown places.
    """

    classes: tuple[type, ...]
    plain: type
    item: Shape | None = None
    key: Shape | None = None
    parts: tuple[tuple[Any, Shape | None], ...] = ()
    held: tuple[Shape, ...] = ()

    @property
    def is_container(self) -> bool:
        """Whether it is a built-in container."""
        return self.classes[0] in (list, dict, tuple, set, frozenset, deque)

    @property
    def is_enum(self) -> bool:
        """Whether it is a member of an enum."""
        return issubclass(self.classes[0], Enum)

    @property
    def element(self) -> Shape | None:
        """The shape of what iterating over it yields."""
        return self.key if self.plain is dict else self.item

    def has(self, attribute: str) -> bool:
        """Return whether the converted value has an attribute."""
        return self.has_field(attribute) or any(
            attribute in vars(base) for each in self.classes for base in each.__mro__
        )

    def has_field(self, attribute: str) -> bool:
        """Return whether the converted value is a record with this field."""
        layouts = filter(None, map(layout_of, self.classes))
        return any(field.attribute == attribute for each in layouts for field in each.fields)

    def leaves(self) -> list[Shape]:
        """Return the objects in it, without their containers."""
        if not self.is_container:
            return [self]
        inner = (self.item, self.key, *(part for _, part in self.parts), *self.held)
        return [leaf for each in inner if each for leaf in each.leaves()]

    def is_foreign(self) -> bool:
        """Return whether it has a record or enum that a library cannot take in place of plain data."""
        return any(
            leaf.plain is dict or (leaf.is_enum and not issubclass(leaf.classes[0], ReprEnum))
            for leaf in self.leaves()
        )


def list_of(item: Shape | None) -> Shape | None:
    """Return the shape of a list of such items."""
    return item and Shape((list,), list, item)


def row_of(*parts: Shape | None) -> Shape | None:
    """Return the shape of a sequence with exactly these elements."""
    if not any(parts):
        return None
    return Shape(
        (list,), list, parts[0] if len({*parts}) == 1 else None, None, (*enumerate(parts),)
    )


def holder_of(shapes: Iterable[Shape | None]) -> Shape | None:
    """Return the shape of a container that has these values at unknown places."""
    held = tuple(dict.fromkeys(leaf for each in shapes if each for leaf in each.leaves()))
    return Shape((dict,), dict, held=held) if held else None


def shape_of(kind: Any, depth: int = 0) -> Shape | None:
    """Return the shape of an annotation, or None if plain data needs no conversion to it."""
    while (inner := unwrap_alias(kind)) is not kind:
        kind = inner
    if depth > _DEPTH_MAX or not names_classes(kind):
        return None
    outer: Any = typing.get_origin(kind) or kind
    arguments = typing.get_args(kind)
    shapes = [shape_of(each, depth + 1) for each in arguments if each is not Ellipsis]
    if outer in (typing.Union, types.UnionType):
        return _union_of([each for each in shapes if each])
    if not inspect.isclass(typing.get_origin(kind) or kind):
        return None
    if is_typed_dict(outer):
        fields = ((name, shape_of(each, depth + 1)) for name, each in hints_of(outer).items())
        return Shape((dict,), dict, parts=(*fields,))
    return _shape_of_class(outer, shapes)


def _union_of(members: list[Shape]) -> Shape | None:
    if len(members) < 2 or members[0].is_container:
        return next(iter(members), None)
    return Shape(tuple(cls for each in members for cls in each.classes), members[0].plain)


def _shape_of_class(outer: Any, shapes: list[Shape | None]) -> Shape | None:
    """Return the shape of a class, given the ``shapes`` of its type arguments."""
    if issubclass(outer, Enum):
        return Shape((outer,), next((type(each.value) for each in outer), str))
    if layout_of(outer) is not None:
        return Shape((outer,), dict)
    if is_stored_as_string(outer):
        return Shape((outer,), str)
    if issubclass(outer, Mapping) and len(shapes) == 2:
        return Shape((dict,), dict, shapes[1], shapes[0])
    if outer is tuple and len(shapes) > 1:
        return Shape((tuple,), list, parts=(*enumerate(shapes),))
    if outer in (tuple, set, frozenset, deque):
        return Shape((outer,), list, next(iter(shapes), None))
    return list_of(shapes[0]) if shapes and issubclass(outer, Iterable) else None
