"""Reads the `# raftoral: allow RWF0707 because REASON` comments of a `.rwf` file, which silence warnings.

A comment covers the statement or definition on its line or, if it is on a line by itself, the next one, with all its
blocks. So it covers the same code after `raftoral fmt` has broken or joined lines. Errors cannot be silenced.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.lang import ast
from raftoral.lang.source import STRING_OR_COMMENT, Source, Span

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral.lang.diagnostics import Diagnostic

_COMMENT: Final = re.compile(r"#\s*raftoral:\s*allow\b")
_ALLOW: Final = re.compile(r"\s+(RWF\d{4}(?:\s*,\s*RWF\d{4})*)\s+because\b\s*\S")


class Allow(NamedTuple):
    """A comment, and the range of text that it covers. It has no ``codes`` if it is malformed."""

    codes: frozenset[str]
    span: Span


class Allows:
    """The allow comments of one source, whose syntax tree is ``file``. Without arguments, it allows nothing.

    The source must have been through `Source.clean`, which normalizes its line endings and trailing whitespace.
    """

    def __init__(self, source: Source | None = None, file: ast.File | None = None) -> None:
        has_comments = source is not None and _COMMENT.search(source.text)
        self._allows = [*_read(source, file)] if source and file and has_comments else []

    def covers(self, code: str, span: Span) -> bool:
        """Return whether a comment allows a warning at ``span``."""
        return any(code in each.codes for each in self._at(span))

    def filter(self, diagnostics: Iterable[Diagnostic]) -> Iterator[Diagnostic]:
        """Yield the diagnostics that are not allowed. A warning under a malformed comment gets advice about it."""
        for each in diagnostics:
            if each.severity == "error":
                yield each
            elif self.covers(each.code, each.span):
                continue
            elif all(allow.codes for allow in self._at(each.span)):
                yield each
            else:
                advice = f"an allow comment needs a code and a reason: `{comment_for(each.code)}`"
                yield replace(each, help=(*each.help, advice))

    def _at(self, span: Span) -> Iterator[Allow]:
        return (each for each in self._allows if each.span.start <= span.start < each.span.end)


def comment_for(code: str) -> str:
    """Return the comment that allows a warning, for messages."""
    return f"# raftoral: allow {code} because ..."


def slips_as_errors(diagnostics: Iterable[Diagnostic]) -> tuple[Diagnostic, ...]:
    """Return the diagnostics with each *slip* turned into an error, as it counts for new code.

    A slip is a warning about code that is most likely wrong. Pass what `Allows.filter` has kept, so that an allowed
    slip does not count.
    """
    return tuple(_as_error(each) if each.is_slip else each for each in diagnostics)


def _as_error(slip: Diagnostic) -> Diagnostic:
    advice = f"if the code is right, write `{comment_for(slip.code)}`"
    return replace(slip, severity="error", help=(*slip.help, advice))


def without_allows(source: Source) -> Source:
    """Return a clean source as it was before its allow comments were added."""
    text = source.text
    for comment in reversed([*_comments(text)]):
        line_start = text.rfind("\n", 0, comment.start) + 1
        code = text[line_start : comment.start].rstrip()
        # A comment that has a line to itself takes its newline with it.
        rest = text[comment.end :] if code else text[comment.end + 1 :]
        text = text[:line_start] + code + rest
    return Source(source.path, text)


def _comments(text: str) -> Iterator[Span]:
    """Yield the span of each allow comment. The same words inside a string do not count."""
    for found in STRING_OR_COMMENT.finditer(text) if _COMMENT.search(text) else ():
        if _COMMENT.match(found[0]):
            yield Span(*found.span())


def _read(source: Source, file: ast.File) -> Iterator[Allow]:
    """Yield each allow comment with the codes that it names and the range that it covers."""
    text, statements = source.text, sorted(_statements(file))
    for comment in _comments(text):
        line_start = text.rfind("\n", 0, comment.start) + 1
        # Find an offset in the covered code: the last character before the comment in its line, or else the first token
        # below the comment.
        if code := text[line_start : comment.start].rstrip():
            offset = line_start + len(code) - 1
        else:
            offset = re.compile(r"(?:\s|#[^\n]*)*+").match(text, comment.end).end()  # type: ignore[union-attr]
        # Of the statements that start by that offset and end after it, the one that starts last is the innermost.
        earlier = statements[: bisect_left(statements, (offset + 1,))]
        innermost = next((each for each in reversed(earlier) if offset < each.end), comment)
        found = _ALLOW.match(_COMMENT.sub("", text[comment.start : comment.end], count=1))
        codes = frozenset(re.findall(r"RWF\d{4}", found[1] if found else ""))
        yield Allow(codes, Span(min(line_start, innermost.start), max(comment.end, innermost.end)))


def _statements(file: ast.File) -> Iterator[Span]:
    """Yield the range of each definition and statement, including its blocks."""
    for item in file.items:
        # The span of a workflow covers only its header. Its body follows, or the `takes` block that lists its messages.
        block = getattr(item, "block", None) or getattr(item, "takes", None)
        yield item.span.to(block.span) if block else item.span
    todo: list[Any] = [*file.items]
    for node in todo:  # The list grows meanwhile.
        if isinstance(node, ast.Block):
            yield from (each.span for each in node.statements)
        if type(node) is tuple:
            todo += node
        elif not isinstance(node, Span):
            # Syntax nodes are dataclasses, so this visits all their fields.
            todo += (getattr(node, name) for name in getattr(node, "__match_args__", ()))
