"""Formats diagnostics as plain text, with file:line:column, source lines, carets and help.

    error[RWF0201]: cannot find `totl` in fn f
     --> shop.rwf:3:10
      |
    3 |   return totl
      |          ^^^^ did you mean `total`?

Related places, such as an earlier definition, are underlined with dashes. If an error has a *fix*, a list of edits, a
help line below shows the corrected source: "= help: write `return total`".

The output has no terminal escapes. A front end may add color.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang.diagnostics import Diagnostic, Fix, Label
from raftoral.lang.fixing import apply_fixes

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.lang.source import Source

# The most characters that are shown of a source line, and the most lines that are shown of a fix.
_LINE_MAX = 160
_LINES_MAX = 6


def render(diagnostic: Diagnostic, source: Source) -> str:
    """Format a diagnostic, without a final newline."""
    # By line number: the (column, length, marker character, label text) of each underline.
    marks: dict[int, list[tuple[int, int, str, str]]] = {}
    for label, marker in [
        (Label(diagnostic.span, diagnostic.label), "^"),
        *((extra, "-") for extra in diagnostic.labels),
    ]:
        line, column = source.place(label.span.start)
        # An underline ends with its line, even if the span goes on.
        width = max(1, len(source.line(line)) - column + 1)
        length = max(1, min(label.span.end - label.span.start, width))
        marks.setdefault(line, []).append((column, length, marker, label.text))
    # The width of the line numbers, to the left of the bar.
    gutter = len(str(max(marks)))
    line, column = source.place(diagnostic.span.start)
    blank = " " * gutter + " |"
    out = [
        f"{diagnostic.severity}[{diagnostic.code}]: {diagnostic.message}",
        f"{' ' * gutter}--> {source.path}:{line}:{column}",
        blank,
    ]
    before = None
    for number in sorted(marks):
        # Dots stand for the lines that are skipped.
        if before is not None and number > before + 1:
            out.append("." * min(3, gutter + 1))
        text = source.line(number)
        shown = text if len(text) <= _LINE_MAX else text[:_LINE_MAX] + " ..."
        out.append(f"{number:>{gutter}} | {shown}".rstrip())
        # Each underline gets a row of its own, the rightmost first.
        for at, length, marker, words in sorted(marks[number], reverse=True):
            # Copy tabs into the padding, so that the caret stays aligned.
            pad = "".join("\t" if c == "\t" else " " for c in text[: at - 1])
            out.append(
                f"{blank} {pad[:_LINE_MAX]}{marker * min(length, _LINE_MAX)} {words}".rstrip()
            )
        before = number
    help_ = (*_show_first_fix(diagnostic, source), *diagnostic.help)
    if help_ or diagnostic.notes:
        out.append(blank)
    out += [f"{' ' * gutter} = help: {words}" for words in help_]
    out += [f"{' ' * gutter} = note: {words}" for words in diagnostic.notes]
    return "\n".join(map(sanitize, out))


def _show_first_fix(diagnostic: Diagnostic, source: Source) -> list[str]:
    """Return help lines that show the source after an error's first fix."""
    if not diagnostic.fixes or diagnostic.severity != "error":
        return []
    edits = diagnostic.fixes[0].edits
    numbers = sorted({source.place(edit.span.start)[0] for edit in edits})
    shown: list[str] = []
    for number in numbers[:_LINES_MAX]:
        line_edits = tuple(edit for edit in edits if source.place(edit.span.start)[0] == number)
        count = 1 + sum(edit.text.count("\n") for edit in line_edits)
        fixed, _ = apply_fixes(source.text, [Fix(title="", edits=line_edits)])
        # The edits have turned this line into ``count`` lines. If one of them is too long to show, skip them all.
        lines = [line.strip() for line in fixed.split("\n")[number - 1 :][:count]]
        if max(map(len, lines)) <= _LINE_MAX:
            words = "write " + ", and on the next line ".join(f"`{line}`" for line in lines)
            # A fix of lines 3 and 9 reads "write `a`", and then "in line 9, write `b`". The number is left out in the
            # first help line, and for the line of the error itself.
            place = (
                f"in line {number}, "
                if number != source.place(diagnostic.span.start)[0] and bool(shown)
                else ""
            )
            shown.append(place + (words if any(lines) else "remove it"))
    extra = len(numbers) - _LINES_MAX
    return [*shown, f"and the same in {extra} more lines"] if extra > 0 else shown


def sanitize(line: str) -> str:
    """Replace unprintable characters one for one, so that a terminal cannot interpret them as escapes."""
    return "".join(c if c.isprintable() or c == "\t" else "\ufffd" for c in line)


def render_all(diagnostics: Iterable[Diagnostic], source: Source) -> str:
    """Format diagnostics, each followed by a blank line. Returns "" if there are none."""
    return "".join(render(diagnostic, source) + "\n\n" for diagnostic in diagnostics)
