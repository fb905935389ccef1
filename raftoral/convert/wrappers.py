"""Recognize a decorator that passes its arguments on unchanged. Any other one may supply or convert some.

`raftoral.convert.scalar_arguments` refuses the call ``charge("20")`` if the function declares an `int`. But
`functools.wraps` copies the annotations, so a decorator that parses the string looks the same from outside, and that
call would be correct. So the check applies only if the source of every wrapper is as harmless as this:

    def wrapper(*args, **kwargs):
        log.info("calling")
        return function(*args, **kwargs)

In any doubt, as when the source is missing, the answer here is False.
"""

from __future__ import annotations

import ast
import inspect
from textwrap import dedent
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable


def gets_its_arguments(function: Callable[..., Any]) -> bool:
    """Return whether the function below all wrappers is known to get the arguments of a call."""
    plain: Any = function.__func__ if inspect.ismethod(function) else function
    if not inspect.isfunction(plain):
        return False
    inner = getattr(plain, "__wrapped__", None)
    return inner is None or (_passes_on(plain, inner) and gets_its_arguments(inner))


def _passes_on(wrapper: Any, inner: object) -> bool:
    """Return whether a wrapper only ever calls ``inner(*args, **kwargs)``, and changes neither."""
    try:
        node = ast.parse(dedent(inspect.getsource(wrapper.__code__))).body[0]
        # Find the names by which the wrapper's closure knows the wrapped function.
        cells = zip(wrapper.__code__.co_freevars, wrapper.__closure__ or (), strict=True)
        names = {name for name, cell in cells if cell.cell_contents is inner}
    except OSError, SyntaxError, ValueError:
        return False
    if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return False
    args, kwargs = node.args.vararg, node.args.kwarg
    if args is None or kwargs is None:
        return False
    # The call must repeat the wrapper's own parameters exactly, such as `self, *args, **kwargs`.
    own = [each.arg for each in (*node.args.posonlyargs, *node.args.args)]
    passed = ", ".join([*own, f"*{args.arg}", f"**{kwargs.arg}"])
    nodes = [each for statement in node.body for each in ast.walk(statement)]
    calls = {
        ast.unparse(each)
        for each in nodes
        if isinstance(each, ast.Call) and getattr(each.func, "id", "") in names
    }
    is_direct = bool(calls) and calls <= {f"{name}({passed})" for name in names}
    return is_direct and not any(_may_change(each, {*own, args.arg}, kwargs.arg) for each in nodes)


def _may_change(node: ast.AST, positional: set[str], keywords: str) -> bool:
    """Return whether a node assigns to one of the wrapper's parameters, or may change its dict of ``keywords``."""
    match node:
        case ast.Name(name, ast.Store()):
            return name == keywords or name in positional
        case ast.Subscript(ast.Name(name), _, ast.Store() | ast.Del()):
            return name == keywords
        case ast.Attribute(ast.Name(name), method):
            return name == keywords and method not in ("get", "items", "keys", "values")
        case _:
            return False
