"""Encodes the application's values as JSON text, from which equal objects of the same classes are restored.

An agent's output function returns an `Order`. A later attempt of the activity does not call the function again, but
must give the application an equal `Order`, and not a dict. So scalars and lists are stored as JSON, and any other
object with the name of its class:

    {"shop:Order": {"cents": 500}}    Pydantic's JSON, if validating that gives the same object back
    {"=shop:Order": "BASE64"}         otherwise the *stored form*, which `raftoral.convert` reads without validators

Pydantic's JSON is not enough if a validator turns 5 euros into 500 cents, since reading would multiply again. It also
loses the name of a time zone. Runs from before release 3.0 (``rules.keeps_agent_values`` is false) have only the first
form.

The text goes into a `ToolPart`, the stored outcome of a call. If a value cannot be stored, the outcome has an
*obstacle* in place of the text: a sentence that says why. A later attempt that needs the value stops with that
sentence.
"""

from __future__ import annotations

import json
import sys
from base64 import b64decode, b64encode
from contextlib import suppress
from functools import reduce
from typing import Any, Final

from pydantic import ConfigDict, PydanticUserError, TypeAdapter

from raftoral.caches import by_type
from raftoral.codec import pack_value, unpack_trusted
from raftoral.convert import EXACT_VALUES, Unreadable
from raftoral.errors import InvalidInput
from raftoral.replay.activity.agent_parts import ToolPart
from raftoral.replay.activity.context import current
from raftoral.values.limits import LARGE_BYTES_MAX, VALUE_BYTES_MAX

_SPARE_BYTES: Final = 6 * 1024
"""Room for what is stored beside the text, such as the usage."""
_COLLECTIONS: Final = (tuple, set, frozenset)
_PACKED: Final = "="
"""The prefix of a class's name that says that the object is in the stored form."""


def encode_output(result: Any) -> ToolPart:
    """Return the outcome for a result, with an obstacle unless an equal result can be restored from it."""
    try:
        text = json.dumps(_encode(result), ensure_ascii=False, separators=(",", ":"))
        size = len(text.encode())
        is_exact = bool(decode_output(json.loads(text)) == result)
    except Exception:  # The serializers and comparisons are the application's.
        is_exact = False
    # `current().rules` are those of the release that has started this run. Early ones cannot store large values.
    limit = LARGE_BYTES_MAX if current().rules.large_values else VALUE_BYTES_MAX
    if is_exact and size <= limit - _SPARE_BYTES:
        return ToolPart("Output", text)
    reason = "is too large to store" if is_exact else "cannot be restored from JSON"
    return ToolPart("Output", "", obstacle=f"returned a {type(result).__name__} that {reason}")


def encode_if_json_changes(value: object) -> Any:
    """Return the data for `decode_output` if Pydantic's JSON would change an object.

    Return None if that JSON is exact, or if the object cannot be stored exactly in this run.
    """
    if not (current().rules.keeps_agent_values and _packed_unless_json_is_exact(value)):
        return None
    # The text is empty if the outcome has an obstacle, which gives None.
    return json.loads(encode_output(value).text or "null")


def _encode(value: Any) -> Any:
    """Return a value as JSON data, in the forms that the top of this file shows."""
    kind: type = type(value)
    if value is None or kind in (bool, int, float, str):
        return value
    if kind is list:
        return [*map(_encode, value)]
    name = f"{kind.__module__}:{kind.__qualname__}"
    if kind is dict:
        # A list of pairs, since the keys need not be strings.
        return {name: [[_encode(key), _encode(each)] for key, each in value.items()]}
    if kind in _COLLECTIONS:
        return {name: [*map(_encode, value)]}
    if current().rules.keeps_agent_values and (packed := _packed_unless_json_is_exact(value)):
        return {_PACKED + name: b64encode(packed).decode()}
    return {name: json.loads(_dump(value))}


def _dump(value: Any) -> bytes:
    return _adapter(type(value)).dump_json(value, by_alias=True, round_trip=True)


def _packed_unless_json_is_exact(value: Any) -> bytes | None:
    """Return the stored form of an object, if it has one, and Pydantic's JSON would give another back."""
    kind = type(value)
    try:
        # `EXACT_VALUES` converts an object to the stored form, and `pack_value` serializes that to bytes.
        packed = pack_value(EXACT_VALUES.encode_as(value, kind))
    except InvalidInput:
        return None
    # Send the object through Pydantic's JSON and back. That JSON is exact if the copy has the same stored form.
    with suppress(Exception):  # The serializers and validators are the application's.
        if pack_value(EXACT_VALUES.encode(_adapter(kind).validate_json(_dump(value)))) == packed:
            return None
    return packed


def decode_output(stored: Any) -> Any:
    """Reverse `_encode`. A class is looked up among the loaded modules, so stored data cannot cause an import."""
    if isinstance(stored, list):
        return [*map(decode_output, stored)]
    if not isinstance(stored, dict):
        return stored
    ((name, data),) = stored.items()
    module, _, path = name.removeprefix(_PACKED).partition(":")
    kind: Any = reduce(getattr, path.split("."), sys.modules[module])
    if not isinstance(kind, type):
        raise TypeError(f"{name} is not a class")
    if name.startswith(_PACKED):
        try:
            return EXACT_VALUES.read(unpack_trusted(b64decode(data)), kind)
        except Unreadable as error:
            raise ValueError(str(error)) from None
    if kind is dict or kind in _COLLECTIONS:
        return kind(decode_output(data))
    return _adapter(kind).validate_json(json.dumps(data))


# `by_type` caches the result for each class.
@by_type
def _adapter(kind: type) -> TypeAdapter[Any]:
    try:
        return TypeAdapter(
            kind, config=ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
        )
    except PydanticUserError:  # Models and dataclasses have their own configuration.
        return TypeAdapter(kind)
