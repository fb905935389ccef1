"""Find values that may differ between processes: the order of a set that passes through a helper, and local time.

A replay on another node must take the same steps in the same order. But with ``def tags(order): return
set(order.tags)``, the loop ``for tag in tags(order)`` has another order in each process. The lint's rule RPY18 reports
a loop over a set, but it does not look into helpers such as `tags`. This module applies that rule again, with what
`DeepNames` infers from the bodies of helpers. It also reports ``.astimezone()`` without a zone.

Both are reported as *slips* (RPY38), misuses that Python accepts. A *kind* is a value's inferred type, such as
"set".

`Code` is an index of one function's syntax tree; its ``bindings`` are the places that bind each variable.
``code.names`` infers kinds, and resolves a callee to a `Function` of the project. Plain `Names` does so without reading
the bodies of helpers. Each slip is yielded as (node, message, fix).
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, Any

from raftoral.lint.allowed import is_allowed_at
from raftoral.lint.body import Body
from raftoral.lint.kinds import Names
from raftoral.lint.modules import Function
from raftoral.lint.slips.code import DeepNames, bound_arguments

if TYPE_CHECKING:
    from raftoral.lint.slips.code import Code, Found


def check(code: Code) -> Found:
    """Yield the slips of one function."""
    project, fix = code.names.project, "sort it first, with `sorted(...)`"
    # A set that a helper returns. Without a call that gives a set, there is no need to read the function again.
    if any(
        isinstance(each, ast.Call | ast.YieldFrom) and code.names.kind(each) == "set"
        for each in code.nodes
    ):
        for node in _ordered_sets(code.names):
            yield node, "this is a set, whose order differs between processes", fix
    for node in code.nodes:
        match node:
            case ast.Call(
                ast.Attribute(_, "astimezone"),
                [] | [ast.Constant(None)],
                [] | [ast.keyword(_, ast.Constant(None))],
            ):
                yield (
                    node,
                    "this uses the machine's time zone",
                    "pass a time zone: `.astimezone(UTC)`",
                )
            case ast.Call(callee, args, keywords) if isinstance(
                helper := code.names.target(callee), Function
            ):
                # A set that is passed to a helper. The parameter must have no other binding, such as `tags =
                # sorted(tags)`.
                for name, value in bound_arguments(helper, args, keywords).items():
                    if (
                        code.names.kind(value) == "set"
                        and len(code.of(project, helper).bindings.get(name, ())) == 1
                    ):
                        names = DeepNames(project, helper)
                        names.set_kind(name, "set")
                        # Does RPY18 find more in the helper once it knows that this parameter is a set?
                        knowing_it = _ordered_sets(names)
                        without_it = _ordered_sets(Names.of(project, helper))
                        if len(knowing_it) > len(without_it):
                            yield (
                                value,
                                f"`{helper.node.name}` uses the order of this set, which differs between processes",
                                fix,
                            )
            case _:
                pass


def _ordered_sets(names: Names) -> list[ast.AST]:
    """Return the places that use the order of a set (RPY18), if values have the kinds that ``names`` infers."""
    found: list[ast.AST] = []

    class Collector:
        """Takes the diagnostics of `Body`, which checks one function, and keeps only those of RPY18."""

        def report(self, code: str, message: str, node: ast.AST, *_: Any, **__: Any) -> None:
            line = getattr(node, "lineno", 0)
            # Skip a line with a `# raftoral: allow RPY18` comment.
            if code == "RPY18" and not is_allowed_at(names.function, code, line):
                found.append(node)

        def follow(self, *_: Any, **__: Any) -> None:
            pass

    Body(names, Collector()).read()
    return found
