"""Walk the workflow code that some statements execute, including the project's functions that they use.

Many checks ask whether a block takes some kind of step. For a `try` whose body is ``yield from rotate(name)``, the
`ContinueAsNew` that matters may be in the *helper* `rotate`, so the walk enters it. It does not enter activities or
other workflows, whose code runs elsewhere. `Names` resolves the names of one function.

An *effect* is the object that describes a step. ``names.effect(call)`` returns the name of the one that a call creates,
such as "Compute", or None. ``names.target`` resolves an expression, for example to a `Function` of the project.
`per_project` caches a function's results.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, NamedTuple

from raftoral.lint.indirect import is_activity_or_workflow
from raftoral.lint.keys import is_scope, single_assignments
from raftoral.lint.kinds import GROUPS, Names
from raftoral.lint.modules import Function, Project, per_project

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


class Reached(NamedTuple):
    """An effect or a yield that the walk has found, with the resolver of the function that it is in.

    ``nested`` is whether it is inside ``with scope(...)``, or in a branch of a `Parallel`, a `Race` or a `ForEach`.
    """

    names: Names
    node: ast.AST
    nested: bool


def walk(names: Names, nodes: Iterable[ast.AST]) -> Iterator[Reached]:
    """Yield the effects and the yields in ``nodes``, and then those in their helpers.

    A generator or an effect that is assigned to a variable counts where the variable is used.
    """
    # Each entry is (function, the nodes to walk in it, whether they are `nested`).
    pending = [(names.function, tuple(nodes), False)]
    seen: set[tuple[Function, bool]] = set()
    for function, code, is_nested in pending:  # The list grows during iteration.
        steps, helpers = _own_steps(names.project, function, code, is_nested)
        yield from steps
        for helper, nested in helpers:
            if (helper, nested) not in seen:
                seen.add((helper, nested))
                pending.append((helper, tuple(helper.node.body), nested))


@per_project
def _own_steps(
    project: Project, function: Function, nodes: tuple[ast.AST, ...], is_nested: bool
) -> tuple[list[Reached], list[tuple[Function, bool]]]:
    """Return the effects and yields in some nodes of a function, and each use of a helper with its ``nested``."""
    names, values = Names.of(project, function), lazy_values(function)
    steps, helpers = [], []
    pending = [(node, is_nested) for node in nodes]
    seen: set[tuple[ast.AST, bool]] = set()
    for node, nested in pending:  # The list grows during iteration.
        if (node, nested) in seen or isinstance(node, ast.FunctionDef | ast.ClassDef):
            continue
        seen.add((node, nested))
        if isinstance(node, ast.Yield | ast.YieldFrom) or effect_of(node, names):
            steps.append(Reached(names, node, nested))
        # Skip `step = Compute(...)` here. Its value is walked where `step` is used, which may be inside a scope.
        if isinstance(node, ast.Assign) and node.value in values.values():
            continue
        if isinstance(node, ast.Name) and node.id in values:
            pending.append((values[node.id], nested))
        target = names.target(node) if isinstance(node, ast.Name | ast.Attribute) else None
        if isinstance(target, Function) and not is_activity_or_workflow(target, names):
            helpers.append((target, nested))
        nests = nested or _nests(names, node)
        pending += [(each, nests) for each in ast.iter_child_nodes(node)]
    return steps, helpers


def effect_of(node: ast.AST, names: Names) -> str | None:
    """Like `Names.effect`, but also for a call with a type, such as ``Checkpoint[int](...)``."""
    if not isinstance(node, ast.Call):
        return None
    if isinstance(node.func, ast.Subscript):
        node = ast.Call(node.func.value, [], [])
    return names.effect(node)


def lazy_values(function: Function) -> dict[str, ast.expr]:
    """Return the value of each variable that is assigned once, by an expression that yields nothing."""
    return {
        name: value
        for name, value in single_assignments(function).items()
        if not has_yield([value])
    }


def has_yield(nodes: Iterable[ast.AST]) -> bool:
    """Return whether any of ``nodes`` contains a ``yield``."""
    return any(
        isinstance(part, ast.Yield | ast.YieldFrom) for node in nodes for part in ast.walk(node)
    )


def _nests(names: Names, node: ast.AST) -> bool:
    """Return whether a node opens a scope, or runs branches."""
    if isinstance(node, ast.With):
        opened = (item.context_expr for item in node.items)
        return any(isinstance(each, ast.Call) and is_scope(names, each.func) for each in opened)
    # `GROUPS` are `Parallel`, `Race` and `ForEach`.
    return isinstance(node, ast.Call) and names.effect(node) in GROUPS
