"""Carries the arguments of a deferred call to the function of its step, and the step's result to the model.

A tool takes an `Order` whose validator turns 5 euros into 500 cents, and a person approves the 500. If the order
travelled as JSON, the step would validate it again, and pay 50,000. Serializers would also mask or drop fields. So
arguments travel in their stored form, from which objects are rebuilt without their validators.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

import pydantic_core

from raftoral.codec import pack_value, unpack_trusted
from raftoral.convert import EXACT_VALUES, from_json, to_json
from raftoral.convert.arguments import binds, map_arguments, read_argument
from raftoral.convert.layouts import layout_of
from raftoral.errors import InvalidInput
from raftoral.values.tagged import (
    BUILTIN,
    FOREIGN,
    RECORD,
    Tagged,
    outer_tag,
    remove_outer_tag,
    tagged,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


def pack_arguments(args: Mapping[str, Any]) -> bytes:
    """Return the stored form of a call's arguments. Raises `InvalidInput` for one that has none."""
    return pack_value({name: EXACT_VALUES.encode(value, name) for name, value in args.items()})


def read_arguments(function: Callable[..., Any], packed: bytes) -> dict[str, Any]:
    """Return packed arguments as the types that a function declares. Raises `InvalidInput` if one does not fit."""
    stored = dict(cast("dict[str, Any]", unpack_trusted(packed)))
    if not binds(
        function, (), stored
    ):  # A decorator supplies some, or the call will say what is wrong.
        return {name: EXACT_VALUES.read(each, Any) for name, each in stored.items()}
    return map_arguments(function, (), stored, lambda each, name: _read(function, each, name))[1]


def _read(function: Callable[..., Any], stored: Any, name: str) -> Any:
    """Read one argument. If the function declares another type than the tool, convert it, but keep its data."""
    try:
        return read_argument(function, stored, name)
    except InvalidInput as error:
        refusal = error
    data = _without_classes(stored)
    given = from_json(to_json(data))
    for form in (data, given):
        with suppress(InvalidInput):
            value = read_argument(function, form, name)
            if agree(given, from_json(to_json(_without_classes(EXACT_VALUES.encode(value))))):
                return value
    raise InvalidInput(
        f"{refusal}. The function of a step gets what its tool got, so declare the tool's type for `{name}`"
    )


def _without_classes(stored: Any) -> Any:
    """Return a stored value with its objects as raw data. Unlike JSON, this keeps their excluded fields."""
    while outer_tag(stored)[:1] not in ("", BUILTIN, FOREIGN, RECORD):
        stored = remove_outer_tag(stored)
    if isinstance(stored, dict):
        parts: Any = {key: _without_classes(item) for key, item in stored.items()}
    elif isinstance(stored, list):
        parts = [*map(_without_classes, stored)]
    else:
        return stored
    if isinstance(stored, Tagged) and stored.tag[:1] != RECORD:
        return tagged(stored.tag, parts, stored.extra)
    return parts


def agree(given: Any, converted: Any) -> bool:
    """Return whether two JSON values are equal, apart from the fields that only one of them has."""
    if isinstance(given, dict) and isinstance(converted, dict):
        return all(agree(given[key], converted[key]) for key in given.keys() & converted.keys())
    if isinstance(given, list) and isinstance(converted, list):
        return len(given) == len(converted) and all(map(agree, given, converted))
    return bool(given == converted)


def result_text(result: object) -> str:
    """Return the JSON that the model reads for the result of a step."""
    return pydantic_core.to_json(result, bytes_mode="base64", fallback=_known_to_pydantic).decode()


def _known_to_pydantic(value: Any) -> Any:
    """Return data for a value of a class that Pydantic does not know. Models in it keep their serializers."""
    layout = layout_of(type(value))
    if layout is None:
        return json.loads(to_json(EXACT_VALUES.encode(value)))
    return layout.constants | layout.values_of(value)
