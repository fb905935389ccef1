"""The types of operation arguments: their validation and their wire format.

A check returns the normalized argument, or raises `ValueError` or `UsageError` with a message that is
appended to the argument's name. Checks that depend on the cluster's state belong in the handlers.

A *checkpoint* is a replicated variable of a workflow; the code and the stored form call it a *cell*. A search's
``attributes`` map checkpoint names to required values.

An operation declares a field as ``limit: Limit``. The aliases at the end of this file, such as `Limit`, attach a `Kind`
to the type, and `raftoral.interface.operations.base` calls its functions. A value's *stored form* is plain data with
tags that name its Python types, and *packed* means encoded as MessagePack.
"""

import math
import operator
import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Annotated, Any, Final, NamedTuple, TypeAlias

from raftoral.codec import (
    SMALL_BYTES_MAX,
    check_items,
    pack_message,
    pack_value,
    unpack_message,
    unpack_trusted,
)
from raftoral.convert import (
    EXACT_VALUES,
    PLAIN_VALUES,
    PRIMITIVE_TYPES,
    escape_surrogates,
    from_json,
    to_json,
    to_plain,
)
from raftoral.convert.sizes import check_size
from raftoral.errors import CorruptionError, InvalidInput, UsageError
from raftoral.ids import ID_LENGTH_MAX, fit_id
from raftoral.replay.effects import Queue, as_span
from raftoral.replay.topic_ids import published_key
from raftoral.values import (
    EPOCH,
    INT_MAX,
    format_span,
    member_names,
    millis_of,
    span_of,
    to_seconds,
)
from raftoral.values.limits import VALUE_BYTES_MAX, without_large
from raftoral.values.tagged import Tagged

NAME_LENGTH_MAX: Final = 1_000
"""The maximum length of a name in a path. The ids of child runs are the longest."""
QUERY_BYTES_MAX: Final = 12_000
"""The maximum size of a search's ``attributes``, which are sent in a URL."""

_PARAMETERS_SPARE: Final = 100
"""An input wraps its arguments. So it may have this many more items than the limit for a single value."""

LABELS_MAX: Final = 16
_LABEL_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,62}")
# Matches a fraction after the hour or the minute, as in "T09.30".
_EARLY_FRACTION: Final = re.compile(r"[Tt +-][0-9]{2}(:?[0-9]{2})?[.,][0-9]")
_STRING_LITERAL: Final = r'(?P<literal>"(?:\\.|[^"\\])*")'
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def _identity(value: Any) -> Any:
    return value


class Kind(NamedTuple):
    """The type of an argument.

    ``check`` validates and normalizes a Python caller's value. ``write`` converts the result to the JSON type
    ``wire``. ``read`` converts it back and validates it; it defaults to ``check``.
    """

    check: Callable[[Any], Any]
    wire: Any = str
    write: Callable[[Any], Any] = _identity
    read: Callable[[Any], Any] | None = None


def check_argument(name: str, check: Callable[[Any], Any], value: object) -> Any:
    """Return ``check(value)``. Raises `InvalidInput` with the argument's ``name`` if the value is invalid."""
    try:
        return check(value)
    except ValueError as error:
        raise InvalidInput(f"{name} {error}") from None
    except UsageError as error:
        # Keep a more specific class, such as `LimitExceeded`.
        kind = InvalidInput if type(error) is UsageError else type(error)
        raise kind(f"{name}: {error}") from None
    except RecursionError:
        raise InvalidInput(f"{name} is nested too deeply, or contains itself") from None


def expected(description: str, value: object) -> ValueError:
    """Return the error for a check that expected ``description`` and received ``value``."""
    return ValueError(f"must be {description}, not {value!r:.60}")


def instance_of(kind: Any, description: str) -> Callable[[Any], Any]:
    """Return a check that accepts instances of a class unchanged."""

    def check(value: object) -> object:
        if not isinstance(value, kind):
            raise expected(description, value)
        return value

    return check


