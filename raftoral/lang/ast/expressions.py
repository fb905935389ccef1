"""Syntax nodes for the expressions and patterns of `.rwf`. In their docstrings, ``e`` stands for an expression."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from raftoral.lang.ast.base import Ident, TypeRef
    from raftoral.lang.source import Span
    from raftoral.values import Value


@dataclass(frozen=True, slots=True)
class Literal:
    """A number, a string without interpolation, a duration, a timestamp, an amount of money, true, false or none."""

    span: Span
    value: Value


@dataclass(frozen=True, slots=True)
class Text:
    """An interpolated string: ``"order {order.id}"``."""

    span: Span
    parts: tuple[str | Expr, ...]


@dataclass(frozen=True, slots=True)
class Name:
    """A reference to a lowercase name."""

    span: Span
    name: str


@dataclass(frozen=True, slots=True)
class TypeName:
    """A reference to a capitalized name: a constant, a record, an enum or an error."""

    span: Span
    name: str


@dataclass(frozen=True, slots=True)
class Member:
    """``base.name``, or ``base?.name``, which is `none` if the base is `none`."""

    span: Span
    base: Expr
    name: Ident
    optional: bool


@dataclass(frozen=True, slots=True)
class Subscript:
    """``base[at]``."""

    span: Span
    base: Expr
    at: Expr


@dataclass(frozen=True, slots=True)
class Slice:
    """``base[start:end]``. Either bound may be omitted."""

    span: Span
    base: Expr
    start: Expr | None
    end: Expr | None


@dataclass(frozen=True, slots=True)
class Arg:
    """An argument. ``name`` is None if it is positional."""

    span: Span
    name: Ident | None
    value: Expr


@dataclass(frozen=True, slots=True)
class Call:
    """``callee(args)``: a call of a function or a built-in, or the construction of a record or an error."""

    span: Span
    callee: Expr
    args: tuple[Arg, ...]


@dataclass(frozen=True, slots=True)
class Unary:
    """``not e`` or ``-e``."""

    span: Span
    operator: str
    operand: Expr


@dataclass(frozen=True, slots=True)
class Binary:
    """``left operator right``, for all binary operators."""

    span: Span
    operator: str
    left: Expr
    right: Expr


@dataclass(frozen=True, slots=True)
class IsNone:
    """``e is none`` or ``e is not none``."""

    span: Span
    operand: Expr
    negated: bool


@dataclass(frozen=True, slots=True)
class IsShape:
    """``e is Outcome.Approved`` or ``e is not t.Outcome.Approved(by: "ann")``."""

    span: Span
    operand: Expr
    shape: ShapePattern
    negated: bool


@dataclass(frozen=True, slots=True)
class Decode:
    """``decode(type, e)``: converts a json value to the type."""

    span: Span
    type: TypeRef
    value: Expr


@dataclass(frozen=True, slots=True)
class Choice:
    """``if c then a else b``."""

    span: Span
    condition: Expr
    then: Expr
    otherwise: Expr


@dataclass(frozen=True, slots=True)
class ListOf:
    """``[a, b]``."""

    span: Span
    items: tuple[Expr, ...]


@dataclass(frozen=True, slots=True)
class Entry:
    """``key: value`` in a map or an update. An interpolated string is a computed key."""

    span: Span
    key: Ident | Text
    value: Expr


@dataclass(frozen=True, slots=True)
class MapOf:
    """``{a: 1, "b c": 2}``."""

    span: Span
    entries: tuple[Entry, ...]


@dataclass(frozen=True, slots=True)
class Update:
    """``{...base, field: value}``."""

    span: Span
    base: Expr
    entries: tuple[Entry, ...]


@dataclass(frozen=True, slots=True)
class Comprehension:
    """``[item for index, variable in source if condition]``; as a sole argument, the brackets are optional.

    ``index`` is the position in a list, or the key in a map.
    """

    span: Span
    item: Expr
    index: Ident | None
    variable: Ident
    source: Expr
    condition: Expr | None


Expr: TypeAlias = (
    "Literal | Text | Name | TypeName | Member | Subscript | Call | Unary | Binary | IsNone"
    " | Slice | IsShape | Decode | Choice | ListOf | MapOf | Update | Comprehension"
)


@dataclass(frozen=True, slots=True)
class LiteralPattern:
    """A pattern that matches one literal value."""

    span: Span
    literal: Literal


@dataclass(frozen=True, slots=True)
class BindPattern:
    """A pattern that binds the value to a name. ``_`` matches without binding."""

    span: Span
    name: Ident


@dataclass(frozen=True, slots=True)
class FieldPattern:
    """``name: pattern``. A bare ``name`` binds the field to a variable of that name."""

    span: Span
    name: Ident
    pattern: Pattern


@dataclass(frozen=True, slots=True)
class ShapePattern:
    """``Item(sku: s)`` or ``t.Outcome.Approved(by)``; ``fields`` is None without parentheses."""

    span: Span
    name: Ident
    fields: tuple[FieldPattern, ...] | None


@dataclass(frozen=True, slots=True)
class Alternatives:
    """``a | b``."""

    span: Span
    options: tuple[Pattern, ...]


Pattern: TypeAlias = "LiteralPattern | BindPattern | ShapePattern | Alternatives"
