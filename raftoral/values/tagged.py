"""Tagged values: stored values that also record their original Python type.

A tuple is stored as a list, a UUID as a string, and a model as a map. The tag distinguishes them from a plain
list, string or map that a caller could have sent, so a value is restored to its original type and an object is
never validated twice. Each class here subclasses the plain type, so code that only displays or forwards values
can ignore tags.

A tag is either empty (a map with unsorted keys) or one character followed by a name. The name only selects among the
classes that the code declares; it is never imported. Tags nest from the outside in: ``#Size|$tuple`` is a member of the
enum ``Size`` whose value is a tuple.

A *record* is an object stored as its fields. Its *marks* are flags per field, such as "has its default value". So
``Item(sku="a")`` with the default ``count=1`` is the `TaggedMap` ``{"sku": "a", "count": 1}``, whose ``tag`` is
``@Item`` and whose ``extra`` is ``bytes([0, IMPLIED])``. Comparisons skip ``count``, so the value equals one that was
stored before the class had that field.

The second half of the module takes tags off again: `flatten` for the plain data of old releases, `unescape` for a
caller without declared types, and `normalize` and `is_equivalent` for comparisons.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import zip_longest
from operator import is_
from typing import TYPE_CHECKING, Any, Final, Self, cast

from raftoral.values import INT_MAX, INT_MIN, is_vector, millis_of, span_of

if TYPE_CHECKING:
    from collections.abc import Callable

BUILTIN: Final = "$"
"""A standard-library type, which is restored without a declaration."""
RECORD: Final = "@"
"""An object stored as its fields."""
MEMBER: Final = "#"
"""An enum member stored as its value."""
CONVERTED: Final = "%"
"""An object stored in a form that its class defines: a string, its root value, or a `register_type` form."""
DUMPED: Final = "!"
"""An object that only its own constructor can restore."""
FOREIGN: Final = "~"
"""A container or a time whose class or time zone cannot be restored."""
NESTED: Final = "|"
"""Separates an outer tag from an inner one."""

MOMENT: Final = "$datetime"
SPAN: Final = "$timedelta"
NUMBER: Final = "$number"
"""A JSON number with a fraction. It becomes a `Decimal` where one is declared, and a float otherwise."""
DEFAULTS: Final = "$defaults:"
"""A run's input may have a tag that starts with this, and goes on to list the arguments that equal their defaults."""
TEXT_PARSERS: Final[dict[str, Any]] = {
    "$int": int,
    "$float": float,
    "$decimal": Decimal,
    "$text": lambda text: text.encode("ascii").decode("unicode_escape"),
}
"""Parsers for values that have no plain form and are stored as strings: huge numbers, NaN, lone surrogates."""

# The marks of a record are bit flags, one byte per field, with trailing zero bytes removed.
IMPLIED: Final = 1
"""The field has its default value, so a record that omits it is equivalent."""
UNSET: Final = 2
"""Pydantic does not count the field as set."""
HIDDEN: Final = 4
"""The field is in the object but not in its plain data: a private attribute or an excluded field."""
UNDECLARED: Final = 8
"""The attribute is not a declared field of the class."""


class Tagged:
    """A plain value with a ``tag``. ``extra`` holds any other data that is needed to restore the value.

    ``source`` is the original object. It is not stored, so it is set only in the process that wrote the value.
    """

    tag: str = ""
    extra: Any = None
    source: Any = None


class TaggedMap(Tagged, dict[str, Any]):
    """A tagged map, stored with its key order. ``extra`` holds a record's marks, or the original keys."""


class TaggedList(Tagged, list[Any]):
    """A tagged list. For a record, ``extra`` holds its marks followed by its field names."""


class TaggedText(Tagged, str):
    """A tagged string."""


class TaggedInt(Tagged, int):
    """A tagged integer. For a member of an enum, ``extra`` holds its name."""

    is_new_member = False
    """Whether this process has made it from an enum member, rather than read it from storage."""


class TaggedFloat(Tagged, float):
    """A tagged finite float."""


