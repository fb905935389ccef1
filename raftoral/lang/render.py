"""Formats diagnostics as plain text, with file:line:column, source lines, carets and help.

The output has no terminal escapes. A front end may add color.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang.diagnostics import Diagnostic, Fix, Label
from raftoral.lang.fixing import applied

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.lang.source import Source

_LINE_MAX = 160
_LINES_MAX = 6


def render(one: Diagnostic, source: Source) -> str:
    """Format a diagnostic, without a final newline."""
    marks: dict[int, list[tuple[int, int, str, str]]] = {}
    for label, sign in [(Label(one.span, one.label), "^"), *((more, "-") for more in one.labels)]:
        line, column = source.place(label.span.start)
        room = max(1, len(source.line(line)) - column + 1)
        length = max(1, min(label.span.end - label.span.start, room))
        marks.setdefault(line, []).append((column, length, sign, label.text))
    gutter = len(str(max(marks)))
    line, column = source.place(one.span.start)
    blank = " " * gutter + " |"
    out = [
        f"{one.severity}[{one.code}]: {one.message}",
        f"{' ' * gutter}--> {source.path}:{line}:{column}",
        blank,
    ]
    before = None
    for number in sorted(marks):
        if before is not None and number > before + 1:
            out.append("." * min(3, gutter + 1))
        text = source.line(number)
        shown = text if len(text) <= _LINE_MAX else text[:_LINE_MAX] + " ..."
        out.append(f"{number:>{gutter}} | {shown}".rstrip())
        for at, length, sign, words in sorted(marks[number], reverse=True):
            # Copy tabs into the padding, so that the caret stays aligned.
            pad = "".join("\t" if c == "\t" else " " for c in text[: at - 1])
            out.append(f"{blank} {pad[:_LINE_MAX]}{sign * min(length, _LINE_MAX)} {words}".rstrip())
        before = number
    help_ = (*_corrected(one, source), *one.help)
    if help_ or one.notes:
        out.append(blank)
    out += [f"{' ' * gutter} = help: {words}" for words in help_]
    out += [f"{' ' * gutter} = note: {words}" for words in one.notes]
    return "\n".join(map(harmless, out))


def _corrected(one: Diagnostic, source: Source) -> list[str]:
    """Return help lines that show the source after an error's first fix."""
    if not one.fixes or one.severity != "error":
        return []
    edits = one.fixes[0].edits
    numbers = sorted({source.place(each.span.start)[0] for each in edits})
    shown: list[str] = []
    for number in numbers[:_LINES_MAX]:
        own = tuple(each for each in edits if source.place(each.span.start)[0] == number)
        count = 1 + sum(each.text.count("\n") for each in own)
        lines = applied(source.text, [Fix("", own)])[0].split("\n")[number - 1 :][:count]
        lines = [line.strip() for line in lines]
        if max(map(len, lines)) <= _LINE_MAX:
            words = "write " + ", and below it ".join(f"`{line}`" for line in lines)
            place = f"in line {number}, " * (
                number != source.place(one.span.start)[0] and bool(shown)
            )
            shown.append(place + (words if any(lines) else "remove it"))
    more = len(numbers) - _LINES_MAX
    return shown + [f"and the same in {more} more lines"] * (more > 0)


def harmless(line: str) -> str:
    """Replace unprintable characters one for one, so that a terminal cannot interpret them as escapes."""
    return "".join(c if c.isprintable() or c == "\t" else "\ufffd" for c in line)


def render_all(diagnostics: Iterable[Diagnostic], source: Source) -> str:
    """Format diagnostics, each followed by a blank line. Returns "" if there are none."""
    return "".join(render(one, source) + "\n\n" for one in diagnostics)
