"""Reword conversion errors for external callers.

Workflow code can catch the errors that the converters raise, and histories record them, so their text must not
change between releases. Where an error only goes to a caller, `clarify_error` replaces it with a clearer one.

For example:

    input.plan: Invalid enum value 'gold'               as the converter raises it
    input.plan: expected 'free' or 'pro', not 'gold'    as the caller gets it
"""

from __future__ import annotations

import re
import typing
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

from raftoral.convert.raw import types_at

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

_CHOICES_MAX: Final = 10

_NOT_A_CHOICE: Final = re.compile(
    r"(?:Invalid enum value|`\w+` has no member with the value) (?P<value>.*?)(?:; expected `.*`)?"
)
_NOT_PARSED: Final = re.compile(r"(?P<value>.*) is no `?(?P<type>\w+)`?: .*")
_EXAMPLES: Final = {
    "timedelta": "a duration such as '1h30m'",
    "Money": "an amount such as '9.99EUR'",
    "Decimal": "a decimal number such as '0.60'",
}
_SEGMENT: Final = re.compile(r"\.([^.\[]+)|\[(\d+)\]")


def advises_declaring(message: str) -> bool:
    """Return whether a conversion's error asks for a declared type."""
    return "; declare `" in message


def clarify_error(message: str, roots: Mapping[str, Sequence[Any]]) -> str:
    """Rewrite a conversion error to say what was expected. Other messages are returned unchanged.

    ``roots`` maps the name of each converted value, such as ``input.plan``, to the types that it may have.
    """
    for root, kinds in roots.items():
        path, colon, reason = message.removeprefix(root).partition(": ")
        if not (message.startswith(root) and colon and path[:1] in ("", ".", "[")):
            continue
        if matched := _NOT_A_CHOICE.fullmatch(reason):
            keys = [name or int(index) for name, index in _SEGMENT.findall(path)]
            choices = [*dict.fromkeys(_choices(types_at(kinds, keys)))]
            expected = "" if choices == ["None"] else _alternatives(choices)
        elif matched := _NOT_PARSED.fullmatch(reason):
            expected = _EXAMPLES.get(matched["type"], f"a valid `{matched['type']}`")
            if matched["type"] == "timedelta" and matched["value"].startswith("'-"):
                expected = "a negative duration in ISO 8601, such as '-PT1H30M'"
        else:
            break
        if expected:
            return f"{root}{path}: expected {expected}, not {matched['value']}"
    return message


def _choices(kinds: Sequence[Any]) -> Iterator[str]:
    """Yield each value that the enums and literals among ``kinds`` allow, as a caller writes it."""
    for kind in kinds:
        if typing.get_origin(kind) is typing.Literal:
            members = typing.get_args(kind)
        elif isinstance(kind, type) and issubclass(kind, Enum):
            members = tuple(kind)
        else:
            members = (None,) if kind is type(None) else ()
        yield from (repr(each.value if isinstance(each, Enum) else each) for each in members)


def _alternatives(choices: list[str]) -> str:
    """Join choices as ``a, b or c``, abbreviating a long list."""
    if len(choices) > _CHOICES_MAX:
        return f"{', '.join(choices[:_CHOICES_MAX])} or one of {len(choices) - _CHOICES_MAX} more"
    return " or ".join(filter(None, [", ".join(choices[:-1]), *choices[-1:]]))