class TaggedBytes(Tagged, bytes):
    """Tagged bytes."""


class TaggedDecimal(Tagged, Decimal):
    """A tagged decimal."""


class Moment(Tagged, datetime):
    """A timestamp that keeps its microseconds and UTC offset. ``extra`` holds its zone name and fold."""

    # The default copy of a `datetime` or a `timedelta` would lose the tag. Both are immutable, so none is needed.
    def __deepcopy__(self, _memo: object) -> Self:
        return self


class Span(Tagged, timedelta):
    """A duration that keeps its microseconds."""

    def __deepcopy__(self, _memo: object) -> Self:
        return self


class JsonNumber(Decimal):
    """A fractional number exactly as written in JSON, until a declared type determines its conversion."""


TAGGED_TYPES: Final[dict[type, Any]] = {
    dict: TaggedMap,
    list: TaggedList,
    str: TaggedText,
    int: TaggedInt,
    float: TaggedFloat,
    bytes: TaggedBytes,
    Decimal: TaggedDecimal,
}
"""The plain types that can carry a tag, each with its tagged subclass."""

_BASES: Final = {carrier: base for base, carrier in TAGGED_TYPES.items()}
_MICROSECOND: Final = timedelta(microseconds=1)


def tagged(tag: str, payload: Any, extra: Any = None) -> Any:
    """Attach a tag to a plain value. Raises `KeyError` or `ValueError` if the value cannot carry this tag."""
    kind = type(payload)
    # The payload of a timestamp is its ISO 8601 text, and that of a duration is its microseconds as text. The innermost
    # tag, which comes last, decides.
    if kind is str and tag.endswith(MOMENT):
        value = Moment.fromisoformat(payload)
    elif kind is str and tag.endswith(SPAN):
        value = Span(microseconds=int(payload))  # type: ignore[assignment]
    else:
        value = TAGGED_TYPES[kind](payload)
    value.tag = tag
    if extra is not None:
        value.extra = extra
    return value


