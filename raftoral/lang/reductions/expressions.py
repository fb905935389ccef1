"""Parser callbacks that build the syntax nodes of expressions and patterns.

Lark calls the method named after a rule of ``grammar/rwf.lark`` when it reduces that rule. ``children`` holds the
rule's tokens and nodes in grammar order, with None for an absent optional part. `at` returns the span of one token,
and `span` the range from one child to another.
"""

from __future__ import annotations

from datetime import datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any

from lark import Transformer

from raftoral.lang import ast
from raftoral.lang.ast import Ident
from raftoral.lang.reductions import literals
from raftoral.lang.reductions.tokens import (
    at,
    dotted_ident,
    ident,
    last,
    optional_ident,
    report,
    span,
)
from raftoral.values import Money, parse_span

if TYPE_CHECKING:
    from lark import Token


class Expressions(Transformer[Any, Any]):
    """One method per grammar rule. ``children`` is the list of the rule's children."""

    def single_expr(self, children: list[Any]) -> Any:
        return children[0]

    def if_expr(self, children: list[Any]) -> ast.Choice:
        return ast.Choice(span(children[0], children[5]), children[1], children[3], children[5])

    # operators
    def coalesce(self, children: list[Any]) -> ast.Binary:
        return ast.Binary(span(children[0], children[1]), "??", children[0], children[1])

    def or_(self, children: list[Any]) -> ast.Binary:
        return ast.Binary(span(children[0], children[1]), "or", children[0], children[1])

    def and_(self, children: list[Any]) -> ast.Binary:
        return ast.Binary(span(children[0], children[1]), "and", children[0], children[1])

    def not_(self, children: list[Any]) -> ast.Unary:
        return ast.Unary(span(children[0], children[1]), "not", children[1])

    def binary(self, children: list[Any]) -> ast.Binary:
        return ast.Binary(
            span(children[0], children[2]), children[1].value, children[0], children[2]
        )

    def in_(self, children: list[Any]) -> ast.Binary:
        return ast.Binary(span(children[0], children[1]), "in", children[0], children[1])

    def not_in(self, children: list[Any]) -> ast.Unary:
        where = span(children[0], children[2])
        return ast.Unary(where, "not", ast.Binary(where, "in", children[0], children[2]))

    def is_none(self, children: list[Any]) -> ast.IsNone:
        return ast.IsNone(span(children[0], children[2]), children[0], children[1] is not None)

    def is_shape(self, children: list[Any]) -> ast.IsShape:
        return ast.IsShape(
            span(children[0], children[2]), children[0], children[2], children[1] is not None
        )

    def neg(self, children: list[Any]) -> ast.Unary:
        return ast.Unary(span(children[0], children[1]), "-", children[1])

    # members, subscripts and calls
    def member(self, children: list[Any]) -> ast.Member:
        return ast.Member(
            span(children[0], children[1]), children[0], ident(children[1]), optional=False
        )

    def opt_member(self, children: list[Any]) -> ast.Member:
        return ast.Member(
            span(children[0], children[2]), children[0], ident(children[2]), optional=True
        )

    def index(self, children: list[Any]) -> ast.Subscript:
        return ast.Subscript(span(children[0], children[2]), children[0], children[1])

    def slice(self, children: list[Any]) -> ast.Slice:
        return ast.Slice(span(children[0], children[3]), children[0], children[1], children[2])

    def apply(self, children: list[Any]) -> ast.Call:
        return ast.Call(span(children[0], children[2]), children[0], children[1])

    def args(self, children: list[Any]) -> tuple[ast.Arg, ...]:
        return tuple(children)

    def arg(self, children: list[Any]) -> ast.Arg:
        name = optional_ident(children[0])
        return ast.Arg(span(name or children[1], children[1]), name, children[1])

    def comp_arg(self, children: list[Any]) -> ast.Arg:
        """Build a comprehension without brackets that is a call's argument, as in ``sum(x for x in xs)``."""
        comprehension = self._each(children[0], children[1], children[0], last(children[1]))
        return ast.Arg(comprehension.span, None, comprehension)

    # atoms
    def name(self, children: list[Any]) -> ast.Name:
        return ast.Name(at(children[0]), children[0].value)

    def uname(self, children: list[Any]) -> ast.TypeName:
        return ast.TypeName(at(children[0]), children[0].value)

    def group(self, children: list[Any]) -> Any:
        return children[0]

    def decode(self, children: list[Any]) -> ast.Decode:
        return ast.Decode(span(children[0], children[-1]), children[1], children[2])

    def list_of(self, children: list[Any]) -> ast.ListOf:
        return ast.ListOf(
            span(children[0], children[-1]), tuple(x for x in children[1:-1] if x is not None)
        )

    def comprehension(self, children: list[Any]) -> ast.Comprehension:
        return self._each(children[1], children[2], children[0], children[3])

    def each(self, children: list[Any]) -> list[Any]:
        return children

    def _each(self, item: Any, clause: list[Any], first: Any, end: Any) -> ast.Comprehension:
        """Build a comprehension from its item and its `for` clause, spanning from ``first`` to ``end``."""
        (index, variable), source, condition = clause
        return ast.Comprehension(span(first, end), item, index, variable, source, condition)

    def variables(self, children: list[Any]) -> tuple[Ident | None, Ident]:
        return (
            (None, ident(children[0]))
            if children[1] is None
            else (ident(children[0]), ident(children[1]))
        )

    def map_of(self, children: list[Any]) -> ast.MapOf:
        return ast.MapOf(
            span(children[0], children[-1]), tuple(x for x in children[1:-1] if x is not None)
        )

    def update(self, children: list[Any]) -> ast.Update:
        return ast.Update(span(children[0], children[-1]), children[1], tuple(children[2:-1]))

    def entry(self, children: list[Any]) -> ast.Entry:
        key: Token = children[0]
        name: Ident | ast.Text = ident(key)
        if key.type == "STRING":
            found = literals.text(name.span, name.span.start + 1, name.span.end - 1)
            name = found if isinstance(found, ast.Text) else Ident(found.span, str(found.value))
        return ast.Entry(span(key, children[1]), name, children[1])

    # literals
    def integer(self, children: list[Any]) -> ast.Literal:
        return ast.Literal(at(children[0]), literals.integer_value(children[0]))

    def decimal(self, children: list[Any]) -> ast.Literal:
        return ast.Literal(
            at(children[0]), literals.decimal_value(children[0].value, at(children[0]))
        )

    def duration(self, children: list[Any]) -> ast.Literal:
        try:
            return ast.Literal(at(children[0]), parse_span(children[0].value))
        except ValueError as error:
            report("RWF0008", str(error), at(children[0]), "too long")
            return ast.Literal(at(children[0]), parse_span("0s"))

    def money(self, children: list[Any]) -> ast.Literal:
        text = children[0].value
        return ast.Literal(
            at(children[0]), Money(literals.decimal_value(text[:-3], at(children[0])), text[-3:])
        )

    def timestamp(self, children: list[Any]) -> ast.Literal:
        return ast.Literal(at(children[0]), literals.timestamp_value(children[0]))

    def string(self, children: list[Any]) -> ast.Literal | ast.Text:
        where = at(children[0])
        return literals.text(where, where.start + 1, where.end - 1)

    def long_string(self, children: list[Any]) -> ast.Literal | ast.Text:
        where = at(children[0])
        skip = 4 if children[0].value[3:4] == "\n" else 3
        return literals.text(where, where.start + skip, max(where.start + skip, where.end - 3))

    def true(self, children: list[Any]) -> ast.Literal:
        return ast.Literal(at(children[0]), True)

    def false(self, children: list[Any]) -> ast.Literal:
        return ast.Literal(at(children[0]), False)

    def none(self, children: list[Any]) -> ast.Literal:
        return ast.Literal(at(children[0]), None)

    # patterns
    def bind_pattern(self, children: list[Any]) -> ast.BindPattern:
        return ast.BindPattern(at(children[0]), ident(children[0]))

    def alternatives(self, children: list[Any]) -> ast.Alternatives:
        return ast.Alternatives(span(children[0], children[-1]), tuple(children))

    def literal_pattern(self, children: list[Any]) -> ast.LiteralPattern:
        literal = children[-1]
        where = span(children[0], literal)
        if not isinstance(literal, ast.Literal):
            report(
                "RWF0001",
                "a string pattern must be constant",
                literal.span,
                "interpolation is not allowed",
            )
            return ast.LiteralPattern(where, ast.Literal(where, ""))
        if len(children) == 1:
            return ast.LiteralPattern(where, literal)
        match literal.value:
            case bool() | None | str() | datetime():
                report("RWF0001", "only a number can be negative", where)
                return ast.LiteralPattern(where, ast.Literal(where, 0))
            case Money(amount, currency):
                return ast.LiteralPattern(where, ast.Literal(where, Money(-amount, currency)))
            case int() | Decimal() as number:
                return ast.LiteralPattern(where, ast.Literal(where, -number))
            case value:
                return ast.LiteralPattern(where, ast.Literal(where, value))

    def shape_pattern(self, children: list[Any]) -> ast.ShapePattern:
        name: Ident = children[0]
        if children[1] is None:
            return ast.ShapePattern(name.span, name, None)
        fields = tuple(x for x in children[2:-1] if type(x) is ast.FieldPattern)
        return ast.ShapePattern(span(name, children[-1]), name, fields)

    def shape_name(self, children: list[Any]) -> Ident:
        return dotted_ident([token for token in children if token is not None])

    def field_pattern(self, children: list[Any]) -> ast.FieldPattern:
        name = ident(children[0])
        if len(children) == 1 or children[2] is None:
            return ast.FieldPattern(name.span, name, ast.BindPattern(name.span, name))
        return ast.FieldPattern(span(name, children[2]), name, children[2])
