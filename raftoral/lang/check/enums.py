"""Checks the `.rwf` expressions that construct enum cases, such as ``Status.Open`` and ``Status.Paid(amount: 5)``.

A case without fields is stored as its name, ``"Open"``, and one with fields as ``["Paid", {"amount": 5}]``. The checks
return the expression's type and its IR, the compiled form that builds this value.

`outcome` is the built-in enum that describes how a parallel branch ended. Code can match it, but not construct it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang import ast
from raftoral.lang.check.arguments import check_arguments
from raftoral.lang.check.nodes import const
from raftoral.lang.diagnostics import did_you_mean
from raftoral.lang.types import EnumType, show

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.lang.check.expressions import Expressions
    from raftoral.lang.check.nodes import Typed
    from raftoral.lang.definitions import Enum
    from raftoral.lang.source import Span


def enum_of(checker: Expressions, node: ast.Member) -> Enum | None:
    """Return the enum that ``Enum.Case`` refers to, or None. The case itself need not exist."""
    # The file and the name for `Status` or `shop.Status`. `node.optional` is set for `?.`, which no enum case has.
    path = checker.type_path(node.base)
    if path is None or node.optional:
        return None
    # `origin` holds the definitions of that file.
    origin, name = path
    return origin.enums.get(name)


def is_outcome(checker: Expressions, node: ast.Member) -> bool:
    """Return whether ``node`` names a case of `outcome`, which expressions cannot construct."""
    match node:
        case ast.Member(_, ast.Name(_, "outcome"), ast.Ident(_, name), optional=False):
            # A program may have a variable named `outcome`, and `outcome.total` is then one of its fields.
            return name[0].isupper() and checker.scope.find("outcome") is None
        case _:
            return False


def report_outcome_construction(checker: Expressions, node: ast.Member) -> Typed:
    """Report an attempt to construct an outcome."""
    label = "only `parallel outcomes` and `for ... parallel outcomes` produce one"
    return checker.error("RWF0201", "cannot construct an `outcome`", node.span, label)


def case(
    checker: Expressions, enum: Enum, name: ast.Ident, args: Sequence[ast.Arg] | None, span: Span
) -> Typed:
    """Return the type and IR of an enum case. ``args`` is None if it is written without parentheses."""
    kind = EnumType(enum.name.text)
    # `mention` looks the name up, and records the lookup for editors (completion, go to definition).
    # The result has the `fields` of the case.
    shape = checker.definitions.mention(name, enum.cases)
    if shape is None:
        # Still check the arguments, to report the errors inside them.
        for arg in args or ():
            checker.expr(arg.value)
        label = did_you_mean(name.text, enum.cases, f"it has {', '.join(enum.cases)}")
        checker.error(
            "RWF0203", f"enum `{enum.name.text}` has no case `{name.text}`", name.span, label
        )
        return kind, const(None)
    if not shape.fields:
        if args:
            message = f"case `{name.text}` has no fields"
            checker.error("RWF0204", message, args[0].span, "unexpected argument")
        return kind, const(name.text)
    subject = f"case {enum.name.text}.{name.text}"
    if args is None and any(field.required for field in shape.fields.values()):
        wanted = ", ".join(f"{n}: {show(f.type)}" for n, f in shape.fields.items())
        message = f"{subject} is missing its fields: `{name.text}({wanted})`"
        checker.error("RWF0204", message, span)
        return kind, const(None)
    # The IR of each field's value, in the order of their declaration, with defaults filled in.
    given = check_arguments(checker, args or (), shape.fields, subject, span, named=True)
    pairs = [[field, ir] for field, ir in zip(shape.fields, given, strict=True)]
    return kind, ["list", [const(name.text), ["map", pairs]]]
