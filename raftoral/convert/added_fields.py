"""Rebuilds the arguments of a call as they were before their classes gained fields.

A replay checks that the code makes the calls that the history has recorded. A call is recorded in a *short* form,
without the fields that hold their defaults, and as a digest of its *full* form. The first survives a new field, and the
second a changed default. But suppose that the code calls ``charge(Order(id=7, tries=3))``, and a new release both
changes the default of ``tries`` from 3 to 5, and adds ``note: str = ""``:

                short form           full form
    recorded    {id: 7}              {id: 7, tries: 3}
    now         {id: 7, tries: 3}    {id: 7, tries: 3, note: ""}

Neither form matches, although the call is the same. The full one would match without ``note``, but a digest does not
say which fields it covers. So this module guesses: a new field holds its default, and new fields are usually adjacent.
`raftoral.replay.calls.packing.is_same_call` compares the digest of each candidate with the recorded one.

A stored object has a *tag*, which names its class, and a byte of *marks* for each field. The mark `IMPLIED` says that
the field holds its default. `normalize` removes tags and such fields; with the argument 0 it keeps all fields.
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
"""The total size of the candidates, though their number stays between `FORMS_MIN` and `FORMS_MAX`.

It is small, because a call that has really changed is compared with all of them.
"""

_Field: TypeAlias = tuple[str, int]
"""The tag of a class, and the position of a field in it."""


def earlier_forms(stored: Any) -> Iterator[Value]:
    """Yield candidates for the earlier full form of the stored arguments.

    Each candidate lacks one range of the fields that hold their defaults. A class's last fields are tried first.
    """
    records: list[Any] = []
    # This only collects the objects that have a field at its default.
    normalize(stored, left_out=records)
    fields = [*dict.fromkeys(field for each in records for field in reversed(_defaults(each)))]
    if not fields:
        return
    size = len(pack(normalize(stored, 0), floats=True, bytes_max=INT_MAX))
    count = max(FORMS_MIN, min(FORMS_MAX, FORMS_BYTES // size))
    # Each pair is one range of `fields`. `whole` turns 3.0 into 3, as was done for the recorded digest.
    for start, end in islice(combinations(range(len(fields) + 1), 2), count):
        yield normalize(_without(stored, {*fields[start:end]}), 0, whole=True)


def _defaults(value: Any) -> list[_Field]:
    """Return the fields of a stored object that hold their defaults."""
    return [(value.tag, at) for at, mark in enumerate(marks_of(value)) if mark & IMPLIED]


def _without(value: Any, fields: Collection[_Field]) -> Any:
    """Return a stored value without ``fields``, in every object in which they hold their defaults."""
    if not isinstance(value, dict | list):
        return value
    dropped = {field[1] for field in _defaults(value) if field in fields}
    if isinstance(value, list):
        return [_without(item, fields) for at, item in enumerate(value) if at not in dropped]
    return {key: _without(value[key], fields) for at, key in enumerate(value) if at not in dropped}
