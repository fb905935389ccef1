"""Numbers `.rwf` loops as if a program had no `log` statements, so that adding one changes no step's path.

A history finds a step by its *path*, which includes the name of each enclosing loop. The compiler numbers the loops of
one name that have any effect: `item`, `item#1` and so on. Suppose that a developer adds a `log` to the first of these
loops:

    for item in items { total = total + item.price }
    for item in items { compute ship(item) }

The second loop was `item`, and would become `item#1`, so no recorded `ship` would be found. The compiler's numbering
cannot change, since an unchanged file must compile to the same program. So here a loop whose only effect is `log` gets
a negative number, `item#-1`, and later loops move up.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, TypeAlias, TypeGuard

from raftoral.lang.evaluate import nodes
from raftoral.lang.evaluate.reading import read_block

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lang.ir import Node

_Loop: TypeAlias = nodes.For | nodes.While | nodes.ParallelFor


def renumber_loops(stored: Node) -> nodes.Block | None:
    """Return a workflow's body with the loops renumbered, or None if that would change the path of no step.

    ``stored`` is the compiled body, as nested lists.
    """
    body = read_block(stored)
    statements = (block[at] for block, at in _walk(body))
    if not any(_is_loop(each) and _effects_of(each) == {nodes.Log} for each in statements):
        return None
    return body if _renumber_scope(body) else None


def _renumber_scope(scope: nodes.Block) -> bool:
    """Renumber a scope and those inside it, in place. Return whether a loop with steps has moved.

    A *scope* is a block whose loops are numbered together: the workflow's body, a loop's body, or a concurrent branch.
    """
    # `log_loops` counts, for each name, the loops so far whose only effect is `log`.
    has_moved, log_loops = False, Counter[str]()
    for block, at in _walk(scope, enters_scopes=False):
        statement = block[at]
        for inner, is_scope in _blocks_of(statement):
            has_moved |= is_scope and _renumber_scope(inner)
        if not _is_loop(statement) or not (effects := _effects_of(statement)):
            continue
        name, number = _name_and_number(statement)
        if effects == {nodes.Log}:
            log_loops[name] += 1
            block[at] = _with_number(statement, name, -log_loops[name])
        elif log_loops[name]:
            block[at] = _with_number(statement, name, number - log_loops[name])
            has_moved = True
    return has_moved


def _is_loop(statement: nodes.Statement) -> TypeGuard[_Loop]:
    """Return whether a statement is a numbered loop.

    A parallel `for` with `collect results` is not. It has a variable (``slot``) for its results, and takes that name.
    """
    if isinstance(statement, nodes.ParallelFor):
        return statement.slot is None
    return isinstance(statement, nodes.For | nodes.While)


def _name_and_number(loop: _Loop) -> tuple[str, int]:
    if isinstance(loop, nodes.While):
        return "while", loop.number
    # The key is "item" for number 0, and otherwise like "item#1".
    name, _, number = loop.key.partition("#")
    return name, int(number) if number.isdecimal() else 0


def _with_number(loop: _Loop, name: str, number: int) -> _Loop:
    if isinstance(loop, nodes.While):
        return loop._replace(number=number)
    return loop._replace(key=f"{name}#{number}" if number else name)


def _effects_of(statement: nodes.Statement) -> set[type]:
    """Return the classes of the statements with an effect in a loop. The compiler numbers a loop that has any."""
    inside = (block[at] for block, at in _walk([statement]))
    return {type(each) for each in inside if not isinstance(each, nodes.Control)}


def _walk(block: nodes.Block, *, enters_scopes: bool = True) -> Iterator[tuple[nodes.Block, int]]:
    """Yield the block and the position of each statement, so that the caller can replace it."""
    for at, statement in enumerate(block):
        yield block, at
        for inner, is_scope in _blocks_of(statement):
            if enters_scopes or not is_scope:
                yield from _walk(inner, enters_scopes=enters_scopes)


def _blocks_of(node: nodes.Statement) -> list[tuple[nodes.Block, bool]]:
    """Return the blocks of a statement, each with whether its loops are numbered separately."""
    match node:
        case nodes.For() | nodes.While() | nodes.ParallelFor():
            return [(node.body, True)]
        case nodes.Parallel():
            return [(branch.body, True) for branch in node.branches]
        case nodes.Race():
            return [(arm.body, isinstance(arm, nodes.Branch)) for arm in node.arms]
        case nodes.If():
            blocks = [*(arm.body for arm in node.arms), node.otherwise]
        case nodes.Match():
            blocks = [case.body for case in node.cases]
        case nodes.Try():
            blocks = [node.body, *(catch.body for catch in node.catches), node.final]
        case nodes.Saga():
            blocks = [node.body]
        case nodes.Receive() | nodes.ReceiveWhere() | nodes.Ask():
            blocks = [node.otherwise]
        case _:
            blocks = []
    return [(each, False) for each in blocks if each]
