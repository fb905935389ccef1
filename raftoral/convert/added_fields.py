"""Rebuilds the arguments of a call as they were before their classes gained fields.

A recorded call has one digest that survives new fields, and one that survives changed defaults. After both changes,
the second matches only without the new fields. The record does not name them, so the caller compares each candidate.
"""

from __future__ import annotations

from itertools import combinations, islice
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.codec import pack
from raftoral.values import INT_MAX
from raftoral.values.tagged import IMPLIED, marks_of, normalize

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from raftoral.values import Value

FORMS_MIN: Final = 3
FORMS_MAX: Final = 32
FORMS_BYTES: Final = 32 * 1024
"""Between those limits, the total size of the candidates. A call that has really changed pays for all of them."""

_Field: TypeAlias = tuple[str, int]
"""The tag of a class, and the position of a field in it."""


def earlier_forms(stored: Any) -> Iterator[Value]:
    """Yield a normalized value without each range of the fields that hold their defaults, the last fields first."""
    records: list[Any] = []
    normalize(stored, left_out=records)
    fields = [*dict.fromkeys(field for each in records for field in reversed(_defaults(each)))]
    if not fields:
        return
    size = len(pack(normalize(stored, 0), floats=True, bytes_max=INT_MAX))
    count = max(FORMS_MIN, min(FORMS_MAX, FORMS_BYTES // size))
    for start, end in islice(combinations(range(len(fields) + 1), 2), count):
        yield normalize(_without(stored, {*fields[start:end]}), 0, whole=True)


def _defaults(value: Any) -> list[_Field]:
    return [(value.tag, at) for at, mark in enumerate(marks_of(value)) if mark & IMPLIED]


def _without(value: Any, fields: Collection[_Field]) -> Any:
    if not isinstance(value, dict | list):
        return value
    dropped = {field[1] for field in _defaults(value) if field in fields}
    if isinstance(value, list):
        return [_without(item, fields) for at, item in enumerate(value) if at not in dropped]
    return {key: _without(value[key], fields) for at, key in enumerate(value) if at not in dropped}
