"""Report checkpoints that are set where that cannot work (RPY30), or that `search` cannot find (RPY31).

A *checkpoint*, here also a *cell*, is a workflow's recorded variable. Only the code that created it can set it, and
only by yielding the effect. So an update's handler cannot:

    street = yield from Checkpoint("street", "")
    yield from Update("change", str, lambda new: street.set(new))    # RPY30

``@durable(search=("status",))`` indexes the checkpoint whose whole path is ``status``. One that is created inside
``with scope("kitchen")`` has the path ``kitchen/status``, so no filter would find the run by it (RPY31).

A *group* is a `Parallel`, a `Race` or a `ForEach`; its concurrent *branches* cannot set an outer checkpoint either.

The lint reads source code without running it. ``names`` (a `Names`) resolves the names in one function:

    names.kinds          the inferred type of each local variable, such as "cell"
    names.effect(call)   the effect, or description of a step, that a call creates, such as "Update"
    names.target(node)   the `Function` or module `Variable` to which an expression refers
    names.function       the function itself, with its local ``names``, the function around it (``outer``), and the
                         class of which it is a method (``owner``)
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, Final

from raftoral.lint.kinds import GROUPS, Names, innermost_call
from raftoral.lint.modules import Function, Variable, own_nodes
from raftoral.lint.uses import decorated_as
from raftoral.lint.walking import effect_of, lazy_values, walk

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral.lint.uses import Visitor

# The parts of a diagnostic: the place, what happens at run time, and the help. To *park* a run is to block it until its
# code is fixed.
_IN_HANDLER: Final = (
    "an update's handler",
    "the update is refused with `ImpureHandler`",
    "let the handler only validate and respond, and set it after `yield from Update(...)` has returned",
)
_IN_BRANCH: Final = (
    "a branch",
    "only the code that created a checkpoint can set it, so the run parks",
    "return the value from the branch, and set it after the group; put a loop around the group, not inside it",
)


def check_checkpoints(names: Names, visitor: Visitor) -> None:
    """Report the misplaced uses of the checkpoints that one function can see."""
    _check_search(names, visitor)
    cells = _visible_cells(names)
    for node in own_nodes(names.function.node) if cells else ():
        match node:
            # Check `Race(...)` once, and not again for each option that is chained to it.
            case ast.Call() if innermost_call(node) is node:
                _check_effect(node, names, cells, visitor)
            # `street.set(...)` without `yield from`, on a checkpoint of an enclosing function. If the variable is this
            # function's own, the general rule for effects that are not yielded (RPY01) reports it.
            case ast.Expr(ast.Call(ast.Attribute(ast.Name(name), "set" | "update")) as call) if (
                name in cells and name not in names.kinds
            ):
                visitor.report(
                    "RPY30",
                    f"this does not set the checkpoint `{name}`",
                    call,
                    "does nothing until it is yielded",
                    help=("write `yield from` before it, and before the call of this function",),
                )
            case _:
                pass


# ------------------------------------------------------------------ RPY30
def _visible_cells(names: Names) -> frozenset[str]:
    """Return the variables of a function, and of those around it, that hold checkpoints."""
    function = names.function
    own = frozenset(name for name, kind in names.kinds.items() if kind == "cell")
    if function.outer is None:
        return own
    # A local variable hides an outer one of the same name.
    return own | _visible_cells(Names.of(names.project, function.outer)).difference(function.names)


def _check_effect(node: ast.Call, names: Names, cells: frozenset[str], visitor: Visitor) -> None:
    """Report the ``cells`` that the handler of an update, or a branch of a group, sets."""
    effect = names.effect(node)
    if effect != "Update" and effect not in GROUPS:
        return
    place, label, help_ = _IN_HANDLER if effect == "Update" else _IN_BRANCH
    for function, setter in _setters(names, [node], cells, set()):
        visitor.report(
            "RPY30",
            f"{place} cannot set the checkpoint `{ast.unparse(setter.value)}`",
            # A diagnostic must point into the file of the function that is being checked.
            setter if function.module is names.function.module else node,
            label,
            help=(help_,),
        )


def _setters(
    names: Names,
    nodes: Iterable[ast.AST],
    cells: frozenset[str],
    seen: set[tuple[Function, frozenset[str]]],
) -> Iterator[tuple[Function, ast.Attribute]]:
    """Yield each ``set`` or ``update`` of one of the variables ``cells``, through closures and arguments.

    ``seen`` has the functions that were read already, each with its names for the checkpoints.
    """
    # `values` has the expressions of the variables that are assigned once. So after `handler = lambda new: ...`, the
    # lambda is read where `handler` is first used.
    values = lazy_values(names.function)
    pending = [*nodes]
    for node in pending:  # The list grows during iteration.
        # A definition sets nothing by itself. The last case below reads a function where it is used.
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            continue
        pending += ast.iter_child_nodes(node)
        match node:
            case ast.Attribute(ast.Name(name), "set" | "update") if name in cells:
                yield names.function, node
            case ast.Name(name) if name in values:
                pending.append(values.pop(name))
            # A function is called, or passed by name as in `Update(..., handler)`. If it can see one of the
            # checkpoints, search its body too.
            case ast.Call(callee) | (ast.Name() as callee):
                target = names.target(callee)
                if isinstance(target, Function):
                    inner = _cells_in(target, node, cells)
                    if inner and (target, inner) not in seen:
                        seen.add((target, inner))
                        resolver = Names.of(names.project, target)
                        yield from _setters(resolver, target.node.body, inner, seen)
            case _:
                pass


def _cells_in(function: Function, use: ast.AST, cells: frozenset[str]) -> frozenset[str]:
    """Return the names that ``cells`` have inside a function, which ``use`` calls or mentions."""
    # An inner function sees the outer variables that it does not hide. Any function sees those that it is passed.
    inner = set() if function.outer is None else set(cells.difference(function.names))
    if isinstance(use, ast.Call):
        parameters = [*function.node.args.posonlyargs, *function.node.args.args]
        is_method = function.owner is not None
        positional = [each.arg for each in (parameters[1:] if is_method else parameters)]
        given = dict(zip(positional, use.args, strict=False))
        given |= {each.arg: each.value for each in use.keywords if each.arg}
        inner |= {name for name, value in given.items() if getattr(value, "id", "") in cells}
    return frozenset(inner)


# ------------------------------------------------------------------ RPY31
def _check_search(names: Names, visitor: Visitor) -> None:
    """Report each name in a workflow's ``search`` that no checkpoint has as its whole path."""
    function = names.function
    # Each item of `search=(...)` in the decorator, as (its node, its string).
    searched = [
        (each, name)
        for decorator in function.node.decorator_list
        for keyword in getattr(decorator, "keywords", ())
        if keyword.arg == "search" and decorated_as(function, names) == "workflow"
        for each in getattr(keyword.value, "elts", ())
        if (name := _constant(each, names)) is not None
    ]
    if not searched:
        return
    top, nested, is_complete = _checkpoint_keys(names)
    if None in top:
        return  # A key that is computed may be any of them.
    for node, name in searched:
        # Inside a branch or a scope, a checkpoint has a longer path and is not indexed.
        # A name that was found nowhere is reported only if the lint has seen all of the workflow's checkpoints.
        if name not in top and (name in nested or is_complete):
            reason = "is inside a branch or a scope" if name in nested else "is never created"
            visitor.report(
                "RPY31",
                f"the searched checkpoint `{name}` {reason}",
                node,
                "filters will not find the run by it",
                help=(
                    f'create `Checkpoint("{name}", ...)` outside all branches and scopes',
                    "to search the state of a branch, make it a child workflow with its own `search`",
                ),
            )


