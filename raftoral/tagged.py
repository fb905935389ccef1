"""Stored values that carry a tag: what a Python value was, beyond its plain data.

A tuple is stored as a list, a UUID as text, a model as a map. The tag tells them apart from the list, text or
map that a caller could have sent, so a value comes back as what it was and an object is never validated twice.
Each class here is a subclass of the plain type, so code that only shows or forwards values needs no change.

A tag is empty (a map whose keys are not sorted), or one character and a name. A name only selects among the
classes that the code declares; nothing is imported by it. Tags nest from the outside in: ``#Size|$tuple``.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, Final, Self, cast

from raftoral.values import INT_MAX, INT_MIN, millis_of, span_of

if TYPE_CHECKING:
    from collections.abc import Callable

BUILTIN: Final = "$"
"""A type of the standard library, which comes back without a declaration."""
RECORD: Final = "@"
"""An object by its fields."""
MEMBER: Final = "#"
"""A member of an enum, by its value."""
CONVERTED: Final = "%"
"""An object in the form that its class gives: its text, its root value, what `register_type` says."""
DUMPED: Final = "!"
"""An object that only its own constructor can make again."""
FOREIGN: Final = "~"
"""A container or a time whose class, or whose time zone, cannot be made again."""
NESTED: Final = "|"

MOMENT: Final = "$datetime"
SPAN: Final = "$timedelta"
NUMBER: Final = "$number"
"""A number of JSON with a fraction: a `Decimal` where one is declared, else a float."""
SPELLED: Final[dict[str, Any]] = {
    "$int": int,
    "$float": float,
    "$decimal": Decimal,
    "$text": lambda text: text.encode("ascii").decode("unicode_escape"),
}
"""How to read what has no plain form and is stored as text: huge numbers, NaN, lone surrogates."""

# The marks of a record: one byte for each field, without the zeros at the end.
IMPLIED: Final = 1
"""The field holds its default, so a record without it says the same."""
UNSET: Final = 2
"""Pydantic does not count the field as set."""
HIDDEN: Final = 4
"""Only the object has it, not its plain data: a private attribute, an excluded field."""
UNDECLARED: Final = 8
"""It is not a field of the class."""


class Tagged:
    """A plain value with a ``tag``; ``extra`` is what else is needed to restore the value.

    ``source`` is the object that it was written from. It is not stored, so only the writing process has it.
    """

    tag: str = ""
    extra: Any = None
    source: Any = None


class TaggedMap(Tagged, dict[str, Any]):
    """A map that is stored in the order of its keys. ``extra``: the marks of a record, or the real keys."""


class TaggedList(Tagged, list[Any]):
    """A list. ``extra`` of a record: its marks, then the names of its fields."""


class TaggedText(Tagged, str):
    """A text."""


class TaggedInt(Tagged, int):
    """An integer."""


class TaggedFloat(Tagged, float):
    """A finite float."""


class TaggedBytes(Tagged, bytes):
    """Bytes."""


class TaggedDecimal(Tagged, Decimal):
    """A decimal."""


class Moment(Tagged, datetime):
    """A time with its microseconds and its offset. ``extra``: the name of its zone, and its fold."""

    def __deepcopy__(self, _memo: object) -> Self:
        return self


class Span(Tagged, timedelta):
    """A duration with its microseconds."""

    def __deepcopy__(self, _memo: object) -> Self:
        return self


class JsonNumber(Decimal):
    """A number with a fraction as JSON text had it, until a declared type says what it is."""


CARRIERS: Final[dict[type, Any]] = {
    dict: TaggedMap,
    list: TaggedList,
    str: TaggedText,
    int: TaggedInt,
    float: TaggedFloat,
    bytes: TaggedBytes,
    Decimal: TaggedDecimal,
}
"""The plain types that can carry a tag."""

_BASES: Final = {carrier: base for base, carrier in CARRIERS.items()}
_MICROSECOND: Final = timedelta(microseconds=1)


def tagged(tag: str, payload: Any, extra: Any = None) -> Any:
    """Return a plain value with a tag; `KeyError` or `ValueError` if it cannot carry that one."""
    kind = type(payload)
    if kind is str and tag.endswith(MOMENT):
        value = Moment.fromisoformat(payload)
    elif kind is str and tag.endswith(SPAN):
        value = Span(microseconds=int(payload))  # type: ignore[assignment]
    else:
        value = CARRIERS[kind](payload)
    value.tag = tag
    if extra is not None:
        value.extra = extra
    return value


def payload_of(value: Any) -> Any:
    """Return what `tagged` makes a value of."""
    kind = type(value)
    if kind is Moment:
        return value.isoformat()
    return str(value // _MICROSECOND) if kind is Span else _BASES[kind](value)


def wrapped(tag: str, inner: Any) -> Any:
    """Return a stored value under one more tag; as it is if its type carries none."""
    if isinstance(inner, Tagged):
        return tagged(f"{tag}{NESTED}{inner.tag}", payload_of(inner), inner.extra)
    return tagged(tag, inner) if type(inner) in CARRIERS else inner


def unwrapped(value: Any) -> Any:
    """Return what `wrapped` was given."""
    if not isinstance(value, Tagged):
        return value
    _, nested, inner = value.tag.partition(NESTED)
    return tagged(inner, payload_of(value), value.extra) if nested else payload_of(value)


def outer_tag(value: Any) -> str:
    """Return the outermost tag of a stored value; empty for none."""
    return value.tag.partition(NESTED)[0] if isinstance(value, Tagged) else ""


def marks_of(value: Any) -> bytes:
    """Return the marks of a record; empty for any other value."""
    extra = getattr(value, "extra", None)
    if type(value) is TaggedList and type(extra) is list and extra:
        extra = extra[0]
    return extra if type(extra) is bytes else b""


def without(value: Any, mark: int) -> Any:
    """Return the items of a stored map, but not the fields that have ``mark``."""
    marks = marks_of(value)
    if not marks:
        return value.items()
    pairs = zip_longest(value.items(), marks[: len(value)], fillvalue=0)
    return [pair for pair, its in pairs if not its & mark]


# ------------------------------------------------------------------ without tags
def flat(value: Any, *, packable: bool = False, dump: Callable[[Any], Any] | None = None) -> Any:
    """Return a stored value as releases without tags have it: times in UTC, whole milliseconds.

    What they cannot store, such as an integer beyond 64 bit, stays text if it has to be ``packable``.
    ``dump`` makes plain data of an object, where that is still at hand.
    """
    if dump is not None and isinstance(value, Tagged) and value.source is not None:
        value = dump(value.source)
    kind = type(value)
    if kind is dict or kind is TaggedMap:
        return {
            key: flat(item, packable=packable, dump=dump) for key, item in without(value, HIDDEN)
        }
    if kind is list or kind is TaggedList:
        return [flat(item, packable=packable, dump=dump) for item in value]
    if not isinstance(value, Tagged):
        return Decimal(value) if kind is JsonNumber else value
    if kind is Span:
        return span_of(millis_of(cast("timedelta", value)))
    if kind is Moment:
        return _flat_moment(value, packable)
    if value.tag in SPELLED and not packable:
        return SPELLED[value.tag](value)
    return payload_of(value)


def _flat_moment(value: Any, packable: bool) -> datetime | str:
    moment = datetime.fromisoformat(value.isoformat())
    if moment.tzinfo is None:
        return moment.isoformat() if packable else moment
    try:
        return moment.astimezone(UTC).replace(microsecond=moment.microsecond // 1000 * 1000)
    except OverflowError:
        return moment.isoformat()


def essence(
    value: Any, mark: int = IMPLIED, *, whole: bool = False, left_out: list[Any] | None = None
) -> Any:
    """Return what counts when two stored values are compared: no tags, no order of keys, no offsets.

    Fields with ``mark`` are left out, and their records added to ``left_out``. With ``whole``, 3.0 is 3.
    """
    kind = type(value)
    if kind is dict or kind is TaggedMap:
        items = without(value, mark) if mark and kind is TaggedMap else value.items()
        if left_out is not None and len(items) < len(value):
            left_out.append(value)
        return {
            key: item
            if type(item) in _ATOMS
            else essence(item, mark, whole=whole, left_out=left_out)
            for key, item in items
        }
    if kind is list or kind is TaggedList:
        end = len(value)
        if kind is TaggedList and len(marks := marks_of(value)) == end:
            while end and marks[end - 1] & mark:
                end -= 1
        if left_out is not None and end < len(value):
            left_out.append(value)
        return [
            item if type(item) in _ATOMS else essence(item, mark, whole=whole, left_out=left_out)
            for item in value[:end]
        ]
    if kind is float:
        return int(value) if whole and value.is_integer() and INT_MIN < value < INT_MAX else value
    if not isinstance(value, Tagged):
        return value
    if kind is Moment:
        moment = _flat_moment(value, packable=True)
        micros = value.microsecond % 1000  # type: ignore[attr-defined]
        return [moment, micros] if micros else moment
    return payload_of(value)


_ATOMS: Final = frozenset({type(None), bool, int, str, bytes})


def agree(one: Any, other: Any) -> bool:
    """Return whether two stored values say the same, if one has fields more that hold their defaults."""
    if isinstance(one, dict) and isinstance(other, dict):
        return all(
            key in one and key in other and agree(one[key], other[key])
            for key in {key for each in (one, other) for key, _ in without(each, IMPLIED)}
        )
    if isinstance(one, list) and isinstance(other, list):
        shorter, longer = sorted((one, other), key=len)
        marks = marks_of(longer).ljust(len(longer), b"\0")[len(shorter) :]
        return all(mark & IMPLIED for mark in marks) and all(map(agree, one, other))
    return repr(essence(one, whole=True)) == repr(essence(other, whole=True))
