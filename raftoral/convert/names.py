"""Tell a class or an enum member that was renamed from another one that has taken its place.

A stored value has the name of its class, and a member with an integer value also has its own name. If the code reads
it under another name, that is a rename, unless one release has had both names side by side. A *group* is a set of such
names: the classes of one union, or the members of one enum, which are named like ``Plan.PRO``.
"""

from __future__ import annotations

import sys
from contextvars import ContextVar
from enum import Enum, Flag
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from raftoral.convert.classes import cached

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

T = TypeVar("T")
Members: TypeAlias = "Mapping[str, str]"
"""The name of each member of an enum, by the ``repr`` of its value."""


class KnownNames:
    """What a cluster has recorded about the names in its releases."""

    __slots__ = ("enums", "groups_of")

    def __init__(self) -> None:
        self.groups_of: dict[str, set[frozenset[str]]] = {}
        self.enums: Mapping[str, Members] = {}
        """In the release check, the enums of the previous release. They name the members that were stored without."""

    def add(self, groups: Iterable[Iterable[str]]) -> None:
        """Add groups."""
        for group in map(frozenset, groups):
            for name in group:
                self.groups_of.setdefault(name, set()).add(group)

    def read(self, read: Callable[..., T], *arguments: Any) -> T:
        """Return ``read(*arguments)``, which takes no name for another one of its group."""
        token = current.set(self)
        try:
            return read(*arguments)
        finally:
            current.reset(token)


current: Final = ContextVar[KnownNames | None]("known_names", default=None)
"""Set during `KnownNames.read`, for the readers."""


def are_distinct(one: str, other: str) -> bool:
    """Return whether two different names are known to be in one group."""
    known = current.get()
    return known is not None and any(other in group for group in known.groups_of.get(one, ()))


@cached
def members_of(kind: Any) -> Members:
    """Return the members of an enum; none for the standard library's, whose names differ between Pythons."""
    if kind.__module__.partition(".")[0] in sys.stdlib_module_names:
        return {}
    return {repr(each.value): each.name for each in kind.__members__.values()}


def stored_name(member: Enum) -> str | None:
    """Return the name to store with a member. Only an integer needs one, since `auto` may give it to another member."""
    if type(member.value) is not int:
        return None
    return _name_in(members_of(type(member)), member) or None


def _name_in(members: Members, member: Enum) -> str:
    """Return the name that a member's value has among ``members``. That of a flag is like ``READ|WRITE``."""
    if not isinstance(member, Flag):
        return members.get(repr(member.value), "")
    bits = (1 << at for at in range(member.value.bit_length()) if member.value >> at & 1)
    return "|".join(members[repr(bit)] for bit in bits if repr(bit) in members)


def earlier_name(enum: str, member: Enum) -> str:
    """Return the name that a member's value had in the previous release's class ``enum``; "" if that is unknown."""
    known = current.get()
    return _name_in(known.enums[enum], member) if known and enum in known.enums else ""


def is_other_member(enum: str, name: str, member: Enum) -> bool:
    """Return whether the value of the stored member ``name`` of the class ``enum`` now means another ``member``."""
    kind = type(member)
    stored, found = {*name.split("|")}, {*_name_in(members_of(kind), member).split("|")}
    for each in stored - found:
        if (same := kind.__members__.get(each)) is None:
            if any(are_distinct(f"{enum}.{each}", f"{enum}.{other}") for other in found - stored):
                return True
        elif not (same is member or (isinstance(member, Flag) and same in member)):  # type: ignore[operator]
            return True
    return False


def member_named(kind: Any, name: str) -> Any:
    """Return the member of an enum that has a stored name, or None."""
    members = [*map(kind.__members__.get, name.split("|"))]
    if any(each is None for each in members):
        return None
    return members[0] if len(members) == 1 else kind(sum(each.value for each in members))
