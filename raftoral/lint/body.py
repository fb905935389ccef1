"""Check the statements and values of one workflow function for non-determinism.

Reports set iteration order, formatted floats, shared variables, catch-all handlers and mutable defaults (RPY17,
RPY18, RPY20 to RPY22). `raftoral.lint.uses` checks the names that the function references.

A workflow's code runs again in each *replay*, also in other processes, and must then take the same steps. But
``for tag in {"a", "b"}`` has another order in each process, since Python salts the hashes of strings.

The *kind* of a value is the coarse type that the source shows, such as "set" or "float".

The base class `Uses` visits names and calls, and calls `check_arguments` for the latter. It provides ``_text``, the
source of a node, and ``_report_async``. ``_names.target`` resolves an expression, for example to a `Builtin`.
"""

from __future__ import annotations

import ast
import re
from typing import TYPE_CHECKING, Final

from raftoral.lint.allowed import is_allowed_at
from raftoral.lint.names import Builtin, operand_text
from raftoral.lint.uses import Uses

if TYPE_CHECKING:
    from raftoral.lint.kinds import Names
    from raftoral.lint.names import Target
    from raftoral.lint.uses import Visitor

_FLOAT_SPEC: Final = re.compile(r".*[eEfFgG%]$")
_PERCENT_FLOAT: Final = re.compile(r"%[-+ #0]*[\d*]*(?:\.[\d*]+)?[eEfFgG]")
_ORDERED: Final = frozenset(
    {"list", "tuple", "enumerate", "iter", "zip", "map", "filter", "str", "repr", "dict"}
)
"""The builtins whose result depends on the order of their argument."""
_UNORDERED: Final = frozenset({"sorted", "sum", "any", "all", "set", "frozenset", "len"})
"""The builtins whose result does not, so that ``sorted(f(x) for x in a_set)`` is accepted."""
_EXACT: Final = frozenset({"Decimal", "int", "str", "bool"})
"""The kinds that are not reported even with a float's format, such as ``.2f``."""


