"""Checks the loops of `.rwf`: `while`, and sequential and parallel `for`.

A run's history identifies each step by a path. In ``for item in items { compute ship(item) }``, the paths start with
``item[0]``, ``item[1]`` and so on. So a loop has a name: that of its variable, or ``while``. A second loop over `item`
in the same scope would repeat these paths, so loops of one name are numbered, and it becomes ``item#1``.

The checks return IR, the compiled program: a list ``[operation, operands...]``. In it, a *slot* is the index of a
variable.

``checker`` is the state of the pass over one body. Its main members here:

    expr(node)                   returns the type and the IR of an expression
    value(node, type, subject)   returns the IR of an expression, and reports it unless it has that type
    block(node)                  returns the IR of a block, and whether it always exits before its end
    declare(name, type, role)    adds a variable; the role "compute" is that of a step's result
    step(name)                   registers the name of a step, and reports a duplicate
    close_block()                ends the scope of the innermost block's variables
    effects                      counts the statements so far that have effects, such as steps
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
    # Each iteration has its own paths, so the body starts with no step names and no loop numbers in use.
    steps, loop_counts, effects = checker.steps, checker.loop_counts, checker.effects
    checker.steps, checker.loop_counts = {}, {}
    # `loop_depth` counts the loops that a `break` can leave. `path_depth` counts concurrent branches too.
    checker.loop_depth += 1
    checker.path_depth += 1
    body, _ = checker.block(block)
    checker.path_depth -= 1
    checker.loop_depth -= 1
    checker.steps, checker.loop_counts = steps, loop_counts
    if checker.effects == effects:
        # The body has no step, so the loop leaves no trace in the history. It uses up no number, and adding it to a
        # workflow changes no path.
        return body, 0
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
    # A placeholder, in case `max` is missing.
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
    # The types of `i` and `x` in `for i, x in xs`, and the IR of `xs`.
    index, kind, source = containers.check_iterable(checker, node.index, node.source)
    checker.reset_narrowing(node.block)
    checker.scope.open()
    index_slot = None if node.index is None else checker.declare(node.index, index, "loop").slot
    variable = checker.declare(node.variable, kind, "loop")
    # With `by x.id`, that value replaces the iteration's number in the paths.
    by = None if node.by is None else _check_key(checker, node.by)
    # `fan` has the options after the keyword `parallel`.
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
    # Each iteration is a concurrent branch. This is the type of the value that it produces with `give`.
    kind = checker.branch_type(target, always=exits)
    checker.close_block()
    if fan.collect is None:
        branches.report_unused_results(checker, fan, [target], "collect")
        number = next_loop_number(checker, node.variable.text)
        stem = node.variable.text if number == 0 else f"{node.variable.text}#{number}"
        return ["fan", None, stem, *head, limits, body]
    # `collect name` stores the values in a list. That name is also the loop's name in the paths, and must be unique.
    checker.step(fan.collect)
    slot = checker.declare(fan.collect, ListType(branches.entry_type(fan, kind)), "compute").slot
    return ["fan", slot, fan.collect.text, *head, limits, body]
