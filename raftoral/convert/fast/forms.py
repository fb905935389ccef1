"""The *forms* of the values that are not plain data: what msgspec packs in their place.

`raftoral.convert.fast.snapshots` copies the containers of a value, so that msgspec can pack them in one call. But
msgspec does not know how Raftoral stores a date or a decimal. So the *snapshot* gets a form in their place. That form
depends on the snapshot's *purpose*:

    purpose                   date(2026, 1, 31)                3.0
    STORED in a history       (MARK, "$date", "2026-01-31")    3.0
    COMPARED with a record    "2026-01-31"                     3
    COPIED                    the date itself                  3.0
    PLAIN, without tags       none: `Declined`                 3.0
    WITHOUT_FLOATS            none: `Declined`                 none: `Declined`

A list that starts with `MARK` is a value with a *tag*, which names its class. An `Ext` is a MessagePack extension, and
a *fingerprint* is the compared form of a call's arguments.

A form comes from the *general path*, the slower converters of `raftoral.convert`, except for the few classes that are
common enough to gain from a function of their own. Both must give the same bytes. ``pack_part`` packs a part of a
value in advance, and msgspec copies those bytes into its output.
"""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial
from math import isfinite
from struct import Struct
from typing import TYPE_CHECKING, Any, Final, NoReturn

from raftoral.codec import pack_part
from raftoral.convert.exact import EXACT_VALUES, are_plain, compare, write_unverified
from raftoral.convert.fast.shapes import SCALARS, is_uuid, tag_of
from raftoral.convert.tagged_decode import ENTERING, STRICT, VALIDATING, reader_of
from raftoral.values import EXACT, INT_MAX, INT_MIN, Money, millis_since_epoch, wire
from raftoral.values.tagged import MOMENT, normalize
from raftoral.values.wire import MARK, Ext

if TYPE_CHECKING:
    from collections.abc import Callable

    type Form = Callable[[Any], Any]
    """Returns the form of a value, or None if it needs the general path."""

STORED, COMPARED, COPIED, PLAIN, WITHOUT_FLOATS = range(5)
"""The purposes: `Values.encode`, `Values.fingerprint`, `deepcopy`, and plain data, which may be without floats."""

AS_WRITTEN: Final = ENTERING | STRICT | VALIDATING
"""The flags with which `typed` reads a value back: check its class and its validators, and convert nothing."""

DEPTH_MAX: Final = 40
"""How deeply a snapshot may nest. The general path packs a part as if it stood at this depth."""

IMMUTABLE: Final = SCALARS | {Decimal, Money, date, datetime, timedelta}
_NO_OFFSET: Final = timedelta()
_pack_millis: Final = Struct(">q").pack


class Declined(Exception):
    """The whole value needs the general path."""


# ------------------------------------------------------------------ by the general path
def stored(value: Any) -> Any:
    """Return the stored form of any value."""
    return pack_part(EXACT_VALUES.encode(value), DEPTH_MAX)


def typed(value: Any, kind: Any) -> Any:
    """Like `stored`, but raise unless the value is of the type ``kind`` as it is."""
    form = EXACT_VALUES.encode(value)
    # Read the stored form back as `kind`. `compare` raises if that gives another value.
    compare(value, reader_of(kind)(form, AS_WRITTEN))
    return pack_part(form, DEPTH_MAX)


def _compared(value: Any) -> Any:
    return pack_part(normalize(write_unverified(value), whole=True), DEPTH_MAX)


def compared_twice(value: Any, omissions: list[Callable[[], None]]) -> Any:
    """Return the fingerprint of any value with all its fields.

    A call is packed twice: with all fields, and then without those that hold their defaults. If the value has such
    fields, ``omissions`` gets a function that removes them from the returned form.
    """
    # `normalize` turns the stored form into the compared one, and `whole` makes 3 of 3.0. It omits the fields that hold
    # their defaults, and appends the objects that lose one to `omitted`.
    written, omitted = write_unverified(value), list[object]()
    short = pack_part(normalize(written, whole=True, left_out=omitted), DEPTH_MAX)
    if not omitted:
        return short
    # With the argument 0, `normalize` omits no field. Unpack the result into a list or dict, so that `_refill` can
    # later replace its content in place.
    form = wire.unpack(pack_part(normalize(written, 0, whole=True), DEPTH_MAX))
    omissions.append(partial(_refill, form, wire.unpack(short)))
    return form


def _refill(container: Any, items: Any) -> None:
    container.clear()
    (container.update if type(container) is dict else container.extend)(items)


def remove(row: dict[str, Any], keys: list[str]) -> None:
    """Remove fields from the form of an object."""
    for key in keys:
        del row[key]


def plain(value: Any) -> Any:
    """Return the form of a number, an amount or a time without a tag."""
    if type(value) is datetime and value.tzinfo is not None:
        value = value.astimezone(UTC)  # It raises for a time that could not be read back.
    return pack_part(value, DEPTH_MAX) if type(value) in IMMUTABLE else _decline(value)


