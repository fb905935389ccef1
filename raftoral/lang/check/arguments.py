"""Matches the positional and named arguments of a `.rwf` call to parameters, or to the fields of a record.

For ``fn fee(amount: int, rate: int = 2)``, the call ``fee(amount: 10)`` gives the arguments 10 and 2, in that order.
Each is returned as IR: the intermediate representation, nested lists that the evaluator runs.

``checker`` is the state of the pass over one body. Its main members here:

    expr(node)                   returns the type and the IR of an expression
    value(node, type, subject)   returns the IR of an expression, and reports it unless it has that type
    definitions                  holds what the file declares and imports
"""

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


def check_arguments(
    checker: Expressions,
    args: Sequence[ast.Arg],
    params: dict[str, Field],
    subject: str,
    span: Span,
    *,
    named: bool = False,
    partial: bool = False,
) -> list[Node]:
    """Return the IR of the arguments in the order of ``params``. Defaults are filled in unless ``partial`` is set.

    ``subject`` names the callee in diagnostics, as in "fn twice". With ``named``, positional arguments are errors.
    """
    names = list(params)
    given: dict[str, Node] = {}
    if named:
        args = _add_names(checker, args, names, subject)
    count_before = len(checker.diagnostics)
    for position, arg in enumerate(args):
        if arg.name is None and position >= len(names):
            checker.expr(arg.value)  # To report the errors inside it too.
            message = f"{subject} takes {len(names)} argument{'s' if len(names) != 1 else ''}"
            checker.error("RWF0204", message, arg.span, "unexpected argument")
            continue
        name = names[position] if arg.name is None else arg.name.text
        # `mention` looks the name up, and records the lookup for editors (completion, go to definition).
        param = params[name] if arg.name is None else checker.definitions.mention(arg.name, params)
        if param is None:
            checker.expr(arg.value)
            label = did_you_mean(name, names, f"{subject} has no such argument")
            checker.error("RWF0203", f"{subject} has no `{name}`", (arg.name or arg).span, label)
            continue
        if name in given:
            checker.error("RWF0120", f"`{name}` is passed twice", arg.span, "duplicate")
        # A diagnostic can point to the declaration only if that is in the same file.
        declared = param.name.span if param.origin is checker.definitions else None
        given[name] = checker.value(arg.value, param.type, f"`{name}` of {subject}", declared)
    # `fee(amout: 10)` has got an error for the misspelt name, so do not also report `amount` as missing. Such a call
    # has an argument that filled no parameter of its own, and has added a diagnostic.
    has_misplaced = len(given) != len(args) and len(checker.diagnostics) != count_before
    if not partial and not has_misplaced:
        _fill_defaults(checker, given, params, subject, span)
    # An argument that is still absent gets the constant none as a placeholder.
    return [given.get(name) or const(None) for name in names]


def _add_names(
    checker: Expressions, args: Sequence[ast.Arg], names: list[str], subject: str
) -> list[ast.Arg]:
    """Report positional arguments in one diagnostic, and return the arguments with names added."""
    named_args, edits = [], []
    for position, arg in enumerate(args):
        if arg.name is not None or position >= len(names):
            named_args.append(arg)
            continue
        # In `Point(y, x)`, a variable with the name of a field is taken for that field, whatever its position.
        variable_name = arg.value.name if isinstance(arg.value, ast.Name) else ""
        name = ast.Ident(arg.span, variable_name if variable_name in names else names[position])
        named_args.append(ast.Arg(arg.span, name, arg.value))
        edits.append(Edit(Span(arg.span.start, arg.span.start), f"{name.text}: "))
    if edits:
        first = next(arg.span for arg in args if arg.name is None)
        message = f"the fields of {subject} must be passed by name"
        fix = Fix("add the field names", tuple(edits))
        checker.diagnostics.error(
            "RWF0203", message, first, f"write `{edits[0].text}...`", fixes=(fix,)
        )
    return named_args


def _fill_defaults(
    checker: Expressions, given: dict[str, Node], params: dict[str, Field], subject: str, span: Span
) -> None:
    """Fill in defaults, and report missing arguments."""
    missing = []
    for name, param in params.items():
        if name in given:
            continue
        if param.default is not None:
            # A default is evaluated at compile time, and its value is copied into each call.
            given[name] = constants.inline(
                checker, constants.evaluate_default(checker, param), span
            )
        else:
            given[name] = const(None)
            # A parameter with an optional type may be omitted, and is then none.
            if param.required:
                missing.append(f"`{name}: {show(param.type)}`")
    if missing:
        message = f"{subject} is missing {' and '.join(missing)}"
        checker.error("RWF0204", message, span, "in this call")