# ------------------------------------------------------------------ strings
def text(value: object) -> str:
    """Check a string. Values that are stored as strings, such as UUIDs and enum members, are accepted too."""
    plain = to_plain(value)
    if not isinstance(plain, str):
        raise expected("a string", value)
    if not plain.isascii():
        try:
            plain.encode()
        except UnicodeEncodeError:
            raise expected("a string without lone surrogates", value) from None
    # This returns an exact `str` even for a subclass, whose own `__str__` may give another text.
    return str.__str__(plain)


def short(maximum: int) -> Callable[[Any], str]:
    """Return a check for a string with a maximum length."""

    def check(value: object) -> str:
        if len(string := text(value)) > maximum:
            raise ValueError(f"must have at most {maximum:,} characters, not {len(string):,}")
        return string

    return check


def name(value: object) -> str:
    """Check a name that can be one segment of a URL path."""
    string = text(value)
    # In a URL, "." and ".." would be read as folders.
    if string in ("", ".", "..") or len(string) > NAME_LENGTH_MAX or not string.isprintable():
        raise expected(f"1 to {NAME_LENGTH_MAX:,} printable characters other than . and ..", value)
    return string


def cursor(value: object) -> str:
    """Check a position that an earlier response has named. It must fit into a URL."""
    if len(string := text(value)) > 2 * NAME_LENGTH_MAX:
        raise expected("the position that the previous page has named", value)
    return string


def key(value: object) -> str:
    """Check an id or name that the caller chooses: short, and without a slash."""
    string = text(value)
    if "/" in string or not 0 < len(string) <= ID_LENGTH_MAX:
        raise expected(f"1 to {ID_LENGTH_MAX} characters without '/'", value)
    return string


def _check_new_id(value: object) -> str:
    if (string := key(value)) in (".", "..") or not string.isprintable():
        raise expected(f"1 to {ID_LENGTH_MAX} printable characters other than . and ..", value)
    return string


def _check_run_id(value: object) -> str:
    """Check the id of an existing run. The id of a child run contains slashes, and may be longer."""
    return name(value) if "/" in text(value) else _check_new_id(value)


def _check_request_id(value: object) -> str:
    # `fit_id` shortens a long id with a digest.
    if not (string := fit_id(text(value))):
        raise ValueError("must not be empty; omit it to have one generated")
    return string


def check_labels(value: object) -> dict[str, str]:
    """Check the labels of a start, and return a copy. A filter must be able to name each as ``labels.NAME``."""
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        raise expected('a mapping such as {"tenant": "acme"}', value)
    if len(value) > LABELS_MAX:
        raise ValueError(f"must have at most {LABELS_MAX} items, not {len(value):,}")
    labels = {}
    for label, each in value.items():
        if not (isinstance(label, str) and _LABEL_NAME.fullmatch(label)):
            raise expected("named by a letter and up to 62 more ASCII letters, digits or _", label)
        labels[text(label)] = check_argument(label, _check_label_value, each)
    return labels


def _check_label_value(value: object) -> str:
    if _CONTROL_CHARACTER.search(string := short(ID_LENGTH_MAX)(value)):
        raise expected("a string without control characters", value)
    return string


def one_of(*choices: str) -> Kind:
    """Return the type of an argument that must be one of the given strings."""

    def check(value: object) -> str:
        if (string := text(value)) not in choices:
            raise expected(f"one of {', '.join(choices)}", string)
        return string

    return Kind(check)


def list_of(item: Kind) -> Kind:
    """Return the type of a list argument. It accepts any iterable except a string, bytes or a mapping."""

    def for_each_item(convert: Callable[[Any], Any]) -> Callable[[Any], list[Any]]:
        def check(values: object) -> list[Any]:
            if isinstance(values, str | bytes | Mapping) or not isinstance(values, Iterable):
                raise expected("a list", values)
            return [*map(convert, values)]

        return check

    return Kind(
        for_each_item(item.check),
        list[str],
        for_each_item(item.write),
        for_each_item(item.read or item.check),
    )