def payload_of(value: Any) -> Any:
    """Return the plain payload of a tagged value; the inverse of `tagged`."""
    kind = type(value)
    if kind is Moment:
        return value.isoformat()
    return str(value // _MICROSECOND) if kind is Span else _BASES[kind](value)


def add_outer_tag(tag: str, inner: Any) -> Any:
    """Add an outer tag to a stored value. A value whose type cannot carry tags is returned unchanged."""
    if isinstance(inner, Tagged):
        return tagged(f"{tag}{NESTED}{inner.tag}", payload_of(inner), inner.extra)
    return tagged(tag, inner) if type(inner) in TAGGED_TYPES else inner


def remove_outer_tag(value: Any) -> Any:
    """Remove the outermost tag; the inverse of `add_outer_tag`."""
    if not isinstance(value, Tagged):
        return value
    _, nested, inner = value.tag.partition(NESTED)
    return tagged(inner, payload_of(value), value.extra) if nested else payload_of(value)


def outer_tag(value: Any) -> str:
    """Return the outermost tag of a stored value; empty if it has none."""
    return value.tag.partition(NESTED)[0] if isinstance(value, Tagged) else ""


def marks_of(value: Any) -> bytes:
    """Return the marks of a record; empty for any other value."""
    extra = getattr(value, "extra", None)
    # A record that is stored as a list has `[marks, *field names]` in `extra`. A map has just the marks.
    if type(value) is TaggedList and type(extra) is list and extra:
        extra = extra[0]
    return extra if type(extra) is bytes else b""


def omit_marked(value: Any, mark: int) -> Any:
    """Return the items of a stored map, omitting the fields that have ``mark``."""
    marks = marks_of(value)
    if not marks:
        return value.items()
    # There is one byte for each field, except that trailing zeros are left out.
    pairs = zip_longest(value.items(), marks[: len(value)], fillvalue=0)
    return [pair for pair, flags in pairs if not flags & mark]


# ------------------------------------------------------------------ without tags
def flatten(value: Any, *, packable: bool = False, dump: Callable[[Any], Any] | None = None) -> Any:
    """Convert a stored value to the form of releases without tags: times in UTC, whole milliseconds.

    With ``packable``, values that those releases cannot store, such as integers beyond 64 bits, remain strings.
    ``dump`` converts the original object to plain data, if that object is still available.
    """
    if dump is not None and isinstance(value, Tagged) and value.source is not None:
        value = dump(value.source)
    kind = type(value)
    if kind is dict or kind is TaggedMap:
        return {
            key: flatten(item, packable=packable, dump=dump)
            for key, item in omit_marked(value, HIDDEN)
        }
    if kind is list or kind is TaggedList:
        # A long list of floats has no tags, so copy it whole.
        if is_vector(value):
            return [*value]
        return [flatten(item, packable=packable, dump=dump) for item in value]
    if not isinstance(value, Tagged):
        return Decimal(value) if kind is JsonNumber else value
    if kind is Span:
        return span_of(millis_of(cast("timedelta", value)))
    if kind is Moment:
        return _flatten_timestamp(value, packable)
    # A huge integer, a NaN or the like, which is stored as a string.
    if value.tag in TEXT_PARSERS and not packable:
        return TEXT_PARSERS[value.tag](value)
    return payload_of(value)


def unescape(value: Any) -> Any:
    """Restore the strings and integers that are stored as text, for a caller that reads a value as plain data.

    An integer beyond 64 bits is stored as its digits (``$int``), and a string with a lone surrogate is stored escaped
    (``$text``). Other tags stay, and a value that needs no change is returned itself.
    """
    if type(value) is TaggedText:
        # The innermost tag says how the string is stored.
        _, _, tag = value.tag.rpartition(NESTED)
        return TEXT_PARSERS[tag](value) if tag in ("$text", "$int") else value
    if isinstance(value, list):
        items = [*map(unescape, value)]
        # `is_` compares by identity: has every item come back unchanged?
        return value if all(map(is_, items, value)) else items
    if not isinstance(value, dict):
        return value
    # The keys of a map may be escaped too. Its ``extra`` is then the list of its keys with their tags, or the one tag
    # that they share.
    extra = getattr(value, "extra", None)
    original_keys = extra if type(extra) is list else ()
    key_tags = {key: key.tag for key in original_keys if type(key) is TaggedText}
    unescape_text = TEXT_PARSERS["$text"]
    keys = [unescape_text(key) if key_tags.get(key, extra) == "$text" else key for key in value]
    items = [*map(unescape, value.values())]
    if keys == [*value] and all(map(is_, items, value.values())):
        return value
    # The result is a plain `dict`, which has no marks. Drop the `HIDDEN` fields, or they would become visible.
    shown = dict(omit_marked(value, HIDDEN))
    return {key: item for old, key, item in zip(value, keys, items, strict=True) if old in shown}


def replace_times(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Apply ``convert`` to each datetime and timedelta in a value. Its containers keep their tags.

    A value that needs no change is returned itself.
    """
    if not isinstance(value, (dict, list)):
        return convert(value) if isinstance(value, (datetime, timedelta)) else value
    old = value.values() if isinstance(value, dict) else value
    # Fast path: no item is a time or a container.
    for each in old:
        if type(each) not in _TIMELESS:
            break
    else:
        return value
    new = [each if type(each) in _TIMELESS else replace_times(each, convert) for each in old]
    if all(map(is_, new, old)):
        return value
    copy = type(value)(zip(value, new, strict=True) if isinstance(value, dict) else new)
    if isinstance(value, Tagged):
        # Copy the tag, ``extra`` and ``source``.
        vars(copy).update(vars(value))
    return copy


def _flatten_timestamp(value: Any, packable: bool) -> datetime | str:
    """Return a timestamp in UTC and whole milliseconds, as releases without tags stored it.

    One that is out of range in UTC becomes a string. One without a zone stays, or becomes a string if ``packable``.
    """
    timestamp = datetime.fromisoformat(value.isoformat())
    if timestamp.tzinfo is None:
        return timestamp.isoformat() if packable else timestamp
    try:
        return timestamp.astimezone(UTC).replace(microsecond=timestamp.microsecond // 1000 * 1000)
    except OverflowError:
        return timestamp.isoformat()


def normalize(
    value: Any, mark: int = IMPLIED, *, whole: bool = False, left_out: list[Any] | None = None
) -> Any:
    """Normalize a stored value for comparison: remove tags, key order and UTC offsets.

    Fields that have the flag ``mark`` are omitted, and each record that loses a field is appended to ``left_out``.
    With ``whole``, 3.0 becomes 3.
    """
    kind = type(value)
    if kind is dict or kind is TaggedMap:
        return _normalize_map(value, mark, whole=whole, left_out=left_out)
    if kind is list or kind is TaggedList:
        return _normalize_list(value, mark, whole=whole, left_out=left_out)
    if kind is float:
        return int(value) if whole and value.is_integer() and INT_MIN < value < INT_MAX else value
    if not isinstance(value, Tagged):
        return value
    if kind is Moment:
        timestamp = _flatten_timestamp(value, packable=True)
        # `_flatten_timestamp` keeps only milliseconds, so compare the remaining microseconds beside it.
        micros = value.microsecond % 1000  # type: ignore[attr-defined]
        return [timestamp, micros] if micros else timestamp
    return payload_of(value)


def _normalize_map(
    value: dict[Any, Any], mark: int, *, whole: bool, left_out: list[Any] | None
) -> dict[Any, Any]:
    items = omit_marked(value, mark) if mark and type(value) is TaggedMap else value.items()
    if left_out is not None and len(items) < len(value):
        left_out.append(value)
    return {
        key: item
        if type(item) in _SCALARS
        else normalize(item, mark, whole=whole, left_out=left_out)
        for key, item in items
    }


def _normalize_list(
    value: list[Any], mark: int, *, whole: bool, left_out: list[Any] | None
) -> list[Any]:
    """Normalize a list, or a record that is stored by position, which can omit only its last fields."""
    # A long list of floats has no tags. Only `whole` could change its items.
    if not whole and is_vector(value):
        return [*value]
    end = len(value)
    # Omit fields from the end while they have `mark`. Trailing zeros are left out of the marks. So if there are fewer
    # marks than fields, the last field is unmarked, and nothing is omitted.
    if type(value) is TaggedList and len(marks := marks_of(value)) == end:
        while end and marks[end - 1] & mark:
            end -= 1
    if left_out is not None and end < len(value):
        left_out.append(value)
    return [
        item if type(item) in _SCALARS else normalize(item, mark, whole=whole, left_out=left_out)
        for item in value[:end]
    ]


_SCALARS: Final = frozenset({type(None), bool, int, str, bytes})
"""The types that `normalize` returns unchanged. Testing for them first saves a call for each item."""
_TIMELESS: Final = _SCALARS | {float, Decimal, TaggedText}
"""The same for `replace_times`."""


def is_equivalent(one: Any, other: Any) -> bool:
    """Return whether two stored values are equivalent, ignoring extra fields that have their default values."""
    if isinstance(one, dict) and isinstance(other, dict):
        # A key may be missing from one side only if the other side has its default value.
        required = {key for each in (one, other) for key, _ in omit_marked(each, IMPLIED)}
        return all(
            key in one and key in other and is_equivalent(one[key], other[key]) for key in required
        )
    if isinstance(one, list) and isinstance(other, list):
        shorter, longer = sorted((one, other), key=len)
        # These may be records that are stored by position. The fields that only the longer one has must all have their
        # defaults. A plain list has no marks, so its length must be equal.
        padded_marks = marks_of(longer).ljust(len(longer), b"\0")
        adds_only_defaults = all(mark & IMPLIED for mark in padded_marks[len(shorter) :])
        return adds_only_defaults and all(map(is_equivalent, one, other))
    # `repr` tells apart values that Python calls equal, such as True and 1.
    return repr(normalize(one, whole=True)) == repr(normalize(other, whole=True))
