"""Refuse raw data in which two keys of a map become one.

A caller sends ``{"1": 5, "01": 7}`` for a model's ``dict[int, int]``. Pydantic converts both keys to 1 and keeps the
last item, so the 5 would be lost without an error.

The types alone do not always tell. For ``dict[int, int] | dict[str, int]``, the validation may choose the second
member, which keeps both keys. So `check_keys` runs after the validation, and does not predict its choices. It walks the
data once, and follows every *reading* of each part: every type as which that part may have been read. It refuses a map

- if the validation's result for it is known, and has exactly the merged keys; or
- if that result is unknown, and every reading merges two keys.

The application's own validator may have merged the keys on purpose, to ``{1: 12}``. The check looks only at keys, so
it refuses that too.

It applies to values that arrive, and never to those that an earlier release has stored.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from types import GenericAlias, NoneType
from typing import Any, Final, NamedTuple

from raftoral.convert.classes import cached_by_type
from raftoral.convert.constraints import UNIONS
from raftoral.convert.generics import unwrap_alias
from raftoral.convert.hints import WITH_METADATA, has_fields, parts_of
from raftoral.convert.layouts import field_types, is_root, layout_of, pydantic_fields
from raftoral.convert.models import item_type
from raftoral.convert.places import ValueMismatch, path_segment
from raftoral.convert.plain_decode import from_plain
from raftoral.values.tagged import BUILTIN, outer_tag

_TEXT_OPTIONS: Final = ("str_to_lower", "str_to_upper", "str_strip_whitespace")
"""The Pydantic settings under which even string keys can merge, as "A" and "a" do with ``str_to_lower``."""
_EXTRA: Final = "__pydantic_extra__"
"""The attribute in which a Pydantic model with ``extra="allow"`` keeps the items that are none of its fields."""
_CONTAINERS: Final = (dict, list, tuple)
_SCALARS: Final = (NoneType, bool, int, float, str, bytes)

type _Options = tuple[str, ...] | None
"""The `_TEXT_OPTIONS` of the Pydantic class around a value; None outside of one."""

type _Path = tuple[str | int, ...]
"""The keys and indexes that lead from a value to one of its parts. Only a Pydantic `AliasPath` gives more than one."""


class _Reading(NamedTuple):
    """One type as which a part of the data may have been read."""

    kind: Any
    result: Any = None
    """What the validation has made of the part, or None if that is unknown."""
    options: _Options = None


def check_keys(value: Any, kind: Any, result: Any = None) -> None:
    """Raise `ValueMismatch` if raw data loses an item of a map. ``result`` is its converted form, if known."""
    if isinstance(value, _CONTAINERS) and _converts_keys(kind):
        _check(value, [_Reading(kind, result)])


def _check(value: Any, declared: list[_Reading]) -> None:
    """Check ``value`` if it is a map, and then each container inside it. ``declared`` has its readings."""
    # A stored object carries a *tag* that names its class, and its keys are converted already. Raw data has no tag, or
    # one that starts with `BUILTIN`, for a type of the standard library.
    is_stored_object = outer_tag(value)[:1] not in ("", BUILTIN)
    if is_stored_object:
        return
    readings = [each for each in _members(declared) if _may_take(each.kind, value)]
    if not any(each.options or _converts_keys(each.kind) for each in readings):
        return
    if isinstance(value, dict) and len(value) > 1:
        _check_map(value, readings)
    # For each part of the value, the readings of that part, grouped by the index of the value's reading that gives
    # them.
    parts: dict[_Path, dict[int, list[_Reading]]] = {}
    for index, reading in enumerate(readings):
        for path, inner in _parts(value, reading):
            parts.setdefault(path, {}).setdefault(index, []).append(inner)
    for path, by_reading in parts.items():
        if isinstance(item := _at(value, path), _CONTAINERS):
            item_readings = [inner for inners in by_reading.values() for inner in inners]
            # Some reading of the value has no type for this part, like a model without that field. It merges no keys
            # there, so it counts as reading the part as `Any`.
            if len(by_reading) < len(readings):
                item_readings.append(_Reading(Any))
            try:
                _check(item, item_readings)
            except ValueMismatch as error:
                raise error.inside("".join(map(path_segment, path))) from None


def _members(declared: list[_Reading]) -> list[_Reading]:
    """Return the readings without unions, type aliases and Pydantic root models, each once.

    A reading as ``A | B`` becomes one as ``A`` and one as ``B``. An alias or a root model becomes the type inside it.
    """
    members, seen, pending = [], [], [*declared]
    for each in pending:  # The list grows during iteration.
        kind = each.kind
        if (key := (kind, id(each.result), each.options)) in seen:
            continue
        seen.append(key)
        outer = typing.get_origin(kind) or kind
        # A Pydantic class has its own text options. The result belongs to this reading only if it has this very class;
        # otherwise the validation may have chosen another member of a union.
        if hasattr(outer, "__pydantic_validator__") and isinstance(outer, type):
            result = each.result if type(each.result) is outer else None
            each = _Reading(kind, result, _options_of(outer))
        if (inner := unwrap_alias(kind)) is not kind:
            pending.append(each._replace(kind=inner))
        elif outer in UNIONS:
            pending += [each._replace(kind=member) for member in typing.get_args(kind)]
        elif isinstance(outer, type) and is_root(outer):
            pending.append(_field(each, "root"))
        else:
            members.append(each)
    return members


def _may_take(kind: Any, value: Any) -> bool:
    """Return False if ``kind`` clearly cannot read the container ``value``, as `int` or `list` cannot read a dict."""
    outer = typing.get_origin(kind) or kind
    other_shape = (list, set, frozenset) if isinstance(value, dict) else (dict,)
    return outer not in (*_SCALARS, *other_shape, None, typing.Literal)


def _is_map(kind: Any) -> bool:
    """Return whether ``kind`` is a mapping with a key type, such as ``dict[int, str]``, and has no named fields."""
    outer = typing.get_origin(kind) if typing.get_args(kind) else None
    return isinstance(outer, type) and issubclass(outer, Mapping) and not has_fields(outer)


# ------------------------------------------------------------------ the parts of a value
def _parts(value: Any, reading: _Reading) -> Iterator[tuple[_Path, _Reading]]:
    """Yield the path and the reading of each container that is a field or an item of ``value``."""
    kind, result = reading.kind, reading.result
    outer = typing.get_origin(kind) or kind
    if not isinstance(outer, type) or outer in (Any, object):
        return
    # A class has a *layout* if it is a record, such as a dataclass or a Pydantic model.
    if isinstance(value, dict) and layout_of(outer) is not None:
        yield from _fields(value, reading)
        return
    keys = [*value] if isinstance(value, dict) else range(len(value))
    # Pair each item with what the validation has made of it: by key in a `TypedDict`, and otherwise by position, since
    # the keys may have been converted.
    is_typed_dict = hasattr(outer, "__required_keys__")
    if is_typed_dict and isinstance(result, Mapping):
        results = [*map(result.get, keys)]
    else:
        results = _items(result)
    # The result is unknown or has another length, so its items cannot be paired with these.
    if len(results) != len(keys):
        results = [None] * len(keys)
    for key, inner in zip(keys, results, strict=True):
        if isinstance(value[key], _CONTAINERS):
            yield (key,), reading._replace(kind=item_type(kind, key), result=inner)


def _fields(value: dict[Any, Any], reading: _Reading) -> Iterator[tuple[_Path, _Reading]]:
    """Yield the path and the reading of each container in a dict that is read as a record class."""
    outer = typing.get_origin(reading.kind) or reading.kind
    layout, infos, field_keys = layout_of(outer), pydantic_fields(outer), set()
    for field in layout.fields if layout else ():
        # The data may have a field under several names: its Pydantic alias, its key, or its attribute's name. An alias
        # may itself be several (`AliasChoices.choices`), and each may be a path (`AliasPath.path`). Follow them all.
        alias = getattr(infos.get(field.attribute), "validation_alias", None) or field.key
        choices = (*getattr(alias, "choices", [alias]), field.key, field.attribute)
        paths = dict.fromkeys(tuple(getattr(each, "path", [each])) for each in choices)
        field_keys |= {path[0] for path in paths}
        for path in paths:
            if isinstance(_at(value, path), _CONTAINERS):
                yield path, _field(reading, field.attribute)
    # The model declares a type for its extra items, so read the items that belong to no field as that map.
    if _EXTRA in _types_in(reading.kind):
        extra = _field(reading, _EXTRA)
        rest = {key: item for key, item in value.items() if key not in field_keys}
        for each in _members([extra]):
            yield from _parts(rest, each)


def _field(reading: _Reading, name: str) -> _Reading:
    """Return the reading of a field of a class."""
    outer = typing.get_origin(reading.kind) or reading.kind
    result = getattr(reading.result, name, None) if type(reading.result) is outer else None
    return _Reading(_types_in(reading.kind).get(name, Any), result, reading.options)


def _at(value: Any, path: _Path) -> Any:
    """Return the part of ``value`` at ``path``, or None if it has none."""
    try:
        for key in path:
            value = value[key]
    except LookupError, TypeError:
        return None
    return value


def _items(result: Any) -> list[Any]:
    if isinstance(result, Mapping):
        return [*result.values()]
    return [*result] if isinstance(result, Sequence) else []


@cached_by_type
def _types_in(kind: Any) -> dict[str, Any]:
    """Return the types of the fields of a class, and that of its map of extra fields."""
    is_open = getattr(kind, "model_config", {}).get("extra") == "allow"
    extra = WITH_METADATA.of(kind).get(_EXTRA) if is_open else None
    return field_types(kind) | ({_EXTRA: extra} if extra else {})


# ------------------------------------------------------------------ the keys of one map
def _check_map(value: dict[Any, Any], readings: list[_Reading]) -> None:
    """Raise `ValueMismatch` if the map ``value`` loses an item, by either rule at the top of this module."""
    kept_by = cache(partial(_kept_items, value))
    all_readings_merge, result_has_merged = True, False
    for each in readings:
        # `kept` has the converted keys if this reading merges any, and stays None otherwise.
        kept = None
        if _is_map(each.kind):
            key_type = typing.get_args(each.kind)[0]
            # Only the keys matter, so convert a map from each key to its position.
            key_to_position = GenericAlias(dict, (key_type, int))
            kept = kept_by(_converters(key_to_position), each.options)
        has_result = isinstance(each.result, Mapping)
        # Where the result is known, it decides. If it has other keys than `kept`, then another member of a union was
        # chosen, or a validator has renamed the keys.
        all_readings_merge &= kept is not None and not has_result
        result_has_merged |= kept is not None and has_result and each.result.keys() == kept.keys()
    if all_readings_merge or result_has_merged:
        raise ValueMismatch("two keys of this map become the same key")


def _kept_items(
    value: dict[Any, Any], converter: Callable[[_Options], Any], options: _Options
) -> dict[Any, int] | None:
    """Return the position of the item that each converted key keeps, or None if no keys become one."""
    # A key may not fit this member of a union, and an application's validator may raise anything.
    with suppress(Exception):
        kept: dict[Any, int] = converter(options)({key: at for at, key in enumerate(value)})
        if len(kept) < len(value):
            return kept
    return None


@cached_by_type
def _converters(kind: Any) -> Callable[[_Options], Callable[[Any], Any]]:
    """Return a function that takes the text options, and returns a converter of raw data to the map type ``kind``.

    A map inside a Pydantic class is converted by Pydantic, and any other by Raftoral's `from_plain`. The two steps let
    the converters be cached, first by type and then by options.
    """

    @cache
    def converter(options: _Options) -> Callable[[Any], Any]:
        if options is None:
            return partial(from_plain, kind=kind)
        from pydantic import TypeAdapter

        config: Any = dict.fromkeys((*options, "arbitrary_types_allowed"), True)
        adapter = TypeAdapter(kind, config=config)
        return partial(adapter.validate_python, strict=False)

    return converter


def _options_of(kind: Any) -> tuple[str, ...]:
    """Return the `_TEXT_OPTIONS` that a Pydantic model or dataclass has turned on."""
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", None) or {}
    return tuple(filter(config.get, _TEXT_OPTIONS))


@cached_by_type
def _converts_keys(kind: Any) -> bool:
    """Return whether a type may have a map whose keys are not taken as they are, at any depth."""
    for part in parts_of(kind, _types_in):
        outer, parts = typing.get_origin(part), typing.get_args(part)
        if isinstance(outer, type) and issubclass(outer, Mapping):
            key_type = parts[0] if parts else Any
            if key_type is not str and key_type is not Any:
                return True
        elif hasattr(part, "__pydantic_validator__") and _options_of(part):
            return True
    return False
