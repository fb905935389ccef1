"""Numbers loops as if a program had no `log` statements, so that adding one changes the path of no step.

The compiler numbers the loops of one name that have any effect. That cannot change, since an unchanged file must
compile to the same program. Here a loop whose only effect is `log` gets a negative number, and later loops move up.
"""

from __future__ import annotations

from collections import Counter
from copy import deepcopy
from typing import TYPE_CHECKING

from raftoral.lang.verify import is_effect

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lang.ir import Node


def renumber_loops(body: Node) -> Node | None:
    """Return a copy of a workflow's body with those numbers, or None if every step has its path already."""
    if not any(_is_loop(each) and _effects_of(each) == {"log"} for each in _walk(body)):
        return None
    copy = deepcopy(body)
    return copy if _renumber_scope(copy) else None


def _renumber_scope(block: Node) -> bool:
    """Renumber a scope and those inside it, in place. Return whether a loop with steps has moved."""
    has_moved, log_loops = False, Counter[str]()
    for statement in _walk(block, enters_scopes=False):
        for inner, is_scope in _blocks_of(statement):
            has_moved |= is_scope and _renumber_scope(inner)
        if not _is_loop(statement) or not (effects := _effects_of(statement)):
            continue
        name, number = _name_and_number(statement)
        if effects == {"log"}:
            log_loops[name] += 1
            _set_number(statement, name, -log_loops[name])
        elif log_loops[name]:
            _set_number(statement, name, number - log_loops[name])
            has_moved = True
    return has_moved


def _is_loop(statement: Node) -> bool:
    """Return whether a statement is a numbered loop. A parallel `for` that collects has a name of its own."""
    return statement[0] in ("for", "while") or (statement[0] == "fan" and statement[1] is None)


def _name_and_number(loop: Node) -> tuple[str, int]:
    if loop[0] == "while":
        return "while", loop[3]
    name, _, number = loop[1 if loop[0] == "for" else 2].partition("#")
    return name, int(number) if number.isdecimal() else 0


def _set_number(loop: Node, name: str, number: int) -> None:
    if loop[0] == "while":
        loop[3] = number
    else:
        loop[1 if loop[0] == "for" else 2] = f"{name}#{number}" if number else name


def _effects_of(statement: Node) -> set[str]:
    """Return the kinds of statement that make the compiler number a loop."""
    return {each[0] for each in _walk([statement]) if is_effect(each[0])} - {"give"}


def _walk(block: Node, *, enters_scopes: bool = True) -> Iterator[Node]:
    for statement in block:
        yield statement
        for inner, is_scope in _blocks_of(statement):
            if enters_scopes or not is_scope:
                yield from _walk(inner, enters_scopes=enters_scopes)


def _blocks_of(statement: Node) -> list[tuple[Node, bool]]:
    """Return the blocks of a statement, each with whether its loops are numbered separately."""
    match statement:
        case ["for" | "while" | "fan", *_, body]:
            return [(body, True)]
        case ["parallel" | "race", *_, arms]:
            return [(arm[-1], arm[0] == "branch") for arm in arms]
        case ["if", arms, otherwise]:
            blocks = [*(arm[-1] for arm in arms), otherwise]
        case ["match", *_, cases]:
            blocks = [case[-1] for case in cases]
        case ["try", body, catches, final]:
            blocks = [body, *(catch[-1] for catch in catches), final]
        case ["saga" | "receive" | "receive_where" | "ask", *_, body]:
            blocks = [body]
        case _:
            blocks = []
    return [(each, False) for each in blocks if each]
