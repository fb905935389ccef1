"""Find a workflow that runs inside another one, and so gets that one's `run_version`.

Suppose that `order`, in version 5, has ``yield from refund()``, and `refund` is a workflow of its own, in version 1.
That call starts no child: it runs the generator as a part of the order. So ``if run_version() >= 2`` in `refund`
compares the order's 5. This *slip*, a misuse that Python accepts (RPY38), is reported only if the inner workflow or one
of its helpers reads the version.

`Code` is an index of one function's syntax tree. ``code.names.target`` resolves an expression, for example to a
`Function` of the project, and ``code.library_name`` gives the short name of something from Raftoral, such as "ForEach".
Each slip is yielded as (node, message, fix).
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING

from raftoral.lint.modules import Function
from raftoral.lint.uses import decorated_as, role_decorator

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lint.slips.code import Code, Found


def check(code: Code) -> Found:
    """Yield the slips of one function."""
    for node in _called(code):
        # A function with the same workflow name is this workflow, perhaps in another version, so it is not reported.
        if (
            isinstance(callee := code.names.target(node), Function)
            and _workflow_name(callee, code) not in (None, _workflow_name(code.function, code))
            and _reads_version(callee, code)
        ):
            name = callee.node.name
            yield (
                node,
                f"`{name}` runs inside this run, so its `run_version()` is that of this run",
                f'run it as a child: `yield from CallWorkflow("key", {name}, ...)`; if it is a helper, remove '
                "its decorator",
            )


def _called(code: Code) -> Iterator[ast.expr]:
    """Yield what a function calls, also in lambdas and as the body of a `ForEach`."""
    # The keys of `parents` are all the nodes in the function.
    for node in code.parents:
        if isinstance(node, ast.Call):
            yield node.func
            if code.library_name(node.func) == "ForEach":
                # `ForEach(key, items, body)`
                yield from node.args[2:]


def _workflow_name(function: Function, code: Code) -> str | None:
    """Return the source of the name that a function has as a workflow; None if it is none."""
    # `@durable("name")` states the name, and otherwise it is the function's.
    # `role_decorator` returns ("workflow" or "activity", the decorator), or None.
    match role_decorator(function, code.names):
        case "workflow", ast.Call(_, [name, *_]):
            return ast.unparse(name)
        case "workflow", _:
            return repr(function.node.name)
        case _:
            return None


def _reads_version(workflow: Function, code: Code) -> bool:
    """Return whether a workflow or one of its helpers calls `run_version`."""
    functions = [workflow]
    for function in functions:  # The list grows during iteration.
        # The index of that other function.
        inner = code.of(code.names.project, function)
        for node in inner.parents:
            if inner.library_name(node) == "run_version":
                return True
            helper = (
                inner.names.target(node) if isinstance(node, ast.Name | ast.Attribute) else None
            )
            if (
                isinstance(helper, Function)
                and helper not in functions
                and decorated_as(helper, inner.names) is None
            ):
                functions.append(helper)
    return False
