"""Parse `# raftoral: allow RPY10 because REASON` comments, which suppress diagnostics.

A comment covers the statement on its line or, if it is on a line by itself, the next statement. On a function's
header it covers the whole function. On an import it covers every use of the imported names.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftoral.advice.allow_comments import comments_in

if TYPE_CHECKING:
    from raftoral.lang.source import Source, Span


@dataclass(slots=True)
class Allow:
    """One allow comment: the codes that it allows, its line, and the codes that it actually suppressed."""

    codes: frozenset[str]
    span: Span
    line: int
    used: set[str] = field(default_factory=set)


@dataclass(slots=True)
class Allows:
    """The allow comments of one file. ``malformed`` holds the span and problem of each invalid one."""

    by_line: dict[int, Allow] = field(default_factory=dict)
    """Each comment, under the line of code that it covers. That may be a later line than its own."""
    malformed: list[tuple[Span, str]] = field(default_factory=list)

    def covers(self, code: str, first: int, last: int) -> bool:
        """Return whether a comment on lines ``first`` to ``last`` allows ``code``, and mark it as used."""
        for number in range(first, last + 1):
            allow = self.by_line.get(number)
            if allow is not None and code in allow.codes:
                allow.used.add(code)
                return True
        return False


def allows_of(source: Source) -> Allows:
    """Collect the allow comments of a syntactically valid Python file."""
    from raftoral.lang.source import Span

    allows = Allows()
    # `target` is the line of code that the comment covers. `problem` is empty, or such as "gives no reason".
    for token, target, codes, problem in comments_in(source.text):
        line, column = token.start
        # `starts` has the offset of each line in the text.
        start = source.starts[line - 1] + column
        span = Span(start, start + len(token.string.rstrip()))
        if problem:
            allows.malformed.append((span, problem))
        else:
            allows.by_line[target] = Allow(codes, span, line)
    return allows
