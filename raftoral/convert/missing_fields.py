"""Reads and compares stored values that have fields which their classes lack, as after a rollback.

Release 2 of an application adds ``coupon`` to `Order`, and runs store orders with a coupon. Then it is rolled back. If
the class of release 1 refused the unknown field, none of those runs could continue. So `LeftOut.read` tries a second
time, leaves the field out, and notes that it has done so.

That would be wrong for a rename. If the stored order has ``qty=5``, and the class has ``quantity: int = 1``, the run
would continue with one item instead of five. So a value that both has an unknown field and lacks a known one stays
unreadable, and the error says how to declare the rename.

After a field was left out, the values that the run passes on differ from those in its history. `has_same_fields`
compares them on their common fields. The reader itself is in `raftoral.convert.tagged_decode`.

A *record* is an object that is stored as its fields, with a *tag* that names its class. A field that holds its default
is stored with the mark `IMPLIED`, and may always be dropped. Any other field is *filled*. A class can list the fields
that it has dropped on purpose in ``__removed_fields__``, and those are left out without a second try.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar

from raftoral.errors import InvalidInput
from raftoral.values.tagged import (
    IMPLIED,
    RECORD,
    UNDECLARED,
    is_equivalent,
    omit_marked,
    outer_tag,
    tagged,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.convert.layouts import Layout

T = TypeVar("T")
StoredObject: TypeAlias = "tuple[Layout, dict[str, Any], Callable[[], Any]]"
"""An object's layout, its stored form, and a function that reads it again."""


class LeftOut:
    """The filled fields that reads have left out. A field is named like ``Order.fax``."""

    __slots__ = ("defaulted", "has_any", "may_leave_out", "undeclared")

    def __init__(self, *, may_leave_out: bool = False) -> None:
        self.has_any = False
        """Whether any filled field was left out, even one in ``__removed_fields__``."""
        self.undeclared: tuple[str, ...] = ()
        """The fields that were left out although they are not in ``__removed_fields__``."""
        self.may_leave_out = may_leave_out
        """Whether a reader may leave out an undeclared field. Only the second attempt of `read` may."""
        self.defaulted = ""
        """The last field that got its default, because the stored value lacks it; empty if there is none."""

    def add(self, field: str) -> None:
        """Note that an undeclared field was left out."""
        self.has_any = True
        if field not in self.undeclared:
            self.undeclared += (field,)

    def read(self, read: Callable[..., T], *arguments: Any) -> T:
        """Return ``read(*arguments)``, if necessary without the fields that the classes lack."""
        token = current.set(self)
        try:
            try:
                return read(*arguments)
            except InvalidInput as error:
                refusal = type(error)
            current.set(second := LeftOut(may_leave_out=True))
            value = read(*arguments)
        finally:
            current.reset(token)
        # One field was left out, and another got its default. That may be a rename.
        if second.undeclared and second.defaulted:
            raise refusal(_maybe_renamed(second.undeclared[0], second.defaulted))
        for field in second.undeclared:
            self.add(field)
        return value


current: Final = ContextVar[LeftOut | None]("left_out", default=None)
"""Set during `LeftOut.read`, for the reader of records."""
collected: Final = ContextVar[list[StoredObject] | None]("collected", default=None)
"""A list to which the reader adds stored objects during `LeftOut.read`; None unless edited code is being checked.

`raftoral.convert.initializers` searches them for attributes that a new ``__post_init__`` computes, and that they lack.
"""


def _maybe_renamed(old: str, new: str) -> str:
    """Return the error message for a value that has the field ``old`` and lacks ``new``, each like ``Order.qty``."""
    was, now = old.partition(".")[2], new.partition(".")[2]
    return (
        f"the value has `{old}`, which the class lacks, and lacks `{new}`. If the field was renamed, write "
        f'`__stored_names__ = {{"{now}": "{was}"}}` in the class; if it was removed, '
        f'`__removed_fields__ = ("{was}",)`'
    )


class FurtherField(NamedTuple):
    """A filled field that only the first (``side`` 0) or the second of two compared values has."""

    side: int
    tag: str
    name: str


def has_same_fields(one: Any, other: Any) -> bool:
    """Like `is_equivalent`, but the records in one of the two stored values may have more fields."""
    larger: set[FurtherField] = set()
    # If each side has a field that the other lacks, that may be a rename.
    return _agree(one, other, larger) and len({each.side for each in larger}) < 2


def lacked_fields(value: Any, stored: Any) -> set[tuple[str, str]]:
    """If ``value`` is ``stored`` without some filled fields of its records, return their tags and stored names."""
    larger: set[FurtherField] = set()
    if _agree(value, stored, larger) and all(each.side == 1 for each in larger):
        return {(each.tag, each.name) for each in larger}
    return set()


def _agree(one: Any, other: Any, larger: set[FurtherField]) -> bool:
    """Compare the common fields, and add the other filled fields to ``larger``."""
    tag = outer_tag(one)
    is_one_class = tag == outer_tag(other) and tag[:1] == RECORD
    if is_one_class:
        one, other = _by_name(one), _by_name(other)
    if isinstance(one, dict) and isinstance(other, dict):
        for side, (own, rest) in enumerate([(one, other), (other, one)]):
            # A field at its default is equivalent to an absent one.
            if further := dict(omit_marked(own, IMPLIED)).keys() - rest.keys():
                # A key that only one side has is tolerated only if it is a declared field of the same class. For a key
                # of a plain map, or an attribute that the class does not declare (the mark `UNDECLARED`), the values
                # really differ.
                if not (is_one_class and further <= dict(omit_marked(own, UNDECLARED)).keys()):
                    return False
                larger.update(FurtherField(side, tag, name) for name in further)
        filled = {key for each in (one, other) for key, _ in omit_marked(each, IMPLIED)}
        return all(_agree(one[key], other[key], larger) for key in filled & {*one} & {*other})
    if isinstance(one, list) and isinstance(other, list) and len(one) == len(other):
        return all(_agree(a, b, larger) for a, b in zip(one, other, strict=True))
    return is_equivalent(one, other)


def _by_name(record: Any) -> Any:
    """Return a record as a map. One that is stored as a list has its marks and its field names in ``extra``."""
    if not isinstance(record, dict):
        marks, *names = record.extra
        return tagged(record.tag, dict(zip(names, record, strict=True)), marks)
    return record
