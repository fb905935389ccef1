"""Notes for expressions that mean something else in a workflow's code than at the prompt.

After ``total = yield from Checkpoint("total", 0)``, the variable holds a handle, and the code must read
``total.value``. The debugger's prompt gives the name its value instead, so ``total > 5`` works there. A user who copies
that expression into the workflow would compare the handle. So the prompt prints a note.
"""

from __future__ import annotations

import ast
from types import FrameType

from raftoral.replay.effects import Cell
from raftoral_repl.output import Line


def handle_notes(text: str, scope: object) -> list[Line | str]:
    """Return a note for each checkpoint that the valid expression ``text`` uses as if it were its value.

    A *checkpoint* is a replicated variable of a workflow, and its handle is a `Cell`. ``scope`` is the frame in which
    the expression was evaluated.
    """
    if not isinstance(scope, FrameType):
        return []  # In `.rwf`, the name is the value.
    # Only names inside a larger expression count, so a bare `total` gets no note. Nor does `total.value`.
    names = {
        child.id
        for node in ast.walk(ast.parse(text, mode="eval").body)
        if not (isinstance(node, ast.Attribute) and hasattr(Cell, node.attr))
        for child in ast.iter_child_nodes(node)
        if isinstance(child, ast.Name) and isinstance(scope.f_locals.get(child.id), Cell)
    }
    return [
        Line(
            f"note: in the workflow's code, `{name}` is a checkpoint's handle; write `{name}.value` there",
            "note",
        )
        for name in sorted(names)
    ]
