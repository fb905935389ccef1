"""Refuse raw data in which two keys of a map become one.

A caller sends ``{"1": 5, "01": 7}`` for a model's ``dict[int, int]``. Pydantic converts both keys to 1 and keeps the
last item, so the 5 would be lost without an error. `check_keys` converts the keys first, as their library will.

It applies to values that arrive, and never to those that an earlier release has stored.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, partial
from types import GenericAlias, NoneType
from typing import Any, Final

from raftoral.convert.classes import cached_by_type
from raftoral.convert.constraints import UNIONS
from raftoral.convert.generics import unwrap_alias
from raftoral.convert.hints import parts_of
from raftoral.convert.layouts import field_types, is_root, layout_of
from raftoral.convert.models import aliases_of, item_type, match_score
from raftoral.convert.places import ValueMismatch, path_segment
from raftoral.convert.plain_decode import from_plain
from raftoral.values.tagged import BUILTIN, outer_tag

_TEXT_OPTIONS: Final = ("str_to_lower", "str_to_upper", "str_strip_whitespace")

type _Options = tuple[str, ...] | None
"""The `_TEXT_OPTIONS` of the Pydantic class around a value; None outside of one."""


def check_keys(value: Any, kind: Any, options: _Options = None) -> None:
    """Raise `ValueMismatch` if two keys of a map in raw data become the same key of its declared type."""
    if not isinstance(value, dict | list | tuple) or not (options or _converts_keys(kind)):
        return
    if outer_tag(value)[:1] not in ("", BUILTIN):
        return  # An object, whose keys are converted already.
    while (inner := unwrap_alias(kind)) is not kind:
        kind = inner
    outer, parts = typing.get_origin(kind) or kind, typing.get_args(kind)
    if outer in UNIONS:
        _check_union(value, parts, options)
    elif isinstance(outer, type) and outer not in (Any, object):
        if hasattr(outer, "__pydantic_validator__"):
            options = _options_of(outer)
        if is_root(outer):
            check_keys(value, field_types(kind)["root"], options)
            return
        if isinstance(value, dict) and parts and issubclass(outer, Mapping):
            _check_map(value, parts[0], options)
        _check_items(value, kind, options)


def _check_items(value: Any, kind: Any, options: _Options) -> None:
    outer, fields = typing.get_origin(kind) or kind, None
    if isinstance(value, dict) and (layout := layout_of(outer)) is not None:
        kinds = field_types(kind)
        fields = {each.key: kinds.get(each.attribute, Any) for each in layout.fields} | kinds
        fields |= {key: kinds[name] for name, keys in aliases_of(outer).items() for key in keys}
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        if isinstance(item, dict | list | tuple):
            declared = item_type(kind, key) if fields is None else fields.get(str(key), Any)
            try:
                check_keys(item, declared, options)
            except ValueMismatch as error:
                raise error.inside(path_segment(key)) from None


def _check_union(value: Any, members: tuple[Any, ...], options: _Options) -> None:
    """Check the members that the data resembles most, unless one of them takes a map's keys as they are."""
    scores = [match_score(value, each) for each in members]
    errors = []
    for member in (it for it, score in zip(members, scores, strict=True) if score == max(scores)):
        try:
            check_keys(value, member, options)
        except ValueMismatch as error:
            errors.append(error)
        else:
            outer = typing.get_origin(member) or member
            if outer in (Any, dict, list, Mapping) and not _converts_keys(member):
                return
    if errors:
        raise errors[0]


def _check_map(value: dict[Any, Any], key_kind: Any, options: _Options) -> None:
    count = len(value)
    # The conversion itself reports a key that does not fit, and an application's validator may raise anything.
    with suppress(Exception):
        convert = _converters(GenericAlias(dict, (key_kind, NoneType)))(options)
        count = len(convert(dict.fromkeys(value)))
    if count < len(value):
        raise ValueMismatch("two keys of this map become the same key")


@cached_by_type
def _converters(kind: Any) -> Callable[[_Options], Callable[[Any], Any]]:
    """Return a function that gives the conversion to a type of maps under some options."""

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
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", None) or {}
    return tuple(filter(config.get, _TEXT_OPTIONS))


@cached_by_type
def _converts_keys(kind: Any) -> bool:
    """Return whether a type may have a map whose keys are not taken as they are, at any depth."""
    for part in parts_of(kind, field_types):
        outer, parts = typing.get_origin(part), typing.get_args(part)
        if isinstance(outer, type) and issubclass(outer, Mapping):
            if parts and parts[0] is not str and parts[0] is not Any:
                return True
        elif hasattr(part, "__pydantic_validator__") and _options_of(part):
            return True
    return False
