"""Report a `ContinueAsNew` that skips clean-up, drops compensations or leaves an update unanswered (RPY29).

`ContinueAsNew` ends the run's present history, its *generation*, and starts the workflow again. Unlike `return`, it
does not unwind, so here the lock is never freed:

    try:
        return (yield from ContinueAsNew(name))    # RPY29
    finally:
        yield from Compute("unlock", "locks.free", name)

An enclosing saga loses its compensations in the same way. And if the code has *accepted* an update, in order to respond
later, its sender gets `Unanswered`. An *update* is a message to a run whose sender waits for a response.

`Names` resolves the names in one function. It gives an accepted update the inferred type, or *kind*, "accepted".
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING

from raftoral.lint.modules import own_nodes
from raftoral.lint.walking import has_yield, walk

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.lint.kinds import Names
    from raftoral.lint.uses import Visitor


def check_generations(names: Names, visitor: Visitor) -> None:
    """Report each `try` with steps in its `finally`, and each saga, inside which the run continues as new."""
    for node in own_nodes(names.function.node):
        if isinstance(node, ast.Try | ast.TryStar) and has_yield(node.finalbody):
            inside = [*node.body, *node.handlers, *node.orelse]
            loss = f"skips the steps of the `finally` in line {node.finalbody[0].lineno}"
            _check(names, visitor, inside, loss, "`try` statement")
        # `names.effect` names the Raftoral operation that a call creates. A saga undoes its finished steps on failure.
        elif isinstance(node, ast.Call) and names.effect(node) == "Saga":
            _check(names, visitor, node.args, "drops the compensations of its saga", "saga")
    # `kinds` has the kind of each local variable.
    if "accepted" in names.kinds.values():
        _track_updates(names, visitor, names.function.node.body, set())


def _check(
    names: Names, visitor: Visitor, inside: Sequence[ast.AST], loss: str, enclosing: str
) -> None:
    """Report the first of the nodes ``inside`` that continues as new, itself or in a helper.

    ``loss`` and ``enclosing`` go into the text: what is lost, and what the nodes are inside.
    """
    if (node := _find(names, inside)) is not None:
        visitor.report(
            "RPY29",
            f"`ContinueAsNew` {loss}",
            node,
            "the generation ends here, without unwinding",
            help=(
                f"continue as new after the {enclosing}",
                "if the next generation cleans up instead, say so: "
                "`# raftoral: allow RPY29 because ...`",
            ),
        )


def _find(names: Names, inside: Sequence[ast.AST]) -> ast.AST | None:
    """Return the first `ContinueAsNew` in some nodes, or the node that uses the helper which has it."""
    for each in inside:
        # `walk` also enters the project's functions that the node uses. `where` is the `Names` of the function it is
        # in.
        for where, node, _ in walk(names, [each]):
            if isinstance(node, ast.Call) and where.effect(node) == "ContinueAsNew":
                return node if where.function is names.function else each
    return None


# ------------------------------------------------------------------ accepted updates
def _track_updates(
    names: Names, visitor: Visitor, block: Sequence[ast.stmt], unanswered: set[str]
) -> set[str]:
    """Report each `ContinueAsNew` in a block that may leave an update without a response.

    ``unanswered`` are the variables that may hold such an update before the block. Returns those that may after it.
    """

    def after(*blocks: Sequence[ast.stmt]) -> set[str]:
        return set().union(*(_track_updates(names, visitor, each, unanswered) for each in blocks))

    for statement in block:
        match statement:
            case (
                ast.If(test, body, orelse)
                | ast.While(test, body, orelse)
                | ast.For(_, test, body, orelse)
            ):
                unanswered = unanswered - _handled(test)
                # An update stays open if it does in either branch.
                unanswered = after(body, orelse)
            case ast.Match(_, cases):
                unanswered = after(*(each.body for each in cases))
            case ast.With(_, body):
                unanswered = after(body)
            case ast.Try(body, handlers, orelse, finalbody):
                unanswered = after(body + orelse, *(each.body for each in handlers))
                unanswered = after(finalbody)
            # An accepted update is stored in a variable, or in the next case appended to a list. That name is now open.
            case ast.Assign([ast.Name(name)], value) if names.kind(value) == "accepted":
                unanswered = unanswered - _handled(value) | {name}
            case ast.Expr(ast.Call(ast.Attribute(ast.Name(name), "append"), [value])) if (
                names.kind(value) == "accepted"
            ):
                unanswered = unanswered - _handled(value) | {name}
            case _:
                unanswered = unanswered - _handled(statement)
                if unanswered and (node := _find(names, [statement])) is not None:
                    visitor.report(
                        "RPY29",
                        f"`ContinueAsNew` may leave an update in `{min(unanswered)}` without a response",
                        node,
                        "its sender gets `Unanswered`",
                        help=("respond or refuse first; only unread updates carry over",),
                    )
                if isinstance(statement, ast.Return | ast.Raise | ast.Continue):
                    # Control does not reach the end of this block.
                    return set()
    return unanswered


def _handled(node: ast.AST) -> set[str]:
    """Return the variables that some code may respond to: all that it uses for more than a payload or an id."""
    parts = [*ast.walk(node)]
    read = {
        each.value
        for each in parts
        if isinstance(each, ast.Attribute) and each.attr in ("value", "id")
    }
    return {each.id for each in parts if isinstance(each, ast.Name) and each not in read}
