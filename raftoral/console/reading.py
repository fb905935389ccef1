"""Lays out a value in the web console for a person who decides by it, such as the request of an approval.

An amount of 260.50 must not read as 26, nor the key "pay_7 " as pay_7. So a number keeps the digits of its JSON and is
never cut, and a string is quoted if it has anything that cannot be seen.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.advice.wording import plural
from raftoral.convert import to_json

if TYPE_CHECKING:
    from raftoral.values import Value

DEPTH_MAX: Final = 5
LENGTH_MAX: Final = 50_000
"""A value that is nested deeper than `DEPTH_MAX`, or whose JSON is longer than this, is shown as plain JSON."""
PREVIEW_FIELDS_MAX: Final = 6
PREVIEW_TEXT_MAX: Final = 80


class Part(NamedTuple):
    """A value: its named ``parts`` if it is a record or a list, or else a ``text``, which may be JSON."""

    text: str = ""
    is_json: bool = False
    parts: tuple[tuple[str, Part], ...] = ()
    is_list: bool = False


_BLANK: Final = re.compile(
    "[\u034f\u115f\u1160\u2800\u3164\uffa0\U000e0100-\U000e01ef]|(?<=[A-Za-z])[\ufe00-\ufe0f]|^[\ufe00-\ufe0f]"
)
"""Printable characters that show nothing: fillers, and a variation selector that follows no emoji."""


class _Number(NamedTuple):
    """A number as its JSON spells it. As a float, 260.50 would lose its last digit."""

    digits: str


def exact(text: str) -> str:
    """Return a string as it is if all of it can be seen, and otherwise in quotes, with the escapes of JSON."""
    is_visible = _is_visible(text.replace("\n", "")) and text == text.strip()
    # Also quote an empty string, and one that starts with a quote, which could be mistaken for the quoted form.
    if text and is_visible and not text.startswith('"'):
        return text
    return _printable(json.dumps(text, ensure_ascii=False))


def _printable(json_text: str) -> str:
    """Return JSON in which each invisible character, such as a zero-width space, is replaced by its escape."""
    if _is_visible(json_text):
        return json_text
    return "".join(each if _is_visible(each) else json.dumps(each)[1:-1] for each in json_text)


def _is_visible(text: str) -> bool:
    return text.isprintable() and not _BLANK.search(text)


def layout(value: Value) -> Part:
    """Return the layout of a whole value, with nothing left out."""
    text = to_json(value).decode()
    return (
        Part(_printable(text), is_json=True)
        if len(text) > LENGTH_MAX
        else _part(_parse(text), depth=0)
    )


def _parse(text: str) -> Any:
    return json.loads(text, parse_int=_Number, parse_float=_Number)


def _part(data: Any, depth: int) -> Part:
    """Return the layout of parsed JSON. The items of a list are named 1, 2 and so on."""
    if isinstance(data, str):
        return Part(exact(data))
    # A number, a bool, null, an empty container, or a container that is nested too deeply.
    if not (data and isinstance(data, dict | list)) or depth == DEPTH_MAX:
        return Part(_printable(_json(data)), is_json=True)
    named = data.items() if isinstance(data, dict) else enumerate(data, 1)
    parts = tuple((exact(str(name)), _part(each, depth + 1)) for name, each in named)
    return Part(parts=parts, is_list=isinstance(data, list))


def _json(data: Any) -> str:
    """Like `json.dumps`, but writes a `_Number` with its original digits."""
    if isinstance(data, _Number):
        return data.digits
    if isinstance(data, list):
        return f"[{', '.join(map(_json, data))}]"
    if isinstance(data, dict):
        return f"{{{', '.join(f'{_json(name)}: {_json(each)}' for name, each in data.items())}}}"
    return json.dumps(data, ensure_ascii=False)


def preview(value: Value) -> list[tuple[str, str]]:
    """Return the first fields of a record, as (name, short text). Any other value gives one pair with an empty name."""
    if not isinstance(value, dict) or not value:
        return [("", _brief(value))]
    named = [*value.items()]
    fields = [(_brief(name), _brief(each)) for name, each in named[:PREVIEW_FIELDS_MAX]]
    if omitted := len(named) - len(fields):
        fields.append(("", f"and {plural(omitted, 'more field')}"))
    return fields


def _brief(value: object) -> str:
    """Return a short text for a value: the size of a container, the start of a string, or all of a number."""
    if isinstance(value, dict | list | tuple):
        return plural(len(value), "field" if isinstance(value, dict) else "item")
    part = _part(_parse(to_json(value).decode()), DEPTH_MAX)
    is_long = not part.is_json and len(part.text) > PREVIEW_TEXT_MAX
    return f"{part.text[:PREVIEW_TEXT_MAX]}…" if is_long else part.text
