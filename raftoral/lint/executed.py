"""Find the source of the code that a test has executed, and lint it if registration has not.

When a workflow is registered, the lint follows the functions that its source names. It cannot follow
``RULES[kind](order)``, so a rule that reads the clock would go unnoticed. The test harness can see which functions
workflow code really calls (`raftoral.testing.executed`), and passes their code objects here.

A `Module` and a `Function` are the lint's parsed forms of a file and of a function. A `Project` finds and caches them.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, Any, Final

from raftoral.caches import by_callable
from raftoral.lint.check import check_workflow, function_of_code
from raftoral.lint.findings import findings_of
from raftoral.lint.modules import Function, Project

if TYPE_CHECKING:
    from pathlib import Path
    from types import CodeType

    from raftoral.lang.diagnostics import Diagnostic
    from raftoral.lint.modules import Module
    from raftoral.replay.effects import Workflow

_IDIOMS: Final = {("__hash__", "RPY19"), ("__deepcopy__", "RPY19")}
"""The (method, lint code) pairs that are accepted. RPY19 refuses `hash` and `id`, which Python expects here."""

_project: Final = Project()
"""Caches the parsed files for all tests of the process."""


def project_module(home: Path, name: str, file: Path) -> Module | None:
    """Return the module ``name`` in ``file``, if it belongs to the project of the file ``home``."""
    try:
        importer = _project.module_at(home)
    except OSError, SyntaxError:
        return None
    if file == home:
        return importer
    # `find` splits "shop.prices.VAT" into the module `shop.prices` and "VAT". Only a whole module is wanted here.
    module, name_inside = _project.find(name, importer) or (None, "")
    return None if name_inside else module


@by_callable
def missed_diagnostics(
    workflow: Workflow[Any, Any], module: Module, code: CodeType
) -> list[Diagnostic]:
    """Return the errors of one function or lambda, unless the lint of the workflow has reached it."""
    is_lambda = code.co_name == "<lambda>"
    function = _lambda_of_code(module, code) if is_lambda else function_of_code(module, code)
    if function is None:
        return []
    # `False`: the function is not known to yield effects.
    found = [
        each
        for each in findings_of(_project, function, False).diagnostics
        if each.severity == "error" and (code.co_name, each.code) not in _IDIOMS
    ]
    # `read` has an entry for each function that the lint of the workflow has followed.
    reached = [each.function for each in check_workflow(workflow, _project).read] if found else []
    # Registration has already reported what the lint reached. It checks a lambda as a part of the function around it.
    return [] if (function.outer if is_lambda else function) in reached else found


def _lambda_of_code(module: Module, code: CodeType) -> Function | None:
    """Return a function whose only statement is the lambda that a code object was compiled from."""
    # A line may have several lambdas. The last position of the code's instructions lies inside the right one.
    end = max((line or 0, column or 0) for _, line, _, column in code.co_positions())

    def contains_code(node: ast.expr | ast.stmt) -> bool:
        return (node.lineno, node.col_offset) < end <= (node.end_lineno, node.end_col_offset)

    lambdas = [n for n in ast.walk(module.tree) if isinstance(n, ast.Lambda) and contains_code(n)]
    if not lambdas:
        return None
    node = ast.parse("def function(): ...").body[0]
    assert isinstance(node, ast.FunctionDef)
    # `ast.walk` goes from the outside in.
    innermost = lambdas[-1]
    node.body = [ast.copy_location(ast.Return(innermost), innermost)]
    # The innermost function around the lambda, whose variables it can see. `owner` would be the class of a method.
    outer = next((each for each in reversed(module.functions) if contains_code(each.node)), None)
    return Function(module, ast.copy_location(node, innermost), code.co_qualname, outer, owner=None)
