"""Recognize the statements whose text only people read: log lines, and the messages of errors.

Some objects in workflow code only hold a value, such as a checkpoint ``paid``, whose value is ``paid.value``.
Formatting ``f"{paid}"`` is then a mistake, and Raftoral refuses it. But in ``log.info(f"{paid}")`` that mistake changes
no result, so it is allowed in the statements that this module finds.
"""

from __future__ import annotations

import ast
from typing import Final

_WRITERS: Final = frozenset(
    {"print", "log", "trace", "debug", "info", "success"}
    | {"warn", "warning", "error", "exception", "critical", "fatal"}
)


def is_message(statement: ast.AST) -> bool:
    """Return whether a statement writes a log line, or words an error."""
    match statement:
        case ast.Raise():
            return True
        case ast.Expr(ast.Call(callee)):
            return _name_of(callee) in _WRITERS
        case ast.Expr(ast.Yield(ast.Call(callee)) | ast.YieldFrom(ast.Call(callee))):
            # Only the effect `Log` counts. A yielded helper named ``info`` may send its text anywhere.
            return _name_of(callee) == "Log"
        case _:
            return False


def _name_of(callee: ast.expr) -> str:
    """Return ``info`` for both ``log.info`` and ``info``; empty for any other expression."""
    return getattr(callee, "attr", getattr(callee, "id", ""))


def message_lines(text: str) -> set[int]:
    """Return the lines of the statements in some source for which `is_message` holds."""
    try:
        nodes = ast.walk(ast.parse(text))
    except SyntaxError, ValueError:
        return set()  # The file has changed since it was imported.
    return {
        line
        for node in nodes
        if isinstance(node, ast.stmt) and is_message(node)
        for line in range(node.lineno, (node.end_lineno or node.lineno) + 1)
    }