# ------------------------------------------------------------------ numbers and times
def whole(minimum: int = 0, maximum: int = INT_MAX) -> Kind:
    """Return the type of an integer in a range."""

    def check(value: Any) -> int:
        if isinstance(value, bool) or not hasattr(value, "__index__"):
            raise expected("a whole number", value)
        if not minimum <= (number := operator.index(value)) <= maximum:
            # Do not print a huge number. Python even refuses to convert one with thousands of digits.
            shown = number if number.bit_length() < 100 else math.inf
            raise ValueError(f"must be from {minimum} to {maximum:,}, not {shown}")
        return int(number)

    return Kind(check, int)


def digits(value: str) -> int:
    """Parse an integer from a URL path or query."""
    if not (value.isascii() and value.isdecimal()) or len(value) > len(str(INT_MAX)):
        raise expected("a whole number", value)
    return int(value)


def _check_flag(value: object) -> bool:
    if not isinstance(value, int) or value not in (0, 1):
        raise expected("True or False", value)
    return bool(value)


def seconds(value: object) -> float:
    """Check a timeout, and return its seconds. None means no limit; an expired timeout still allows one poll."""
    if value is None:
        return math.inf
    try:
        number = to_seconds(value)
    except ValueError:
        raise expected('a number of seconds, a duration such as "10s", or None', value) from None
    return math.inf if number > INT_MAX else float(max(number, 0.001))


def check_time(value: object) -> datetime:
    """Check a time, which needs a time zone."""
    time = value
    if isinstance(value, str):
        with suppress(ValueError):
            time = datetime.fromisoformat(value)
    if not isinstance(time, datetime) or time.utcoffset() is None:
        raise expected("a time with a time zone, such as 2026-11-25T09:00:00Z", value)
    if isinstance(value, str):
        check_fraction(value)
    return time


def check_fraction(time: str) -> None:
    """Raise `InvalidInput` for an ISO 8601 time with a point after its hour or minute, which Python misreads."""
    if _EARLY_FRACTION.search(time):
        raise InvalidInput(
            "in a time, the digits after a point or comma are a fraction of a second; "
            "write a colon before minutes and seconds, as in 09:30+05:30"
        )


def _check_calendar_time(value: object) -> datetime:
    """Check a time for calendar arithmetic, which overflows near the limits of `datetime`."""
    if (time := check_time(value)) < EPOCH or time.year > 9_000:
        raise expected("a time from 1970 to 9000", value)
    return time


def _check_duration(value: Any) -> timedelta:
    if (millis := millis_of(as_span(value))) < 0:
        raise ValueError("must not be negative")
    # A request has the duration as a string, such as "2h". Parse that here, to refuse what the node could not read.
    return as_span(format_span(span_of(millis)))


# ------------------------------------------------------------------ the application's values
# A packed value has one of three sizes, and its check returns accordingly:
#
#     short   up to `SMALL_BYTES_MAX`   the stored form
#     long    up to `VALUE_BYTES_MAX`   the stored form; for the payload of a message, a `Checked` with its bytes
#     large   more                      a `Checked` with `is_large`
class Checked(NamedTuple):
    """What a check returns for a long value: its ``stored`` form, and two facts for its operation.

    ``is_large`` means over `VALUE_BYTES_MAX`; a node admits only a few such requests at once. ``packed_payload`` has
    the bytes of a payload that is long but not large. For a short value, a check returns just the stored form.
    """

    stored: object
    is_large: bool
    packed_payload: bytes = b""


def _check_value(value: object, check: Callable[[bytes], bytes] = check_items) -> object:
    """Validate an application value and return its stored form. Every transport passes values through here."""
    stored = EXACT_VALUES.encode(value)
    data = pack_value(stored)
    return stored if len(data) <= VALUE_BYTES_MAX else _check_large(stored, data, check)


def _check_large(stored: object, data: bytes, check: Callable[[bytes], bytes]) -> object:
    """Finish the check of a value whose packed ``data`` exceeds `VALUE_BYTES_MAX`.

    An enum member may be stored with its name beside its number. Dropping those names may bring the value within that
    size. Otherwise it is large, and ``check`` raises if it has too many items.
    """
    data = member_names.fit(data)
    if len(check(data)) > VALUE_BYTES_MAX:
        return Checked(stored, is_large=True)
    return unpack_trusted(data)


