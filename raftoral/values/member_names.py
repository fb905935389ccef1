"""Keeps the names of enum members from counting towards the limit of a packed value.

Since release 0.8, a member with an integer value is stored with its name, so that a reader notices if the number has
come to mean another member (`raftoral.convert.names`). A value is *packed* as MessagePack. Unpacked, in its *wire
form*, ``Plan.PRO`` is ``[MARK, "#Plan", 2, "PRO"]``, where ``#Plan`` is the *tag* that names its class. A list of many
members that release 0.7 could store might exceed the limit only because of those names.

Such a value keeps only the first occurrence of each name, which still reveals a changed enum. If even that is too much,
it keeps none, and has the bytes that release 0.7 stored.
"""

from __future__ import annotations

import re
from typing import Any, Final, cast

from raftoral.values import wire
from raftoral.values.limits import SPARE_BYTES, VALUE_BYTES_MAX, allows_large
from raftoral.values.tagged import MEMBER, Tagged, TaggedInt

_NAMED: Final = re.compile(
    b"\x94" + wire.pack(wire.MARK) + rb"(?:[\xa0-\xbf]|\xd9.)[#%]", re.DOTALL
)
"""Matches the start of each named member: a list of four items, `MARK`, and a string that starts with ``#``.

The tag starts with ``%`` instead if the member is the stored form of another object.
"""
_NAME_BYTES_MAX: Final = 256
"""A generous guess at the size of a name. If even that saving is too small, `fit` need not parse the value."""


def fit(data: bytes, limit: int = VALUE_BYTES_MAX) -> bytes:
    """Return a packed value with fewer names, if that keeps it within ``limit`` or within `VALUE_BYTES_MAX`.

    ``data`` must be valid. It is returned itself if it needs no change, or if dropping names would not help.

    ``limit`` is the most that the caller accepts. It may be above `VALUE_BYTES_MAX`, the size beyond which a value
    counts as *large*.

    A run that an old release has started may not have large values (`allows_large` is false), and its whole history has
    a smaller limit too. To save space there, its values lose their repeated names even if they would fit.
    """
    # Leave room for what an event, or the encryption, adds around the value.
    target = min(limit, VALUE_BYTES_MAX - SPARE_BYTES)
    if len(data) <= target and allows_large.get():
        return data
    # Without the pattern's first byte there is no named member. This test is many times faster than the search.
    if _NAMED.pattern[0] not in data:
        return data
    # From here on, `limit` is about the most that release 0.7 could store. A value that exceeds it even without names
    # keeps them, since dropping them would not bring it within that size.
    limit, count = min(limit, VALUE_BYTES_MAX + SPARE_BYTES), len(_NAMED.findall(data))
    # There are no names, or the value would be too large even without them.
    if not count or len(data) - count * _NAME_BYTES_MAX > limit:
        return data
    form = wire.unpack(data)
    # The first occurrence of each member, by its tag, value and name.
    first: dict[tuple[Any, ...], list[Any]] = {}
    _drop_repeated(form, first)
    if len(shorter := wire.pack(form)) <= target:
        return shorter
    # That was not enough, so drop the first occurrences too. The name is a member's last item.
    for member in first.values():
        member.pop()
    shortest = wire.pack(form)
    return shortest if len(shortest) <= limit else data


def _drop_repeated(form: Any, first: dict[tuple[Any, ...], list[Any]]) -> None:
    """Remove the repeated names from a container in wire form, and add the members that keep theirs to ``first``."""
    match form:
        case [wire.MARK, str(tag), int(value), str(name)] if MEMBER in tag:
            if first.setdefault((tag, value, name), form) is not form:
                cast("list[Any]", form).pop()
        case list() | dict():
            for item in form.values() if type(form) is dict else form:
                if type(item) is list or type(item) is dict:
                    _drop_repeated(item, first)
        case _:
            pass


def has_stored_name(value: Any) -> bool:
    """Return whether a value contains a member whose name was decoded from stored bytes.

    Such a value must keep its names: packing it again must give the bytes that are already stored. In memory, a member
    is a `TaggedInt` whose ``extra`` is the name. It ``is_new_member`` if it was made from a Python enum instead.
    """
    if type(value) is TaggedInt:
        return type(value.extra) is str and not value.is_new_member
    if isinstance(value, Tagged) and has_stored_name(value.extra):
        return True
    if isinstance(value, dict):
        return any(map(has_stored_name, value.values()))
    return isinstance(value, list | tuple) and any(map(has_stored_name, value))