class Body(Uses, ast.NodeVisitor):
    """Visits the statements of one function. Its inner functions are checked where they are used.

    ``names`` resolves names and infers the kinds of values, and ``visitor`` receives the diagnostics.
    """

    def __init__(self, names: Names, visitor: Visitor) -> None:
        super().__init__(names, visitor)
        self._order_irrelevant: list[ast.expr] = []
        """Sets that are iterated where the order does not matter."""

    def read(self) -> None:
        """Check the function and report all diagnostics."""
        node = self._names.function.node
        if isinstance(node, ast.AsyncFunctionDef):
            self._report_async(node, f"`{node.name}` is async")
        self._check_defaults(node)
        for statement in node.body:
            self.visit(statement)

    # -------------------------------------------------------------- set order
    def visit_For(self, node: ast.For) -> None:
        """Report iteration over a set."""
        self.check_order(node.iter, node.iter)
        self.generic_visit(node)

    def visit_ListComp(self, node: ast.ListComp | ast.GeneratorExp | ast.DictComp) -> None:
        """Report a comprehension that iterates over a set, or asynchronously."""
        for generator in node.generators:
            self.check_order(generator.iter, generator.iter)
            if generator.is_async:
                self._report_async(generator.iter, "this comprehension is async")
        self.generic_visit(node)

    visit_GeneratorExp = visit_ListComp  # noqa: N815 - `ast` defines these names
    visit_DictComp = visit_ListComp  # noqa: N815

    def visit_Starred(self, node: ast.Starred) -> None:
        """Report unpacking a set with ``*``."""
        self.check_order(node.value, node.value)
        self.generic_visit(node)

    def visit_Assign(self, node: ast.Assign) -> None:
        """Report unpacking a set into several names."""
        if any(isinstance(target, ast.Tuple | ast.List) for target in node.targets):
            self.check_order(node.value, node.value)
        self.generic_visit(node)

    def check_arguments(self, node: ast.Call, callee: Target | None) -> None:
        """Report a set that is passed to a call whose result depends on its order."""
        match callee, node.func:
            case Builtin(name), _ if name in _ORDERED:
                for argument in node.args:
                    self.check_order(argument, argument)
            # Printing a set changes only the output, so nothing is reported. `is_allowed_at` marks a comment
            # `raftoral: allow RPY18` on this line as used, which would otherwise be reported as needless.
            case Builtin("print"), _:
                for argument in node.args:
                    if self._names.kind(argument) == "set":
                        is_allowed_at(self._names.function, "RPY18", argument.lineno)
            case Builtin(name), _ if name in _UNORDERED:
                for argument in node.args:
                    if isinstance(argument, ast.GeneratorExp):
                        self._order_irrelevant += [
                            generator.iter for generator in argument.generators
                        ]
            # `a_set.pop()` returns whichever item comes first.
            case None, ast.Attribute(owner, "pop") if not node.args:
                self.check_order(owner, node)
            case _, ast.Attribute(_, "join" | "extend"):
                for argument in node.args:
                    self.check_order(argument, argument)
            case _:
                pass

    def check_order(self, value: ast.expr, node: ast.AST) -> None:
        """Report ``value`` at ``node`` if it is a set. Called wherever iteration order affects the result."""
        if self._names.kind(value) != "set" or value in self._order_irrelevant:
            return
        text = self._text(value)
        self._visitor.report(
            "RPY18",
            f"the order of the set `{text}` differs between processes",
            node,
            help=(f"sort it first: `sorted({operand_text(self._names.function.module, value)})`",),
        )

    # -------------------------------------------------------------- formatted floats
    def visit_FormattedValue(self, node: ast.FormattedValue) -> None:
        """Report a float or a set in an f-string."""
        spec = node.format_spec
        text = ""
        if isinstance(spec, ast.JoinedStr):
            text = "".join(
                str(part.value) for part in spec.values if isinstance(part, ast.Constant)
            )
        self.check_order(node.value, node.value)
        self._check_float(node.value, node.value, _FLOAT_SPEC.match(text) is not None)
        self.generic_visit(node)

    def visit_BinOp(self, node: ast.BinOp) -> None:
        """Report ``"%.2f" % value``."""
        match node:
            case ast.BinOp(ast.Constant(str(text)), ast.Mod(), value):
                self._check_float(value, node, _PERCENT_FLOAT.search(text) is not None)
            case _:
                pass
        self.generic_visit(node)

    def _check_float(self, value: ast.expr, node: ast.expr, formatted: bool) -> None:
        """Report formatting a float. ``formatted`` is whether the format itself is for floats, such as ``.2f``."""
        kind = self._names.kind(value)
        if kind in _EXACT or not (formatted or kind == "float"):
            return
        self._visitor.report(
            "RPY20",
            f"`{self._text(value)}` is formatted as a float",
            node,
            "its last digits depend on how it was computed",
            help=("use `Decimal` or whole units instead",),
        )

    # -------------------------------------------------------------- statements
    def visit_Global(self, node: ast.Global) -> None:
        """Report ``global``, which shares a variable beyond the run."""
        names = ", ".join(f"`{name}`" for name in node.names)
        self._visitor.report(
            "RPY17",
            f"{names} is shared with code outside this function",
            node,
            "each replay would change it again",
            help=("keep it in a `Checkpoint`, or return it from the function that computes it",),
        )

    def visit_Nonlocal(self, node: ast.Nonlocal) -> None:
        """Report ``nonlocal``. The source does not show whether a replay repeats the change exactly once."""
        names = ", ".join(f"`{name}`" for name in node.names)
        self._visitor.report(
            "RPY17",
            f"{names} is shared with code outside this function",
            node,
            "unsafe if the variable outlives the run",
            help=(
                "return the new value, and assign it in the outer function",
                "if this is a branch with a loop, put the loop around the `Race` or `Parallel` instead",
                "if this is an update's handler, change a local list, dict or object instead: `state.total += 1`",
            ),
        )

    def visit_Await(self, node: ast.Await | ast.AsyncFor | ast.AsyncWith) -> None:
        """Report ``await``, ``async for`` and ``async with``."""
        self._report_async(node, "a workflow has no event loop, so it cannot await")
        self.generic_visit(node)

    visit_AsyncFor = visit_Await  # noqa: N815
    visit_AsyncWith = visit_Await  # noqa: N815

    def visit_ExceptHandler(self, node: ast.ExceptHandler) -> None:
        """Report a catch-all handler, which would swallow a cancellation."""
        catches_all = node.type is None or any(
            isinstance(part, ast.Name) and self._names.target(part) == Builtin("BaseException")
            for part in ast.walk(node.type)
        )
        # A handler that ends with a bare `raise` swallows nothing.
        raises_again = any(
            isinstance(part, ast.Raise) and part.exc is None for part in node.body[-1:]
        )
        if catches_all and not raises_again:
            head = "except:" if node.type is None else f"except {self._text(node.type)}"
            self._visitor.report(
                "RPY21",
                f"`{head}` also catches the run's cancellation and `GeneratorExit`",
                node,
                help=("catch specific errors: `except WorkflowFailed as failure:`",),
            )
        for statement in node.body:
            self.visit(statement)

    def visit_Lambda(self, node: ast.Lambda) -> None:
        """Check a lambda where it is defined."""
        self._check_defaults(node)
        self.visit(node.body)

    def _check_defaults(self, node: ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda) -> None:
        """Report each default that is a list, a dict or a set. Python creates it once, so all runs share it."""
        defaults = [
            *node.args.defaults,
            *(value for value in node.args.kw_defaults if value is not None),
        ]
        for default in defaults:
            is_mutable = isinstance(
                default, ast.List | ast.Dict | ast.Set | ast.ListComp | ast.DictComp | ast.SetComp
            ) or (
                isinstance(default, ast.Call)
                and self._names.target(default.func)
                in (Builtin("list"), Builtin("dict"), Builtin("set"))
            )
            if is_mutable:
                self._visitor.report(
                    "RPY22",
                    f"the default `{self._text(default)}` is shared by all runs",
                    default,
                    "changes to it leak into later runs",
                    help=("use `None` (or a tuple) and create a new object inside the function",),
                )
