"""Warns where concurrent `.rwf` branches wait for one signal, and the `where` of one discards what another needs.

    for app in apps by app parallel limit 10 {
      await approve as yes where yes.app == app
    }

A run has one *mailbox* for each signal's name, which all branches share. The branch for "web" may take the approval of
"api", and discard it because it does not match. The branch for "api" then never gets it (RWF0511).
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from raftoral.lang import ast

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lang.diagnostics import Diagnostics


def warn_of_discarded_signals(body: ast.Block, diagnostics: Diagnostics) -> None:
    """Report each filtered wait that competes with another branch for its mailbox."""
    # Most workflows have no `where`, and need no further search.
    if all(wait.where is None for wait in _waits_in(body)):
        return
    for node in _walk(body):
        branches = _concurrent_waits(node)
        # For each signal's name, the number of branches that wait for it.
        readers = Counter(name for waits in branches for name in {w.source.text for w in waits})
        for wait in (wait for waits in branches for wait in waits):
            if wait.where is not None and readers[wait.source.text] > 1:
                # With `is_slip`, `raftoral check` and a deploy treat the warning as an error, unless a comment allows
                # it.
                diagnostics.warning(
                    "RWF0511",
                    f"this branch discards the `{wait.source.text}` signals that other branches wait for",
                    wait.where.span,
                    "a signal that does not match is lost to all branches",
                    help=(
                        "give each branch its own `callback`, or `call` a child for each and signal that",
                    ),
                    is_slip=True,
                )


def _concurrent_waits(node: object) -> list[list[ast.Await | ast.OnArm]]:
    """Return the waits of each branch that a statement runs at the same time."""
    match node:
        # With `limit 1`, only one branch runs at a time. A `for` has a `fan` if it is parallel.
        case ast.For(fan=ast.Fan(limit=ast.Literal(_, 1))) | ast.Parallel(limit=ast.Literal(_, 1)):
            return []
        # The iterations of a parallel `for` compete with each other, so its body counts as two branches.
        case ast.For(fan=ast.Fan()):
            return [_waits_in(node.block)] * 2
        case ast.Parallel():
            return [*map(_waits_in, node.branches)]
        case ast.Race():  # The block of an `on` or an `after` runs once the race is decided.
            arms = (arm for arm in node.arms if not isinstance(arm, ast.AfterArm))
            return [[arm] if isinstance(arm, ast.OnArm) else _waits_in(arm) for arm in arms]
        case _:
            return []


def _waits_in(root: object) -> list[ast.Await | ast.OnArm]:
    return [node for node in _walk(root) if isinstance(node, ast.Await | ast.OnArm)]


def _walk(root: object) -> Iterator[object]:
    """Yield each node of a syntax tree."""
    todo: list[Any] = [root]
    while todo:
        node = todo.pop()
        if type(node) is tuple:
            todo += node
        elif type(node).__module__.startswith(ast.__name__):
            yield node
            # A node is a dataclass, and `__match_args__` lists its fields.
            todo += (getattr(node, name) for name in node.__match_args__)
