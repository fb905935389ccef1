"""The fast path of `boundary.Decoder`: converters that are built once for each type, and keep no paths.

They give the decoder's result or raise `TypeMismatch`, and the decoder then words the error. A part that has no
converter here goes through the decoder alone.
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
"""Takes a value and an upper bound of its depth, as the decoder counts it."""

_ABSENT: Final = object()
_INLINE: Final = {"string": str, "int": int}
"""The types of fields that are checked without a call."""


class Converters:
    """The converters for the types of one `Decoder`."""

    def __init__(self, decoder: Decoder) -> None:
        self._decoder = decoder
        self._records: dict[str, Convert] = {}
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
            case ["string"]:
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
            case ["decimal"]:
                return lambda given, depth: (
                    Decimal(repr(given))
                    if type(given) is float and given and isfinite(given)
                    else general(given, depth)
                )
            case _:
                return general

    def of_fields(self, fields: Node) -> Convert:
        """Return the converter for a map of named fields."""
        plan: list[tuple[str, Any, Convert, Node, bool]] = []
        is_strict = self._decoder.strict

        def convert_fields(given: Any, depth: int) -> Any:
            nonlocal plan
            if type(given) is not dict or (depth := depth + 1) > DEPTH_MAX:
                raise TypeMismatch
            if not plan:  # Not earlier, because a record may contain itself.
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
            if is_strict and not given.keys() <= decoded.keys():
                raise TypeMismatch
            return decoded

        return convert_fields

    def _general(self, kind: Node) -> Convert:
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
        if type(given) is not dict or len(given) > ITEMS_MAX or {*map(type, given)} != {str}:
            return general(given, depth)
        inner = depth + 1
        if "." in (keys := "".join(given)) or "[" in keys:  # The decoder counts these as levels.
            inner += max(key.count(".") + key.count("[") for key in given)
        if inner > DEPTH_MAX:
            return general(given, depth)
        return {key: convert(given[key], inner) for key in sorted(given)}

    return convert_map
