"""Look up whether an allow comment covers a line: on its statement, an enclosing function, or an import.

In ``time.monotonic() # raftoral: allow RPY10 because the result is discarded``, the comment keeps the lint from
reporting the clock. The *run-time guard*, which refuses clocks and I/O while workflow code runs, must accept that line
too, so it asks `AllowedLines`. `raftoral.lint.allow` parses the comments.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING

from raftoral.advice.allow_comments import header_lines
from raftoral.lint.modules import Imported, Project

if TYPE_CHECKING:
    from pathlib import Path

    from raftoral.lint.modules import Function, Module


def is_allowed_at(function: Function, code: str, line: int) -> bool:
    """Return whether a comment on the statement at ``line``, or on an enclosing function, allows ``code``."""
    # The file's allow comments. `by_line` maps a line of code to its comment, and `covers` searches a range of lines.
    allows = function.module.allows
    if not allows.by_line:
        return False
    if allows.covers(code, *_statement_lines(function).get(line, (line, line))):
        return True
    enclosing: Function | None = function
    while enclosing is not None:
        head = first_line(enclosing)
        # A function's header runs from its first decorator to the line before its body.
        if allows.covers(code, head, max(head, enclosing.node.body[0].lineno - 1)):
            return True
        enclosing = enclosing.outer
    return False


def is_allowed_by_import(module: Module, node: ast.stmt, code: str) -> bool:
    """Return whether a comment on an import allows ``code`` for the imported names."""
    return module.allows.covers(code, node.lineno, node.end_lineno or node.lineno)


def first_line(function: Function) -> int:
    """Return the first line of a function, including its decorators."""
    return min(
        [function.node.lineno, *(decorator.lineno for decorator in function.node.decorator_list)]
    )


def _statement_lines(function: Function) -> dict[int, tuple[int, int]]:
    """Map each line of a function to the line range of its statement (for a compound statement, its header)."""
    lines: dict[int, tuple[int, int]] = {}
    for node in ast.walk(function.node):
        if not isinstance(node, ast.stmt | ast.ExceptHandler):
            continue
        first, last = header_lines(node)
        for line in range(first, last + 1):
            lines[line] = (first, last)
    return lines


class AllowedLines:
    """A cache of each file's allow comments, for the run-time guard."""

    def __init__(self) -> None:
        self._project = Project()
        self._modules: dict[Path, Module | None] = {}
        """None for a file that cannot be read or parsed. Such a file allows nothing."""

    def has(self, path: Path, line: int, code: str, dotted: str) -> bool:
        """Return whether a comment allows the lint ``code`` for a name such as ``time.time`` on this line."""
        module = self._module(path)
        if module is None or not module.allows.by_line:
            return False
        enclosing = [item for item in module.functions if _contains_line(item, line)]
        if any(is_allowed_at(item, code, line) for item in enclosing):
            return True
        # Otherwise a comment on an import may allow it. One on `import time` covers `time.time`; the added dots keep it
        # from covering `timeit`.
        names = [
            *module.names.values(),
            *(name for item in enclosing for name in item.names.values()),
        ]
        return any(
            f"{dotted}.".startswith(f"{item.dotted}.")
            and is_allowed_by_import(module, item.node, code)
            for item in names
            if isinstance(item, Imported)
        )

    def _module(self, path: Path) -> Module | None:
        if path not in self._modules:
            try:
                self._modules[path] = self._project.module_at(path)
            except OSError, SyntaxError, ValueError:
                self._modules[path] = None
        return self._modules[path]


def _contains_line(function: Function, line: int) -> bool:
    return function.node.lineno <= line <= (function.node.end_lineno or function.node.lineno)
