"""Matches positional and named arguments to parameters or fields."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang import ast
from raftoral.lang.check import constants
from raftoral.lang.check.nodes import const
from raftoral.lang.diagnostics import Edit, Fix, did_you_mean
from raftoral.lang.source import Span
from raftoral.lang.types import show

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.lang.check.expressions import Expressions
    from raftoral.lang.check.nodes import Node
    from raftoral.lang.definitions import Field


def arguments(
    c: Expressions,
    args: Sequence[ast.Arg],
    params: dict[str, Field],
    what: str,
    span: Span,
    *,
    named: bool = False,
    partial: bool = False,
) -> list[Node]:
    """Return the IR of the arguments in the order of ``params``. Defaults are filled in unless ``partial`` is set."""
    names = list(params)
    given: dict[str, Node] = {}
    if named:
        args = _add_names(c, args, names, what)
    count_before = len(c.diagnostics)
    for position, arg in enumerate(args):
        if arg.name is None and position >= len(names):
            c.expr(arg.value)
            message = f"{what} takes {len(names)} argument{'s' if len(names) != 1 else ''}"
            c.error("RWF0204", message, arg.span, "unexpected argument")
            continue
        name = names[position] if arg.name is None else arg.name.text
        param = params[name] if arg.name is None else c.definitions.mention(arg.name, params)
        if param is None:
            c.expr(arg.value)
            label = did_you_mean(name, names, f"{what} has no such argument")
            c.error("RWF0203", f"{what} has no `{name}`", (arg.name or arg).span, label)
            continue
        if name in given:
            c.error("RWF0120", f"`{name}` is passed twice", arg.span, "duplicate")
        declared = param.name.span if param.home is c.definitions else None
        given[name] = c.value(arg.value, param.type, f"`{name}` of {what}", declared)
    if not partial and (
        len(given) == len(args) or len(c.diagnostics) == count_before
    ):  # Otherwise a misnamed argument may be the missing one.
        _fill_defaults(c, given, params, what, span)
    return [given.get(name) or const(None) for name in names]


def _add_names(
    c: Expressions, args: Sequence[ast.Arg], names: list[str], what: str
) -> list[ast.Arg]:
    """Report positional arguments in one diagnostic, and return the arguments with names added."""
    found, edits = [], []
    for position, arg in enumerate(args):
        if arg.name is not None or position >= len(names):
            found.append(arg)
            continue
        variable_name = arg.value.name if isinstance(arg.value, ast.Name) else ""
        name = ast.Ident(arg.span, variable_name if variable_name in names else names[position])
        found.append(ast.Arg(arg.span, name, arg.value))
        edits.append(Edit(Span(arg.span.start, arg.span.start), f"{name.text}: "))
    if edits:
        first = next(arg.span for arg in args if arg.name is None)
        message, fix = (
            f"the fields of {what} must be passed by name",
            Fix("add the field names", tuple(edits)),
        )
        c.diagnostics.error("RWF0203", message, first, f"write `{edits[0].text}...`", fixes=(fix,))
    return found


def _fill_defaults(
    c: Expressions, given: dict[str, Node], params: dict[str, Field], what: str, span: Span
) -> None:
    """Fill in defaults, and report missing arguments."""
    missing = []
    for name, param in params.items():
        if name in given:
            continue
        if param.default is not None:
            given[name] = constants.inlined(c, constants.default(c, param), span)
        else:
            given[name] = const(None)
            if param.required:
                missing.append(f"`{name}: {show(param.type)}`")
    if missing:
        message = f"{what} is missing {' and '.join(missing)}"
        c.error("RWF0204", message, span, "in this call")
