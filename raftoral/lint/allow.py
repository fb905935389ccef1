"""Parse `# raftoral: allow RPY10 because REASON` comments, which suppress diagnostics.

A comment covers the statement on its line or, if it is on a line by itself, the next statement. On a function's
header it covers the whole function. On an import it covers every use of the imported names.
"""

from __future__ import annotations

import io
import re
import tokenize
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftoral.lang.source import Source, Span

_COMMENT: Final = re.compile(r"#\s*raftoral:\s*(?P<rest>.*)")
_ALLOW: Final = re.compile(
    r"allow\s+(?P<codes>RPY\d{2}(?:\s*,\s*RPY\d{2})*)(?:\s+because\b\s*(?P<reason>.*))?"
)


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
    if "raftoral:" not in source.text:
        return allows
    code_lines: list[int] = []
    pending: list[Allow] = []
    for token in tokenize.generate_tokens(io.StringIO(source.text).readline):
        line, column = token.start
        if token.type == tokenize.COMMENT:
            comment = _COMMENT.match(token.string)
            if comment is None:
                continue
            start = source.starts[line - 1] + column
            span = Span(start, start + len(token.string.rstrip()))
            allow = _ALLOW.fullmatch(comment["rest"].strip())
            if allow is None:
                allows.malformed.append((span, "is malformed"))
            elif not (allow["reason"] or "").strip():
                allows.malformed.append((span, "gives no reason"))
            else:
                parsed = Allow(frozenset(re.findall(r"RPY\d{2}", allow["codes"])), span, line)
                alone = not source.line(line)[:column].strip()
                if alone:
                    pending.append(parsed)
                else:
                    allows.by_line[line] = parsed
        elif token.type not in (tokenize.NL, tokenize.NEWLINE, tokenize.INDENT, tokenize.DEDENT):
            code_lines.append(line)
            for parsed in pending:
                allows.by_line[line] = parsed
            pending.clear()
    return allows