def _checkpoint_keys(names: Names) -> tuple[set[str | None], set[str | None], bool]:
    """Return the keys of a workflow's checkpoints outside and inside branches and scopes; None for a computed one.

    The last result says whether there can be no others, in a decorator or in code that the lint cannot follow.
    """
    function = names.function
    top: set[str | None] = set()
    nested: set[str | None] = set()
    # A decorator besides `@durable` could create checkpoints of its own.
    is_complete = len(function.node.decorator_list) == 1
    # `walk` yields each effect and each yield, also in helpers. `where` is the `Names` of the function that has it.
    for where, node, is_nested in walk(names, function.node.body):
        if isinstance(node, ast.Call) and effect_of(node, where) == "Checkpoint":
            keys = [*node.args[:1], *(each.value for each in node.keywords if each.arg == "key")]
            (nested if is_nested else top).update(_constant(each, where) for each in keys)
        elif isinstance(node, ast.Yield | ast.YieldFrom) and not is_nested:
            # The walk can see into an effect, and into a helper that yields effects (a "flow").
            is_complete &= where.kind(node.value) in ("effect", "flow")
    return top, nested, is_complete


def _constant(node: ast.expr, names: Names) -> str | None:
    """Return the string of a literal or a module constant; None if it is computed."""
    target = names.target(node)
    match target.values if isinstance(target, Variable) else [node]:
        case [ast.Constant(str(text))]:
            return text
        case _:
            return None
