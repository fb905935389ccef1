"""Tracks the variables in scope, block by block, while a body is checked.

A body is a workflow or a function. At run time its variables are in a list, the frame; a slot is an index in it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from raftoral.lang import ast
from raftoral.lang.diagnostics import Label, did_you_mean
from raftoral.lang.grammar import RESERVED, keywords
from raftoral.lang.source import Span

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.lang.ast import Ident
    from raftoral.lang.diagnostics import Diagnostics
    from raftoral.lang.types import Type

Role: TypeAlias = Literal[
    "let", "var", "checkpoint", "input", "compute", "callback", "loop", "catch"
]

ROLES: Final = {
    "let": "declared with `let`",
    "var": "a variable",
    "checkpoint": "a checkpoint",
    "input": "an input",
    "compute": "the result of a step",
    "callback": "a callback",
    "loop": "bound by a loop or pattern",
    "catch": "a caught error",
}
"""A description of each role, for diagnostics."""


@dataclass(slots=True)
class Variable:
    """A variable: its slot in the frame, its type, and its role, which determines whether it can be assigned.

    ``branch`` numbers the concurrent branch that declares it, and only that branch may assign to it.
    ``first`` and ``last`` are the numbers of the statements between which a debugger shows it; -1 means never.
    """

    name: Ident
    type: Type
    slot: int
    role: Role
    branch: int = 0
    used: bool = False
    first: int = -1
    last: int = -1


@dataclass(slots=True)
class Scope:
    """The variables in scope, innermost block last. Slots are never reused.

    ``where`` names the body in diagnostics, such as "fn twice". ``branch`` numbers the current concurrent branch; it
    is 0 outside any. ``declared_later`` holds the names that each open block declares, to diagnose a use before the
    declaration. ``variables`` lists all variables so far, in slot order.
    """

    diagnostics: Diagnostics
    where: str
    hint: str = ""
    """Help to add to the diagnostic for an undefined name."""
    branch: int = 0
    blocks: list[dict[str, Variable]] = field(default_factory=lambda: [{}])
    declared_later: list[frozenset[str]] = field(default_factory=lambda: [frozenset()])
    variables: list[Variable] = field(default_factory=list)

    def find(self, name: str) -> Variable | None:
        """Return the variable called ``name``, or None."""
        for block in reversed(self.blocks):
            if name in block:
                return block[name]
        return None

    def open(self) -> None:
        """Enter a block."""
        self.blocks.append({})
        self.declared_later.append(frozenset())

    def declare(self, name: Ident, kind: Type, role: Role) -> Variable:
        """Add a variable to the innermost block. Reports a name that is reserved or already declared."""
        _check_reserved(name, self.diagnostics, assigned=role in ("var", "checkpoint"))
        before = self.find(name.text)
        if before is not None:
            self.diagnostics.error(
                "RWF0121",
                f"`{name.text}` is already declared",
                name.span,
                "choose another name",
                labels=(Label(before.name.span, "declared here"),),
            )
        # Slots start at 1, since the evaluator keeps its own state in slot 0.
        variable = Variable(name, kind, len(self.variables) + 1, role, self.branch)
        self.variables.append(variable)
        if name.text != "_":
            self.blocks[-1][name.text] = variable
        return variable

    def allocate_slot(self, kind: Type) -> int:
        """Allocate an unnamed slot for the evaluator, and return its number."""
        unnamed = ast.Ident(Span(0, 0), "")
        variable = Variable(unnamed, kind, len(self.variables) + 1, "loop", used=True)
        self.variables.append(variable)
        return variable.slot

    def names(self) -> list[str]:
        """Return the names in scope."""
        return [name for block in self.blocks for name in block]

    def declares_elsewhere(self, name: str) -> bool:
        """Return whether a name that is not in scope is declared later, or in a block that has ended."""
        is_later = any(name in names for names in self.declared_later)
        return is_later or any(variable.name.text == name for variable in self.variables)

    def report_unknown(self, name: str, span: Span, more: Iterable[str] = ()) -> None:
        """Report a name that is not in scope: undefined, declared later, or declared in a block that has ended.

        ``more`` adds candidates for the "did you mean" suggestion.
        """
        if any(name in names for names in self.declared_later):
            message = f"`{name}` is used before it is declared"
            self.diagnostics.error("RWF0202", message, span, "declared further down")
            return
        if expired := [variable for variable in self.variables if variable.name.text == name]:
            inside = Label(expired[-1].name.span, "declared here, in a block that has ended")
            self.diagnostics.error(
                "RWF0201",
                f"cannot find `{name}` in {self.where}",
                span,
                labels=(inside,),
                help=(
                    "declare a `var` before the block and assign to it inside; in a branch, use `give`",
                ),
            )
            return
        suggestion = did_you_mean(name, [*self.names(), *more, "none", "true", "false"])
        labels: tuple[Label, ...] = ()
        if suggestion:
            # The suggestion reads "did you mean `name`?".
            suggested = self.find(suggestion.split("`")[1])
            if suggested is not None:
                labels = (Label(suggested.name.span, f"`{suggested.name.text}` is declared here"),)
        message = f"cannot find `{name}` in {self.where}"
        help_ = (self.hint,) if self.hint else ()
        label = suggestion or "not declared here"
        self.diagnostics.error("RWF0201", message, span, label, labels=labels, help=help_)


def _check_reserved(name: Ident, diagnostics: Diagnostics, *, assigned: bool) -> None:
    """Report a keyword that is used as a variable name.

    A keyword that never starts an expression may name a variable that is never assigned to. In an assignment the
    name starts a statement, where the parser would read it as the keyword.
    """
    if name.text not in (keywords() if assigned else RESERVED):
        return
    may_name_a_value = name.text not in RESERVED
    diagnostics.error(
        "RWF0110",
        f"`{name.text}` is a keyword",
        name.span,
        "cannot be assigned to" if may_name_a_value else "cannot be used as a name",
        help=(f"use a more specific name, or `{name.text}_`",),
    )
