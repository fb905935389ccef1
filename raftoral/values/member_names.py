"""Keeps the names of enum members from counting towards the limit of a packed value.

Since release 0.8, a member with an integer value is stored with its name, so that a reader notices if the number has
come to mean another member (`raftoral.convert.names`). Unpacked, ``Plan.PRO`` is ``[MARK, "#Plan", 2, "PRO"]``, where
``#Plan`` is the *tag* that names its class. A list of many members that release 0.7 could store might exceed the limit
only because of those names.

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
"""Matches the start of each named member, also inside a converted object."""
_NAME_BYTES_MAX: Final = 256
"""A generous average, by which most values are found too large without parsing them."""


def fit(data: bytes, limit: int = VALUE_BYTES_MAX) -> bytes:
    """Return a valid packed value, with fewer names if that keeps it within ``limit`` or within `VALUE_BYTES_MAX`.

    A run that may have no larger values (`allows_large`) also has the small history limit of release 0.7. So its values
    lose their repeated names even if they would fit.
    """
    target = min(limit, VALUE_BYTES_MAX - SPARE_BYTES)  # An event or a codec adds some.
    if len(data) <= target and allows_large.get():
        return data
    if _NAMED.pattern[0] not in data:  # Many times faster than the pattern.
        return data
    limit, count = min(limit, VALUE_BYTES_MAX + SPARE_BYTES), len(_NAMED.findall(data))
    # There are no names, or the value would be too large even without them.
    if not count or len(data) - count * _NAME_BYTES_MAX > limit:
        return data
    form = wire.unpack(data)
    first: dict[tuple[Any, ...], list[Any]] = {}
    _drop_repeated(form, first)
    if len(shorter := wire.pack(form)) <= target:
        return shorter
    for member in first.values():
        # The name is the last item.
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
    """Return whether a value has a name that was read from bytes, and not just written from a member.

    Such a value must keep its names, because replicas and mailboxes need the same bytes when they pack it again.
    """
    if type(value) is TaggedInt:
        return type(value.extra) is str and not value.is_new_member
    if isinstance(value, Tagged) and has_stored_name(value.extra):
        return True
    if isinstance(value, dict):
        return any(map(has_stored_name, value.values()))
    return isinstance(value, list | tuple) and any(map(has_stored_name, value))
