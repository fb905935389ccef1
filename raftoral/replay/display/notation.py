"""Format a run's stored values in the notation of its workflow's language.

Everything that shows a value to a person goes through a `Notation`. `raftoral.registry.notation` returns the one
for a definition.

A stored value is plain data with an optional *tag* that names its original Python type. Tags such as ``$tuple``
stand for built-in types, and ``@Name`` for an object stored as its fields (`raftoral.values.tagged`). For example:

    stored as                 with the tag   `PYTHON` shows
    [1, 2]                    $tuple         (1, 2)
    {"id": "c-1"}             @Claim         Claim(id='c-1')
    "theft"                   #Kind          Kind('theft')

A tagged list or map is an instance of a subclass, `TaggedList` or `TaggedMap`, whose attribute ``extra`` has what else
is needed to restore the original. A value may be huge, so the formatters yield *fragments* of text, and stop as soon as
the line is full.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

from raftoral.replay.display.rewording import reword
from raftoral.replay.display.text import TEXT_MAX, short, text_of
from raftoral.values import tagged

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

Role: TypeAlias = Literal[
    "any", "input", "result", "checkpoint", "activity", "child", "child input", "callback", "signal", "update",
    "response", "error",
]  # fmt: skip
"""What a value is to its run. With a name, the role determines the value's declared type.

``activity``, ``child`` and ``callback`` are the results of such steps, ``response`` is the result of an update,
and ``error`` stands for the fields of an error.
"""

ARGUMENT_WIDTH: Final = 40


class Notation:
    """Formats values as they are stored, whatever the language.

    This is the notation of text that programs read, such as a run's ``waiting_for`` in the API, so its output must not
    change. It ignores a value's ``role`` and ``name``, with which a subclass can look up the declared type.
    """

    for_display = False
    """Whether the output is meant for people rather than programs."""
    width = 60
    """The number of characters of a value in a one-line description."""

    def value(self, value: Any, role: Role = "any", name: str = "", columns: int = 0) -> str:
        """Format a value in at most ``columns`` characters, by default `width`. Never raises."""
        return short(value, columns or self.width)

    def arguments(self, activity: str, args: list[Any], kwargs: Mapping[str, Any]) -> list[str]:
        """Format each argument of a call of an activity."""
        width = self.width if self.for_display else ARGUMENT_WIDTH
        return [
            *(self.value(each, columns=width) for each in args),
            *(f"{name}={self.value(each, columns=width)}" for name, each in kwargs.items()),
        ]

    def failure(self, text: str) -> str:
        """Return a text of the form ``Name: message``, with the library's own messages reworded for display."""
        return reword(text) if self.for_display else text

    def is_timeout(self, path: str) -> bool:
        """Return whether the timer at a step's ``path`` is a timeout: the branch ``after`` of an unnamed race."""
        # A race between some work and a time limit has its timer at a path like `race#0/after/sleep#0`. The two empty
        # strings let a path with fewer than three parts be unpacked too.
        *_, group, branch, _timer = "", "", *path.split("/")
        return branch == "after" and group.startswith("race#")


STORED: Final = Notation()


class PythonNotation(Notation):
    """Formats values as Python: ``Claim(id='c-1', kind=Kind('theft'))``.

    The class names come from the values' tags. A history has the value of an enum member, but not its name.
    """

    for_display = True
    width = 100

    def value(self, value: Any, role: Role = "any", name: str = "", columns: int = 0) -> str:
        """Format a value; see `Notation.value`."""
        # An input is stored as a map of arguments, and an error's fields as a map too. Show those as `(name=value,
        # ...)`, unless a tag names a class for them.
        has_names = role in ("input", "child input", "error") and type(value) in _MAPS
        # An input may have a tag that lists the arguments which equal their defaults. It names no type, so drop it.
        if tagged.outer_tag(value).startswith(tagged.DEFAULTS):
            value = tagged.remove_outer_tag(value)
        if has_names and not tagged.outer_tag(value):
            return join_fragments(
                _format_items("(", _format_fields(value.items()), ")"), columns or self.width
            )
        return join_fragments(_format_python(value), columns or self.width)


