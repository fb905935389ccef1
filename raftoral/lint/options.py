"""Finds the names in those options of a step that a replay does not compare, which may differ between nodes.

Workflow code must not read settings, since a replay elsewhere could see other values. But a replay compares only what a
step calls, and not its timeout or its retries. So `raftoral.lint.uses` accepts the names that are *free* in this sense:

    Compute("pay", charge, 1).timeout(settings.PAY_TIMEOUT)    # accepted
    Compute("pay", charge, settings.CURRENCY)                  # RPY12

A *filter* is an argument that lists classes of errors: that of ``raises``, and ``only`` or ``never`` of a retry.

``names.target`` resolves an expression to a module `Variable` of the project, or to an `External`: a library's dotted
name. An *effect* is the object that describes a step, such as ``Compute(...)``.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, Final

from raftoral.lint import rules
from raftoral.lint.modules import Variable
from raftoral.lint.names import External

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lint.kinds import Names

UNCOMPARED_OPTIONS: Final = frozenset(
    {"raises", "retry", "with_policy", "timeout", "deadline", "heartbeat", "queue"}
)


def free_names(call: ast.Call, names: Names) -> Iterator[ast.AST]:
    """Yield the settings and the classes of errors that a call names, if it is one of these options."""
    match call.func:
        case ast.Attribute(_, "raises"):
            for error in call.args:
                yield from _free_in(error, names, is_filter=True)
        case ast.Attribute(step, name) if name in UNCOMPARED_OPTIONS and _is_effect(step, names):
            # The `default` of a signal's timeout is not free: it becomes the result that the workflow sees.
            keywords = [each for each in call.keywords if each.arg != "default"]
            for argument in (*call.args, *keywords):
                yield from _free_in(argument, names, is_filter=False)
        case _:
            pass


def _is_effect(node: ast.expr, names: Names) -> bool:
    """Return whether an expression is an effect, also one in a variable with further options."""
    if names.kind(node) == "effect":
        return True
    match node:
        case ast.Call(ast.Attribute(inner)):
            return _is_effect(inner, names)
        case _:
            return False


def _free_in(node: ast.AST, names: Names, *, is_filter: bool) -> Iterator[ast.AST]:
    """Yield the free names inside one argument of an option.

    Those are module variables, Django's settings, and names of libraries that the lint does not know. In a filter, the
    names of refused libraries are free too, such as ``requests.Timeout``.
    """
    if isinstance(node, ast.Yield | ast.YieldFrom | ast.NamedExpr):
        return  # A name in there also flows into a step or a variable, so it is not free.
    is_filter |= isinstance(node, ast.keyword) and node.arg in ("only", "never")
    match names.target(node) if isinstance(node, ast.Name | ast.Attribute) else None:
        case Variable():
            yield node
        # `rules.UNKNOWN` is the rule for a library that the lint lists neither as pure nor as forbidden.
        case External(dotted) if (
            is_filter or _is_django_setting(dotted) or rules.rule_of(dotted) is rules.UNKNOWN
        ):
            yield node
        case _:
            pass
    for child in ast.iter_child_nodes(node):
        callee = (
            names.target(node.func) if isinstance(node, ast.Call) and child is node.func else None
        )
        # Skip the function in a library call such as `lib.timeout()`. It really runs, so its name is not free.
        if not isinstance(callee, External) or _is_django_setting(callee.dotted):
            yield from _free_in(child, names, is_filter=is_filter)


def _is_django_setting(dotted: str) -> bool:
    return f"{dotted}.".startswith("django.conf.settings.")
