"""Replaces the secret values in events with dummy values of the same types.

A user redacts a run's history in order to share it, and the workflow's code must still replay it. So a dummy value, a
*mask*, must pass the code's validation. It keeps the form of its secret, and the digits of a serial number keep
different secrets apart:

    "ann@example.com"    "000@0000000.001"    the first secret string
    "2026-05-01"         "1970-01-03"         the second
    250                  1
    True                 False

A value of an enum or a `Literal` becomes one of the values that its type allows, its *choices*. A *tag* on a stored
value names the Python type that it had, and a mask keeps it. A *record* is an object that is stored as its fields.

A `Masker` sees the events twice. The first pass collects the secrets. After `Masker.finish`, the second also replaces
them where they occur inside other values.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from datetime import date, datetime, timedelta
from decimal import Decimal
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, Final

from raftoral.replay import history as h
from raftoral.replay.errors.retry_delay import RETRY_AFTER
from raftoral.values import Money, instant_of
from raftoral.values.tagged import (
    CONVERTED,
    NESTED,
    RECORD,
    Moment,
    Span,
    Tagged,
    TaggedMap,
    flatten,
    payload_of,
    tagged,
)
from raftoral_repl.redaction.substrings import Substrings
from raftoral_repl.trace import path_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral_repl.redaction.choices import Choices

# The fields of events that may contain a secret. Paths and ids may have been built from one.
_VALUE_FIELDS: Final = (
    "input",
    "value",
    "answer",
    "error",
    "details",
    "reason",
    "path",
    "part",
    "id",
    "parent",
    "signal_id",
    "update_id",
)
# A string with one of these tags is a number that is stored as text.
_NUMBER_TAGS: Final = ("$int", "$float", "$decimal")

_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:[\d:.+Z-]+)?")
_TIME: Final = re.compile(r"\d\d:\d\d:[\d:.+Z-]+")
_URL: Final = re.compile(r"[a-z][a-z0-9+]*://")


class Masker:
    """Masks secret values. Distinct strings map to distinct masks, so equality checks are preserved.

    ``names`` are the inputs, fields and steps to redact. The keys of their maps are secrets too, except the field
    names of records and those for which ``keeps_key`` is true.
    """

    def __init__(self, names: set[str], choices: Choices, keeps_key: Callable[[str], bool]) -> None:
        # Every name of a field or step that has occurred, so that a misspelt name can be reported.
        self.seen_names: set[str] = set()
        # The keys of secret maps that were masked.
        self.masked_keys: set[str] = set()
        self._names, self._choices, self._keeps_key = names, choices, keeps_key
        # Secret -> mask. The size of this dict is the next serial number. The empty string is its own mask.
        self._masks: dict[str, str] = {"": ""}
        self._byte_masks: dict[bytes, bytes] = {}
        # Replaces secrets inside longer values. It is empty during the first pass.
        self._substrings = Substrings()

    def finish(self) -> None:
        """Finish collecting secrets. From now on they are also replaced inside other strings and bytes."""
        # A secret may occur both as text and as bytes. It gets the same mask in both forms.
        for data in self._byte_masks:
            with suppress(UnicodeDecodeError):
                self._mask_text(data.decode())
        self._byte_masks |= {text.encode(): mask.encode() for text, mask in self._masks.items()}
        for text, mask in self._masks.items():
            self._substrings.add(text, mask)
        for data, dummy in self._byte_masks.items():
            # Only the bytes that were not added as text above.
            if data.decode(errors="replace") not in self._masks:
                self._substrings.add(data, dummy)

    def add_derived(self, recorded: Any, regenerated: Any) -> None:
        """Treat as secrets the strings and bytes that the code no longer produces from the dummy values.

        The code may derive a value from a secret. With the secret "ann" it has produced "ANN" (``recorded``), and with
        the mask "001" it produces "001" (``regenerated``). "ANN" reveals the secret too, so from here on it is
        replaced.

        If both values have the same number of texts, each text is replaced by the one at its position. An activity's
        result that echoes its argument then still equals that argument. Otherwise the text gets a new mask.
        """
        old, new = [*self._texts(recorded)], [*self._texts(regenerated)]
        kept = {*new}
        for at, text in enumerate(old):
            if text in kept:
                continue
            # A string cannot stand in for bytes, nor the reverse.
            has_counterpart = len(old) == len(new) and isinstance(text, str) == isinstance(
                new[at], str
            )
            if has_counterpart:
                self._substrings.add(text, new[at])
            else:
                self._substrings.add(text, self._dummy(text))

    def _texts(self, value: Any) -> Iterator[str | bytes]:
        """Yield the strings and bytes in a stored value, except numbers and choices."""
        if isinstance(value, dict | list | tuple):
            for item in value.items() if isinstance(value, dict) else value:
                yield from self._texts(item)
        elif isinstance(value, str | bytes) and not (
            _inner_tag(value) in _NUMBER_TAGS or self._choices.like(value)
        ):
            yield value

    def event(self, event: Any) -> h.Event:
        """Return a copy of an event with its secrets masked."""
        new = {
            name: self.value(getattr(event, name)) for name in _VALUE_FIELDS if hasattr(event, name)
        }
        # The step's own name, without the steps around it and without a suffix: "charge" for the path
        # "items[2]/charge#outcome".
        step = path_of(event).rpartition("/")[2].partition("#")[0]
        # If the whole step is redacted, its result, failure or heartbeat is a secret, whatever its fields are called.
        if new.keys() & {"value", "error", "details"} and self._is_secret(step):
            match event:
                case h.AttemptFailed():
                    new["error"] = self.failure(event.error)
                case h.HeartbeatNoted():
                    new["details"] = self.value(event.details, secret=True)
                case h.ActivityEnded(ok=False) | h.ChildEnded(ok=False) | h.CallbackEnded(ok=False):
                    new["value"] = self.failure(event.value)
                case _:
                    new["value"] = self.value(event.value, secret=True)
        masked: h.Event = event._replace(**new)
        return masked

    def failure(self, failure: Any) -> Any:
        """Mask the message and the fields of a failure, and drop its traceback."""
        # A failure may end with the place where it was raised, and then a map with its traceback.
        name, message, fields, *origin = failure
        place, tracebacks = origin[:1], origin[1:]
        fields = {
            # These two fields decide whether and when the step is retried, so a replay needs them.
            key: value if key in ("outcome", RETRY_AFTER) else self.value(value, secret=True)
            for key, value in fields.items()
        }
        emptied = [{**each, "traceback": ""} for each in tracebacks]
        return [name, self._mask_text(message), fields, *place, *emptied]

    def _is_secret(self, name: str) -> bool:
        """Return whether ``name`` is to be redacted, and record that it occurs."""
        self.seen_names.add(name)
        return name in self._names

    def value(self, value: Any, *, secret: bool = False) -> Any:
        """Mask a value recursively. ``secret`` means that it lies within a redacted field or step."""
        # `like` returns the values that an enum or a `Literal` allows in place of this one; None if it is of neither.
        choices = self._choices.like(value)
        # A secret choice becomes the first of them. So does a string that is known as a secret from elsewhere, since it
        # would reveal that secret here.
        if choices and (secret or (isinstance(value, str) and value in self._masks)):
            return self._choose(value, choices[0])
        match value:
            # An enum of the workflow language (`.rwf`) can have cases with fields, stored like `["Card", {"number":
            # ...}]`. The name of the case stays, and only its fields are masked.
            case [case, fields] if choices is not None and isinstance(case, str):
                return [
                    case,
                    {
                        key: self.value(item, secret=self._is_secret(key) or secret)
                        for key, item in fields.items()
                    },
                ]
            case dict():
                return self._map(value, secret=secret)
            case list():
                return _retagged(value, [self.value(item, secret=secret) for item in value])
            case _ if secret:
                return self._dummy(value)
            # No secret itself, but it may contain one. A choice must stay valid, so it is left alone.
            case str() if not choices:
                data = self._substrings.replace(value.encode())
                return _retagged(value, data.decode(errors="replace"))
            case bytes():
                return _retagged(value, self._substrings.replace(bytes(value)))
            case _:
                return value

    def _choose(self, value: Any, choice: Any) -> Any:
        """Return ``choice``, and note it as the mask of ``value``, so that other occurrences are replaced too."""
        if isinstance(value, str) and isinstance(choice, str):
            self._masks.setdefault(str.__str__(value), str.__str__(choice))
        return choice

    def _map(self, value: dict[str, Any], *, secret: bool) -> Any:
        """Mask the values of a map, and its keys too unless it is a record, whose keys are the names of its fields."""
        items = [self.value(v, secret=self._is_secret(k) or secret) for k, v in value.items()]
        # The first character of a tag says what kind of value it is, as in "@Order" for a record.
        if _inner_tag(value)[:1] == RECORD:
            return _retagged(value, dict(zip(value, items, strict=True)))
        return self._with_masked_keys(value, items, secret=secret)

    def _with_masked_keys(self, value: dict[str, Any], items: list[Any], *, secret: bool) -> Any:
        """Return a map that has the masked keys of ``value``, and the masked ``items`` as its values."""
        # Mask the keys as the code had them, so that the mask of a number is a number too.
        originals = _original_keys(value)
        # The stored text of each masked key -> (the masked key, its masked value).
        pairs = {}
        for at, (text, key, item) in enumerate(zip(value, originals or value, items, strict=True)):
            # A key of a map that is no secret may still contain one.
            masked = self._key(text, key, at) if secret else self.value(key)
            pairs[str(flatten(masked, packable=True))] = masked, item
        result = {text: item for text, (_, item) in pairs.items()}
        # A plain map is stored sorted by key, and a tagged map in its own order. The code must meet the entries in the
        # same order as before, so use a tagged map if the masked keys are no longer sorted.
        if not isinstance(value, TaggedMap) and [*result] == sorted(result):
            return result
        keys = [key for key, _ in pairs.values()] if originals else None
        return tagged(getattr(value, "tag", ""), result, keys)

    def _key(self, text: str, key: Any, position: int) -> Any:
        """Mask the key of a secret map. Numbers and choices follow its ``position``, so that they stay distinct."""
        if self._keeps_key(text):
            return key
        self.masked_keys.add(text)
        if choices := self._choices.like(key):
            return self._choose(key, choices[position % len(choices)])
        return position + 1 if type(key) is int else self.value(key, secret=True)

    def _mask_text(self, text: str, tag: str = "") -> str:
        """Return the mask of a secret string, and create one on first use."""
        # A tagged string is a subclass of `str`. This gives the plain string.
        text = str.__str__(text)
        return self._masks.setdefault(text, _mask(text, len(self._masks), tag))

    def _dummy(self, value: Any) -> Any:
        """Return the mask of a secret scalar. `Moment` and `Span` are a tagged timestamp and a tagged duration."""
        match value:
            case str() if _inner_tag(value) in _NUMBER_TAGS:
                return _retagged(value, "1")
            case str():
                return _retagged(value, self._mask_text(value, getattr(value, "tag", "")))
            case bytes():
                return _retagged(value, self._byte_masks.setdefault(value, bytes(len(value))))
            case Moment():
                return tagged(value.tag, "1970-01-01T00:00:00" + ("+00:00" if value.tzinfo else ""))
            case Span():
                return tagged(value.tag, payload_of(Span(1)))
            case bool():
                return False
            case int() | float() | Decimal() | timedelta():
                # The mask is 1 of the same type, which for a `timedelta` is a day.
                plain = payload_of(value) if isinstance(value, Tagged) else value
                return _retagged(value, type(plain)(1))
            case Money():
                return replace(value, amount=Decimal(1))
            case datetime():
                return instant_of(0)
            case _:
                return value


def _original_keys(value: dict[str, Any]) -> Any:
    """Return the keys that a map had in the code; None if they were plain strings.

    Stored keys are strings, so ``{7: "a"}`` is stored as ``{"7": "a"}``. The map's ``extra`` then has a list of the
    original keys, or just the tag that they all share, such as "$int".
    """
    extra = getattr(value, "extra", None)
    if isinstance(extra, str):
        return [int(key) if extra == "$int" else tagged(extra, key) for key in value]
    return extra


def _inner_tag(value: Any) -> str:
    """Return a value's tag, or the innermost of its nested tags; empty if it has none."""
    return value.tag.rpartition(NESTED)[2] if isinstance(value, Tagged) else ""