_MAPS: Final = (dict, tagged.TaggedMap)


def join_fragments(fragments: Iterable[str], columns: int) -> str:
    """Join fragments into at most ``columns`` characters, and consume no more of them than that needs."""
    text, columns = "", min(columns, TEXT_MAX)
    for fragment in fragments:
        text += fragment
        if len(text) > columns:
            return f"{text[: columns - 3]}..."
    return text


def _format_python(value: Any) -> Iterator[str]:
    """Yield the fragments of a stored value in Python syntax. Its tag, if any, names the original type."""
    # A value can have several tags, one around the other. This is the outermost, or "". `payload_of` below gives the
    # plain value under the tags.
    tag = tagged.outer_tag(value)
    # For the tag `@Claim`, the sign is `@` and the name is `Claim`.
    sign, name = tag[:1], tag[1:].partition(":")[0]
    # Values that are stored as text, such as decimals and dates. Only a string (`$text`) gets quotes.
    if tag in tagged.TEXT_PARSERS or tag in ("$date", "$time"):
        text = str(tagged.payload_of(value))
        yield f"'{text}'" if tag == "$text" else text
    # A `datetime`.
    elif tag == tagged.MOMENT:
        yield value.isoformat().replace("+00:00", "Z")
    # A `timedelta`.
    elif tag == tagged.SPAN:
        yield f"timedelta(microseconds={tagged.payload_of(value)})"
    # A JSON number with a fraction.
    elif tag == tagged.NUMBER:
        yield str(tagged.payload_of(value))
    # An object that is stored as the map of its fields. Leave out its private and excluded fields (`HIDDEN`).
    elif sign == tagged.RECORD and isinstance(value, dict):
        yield from _format_items(
            f"{name}(", _format_fields(tagged.omit_marked(value, tagged.HIDDEN)), ")"
        )
    # An object that is stored as a list, such as a named tuple.
    elif sign == tagged.RECORD and isinstance(value, tagged.TaggedList):
        # The first item of `extra` has flags, which are not shown.
        field_names = value.extra[1:]
        fields = zip(field_names, value, strict=False)
        yield from _format_items(f"{name}(", _format_fields(fields), ")")
    elif tag == "$tuple":
        yield from _format_items("(", map(_format_python, value), ",)" if len(value) == 1 else ")")
    elif tag == "$set":
        yield from _format_items("{", map(_format_python, value), "}") if value else ["set()"]
    # Any other tag, such as that of an enum's member.
    elif tag:
        yield from _format_items(f"{name}(", [_format_python(tagged.remove_outer_tag(value))], ")")
    elif isinstance(value, dict):
        pairs = zip(_format_keys(value), value.values(), strict=False)
        yield from _format_items("{", (_format_pair(f"{key}: ", item) for key, item in pairs), "}")
    elif isinstance(value, list):
        yield from _format_items("[", map(_format_python, value), "]")
    else:
        yield text_of(value)


def _format_keys(value: dict[str, Any]) -> Iterator[str]:
    """Yield the keys of a map in Python syntax.

    Stored keys are strings, so ``{1: "a"}`` is stored as ``{"1": "a"}``. Its ``extra`` then has either the list of the
    original keys, or one tag that applies to all keys.
    """
    keys = getattr(value, "extra", None)
    if isinstance(keys, str):
        keys = [tagged.tagged(keys, key) for key in value]
    return ("".join(_format_python(key)) for key in keys or value)


def _format_fields(fields: Iterable[tuple[str, Any]]) -> Iterator[Iterator[str]]:
    """Yield the fragments of ``name=value`` for each field."""
    return (_format_pair(f"{name}=", item) for name, item in fields)


def _format_pair(label: str, value: Any) -> Iterator[str]:
    yield label
    yield from _format_python(value)


def _format_items(opening: str, items: Iterable[Iterable[str]], closing: str) -> Iterator[str]:
    """Yield the fragments of comma-separated items between an opening and a closing bracket."""
    yield opening
    for index, item in enumerate(items):
        yield ", " if index else ""
        yield from item
    yield closing


PYTHON: Final = PythonNotation()
