"""A fast path for validating the inputs and activity results of `.rwf` workflows against their declared types.

A caller sends an order with a thousand items as JSON, and each field of each item must be checked. The general
`boundary.Decoder` interprets the type anew for each value, and builds a path such as ``input.items[2].price`` for each
part, in case it has to report an error. Here a type becomes a *converter*, a closure that is built once and keeps no
paths.

A converter returns what the decoder would, or raises `TypeMismatch`. The caller then runs the decoder, which words the
error. Converters handle only the common cases, and pass any other value to the decoder (``general``).

A type (``kind``) is a list such as ``["list", ["int"]]``. A field is ``[name, type, default]``, where the default is
``[value]``, or ``[]`` if there is none.
"""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from math import isfinite
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.lang.boundary import DEPTH_MAX, Decoder, TypeMismatch
from raftoral.lang.ir import decode_value
from raftoral.lang.primitives import ITEMS_MAX, STRING_MAX

if TYPE_CHECKING:
    from raftoral.lang.ir import Node

Convert: TypeAlias = Callable[[Any, int], Any]
"""Takes a value and an upper bound of its nesting depth.

The decoder refuses a value that is nested more deeply than `DEPTH_MAX`, and measures that by counting the dots and
brackets in the value's path. A converter has no path, so it passes the count along.
"""

_ABSENT: Final = object()
_INLINE: Final = {"string": str, "int": int}
"""The types of fields that are checked without a call."""


class Converters:
    """The converters for the types of one `Decoder`."""

    def __init__(self, decoder: Decoder) -> None:
        self._decoder = decoder
        self._records: dict[str, Convert] = {}
        # The converter for each Python type inside a `json` value.
        self._json_parts: dict[type, Convert] = {
            list: _list_converter(self._json, self._general(["json"])),
            dict: _map_converter(self._json, self._general(["json"])),
            str: self.of(["string"]),
            int: self.of(["int"]),
            float: self.of(["decimal"]),
        }

    def of(self, kind: Node) -> Convert:
        """Return the converter for a type."""
        general = self._general(kind)
        match kind:
            case ["optional", inner]:
                convert = self.of(inner)
                return lambda given, depth: None if given is None else convert(given, depth)
            case ["list", inner]:
                return _list_converter(self.of(inner), general)
            case ["map", inner]:
                return _map_converter(self.of(inner), general)
            case ["record", name]:
                if name not in self._records:
                    self._records[name] = self.of_fields(self._decoder.records[name])
                return self._records[name]
            case ["json"]:
                return self._json
            case ["string"]:  # ASCII cannot contain a lone surrogate, which the decoder rejects.
                return lambda given, depth: (
                    given
                    if type(given) is str and given.isascii() and len(given) <= STRING_MAX
                    else general(given, depth)
                )
            case ["int"]:
                return lambda given, depth: (
                    given
                    if type(given) is int and given.bit_length() < 64
                    else general(given, depth)
                )
            case ["bool"]:
                return lambda given, depth: given if type(given) is bool else general(given, depth)
            case ["decimal"]:  # A zero goes to the decoder, which turns -0.0 into 0.
                return lambda given, depth: (
                    Decimal(repr(given))
                    if type(given) is float and given and isfinite(given)
                    else general(given, depth)
                )
            case _:
                return general

    def of_fields(self, fields: Node) -> Convert:
        """Return the converter for a map of named fields."""
        # For each field: its name, its Python type if it is in `_INLINE`, its converter, its default, and whether it is
        # optional.
        plan: list[tuple[str, Any, Convert, Node, bool]] = []
        is_strict = self._decoder.strict

        def convert_fields(given: Any, depth: int) -> Any:
            nonlocal plan
            if type(given) is not dict or (depth := depth + 1) > DEPTH_MAX:
                raise TypeMismatch
            # The plan is built at the first call. A record may contain itself, so building it in advance would never
            # end.
            if not plan:
                plan = [
                    (name, _INLINE.get(kind[0]), self.of(kind), default, kind[0] == "optional")
                    for name, kind, default in fields
                ]
            decoded = {}
            for name, scalar, convert, default, is_optional in plan:
                each = given.get(name, _ABSENT)
                if type(each) is not scalar:
                    is_valid_as_is = False
                elif scalar is int:
                    is_valid_as_is = each.bit_length() < 64
                else:
                    is_valid_as_is = each.isascii() and len(each) <= STRING_MAX
                if is_valid_as_is:
                    decoded[name] = each
                elif each is not _ABSENT:
                    decoded[name] = convert(each, depth)
                elif default or is_optional:
                    decoded[name] = decode_value(default[0]) if default else None
                else:
                    raise TypeMismatch
            # A strict decoder refuses fields that are not declared.
            if is_strict and not given.keys() <= decoded.keys():
                raise TypeMismatch
            return decoded

        return convert_fields

    def _general(self, kind: Node) -> Convert:
        """Return a converter that calls the decoder, with a dummy path that has the right depth."""
        decode = self._decoder.value
        return lambda given, depth: decode(given, kind, "." * depth)

    def _json(self, given: Any, depth: int) -> Any:
        if (convert := self._json_parts.get(type(given))) is not None:
            return convert(given, depth)
        is_constant = given is None or type(given) is bool
        return given if is_constant else self._decoder.json(given, "." * depth)


def _list_converter(convert: Convert, general: Convert) -> Convert:
    def convert_list(given: Any, depth: int) -> Any:
        if type(given) is not list or len(given) > ITEMS_MAX or depth >= DEPTH_MAX:
            return general(given, depth)
        return [convert(each, depth + 1) for each in given]

    return convert_list


def _map_converter(convert: Convert, general: Convert) -> Convert:
    def convert_map(given: Any, depth: int) -> Any:
        # The last test leaves a map to the decoder if it is empty, or has a key that is no string.
        if type(given) is not dict or len(given) > ITEMS_MAX or {*map(type, given)} != {str}:
            return general(given, depth)
        inner = depth + 1
        # A key becomes part of the decoder's path, so the key "a.b" counts as two levels there.
        if "." in (keys := "".join(given)) or "[" in keys:
            inner += max(key.count(".") + key.count("[") for key in given)
        if inner > DEPTH_MAX:
            return general(given, depth)
        return {key: convert(given[key], inner) for key in sorted(given)}

    return convert_map
