"""Finds where an object keeps its state, so that a `raftoral.owner.snapshot.Snapshot` knows what it cannot read.

A snapshot must notice any change to an object. For a plain class, reading ``__dict__`` and the slots is enough. But
``class Cart(list)`` also has items, and a class that is written in C may have any fields, which no attribute shows.

Python has no API for that question, so this module compares sizes. If the instances of a class are larger than those of
its base by more than their slots explain, the class adds *native* state. So `native_base` is `list` for ``Cart``, and
`object` for a dataclass.
"""

from __future__ import annotations

from struct import calcsize
from types import MemberDescriptorType
from typing import Final

from raftoral.caches import by_type

_POINTER_BYTES: Final = calcsize("P")

# CPython's `Py_TPFLAGS_MANAGED_DICT` and `Py_TPFLAGS_IMMUTABLETYPE`.
_MANAGED_DICT: Final = 1 << 4
_IMMUTABLE_TYPE: Final = 1 << 8


@by_type
def native_base(kind: type) -> type:
    """Return the nearest of a class and its bases that stores more than attributes, or `object` if none does."""
    base = kind.__base__
    # Only `object` has no base. `__itemsize__` is the size of an inline item, as a tuple has them.
    if base is None or kind.__itemsize__ != base.__itemsize__:
        return kind
    # Each slot that this class adds takes one pointer.
    pointers = len(_own_slots(kind)) + _special_slots(kind) - _special_slots(base)
    if kind.__basicsize__ > base.__basicsize__ + pointers * _POINTER_BYTES:
        return kind
    return native_base(base)


@by_type
def slot_names(kind: type) -> list[str]:
    """Return the names of the slots that a class and its bases declare."""
    return [name for base in kind.__mro__ for name in _own_slots(base)]


def is_immutable_class(kind: type) -> bool:
    """Return whether neither the attributes of a class nor the ``__class__`` of its instances can be assigned."""
    return bool(kind.__flags__ & _IMMUTABLE_TYPE)


def _own_slots(kind: type) -> list[str]:
    members = vars(kind) if "__slots__" in vars(kind) else {}
    return [name for name, member in members.items() if isinstance(member, MemberDescriptorType)]


def _special_slots(kind: type) -> int:
    """Return how many of ``__dict__`` and ``__weakref__`` count towards the size of an instance."""
    # A *managed* dict lies before the object in memory, as does a list of weak references with a negative offset.
    has_dict = kind.__dictoffset__ != 0 and not kind.__flags__ & _MANAGED_DICT
    return has_dict + (kind.__weakrefoffset__ > 0)