def _check_payload(value: object) -> object:
    """Like `_check_value`, but keep the bytes of a long payload, so that the node need not pack it again."""
    data = None
    # As an optimization, pack an object or a container without building its stored form first. That gives the same
    # bytes as the general path below, or None.
    if type(value) not in PRIMITIVE_TYPES and not isinstance(value, Tagged):
        from raftoral.convert import fast  # Imported late, since most commands send no payload.

        data = fast.pack_untyped(value)
    if data is not None and SMALL_BYTES_MAX < len(data) <= VALUE_BYTES_MAX:
        return Checked(unpack_trusted(data), is_large=False, packed_payload=data)
    stored = EXACT_VALUES.encode(value)
    data = pack_value(stored)
    if len(data) > VALUE_BYTES_MAX:
        return _check_large(stored, data, check_items)
    if len(data) > SMALL_BYTES_MAX:
        return Checked(stored, is_large=False, packed_payload=data)
    return stored


def _check_plain(value: object) -> object:
    """Convert a value that is only displayed or searched for to plain data."""
    plain = PLAIN_VALUES.encode(value)
    # Pack the value only to check it. `without_large` applies the usual size limit, even where large values are
    # allowed.
    without_large(pack_value, plain)
    return plain


def arguments_of(given: object) -> object:
    """Return an input as a dict or list of arguments. A single value, such as a number, is wrapped in a list."""
    if isinstance(given, dict | list | tuple):
        return given
    if given is None:
        return {}
    check_argument("input", check_size, given)
    # An object such as a dataclass becomes a map. That may be one argument or all of them by name, which depends on the
    # workflow's parameters. So it is not wrapped here.
    return given if isinstance(check_argument("input", to_plain, given), dict | list) else [given]


def _check_input(value: object) -> object:
    checked = _check_value(value, partial(check_items, spare=_PARAMETERS_SPARE))
    if not isinstance(checked.stored if type(checked) is Checked else checked, dict | list):
        raise expected("an object of the workflow's parameters, or a list in their order", value)
    return checked


def _check_fields(value: object) -> dict[str, Any]:
    if not isinstance(value, Mapping):
        raise expected("a JSON object or a mapping", value)
    return {text(path): _check_plain(each) for path, each in value.items()}


def _check_attributes(value: object) -> dict[str, Any]:
    if isinstance(value, Mapping):
        # A file name that is not UTF-8 has lone surrogates. It is stored escaped, so it is searched for in that form.
        value = {path: escape_surrogates(PLAIN_VALUES.encode(each)) for path, each in value.items()}
    if len(pack_message(cells := _check_fields(value), INT_MAX)) > QUERY_BYTES_MAX:
        raise ValueError(f"must take at most {QUERY_BYTES_MAX:,} bytes")
    return cells


def _check_filter(value: Any) -> str:
    """Validate a filter, and spell it in the way that nodes of every release accept."""
    return _without_parent_none(_with_cells(short(2_000)(value)))


def _with_cells(where: str) -> str:
    """Replace ``checkpoints.NAME`` with ``cells.NAME`` in a filter, except inside its string literals."""
    pattern = rf"{_STRING_LITERAL}|(?<![\w.])checkpoints(?=\s*\.)"
    return re.sub(pattern, lambda found: found["literal"] or "cells", where)


def _without_parent_none(where: str) -> str:
    """Replace ``parent == none`` and ``parent != none`` in a filter, except inside its string literals."""
    pattern = rf"{_STRING_LITERAL}|(?<![\w.])parent\s*(?P<op>[=!]=)\s*none\b"
    # A top-level run has the parent "". But `parent == ""` draws a warning, since a script may have meant to insert a
    # shell variable there. `parent <= ""` selects the same runs without it.
    replacements = {"==": 'parent<=""', "!=": 'parent>""'}
    return re.sub(pattern, lambda found: found["literal"] or replacements[found["op"]], where)


def _write_attributes(cells: dict[str, Any]) -> str:
    """Encode as JSON, which every release reads; if that is lossy or long, as packed bytes in base64."""
    packed, json = pack_message(cells, INT_MAX), to_json(cells)
    is_exact = pack_message(from_json(json), INT_MAX) == packed
    return json.decode() if is_exact and len(json) < 1_000 else b64encode(packed, b"-_").decode()


