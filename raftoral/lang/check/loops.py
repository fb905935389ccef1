"""Checks loops: `while`, and sequential and parallel `for`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.lang.check import branches, certain, containers
from raftoral.lang.check.nodes import const
from raftoral.lang.diagnostics import Label, insert_fix
from raftoral.lang.source import Span
from raftoral.lang.types import BOOL, INT, STRING, UNKNOWN, ListType, show

if TYPE_CHECKING:
    from raftoral.lang import ast
    from raftoral.lang.check.body import Body
    from raftoral.lang.check.nodes import Node


def loop_body(b: Body, block: ast.Block, key: str) -> tuple[Node, int]:
    """Return the IR of a loop's body, and the loop's number among the loops of the same name."""
    steps, loop_counts, effects = b.steps, b.loop_counts, b.effects
    b.steps, b.loop_counts = {}, {}
    b.loop_depth += 1
    b.path_depth += 1
    body, _ = b.block(block)
    b.path_depth -= 1
    b.loop_depth -= 1
    b.steps, b.loop_counts = steps, loop_counts
    if b.effects == effects:
        return body, 0  # a pure loop leaves no trace in the history
    return body, next_loop_number(b, key)


def next_loop_number(b: Body, key: str) -> int:
    """Return the next number for a loop of this name in the current scope, starting at 0."""
    number = b.loop_counts.get(key, 0)
    b.loop_counts[key] = number + 1
    return number


def loop_while(b: Body, node: ast.While) -> Node:
    """Return the IR of a `while`."""
    b.reset_narrowing(node.block)  # An earlier iteration may have assigned to a narrowed variable.
    condition = b.value(node.condition, BOOL, "a condition")
    limit = const(0)
    if node.limit is None:
        end = node.condition.span.end
        b.diagnostics.error(
            "RWF0401",
            "this loop has no bound",
            Span(node.span.start, node.span.start + 5),
            "`while` needs `max`",
            labels=(Label(Span(end, end + 1), "write it here: `max 100`"),),
            notes=("every loop is bounded, so that the size of a run's history is bounded too",),
            fixes=insert_fix(node.block.span.start, "max 100 "),
        )
    else:
        limit = b.value(node.limit, INT, "a loop bound")
    with b.narrowing(b.facts(node.condition)[0]):
        body, number = loop_body(b, node.block, "while")
    return ["while", condition, limit, number, body]


def loop_for(b: Body, node: ast.For) -> Node:
    """Return the IR of a `for`."""
    index, kind, source = containers.iterable(b, node.index, node.source)
    b.reset_narrowing(node.block)
    b.scope.open()
    index_slot = None if node.index is None else b.declare(node.index, index, "loop").slot
    variable = b.declare(node.variable, kind, "loop")
    by = None if node.by is None else _key(b, node.by)
    if node.fan is not None:
        return _fan(b, node, node.fan, [index_slot, variable.slot, source, by])
    body, number = loop_body(b, node.block, node.variable.text)
    b.close_block()
    stem = node.variable.text if number == 0 else f"{node.variable.text}#{number}"
    return ["for", stem, index_slot, variable.slot, source, by, body]


def _key(b: Body, node: ast.Expr) -> Node:
    kind, ir = b.expr(node)
    if kind not in (INT, STRING, UNKNOWN):
        message = f"an iteration key must be a string or an int, not {show(kind)}"
        b.error("RWF0311", message, node.span, "it identifies the iteration's steps in the history")
    certain.iteration_key(b, node)
    return ir


def _fan(b: Body, node: ast.For, fan: ast.Fan, head: list[Any]) -> Node:
    limits = branches.limits(b, fan)
    with b.concurrent_branch() as target:
        body, exits = b.block(node.block)
    kind = b.branch_type(target, always=exits)
    b.close_block()
    if fan.collect is None:
        branches.report_unused_results(b, fan, [target], "collect")
        number = next_loop_number(b, node.variable.text)
        stem = node.variable.text if number == 0 else f"{node.variable.text}#{number}"
        return ["fan", None, stem, *head, limits, body]
    b.step(fan.collect)
    slot = b.declare(fan.collect, ListType(branches.entry_type(fan, kind)), "compute").slot
    return ["fan", slot, fan.collect.text, *head, limits, body]
