"""Checks the `.rwf` statements `subscribe` and `unsubscribe`, which connect a run to a topic.

A *topic* passes each published event to the runs that have subscribed to its key, such as the id of one order. The
events arrive as signals with the topic's name, so the workflow must declare that signal. The checks return IR,
the compiled program as nested lists: ``["subscribe", topic, key, since]`` or ``["unsubscribe", topic, key]``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang import ast
from raftoral.lang.diagnostics import did_you_mean
from raftoral.lang.types import INT, NOTHING, STRING, TIMESTAMP, is_assignable, show

if TYPE_CHECKING:
    from raftoral.lang.check.body import Body
    from raftoral.lang.check.expressions import Expressions
    from raftoral.lang.check.nodes import Node


def subscription(checker: Body, node: ast.Subscribe | ast.Unsubscribe) -> Node:
    """Return the IR of a `subscribe` or an `unsubscribe`."""
    name = node.signal
    # `shapes` has the fields of each declared signal, under a key such as "signal shipped", among other entries.
    signals = [
        each.removeprefix("signal ") for each in checker.shapes if each.startswith("signal ")
    ]
    if name.text not in signals:
        checker.diagnostics.error(
            "RWF0203",
            f"cannot find signal `{name.text}`",
            name.span,
            did_you_mean(name.text, signals, "not declared"),
            help=(
                f"the events of a topic arrive as signals with its name: `signal {name.text}(...)`",
            ),
        )
    key = check_key(checker, node.key)
    if isinstance(node, ast.Unsubscribe):
        # Listing a name in `asked`, with its result type, lets a test mock that step. `NOTHING` is "no value".
        checker.asked["unsubscribe"] = NOTHING
        return ["unsubscribe", name.text, key]
    checker.asked["subscribe"] = NOTHING
    # `value` returns the IR of an expression, and reports it unless it has the given type.
    since = None if node.since is None else checker.value(node.since, TIMESTAMP, "`since`")
    return ["subscribe", name.text, key, since]


def check_key(checker: Expressions, node: ast.Expr) -> Node:
    """Return the IR of an event's key."""
    # The expression's type and its IR.
    kind, key = checker.expr(node)
    if not (is_assignable(kind, STRING) or is_assignable(kind, INT)):
        checker.error("RWF0210", f"a key is a string or an int, not {show(kind)}", node.span)
    return key
