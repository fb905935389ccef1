"""Objects of an application as plain values: maps, lists, texts and atoms."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from typing import Any, TypeVar, cast

import msgspec

from raftoral.codec import pack
from raftoral.convert.classes import (
    ATOMS,
    BARE,
    EXACT,
    Custom,
    cached,
    custom_of,
    is_text,
    register,
)
from raftoral.convert.hints import has_fields, type_text
from raftoral.errors import InvalidInput, UsageError
from raftoral.tagged import Tagged

T = TypeVar("T")
S = TypeVar("S")


def to_plain(value: object) -> object:
    """Return ``value`` with the application's objects turned into maps, lists, texts and atoms.

    What it cannot turn comes back as it is; `raftoral.codec.pack` then refuses it by its place. Stored
    values keep their tags.
    """
    kind: Any = type(value)
    return value if kind in ATOMS else _writer(kind)(value)


def _same(value: Any) -> Any:
    return value


@cached
def _writer(kind: Any) -> Callable[[Any], object]:
    """Return the function that turns objects of a class into plain values."""
    if issubclass(kind, Tagged):
        return _same
    custom = custom_of(kind)
    if custom is not None:
        return lambda value: to_plain(custom.write(value))
    if issubclass(kind, Enum):
        return lambda value: to_plain(value.value)
    if issubclass(kind, Mapping):
        return _plain_map
    if issubclass(kind, (list, tuple)):
        return lambda value: [to_plain(item) for item in value]
    if issubclass(kind, (set, frozenset)):
        return lambda value: in_order(to_plain(item) for item in value)
    if dataclasses.is_dataclass(kind):
        return _plain_fields([field.name for field in dataclasses.fields(kind)])
    if hasattr(kind, "__attrs_attrs__"):
        return _plain_fields([field.name for field in kind.__attrs_attrs__])
    if issubclass(kind, msgspec.Struct):
        return _plain_struct
    if hasattr(kind, "model_dump"):
        return lambda value: to_plain(value.model_dump())
    return str if is_text(kind) else _same


def _plain_fields(names: Sequence[str]) -> Callable[[Any], object]:
    return lambda value: {name: to_plain(getattr(value, name)) for name in names}


def _plain_struct(value: msgspec.Struct) -> object:
    """Return a struct as msgspec reads it back: its own names, its tag, a list if it says so."""
    config, names = value.__struct_config__, value.__struct_encode_fields__
    items = {
        name: to_plain(item)
        for name, field in zip(names, value.__struct_fields__, strict=True)
        if (item := getattr(value, field)) is not msgspec.UNSET
    }
    if config.tag is not None:
        items = {cast("str", config.tag_field): config.tag, **items}
    return [*items.values()] if config.array_like else items


def _plain_map(value: Mapping[Any, Any]) -> object:
    items = {
        key if type(key) is str else _plain_key(key): to_plain(item) for key, item in value.items()
    }
    if len(items) < len(value):
        raise InvalidInput("two keys of a map are stored as the same text, such as 1 and '1'")
    return items


def _plain_key(key: Any) -> Any:
    """Return the text of a map's key, as JSON has it; the key itself if it has none."""
    plain = to_plain(key)
    return str(plain) if type(plain) in (int, str) else key


def in_order(members: Iterable[Any]) -> list[Any]:
    """Return the plain members of a set in the order of their bytes: one list on every node."""
    members = list(members)
    try:
        unique = {pack(member, floats=True): member for member in members}
    except InvalidInput:
        return members  # It is refused when it is packed, by its place.
    return [unique[data] for data in sorted(unique)]


def register_type(
    kind: type[T], stored: type[S], write: Callable[[T], S], read: Callable[[S], T]
) -> None:
    """Define how to store objects of a class that Raftoral does not know, at any depth.

    ``write`` turns one into a value of the type ``stored``, and ``read`` turns that back::

        register_type(Colour, str, Colour.to_hex, Colour.from_hex)

    Both are pure functions, and equal objects give equal values. Call it in the module of the class,
    so that each process has it. Subclasses are stored in the same way. `UsageError` for a class that
    has its form already, such as a dataclass.
    """
    asked: list[object] = []
    with suppress(TypeError, ValueError, msgspec.MsgspecError):
        msgspec.convert(object(), kind, dec_hook=lambda _, value: asked.append(value))
    if not asked or hasattr(kind, "model_validate"):
        raise UsageError(f"{type_text(kind)} is stored already, and can have no other form")
    register(kind, Custom(stored, write, read))


def check_declared(value: object, kind: Any) -> None:
    """Refuse a ``value`` of which a part would come back as another kind, since none is declared.

    A set would be a list, a date a text. Objects with fields come back as maps then.
    """
    if kind is Any or kind is inspect.Parameter.empty or kind is object:
        lost = _undeclared(value)
    elif kind in BARE:
        lost = _undeclared(value if isinstance(value, Mapping) else [*cast("Any", value)])
    else:
        return
    if lost is not None:
        raise InvalidInput(
            f"it holds a {lost.__name__}, which would come back as another type. Declare what it holds, "
            "for example `set[int]` or `dict[int, str]`"
        )


def _undeclared(value: Any) -> type | None:
    """Return the class of the first part that only a declared type brings back."""
    kind = type(value)
    if kind in ATOMS or isinstance(value, (Enum, Tagged)):
        return None
    if isinstance(value, Mapping):
        parts = [*value.values()]
        if odd := [key for key in value if not isinstance(key, str)]:
            return type(odd[0])
    elif isinstance(value, (list, tuple)):
        parts = [*value]
    elif isinstance(value, EXACT) or has_fields(kind) or hasattr(kind, "model_dump"):
        return None
    else:
        return kind
    return next((lost for lost in map(_undeclared, parts) if lost is not None), None)
