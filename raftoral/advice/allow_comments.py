"""Read `# raftoral: allow RPY10 because REASON` comments, for the lint and for warnings at run time.

Each of Raftoral's checks of workflow code has a code such as ``RPY10``. A user who knows that a flagged line is correct
writes such a comment on that line or above it, and must give a reason.

`comments_in` parses the comments of a file. `allowed_lines` widens each from its line to the whole statement.
"""

from __future__ import annotations

import ast
import io
import re
import tokenize
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

_COMMENT: Final = re.compile(r"#\s*raftoral:\s*(?P<rest>.*)")
_ALLOW: Final = re.compile(
    r"allow\s+(?P<codes>RPY\d{2}(?:\s*,\s*RPY\d{2})*)(?:\s+because\b\s*(?P<reason>.*))?"
)


class Comment(NamedTuple):
    """A comment that allows ``codes`` on the line ``target``. If it has a ``problem``, it allows none."""

    token: tokenize.TokenInfo
    target: int
    codes: frozenset[str] = frozenset()
    problem: str = ""


def comments_in(text: str) -> Iterator[Comment]:
    """Yield the allow comments of valid Python source. One on a line by itself applies to the next line of code."""
    if "raftoral:" not in text:
        return
    # The comments on lines of their own, which wait for the next line of code.
    pending: list[Comment] = []
    for token in tokenize.generate_tokens(io.StringIO(text).readline):
        line, column = token.start
        if token.type == tokenize.COMMENT:
            if (comment := _COMMENT.match(token.string)) is None:
                continue
            allow = _ALLOW.fullmatch(comment["rest"].strip())
            if allow is None:
                yield Comment(token, line, problem="is malformed")
            elif not (allow["reason"] or "").strip():
                yield Comment(token, line, problem="gives no reason")
            else:
                parsed = Comment(token, line, frozenset(re.findall(r"RPY\d{2}", allow["codes"])))
                # Code precedes the comment, so it applies to this line.
                if token.line[:column].strip():
                    yield parsed
                else:
                    pending.append(parsed)
        # This token is code, and not a line break or indentation. So the waiting comments apply to its line.
        elif token.type not in (tokenize.NL, tokenize.NEWLINE, tokenize.INDENT, tokenize.DEDENT):
            yield from (each._replace(target=line) for each in pending)
            pending.clear()


def header_lines(node: ast.stmt | ast.ExceptHandler) -> tuple[int, int]:
    """Return the first and the last line of a statement; of a compound statement, those of its header."""
    body = getattr(node, "body", None)
    if isinstance(body, list) and body:
        # The header ends before the body starts, or on the same line, as in `if done: return`.
        return node.lineno, max(node.lineno, body[0].lineno - 1)
    return node.lineno, node.end_lineno or node.lineno


def allowed_lines(text: str, code: str) -> set[int]:
    """Return the lines of all statements and functions for which a comment allows ``code``."""
    try:
        targets = {each.target for each in comments_in(text) if code in each.codes}
        nodes = ast.walk(ast.parse(text)) if targets else ()
    except SyntaxError, ValueError, tokenize.TokenError:
        # The text is no valid Python, as when the file has been edited since it was imported.
        return set()
    lines = set(targets)
    for node in nodes:
        if isinstance(node, ast.stmt | ast.ExceptHandler):
            header, covered = _header_and_covered(node)
            if not targets.isdisjoint(header):
                lines.update(covered)
    return lines


def _header_and_covered(node: ast.stmt | ast.ExceptHandler) -> tuple[range, range]:
    """Return the lines on which a comment applies to a statement, and the lines that such a comment then allows.

    A comment on one line of a three-line call allows all three. One on an ``if`` allows the condition, and not the
    body. One on a ``def``, or on its decorator, allows the whole function.
    """
    first, last = header_lines(node)
    last_covered = last
    if isinstance(node, ast.Match):
        # A `match` has `cases` in place of a `body`, so `header_lines` has taken all of it for the header.
        last = last_covered = node.subject.end_lineno or first
    elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        first = min([first, *(each.lineno for each in node.decorator_list)])
        last_covered = node.end_lineno or last
    return range(first, last + 1), range(first, last_covered + 1)