def _read_attributes(value: str) -> dict[str, Any]:
    """Decode either form that `_write_attributes` produces."""
    try:
        return _check_attributes(unpack_message(b64decode(value, b"-_", validate=True)))
    except ValueError, CorruptionError:
        return _check_attributes(from_json(value))


def _check_queue(value: object) -> str:
    return _check_new_id(value.name if isinstance(value, Queue) else value)


# ------------------------------------------------------------------ the types
# Other modules tell the following kinds apart, for example to fill in an `ACTOR`. A `Kind` is a tuple, so two with the
# same check would be equal. Each lambda is a distinct function, and so makes its kind unequal to the others.
TEXT: Final = Kind(text)
NUMBER: Final = whole()
REQUEST: Final = Kind(_check_request_id)
MAIL_ID: Final = Kind(lambda value: _check_request_id(value))
"""`REQUEST` and `MAIL_ID` (the id of a signal or update) are generated if omitted, so that resending is safe."""
ACTOR: Final = Kind(lambda value: text(value))
"""The caller who makes a change. A server prefixes it with the authenticated caller's name."""
AUTHOR: Final = Kind(lambda value: text(value))
"""Like `ACTOR`, but the authenticated caller's name replaces it."""
CREDENTIAL: Final = Kind(lambda value: text(value))
"""Like `AUTHOR`, but with the id of the caller's token or certificate, which is unique."""
FILTER: Final = Kind(_check_filter)
ATTRIBUTES: Final = Kind(_check_attributes, str, _write_attributes, _read_attributes)
"""`FILTER` and `ATTRIBUTES` require the scope ``values`` if they refer to a checkpoint."""

# For a field that is annotated with a plain type.
DEFAULT_KINDS: Final = {str: TEXT, int: NUMBER, bool: Kind(_check_flag, bool)}


class Wire(NamedTuple):
    """The name of a field in a request, if it differs from the name of the Python argument.

    With ``header``, it is sent as a header. A field with an empty name is not sent.
    """

    name: str
    header: bool = False


Name: TypeAlias = Annotated[str, Kind(name)]
Cursor: TypeAlias = Annotated[str, Kind(cursor)]
RunId: TypeAlias = Annotated[str, Kind(_check_run_id)]
NewId: TypeAlias = Annotated[str, Kind(_check_new_id)]
RequestId: TypeAlias = Annotated[str | None, REQUEST]
EventKey: TypeAlias = Annotated[str, Kind(lambda value: text(published_key(value)))]
MailId: TypeAlias = Annotated[str | None, MAIL_ID]
Actor: TypeAlias = Annotated[str, ACTOR]
Author: TypeAlias = Annotated[str, AUTHOR]
Filter: TypeAlias = Annotated[str, FILTER]
Attributes: TypeAlias = Annotated[Mapping[str, Any] | None, ATTRIBUTES]
Version: TypeAlias = Annotated[int, whole(0, 2**32 - 1)]  # Stored as four bytes in keys.
Limit: TypeAlias = Annotated[int, whole(1, 1_000)]
Time: TypeAlias = Annotated[datetime, Kind(check_time, str, datetime.isoformat)]
CalendarTime: TypeAlias = Annotated[datetime, Kind(_check_calendar_time, str, datetime.isoformat)]
Duration: TypeAlias = Annotated[timedelta | str, Kind(_check_duration, str, format_span)]
# Seconds in Python, and whole milliseconds in a request.
Timeout: TypeAlias = Annotated[
    Any,
    Kind(seconds, int, lambda s: math.ceil(s * 1000), lambda ms: NUMBER.check(ms) / 1000),
    Wire("wait_ms"),
]
Payload: TypeAlias = Annotated[Any, Kind(_check_payload, Any)]
Input: TypeAlias = Annotated[Any, Kind(_check_input, Any)]
Details: TypeAlias = Annotated[Any, Kind(_check_fields, dict[str, Any])]
Labels: TypeAlias = Annotated[Any, Kind(check_labels, dict[str, str])]
QueueName: TypeAlias = Annotated[Any, Kind(_check_queue)]
