"""Checks loops: `while`, and sequential and parallel `for`.

The checks return IR, the intermediate representation: a list ``[operation, operands...]``. A loop's name is that of
its variable, or ``while``. It becomes part of the paths that identify the loop's steps in a run's history, so loops
of the same name in one scope are numbered.
"""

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


def loop_body(checker: Body, block: ast.Block, key: str) -> tuple[Node, int]:
    """Return the IR of a loop's body, and the loop's number among the loops named ``key``."""
    steps, loop_counts, effects = checker.steps, checker.loop_counts, checker.effects
    checker.steps, checker.loop_counts = {}, {}
    checker.loop_depth += 1
    checker.path_depth += 1
    body, _ = checker.block(block)
    checker.path_depth -= 1
    checker.loop_depth -= 1
    checker.steps, checker.loop_counts = steps, loop_counts
    if checker.effects == effects:
        return body, 0  # a pure loop leaves no trace in the history
    return body, next_loop_number(checker, key)


def next_loop_number(checker: Body, key: str) -> int:
    """Return the next number for a loop of this name in the current scope, starting at 0."""
    number = checker.loop_counts.get(key, 0)
    checker.loop_counts[key] = number + 1
    return number


def loop_while(checker: Body, node: ast.While) -> Node:
    """Return the IR of a `while`."""
    # After `if x is not none`, the checker treats `x` as not none ("narrowed"). But if the body assigns to `x`, it may
    # be none again when the next iteration starts.
    checker.reset_narrowing(node.block)
    condition = checker.value(node.condition, BOOL, "a condition")
    limit = const(0)
    if node.limit is None:
        end = node.condition.span.end
        checker.diagnostics.error(
            "RWF0401",
            "this loop has no bound",
            Span(node.span.start, node.span.start + len("while")),
            "`while` needs `max`",
            labels=(Label(Span(end, end + 1), "write it here: `max 100`"),),
            notes=("every loop is bounded, so that the size of a run's history is bounded too",),
            fixes=insert_fix(node.block.span.start, "max 100 "),
        )
    else:
        limit = checker.value(node.limit, INT, "a loop bound")
    not_none_in_body, _ = checker.non_none_paths(node.condition)
    with checker.narrowing(not_none_in_body):
        body, number = loop_body(checker, node.block, "while")
    return ["while", condition, limit, number, body]


def loop_for(checker: Body, node: ast.For) -> Node:
    """Return the IR of a `for`."""
    index, kind, source = containers.check_iterable(checker, node.index, node.source)
    checker.reset_narrowing(node.block)
    checker.scope.open()
    index_slot = None if node.index is None else checker.declare(node.index, index, "loop").slot
    variable = checker.declare(node.variable, kind, "loop")
    by = None if node.by is None else _check_key(checker, node.by)
    if node.fan is not None:
        return _check_parallel_for(checker, node, node.fan, [index_slot, variable.slot, source, by])
    body, number = loop_body(checker, node.block, node.variable.text)
    checker.close_block()
    stem = node.variable.text if number == 0 else f"{node.variable.text}#{number}"
    return ["for", stem, index_slot, variable.slot, source, by, body]


def _check_key(checker: Body, node: ast.Expr) -> Node:
    """Return the IR of a loop's `by` expression, whose value identifies an iteration."""
    kind, ir = checker.expr(node)
    if kind not in (INT, STRING, UNKNOWN):
        message = f"an iteration key must be a string or an int, not {show(kind)}"
        checker.error(
            "RWF0311", message, node.span, "it identifies the iteration's steps in the history"
        )
    certain.check_iteration_key_literal(checker, node)
    return ir


def _check_parallel_for(checker: Body, node: ast.For, fan: ast.Fan, head: list[Any]) -> Node:
    """Return the IR of a parallel `for`, and close the scope that `loop_for` opened.

    ``fan`` holds the options after `parallel`. ``head`` is ``[index slot, variable slot, collection, key]``.
    """
    limits = branches.check_limits(checker, fan)
    with checker.concurrent_branch() as target:
        body, exits = checker.block(node.block)
    kind = checker.branch_type(target, always=exits)
    checker.close_block()
    if fan.collect is None:
        branches.report_unused_results(checker, fan, [target], "collect")
        number = next_loop_number(checker, node.variable.text)
        stem = node.variable.text if number == 0 else f"{node.variable.text}#{number}"
        return ["fan", None, stem, *head, limits, body]
    checker.step(fan.collect)
    slot = checker.declare(fan.collect, ListType(branches.entry_type(fan, kind)), "compute").slot
    return ["fan", slot, fan.collect.text, *head, limits, body]