def _retagged(old: Any, payload: Any) -> Any:
    """Return a plain value with the tag of the one that it replaces."""
    return tagged(old.tag, payload, old.extra) if isinstance(old, Tagged) else payload


def _mask(text: str, number: int, tag: str) -> str:
    """Return the mask with this number. It keeps the form of the text, so a date, an address or a UUID stays valid."""
    if _DATE.fullmatch(text):
        # The number selects the day. The first ten characters are the date, and any time after them becomes zeros.
        return (date(1970, 1, 1) + timedelta(number)).isoformat() + re.sub(r"\d", "0", text[10:])
    if _TIME.fullmatch(text):
        return f"{number // 3600 % 24:02}:{number // 60 % 60:02}:{number % 60:02}"
    # The string is the stored form of an object, such as a URL or an IP address, whose class must accept the mask.
    if tag[:1] == CONVERTED:
        if scheme := _URL.match(text):
            return f"{scheme[0]}example.com/{number}"
        with suppress(ValueError):
            return str(type(ip_address(text))(number))
    # Keep the punctuation, and fill the other places from the right with the number's digits, and then with zeros.
    digits = [*str(number)]
    chars = []
    for char in reversed(text):
        if not char.isalnum():
            chars.append(char)
        else:
            chars.append(digits.pop() if digits else "0")
    return "".join([*digits, *reversed(chars)])
