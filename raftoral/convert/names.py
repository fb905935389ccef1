"""Tell a class or an enum member that was renamed from another one that has taken its place.

A run has stored a `Card`, and the code now declares `Invoice` in that place. If the class was only renamed, the value
must be read. But if the type was ``Card | Invoice``, and `Card` was dropped, reading it would turn a card into an
invoice. Enums have the same problem: after a member is inserted, `auto` gives the stored 2 of ``Plan.PRO`` to another
member. So a stored object has the name of its class, and an integer member its own name.

If the code reads a value under another name, that is a rename, unless one release has had both names side by side.
Rolled-back code knows nothing of later classes, so the cluster records the names of all releases
(`raftoral.registry.names`). The readers in `tagged_decode` ask this module.

The record consists of *groups*, which here are sets of names and not Raft groups:

    {"Card", "Invoice", "@union", "@workflow pay"}                   the classes of one union
    {"Plan.FREE", "Plan.PRO", "@enum Plan", "@module shop:Plan"}     the members of one enum

The names with ``@`` are *labels*. They say which enum it is, or at which *places*, such as a workflow's input, the
union is declared. Without them, ``Card | Invoice`` in the workflow `pay` would forbid renaming `Card` to `Invoice` in
any other workflow. So a group forbids a rename unless its labels show that it belongs to another place or enum. The
groups that release 0.8 has recorded have no labels, and so always forbid it.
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
"""The label of a group that has the classes of a union, and the places that declare it."""
PLACES: Final = "@places"
"""The label of a group that lists all places of a release, so that a place without a union is known to have none."""
WORKFLOW: Final = "@workflow "
ACTIVITY: Final = "@activity "
"""Followed by a name, these are the place of a workflow's input and messages, and that of an activity's result."""
CHILDREN: Final = "@children"
"""The place of the results of all workflows."""


class KnownNames:
    """What a cluster has recorded about the names in its releases."""

    __slots__ = ("enums", "groups_of")

    def __init__(self) -> None:
        self.groups_of: dict[str, set[frozenset[str]]] = {}
        """For each name or label, the groups that contain it."""
        self.enums: Mapping[str, Members] = {}
        """The enums of the previous release, while edited code is checked against live runs.

        They supply the name of a member that was stored without one.
        """

    def add(self, groups: Iterable[Iterable[str]]) -> None:
        """Add groups."""
        for group in map(frozenset, groups):
            for name in group:
                self.groups_of.setdefault(name, set()).add(group)

    def read(self, read: Callable[..., T], *arguments: Any, place: str = "") -> T:
        """Return ``read(*arguments)``, during which the readers consult these groups.

        ``place`` is the label of what is being read, such as ``@workflow pay``.
        """
        token, place_token = current.set(self), _place.set(place)
        try:
            return read(*arguments)
        finally:
            current.reset(token)
            _place.reset(place_token)


current: Final = ContextVar[KnownNames | None]("known_names", default=None)
"""Set during `KnownNames.read`, for the readers."""
moved: Final = ContextVar[dict[tuple[type, object], Any] | None]("moved_members", default=None)
"""While an external caller reads a value: the member that each (enum, stored integer) has turned out to mean.

A large value keeps a member's name only at its first occurrence (`raftoral.values.member_names`).
"""
_place: Final = ContextVar("place", default="")


def enum_labels(kind: type) -> dict[str, str]:
    """Return an enum's labels by their prefixes. The first survives a move to another module."""
    names = {"@enum ": kind.__qualname__, "@module ": f"{kind.__module__}:{kind.__qualname__}"}
    return {prefix: prefix + name for prefix, name in names.items()}


def _groups_with(one: str, other: str) -> list[frozenset[str]]:
    """Return the recorded groups that contain both names."""
    known = current.get()
    return [each for each in known.groups_of.get(one, ()) if other in each] if known else []


def are_distinct(one: str, other: str) -> bool:
    """Return whether two classes have been in one union, at the place that is being read if that is recorded."""
    groups, place = _groups_with(one, other), _place.get()
    # If the record knows this place, ignore the unions that are labelled with other places only.
    if groups and _groups_with(PLACES, place):
        return any(place in group or UNION not in group for group in groups)
    return bool(groups)


def _is_of_namesake(group: frozenset[str], kind: type) -> bool:
    """Return whether a group belongs to another enum of the same name, such as `Status` in another module.

    Its label differs from that of ``kind``. A move would explain that too, so a release must have had both labels.
    """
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
    """Return whether a stored value would be misread as ``member``.

    The value was stored for the member ``name`` of the class ``enum``, and the current class gives it to ``member``.
    That is fine after a rename, but not if another member has taken the value.
    """
    kind = type(member)
    stored, found = {*name.split("|")}, {*_name_in(members_of(kind), member).split("|")}
    known = current.get()
    # Only `auto()` integers move by themselves. So for any other value, a name that the previous release did not have
    # is a rename.
    if (
        type(member.value) is not int
        and known
        and found.isdisjoint(known.enums.get(enum, {}).values())
    ):
        return False
    # Check each stored name that the member lacks; a `Flag` has several, as in "READ|WRITE". If the enum has lost that
    # name, it was renamed, unless a release has had it beside the new name. If the enum still has it, it must be an
    # alias or a part of this member.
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
