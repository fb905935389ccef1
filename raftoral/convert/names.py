"""Tell a class or an enum member that was renamed from another one that has taken its place.

A stored value has the name of its class, and a member with an integer value also has its own name. If the code reads
it under another name, that is a rename, unless one release has had both names side by side. A *group* is a set of such
names: the classes of one union, or the members of one enum, which are named like ``Plan.PRO``.

A group also has *labels*, which start with ``@`` and say whose it is: an enum's, or that of the *places* whose types
have the union. A group counts unless the record shows that it belongs elsewhere. Those of release 0.8 have no labels.
"""

from __future__ import annotations

import sys
from contextvars import ContextVar
from enum import Enum, Flag
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from raftoral.convert.classes import cached
from raftoral.convert.field_marks import STORED_NAMES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

T = TypeVar("T")
Members: TypeAlias = "Mapping[str, str]"
"""The name of each member of an enum, by the ``repr`` of its value."""

UNION: Final = "@union"
PLACES: Final = "@places"
"""The label of a group that lists places whose unions are recorded."""
WORKFLOW: Final = "@workflow "
ACTIVITY: Final = "@activity "
"""With a name, the places of a workflow's input and messages, and of an activity's result."""
CHILDREN: Final = "@children"
"""The place of the results of all workflows."""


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

    def read(self, read: Callable[..., T], *arguments: Any, place: str = "") -> T:
        """Return ``read(*arguments)``, which takes no name for another one of its group at this ``place``."""
        token, place_token = current.set(self), _place.set(place)
        try:
            return read(*arguments)
        finally:
            current.reset(token)
            _place.reset(place_token)


current: Final = ContextVar[KnownNames | None]("known_names", default=None)
"""Set during `KnownNames.read`, for the readers."""
moved: Final = ContextVar[dict[tuple[type, object], Any] | None]("moved_members", default=None)
"""While a caller reads a value: the members that its integers stand for. It may name each only once."""
_place: Final = ContextVar("place", default="")


def enum_labels(kind: type) -> dict[str, str]:
    """Return an enum's labels by their prefixes. The first survives a move to another module."""
    names = {"@enum ": kind.__qualname__, "@module ": f"{kind.__module__}:{kind.__qualname__}"}
    return {prefix: prefix + name for prefix, name in names.items()}


def _groups_with(one: str, other: str) -> list[frozenset[str]]:
    known = current.get()
    return [each for each in known.groups_of.get(one, ()) if other in each] if known else []


def are_distinct(one: str, other: str) -> bool:
    """Return whether two classes have been in one union, at the place that is being read if that is recorded."""
    groups, place = _groups_with(one, other), _place.get()
    if groups and _groups_with(PLACES, place):
        return any(place in group or UNION not in group for group in groups)
    return bool(groups)


def _is_of_namesake(group: frozenset[str], kind: type) -> bool:
    """Return whether a group belongs to another enum, which a release has had beside ``kind``."""
    return any(
        label.startswith(prefix) and label != own and _groups_with(label, own)
        for prefix, own in enum_labels(kind).items()
        for label in group
    )


@cached
def members_of(kind: Any) -> Members:
    """Return the stored names of an enum; none for the standard library's, whose names differ between Pythons."""
    if kind.__module__.partition(".")[0] in sys.stdlib_module_names:
        return {}
    renamed = vars(kind).get(STORED_NAMES)
    if not isinstance(renamed, dict):
        renamed = {}
    return {
        repr(each.value): renamed.get(each.name, each.name) for each in kind.__members__.values()
    }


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
    known = current.get()
    if (
        type(member.value) is not int
        and known
        and found.isdisjoint(known.enums.get(enum, {}).values())
    ):
        return False  # Only `auto()` integers move by themselves, so a new name for this value is a rename.
    for each in stored - found:
        if (same := kind.__members__.get(each)) is None:
            for other in found - stored:
                groups = _groups_with(f"{enum}.{each}", f"{enum}.{other}")
                if not all(_is_of_namesake(group, kind) for group in groups):
                    return True
        elif not (same is member or (isinstance(member, Flag) and same in member)):  # type: ignore[operator]
            return True
    return False


def member_named(kind: Any, name: str) -> Any:
    """Return the member of an enum that has a stored name, or None."""
    by_name = {_name_in(members_of(kind), each): each for each in kind} | {**kind.__members__}
    members: list[Any] = [*map(by_name.get, name.split("|"))]
    if any(each is None for each in members):
        return None
    return members[0] if len(members) == 1 else kind(sum(each.value for each in members))
