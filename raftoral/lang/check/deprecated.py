"""Compiles deprecated syntax. The warnings are in `raftoral.lang.deprecated`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang import ast
from raftoral.lang.check.nodes import Typed, const
from raftoral.lang.check.operators import check_membership
from raftoral.lang.types import BOOL, UNKNOWN

if TYPE_CHECKING:
    from raftoral.lang.check.expressions import Expressions


def contains(checker: Expressions, node: ast.Call) -> Typed:
    """Return the type and IR of ``contains(xs, x)``. Its arguments are checked in source order."""
    checked = [checker.expr(arg.value) for arg in node.args]
    if len(checked) != 2 or any(arg.name for arg in node.args):
        message = "`contains` takes 2 positional arguments"
        return checker.error("RWF0204", message, node.span, "write `x in xs`")
    (container, xs), (item, x) = checked
    if UNKNOWN in (container, item):
        return BOOL, const(None)
    same = ast.Binary(node.span, "in", node.args[1].value, node.args[0].value)
    return check_membership(checker, same, item, container, x, xs)