def tagged(tag: str | None, payload: Any, purpose: int) -> Any:
    """Return the form of a tuple or an object, which plain data does not have."""
    # That is `PLAIN` or `WITHOUT_FLOATS`.
    if purpose >= PLAIN:
        raise Declined
    return (MARK, tag, payload) if purpose == STORED else payload


def is_own_form(value: Any) -> bool:
    """Return whether a scalar is stored as it is."""
    return are_plain([value]) or (type(value) is float and isfinite(value))


# ------------------------------------------------------------------ immutable values
def of_atoms(kind: Any, members: list[Any] | None) -> tuple[Form, ...]:
    """Return five `Form` functions for an immutable class, an *atom*: one for each purpose, in their order.

    So ``of_atoms(date, None)[STORED]`` gives a date its stored form. For an enum, ``members`` are the allowed members.
    `_NO_PLAIN` fills the last two places for a class that plain data cannot hold.
    """
    if members is not None:
        return _of_members(members, stored), _of_members(members, _compared), _same, *_NO_PLAIN
    if kind is date or is_uuid(kind):
        tag = tag_of(kind)
        return lambda value: (MARK, tag, str(value)), str, _same, *_NO_PLAIN
    return _OF_ATOMS.get(kind, (stored, _compared, _same, plain, plain))


def _of_members(members: list[Any], form: Form) -> Form:
    """Return a `Form` that looks up an enum member's form, which is computed once. Other values get None."""
    known = {id(each): form(each) for each in members}
    return lambda member: known.get(id(member))


def _same(value: Any) -> Any:
    return value


def _decline(_value: Any) -> NoReturn:
    raise Declined


def _integer(value: int) -> Any:
    return value if INT_MIN <= value <= INT_MAX else None


def _float(value: float) -> Any:
    return value if isfinite(value) else None


def _compared_float(value: float) -> Any:
    return normalize(value, whole=True) if isfinite(value) else None


def _decimal(value: Decimal) -> Any:
    # NaN, infinity and a text longer than the 34 digits of `EXACT` are left to the general path.
    is_usual = value.is_finite() and len(text := str(value)) <= EXACT.prec
    return Ext(wire.DECIMAL, text.encode()) if is_usual else None


def _stored_time(value: datetime) -> Any:
    is_utc = value.tzinfo is UTC
    # A named zone such as Europe/Berlin must be stored with the time, and so must a `fold`, which tells apart the two
    # occurrences of an hour when clocks go back. Only the general path does that.
    if value.fold or not (is_utc or _has_fixed_offset(value)):
        return None
    # The extension holds only whole milliseconds in UTC. Any other time is stored as ISO text, with the tag `MOMENT`.
    if value.microsecond % 1000 or not (is_utc or value.utcoffset() == _NO_OFFSET):
        return MARK, MOMENT, value.isoformat()
    return Ext(wire.TIMESTAMP, _pack_millis(millis_since_epoch(value)))


def _compared_time(value: datetime) -> Any:
    """Return a time as an instant, so that its UTC offset does not count; None for a naive time or a named zone."""
    if value.tzinfo is not UTC:
        if value.tzinfo is None or not _has_fixed_offset(value):
            return None
        value = value.astimezone(UTC)
    instant = Ext(wire.TIMESTAMP, _pack_millis(millis_since_epoch(value)))
    # The extension holds only milliseconds, so any remaining microseconds go beside it.
    return (instant, micros) if (micros := value.microsecond % 1000) else instant


def _has_fixed_offset(value: datetime) -> bool:
    """Return whether a time has no zone, or one that is nothing but an offset in whole seconds."""
    zone = type(value.tzinfo)
    # Pydantic parses an offset into a class of its own, which is as fixed as `timezone`.
    if not (zone is timezone or zone.__module__ == "pydantic_core._pydantic_core"):
        return value.tzinfo is None
    return not (value.utcoffset() or _NO_OFFSET).microseconds


def _time_as_read(value: datetime) -> datetime:
    return value if value.tzinfo is UTC else datetime.fromisoformat(value.isoformat())


# Each tuple has one function for each purpose: STORED, COMPARED, COPIED, PLAIN and WITHOUT_FLOATS.
_NO_PLAIN: Final = _decline, _decline
_OF_ATOMS: Final[dict[type, tuple[Form, ...]]] = {
    int: (_integer, _integer, _same, _integer, _integer),
    float: (_float, _compared_float, _same, _float, _decline),
    Decimal: (_decimal, _decimal, _same, _decimal, _decimal),
    datetime: (_stored_time, _compared_time, _same, plain, plain),
}

AS_READ: Final[dict[type, Form]] = {datetime: _time_as_read}
"""For a class whose values may change by being stored and read back, the function that returns the value as read.

A time with Pydantic's class for its offset comes back with a `timezone`, and its copy must have that too.
"""
