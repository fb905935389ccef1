"""The *wire form* of stored values: what msgspec reads and writes without calling back into Python.

In it, an extension is an `Ext`, a tagged value is a list that starts with `MARK`, and a `Raw` is a part that is
already packed. Nothing here validates: `raftoral.codec` defines the encoding, and `raftoral.convert.fast` uses this
form to get the same bytes in fewer passes.
"""

from __future__ import annotations

import re
from typing import Any, Final, TypeAlias

import msgspec

Ext: TypeAlias = msgspec.msgpack.Ext
Raw: TypeAlias = msgspec.Raw

DECIMAL, MONEY, DURATION, TIMESTAMP, SEALED, TAGGED = range(1, 7)
"""The extension types."""

pack: Final = msgspec.msgpack.Encoder().encode
pack_sorted: Final = msgspec.msgpack.Encoder(order="sorted").encode
unpack: Final = msgspec.msgpack.Decoder().decode

scans: Any = None
"""The C module while it is in use, for its scans of packed bytes. `raftoral.convert.fast.native` sets it."""
_SCANNED_BYTES_MIN: Final = 1024

MARK: Final = Ext(TAGGED, b"\0")
ORDER_TAG: Final = pack([MARK, "", None])[:-1]
"""The prefix of a map that keeps its key order."""

_split: Final = msgspec.msgpack.Decoder(list[Raw] | dict[str, Raw]).decode
_skip: Final = msgspec.msgpack.Decoder(Raw).decode
_SHORTER_TAG: Final = pack([MARK, ""])
_TAG_AS_LENGTH: Final = re.compile(
    rb"\x93\xd4(?:(?<=[\xc4\xc5\xdc]..)|(?<=\xc5...)|(?<=\xc6\0...)|(?<=\xc6\0....))", re.DOTALL
)
"""Matches where the first byte of `ORDER_TAG` may be part of the length of a list, or of `bytes`."""


def split(data: bytes) -> list[bytes] | dict[str, bytes]:
    """Return the packed items of a valid list or map that has no tag but `ORDER_TAG`."""
    items = _split(data.removeprefix(ORDER_TAG))
    if isinstance(items, list):
        return [*map(bytes, items)]
    return {key: bytes(item) for key, item in items.items()}


def without_order_tags(data: bytes) -> bytes | None:
    """Return a valid packed value without each `ORDER_TAG`, or None if other bytes of it may look like one.

    A parser keeps the order of keys anyway, so it can then read JSON-like data by itself.

    Numbers and `bytes` can contain anything. To tell, each match is changed to announce two items instead of three.
    A real tag then leaves one item over, and a match inside a scalar none, so the items can be counted.
    """
    pieces = data.split(ORDER_TAG)
    if len(pieces) == 1:
        return data
    if (len(data) > 0x93D4 or 0xC4 in data or 0xC5 in data) and _TAG_AS_LENGTH.search(data):
        return None
    try:
        _skip(b"\xdd" + len(pieces).to_bytes(4) + _SHORTER_TAG.join(pieces))  # An "array 32".
    except msgspec.DecodeError:
        return None
    return b"".join(pieces)


def contains(data: bytes, word: bytes) -> bool:
    """Return ``word in data`` for a word of four bytes. The C module is faster at that in long data."""
    if len(data) >= _SCANNED_BYTES_MIN and scans and type(data) is bytes:
        return bool(scans.contains(data, word))
    return word in data
