"""Convert an application's objects to plain values: maps, lists, strings and other scalars.

``Item(sku="a", sizes={2, 1})`` becomes ``{"sku": "a", "sizes": [1, 2]}``. Nothing in the result says that it was an
`Item` with a set, so only a declared type can bring those back (`raftoral.convert.plain_decode`). `check_declared`
refuses a set or the like for which none is declared.

This form is used for JSON, and for the histories of Raftoral's own language `.rwf` and of old runs. Other runs store
values with *tags* that name their classes (`raftoral.convert.tagged_encode`).
"""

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
    BARE_CONTAINERS,
    EXACT,
    Conversion,
    cached,
    conversion_of,
    is_stored_as_string,
    register,
)
from raftoral.convert.hints import has_fields, type_text
from raftoral.errors import InvalidInput, UsageError
from raftoral.values import is_vector
from raftoral.values.tagged import Tagged

T = TypeVar("T")
S = TypeVar("S")


def to_plain(value: object) -> object:
    """Return ``value`` with the application's objects converted to maps, lists and scalars.

    Unsupported objects are returned unchanged; `raftoral.codec.pack` later rejects them with their path. Stored
    values keep their tags.
    """
    kind: Any = type(value)
    return value if kind in ATOMS else _writer(kind)(value)


def _identity(value: Any) -> Any:
    return value


@cached
def _writer(kind: Any) -> Callable[[Any], object]:
    """Return the function that converts objects of a class to plain values."""
    if issubclass(kind, Tagged):
        return _identity
    custom = conversion_of(kind)
    if custom is not None:
        return lambda value: to_plain(custom.write(value))
    if issubclass(kind, Enum):
        return lambda value: to_plain(value.value)
    if issubclass(kind, Mapping):
        return _plain_map
    if issubclass(kind, (list, tuple)):
        return lambda value: [*value] if is_vector(value) else [*map(to_plain, value)]
    if issubclass(kind, (set, frozenset)):
        return lambda value: sort_members(to_plain(item) for item in value)
    if dataclasses.is_dataclass(kind):
        return _plain_fields([field.name for field in dataclasses.fields(kind)])
    if hasattr(kind, "__attrs_attrs__"):
        return _plain_fields([field.name for field in kind.__attrs_attrs__])
    if issubclass(kind, msgspec.Struct):
        return _plain_struct
    if hasattr(kind, "model_dump"):
        return _plain_model
    return str if is_stored_as_string(kind) else _identity


def _plain_model(value: Any) -> object:
    try:
        dumped = value.model_dump()
    except TypeError as error:
        if "unhashable" not in str(error):
            raise
        dumped = dict(value)  # Pydantic cannot dump a set of models, since dicts are no members.
    return to_plain(dumped)


def _plain_fields(names: Sequence[str]) -> Callable[[Any], object]:
    """Return a function that converts an object to a map of the attributes ``names``."""
    return lambda value: {name: to_plain(getattr(value, name)) for name in names}


def _plain_struct(value: msgspec.Struct) -> object:
    """Convert a struct to the form that msgspec reads: encoded names, the tag, and a list if ``array_like``."""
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
    """Return a map key as a string, as in JSON, or unchanged if it has no string form."""
    plain = to_plain(key)
    return str(plain) if type(plain) in (int, str) else key


def sort_members(members: Iterable[Any]) -> list[Any]:
    """Sort a set's plain members by their packed bytes, so that every node produces the same list."""
    members = list(members)
    try:
        unique = {pack(member, floats=True): member for member in members}
    except InvalidInput:
        return members  # Packing rejects it later, with its path.
    return [unique[data] for data in sorted(unique)]


def register_type(
    kind: type[T], stored: type[S], write: Callable[[T], S], read: Callable[[S], T]
) -> None:
    """Define how to store objects of a class that Raftoral does not support, wherever they are nested.

    ``write`` converts an object to a value of the type ``stored``, and ``read`` converts it back::

        register_type(Colour, str, Colour.to_hex, Colour.from_hex)

    Both must be pure functions, and equal objects must produce equal values. Call this in the module that defines
    the class, so that it runs in every process. Subclasses are stored in the same way. Raises `UsageError` for a
    class that is already supported, such as a dataclass.
    """
    # msgspec calls the hook only for a class that it does not support.
    unsupported: list[object] = []
    with suppress(TypeError, ValueError, msgspec.MsgspecError):
        msgspec.convert(object(), kind, dec_hook=lambda _, value: unsupported.append(value))
    if not unsupported or hasattr(kind, "model_validate"):
        raise UsageError(f"{type_text(kind)} is stored already, and can have no other form")
    register(kind, Conversion(stored, write, read))


def check_declared(value: object, kind: Any) -> None:
    """Raise `InvalidInput` if part of ``value`` would be read back as a different type because none is declared.

    For example, a set would become a list, and a date a string. Objects with fields are allowed, and become maps.

    ``kind`` is the declared type. Only `Any`, `object` and containers without element types are checked.
    """
    if kind is Any or kind is inspect.Parameter.empty or kind is object:
        lost = _find_undeclared(value)
    elif kind in BARE_CONTAINERS:
        lost = _find_undeclared(value if isinstance(value, Mapping) else [*cast("Any", value)])
    else:
        return
    if lost is not None:
        raise InvalidInput(
            f"it holds a {lost.__name__}, which would come back as another type. Declare what it holds, "
            "for example `set[int]` or `dict[int, str]`"
        )


def _find_undeclared(value: Any) -> type | None:
    """Return the class of the first part that cannot be read back without a declared type, or None."""
    kind = type(value)
    if kind in ATOMS or isinstance(value, (Enum, Tagged)):
        return None
    if isinstance(value, Mapping):
        parts = [*value.values()]
        if other_keys := [key for key in value if not isinstance(key, str)]:
            return type(other_keys[0])
    elif isinstance(value, (list, tuple)):
        parts = [*value]
    elif isinstance(value, EXACT) or has_fields(kind) or hasattr(kind, "model_dump"):
        return None
    else:
        return kind
    return next((lost for lost in map(_find_undeclared, parts) if lost is not None), None)
