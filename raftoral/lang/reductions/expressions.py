"""Parser callbacks that build the syntax nodes of expressions and patterns.

Lark calls the method named after a rule of ``grammar/rwf.lark`` when it reduces that rule. ``children`` holds the
rule's tokens and nodes in grammar order, with None for an absent optional part. Most rules here drop their
punctuation, apart from the brackets that the span needs. For ``xs[1:]``, it is

    [Name("xs"), Literal(1), None, Token("]")]

`at` returns the span of one token, `span` the range from one child to another, and `last` the last child that is
present. `report` adds an error to the source. The method then returns a stand-in, so that parsing goes on.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any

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


class Expressions(Transformer[Any, Any]):
    """One method per grammar rule. ``children`` is the list of the rule's children."""

    def single_expr(self, children: list[Any]) -> Any:
        return children[0]

    def if_expr(self, children: list[Any]) -> ast.Choice:
        keyword, condition, _then, then, _else, otherwise = children
        return ast.Choice(span(keyword, otherwise), condition, then, otherwise)

    # operators
    def coalesce(self, children: list[Any]) -> ast.Binary:
        left, right = children
        return ast.Binary(span(left, right), "??", left, right)

    def or_(self, children: list[Any]) -> ast.Binary:
        left, right = children
        return ast.Binary(span(left, right), "or", left, right)

    def and_(self, children: list[Any]) -> ast.Binary:
        left, right = children
        return ast.Binary(span(left, right), "and", left, right)

    def not_(self, children: list[Any]) -> ast.Unary:
        keyword, operand = children
        return ast.Unary(span(keyword, operand), "not", operand)

    def binary(self, children: list[Any]) -> ast.Binary:
        left, operator, right = children
        return ast.Binary(span(left, right), operator.value, left, right)

    def in_(self, children: list[Any]) -> ast.Binary:
        item, container = children
        return ast.Binary(span(item, container), "in", item, container)

    def not_in(self, children: list[Any]) -> ast.Unary:
        item, _not, container = children
        where = span(item, container)
        return ast.Unary(where, "not", ast.Binary(where, "in", item, container))

    def is_none(self, children: list[Any]) -> ast.IsNone:
        operand, not_, none = children
        return ast.IsNone(span(operand, none), operand, negated=not_ is not None)

    def is_shape(self, children: list[Any]) -> ast.IsShape:
        operand, not_, pattern = children
        return ast.IsShape(span(operand, pattern), operand, pattern, negated=not_ is not None)

    def neg(self, children: list[Any]) -> ast.Unary:
        minus, operand = children
        return ast.Unary(span(minus, operand), "-", operand)

    # members, subscripts and calls
    def member(self, children: list[Any]) -> ast.Member:
        base, name = children
        return ast.Member(span(base, name), base, ident(name), optional=False)

    def opt_member(self, children: list[Any]) -> ast.Member:
        base, _question_dot, name = children
        return ast.Member(span(base, name), base, ident(name), optional=True)

    def index(self, children: list[Any]) -> ast.Subscript:
        base, index, close = children
        return ast.Subscript(span(base, close), base, index)

    def slice(self, children: list[Any]) -> ast.Slice:
        base, start, end, close = children
        return ast.Slice(span(base, close), base, start, end)

    def apply(self, children: list[Any]) -> ast.Call:
        callee, args, close = children
        return ast.Call(span(callee, close), callee, args)

    def args(self, children: list[Any]) -> tuple[ast.Arg, ...]:
        return tuple(children)

    def arg(self, children: list[Any]) -> ast.Arg:
        name_token, value = children
        name = optional_ident(name_token)
        return ast.Arg(span(name or value, value), name, value)

    def comp_arg(self, children: list[Any]) -> ast.Arg:
        """Build a comprehension without brackets that is a call's argument, as in ``sum(x for x in xs)``."""
        item, clause = children
        comprehension = self._each(item, clause, first=item, end=last(clause))
        return ast.Arg(comprehension.span, name=None, value=comprehension)

    # atoms
    def name(self, children: list[Any]) -> ast.Name:
        return ast.Name(at(children[0]), children[0].value)

    def uname(self, children: list[Any]) -> ast.TypeName:
        """Build a capitalized name: a constant, a record, an enum or an error."""
        return ast.TypeName(at(children[0]), children[0].value)

    def group(self, children: list[Any]) -> Any:
        """Return the expression inside parentheses. Its span does not include them."""
        return children[0]

    def decode(self, children: list[Any]) -> ast.Decode:
        keyword, kind, value, close = children
        return ast.Decode(span(keyword, close), kind, value)

    def list_of(self, children: list[Any]) -> ast.ListOf:
        opening, *items, close = children  # For `[]`, the items are one None.
        return ast.ListOf(span(opening, close), tuple(each for each in items if each is not None))

    def comprehension(self, children: list[Any]) -> ast.Comprehension:
        opening, item, clause, close = children
        return self._each(item, clause, first=opening, end=close)

    def each(self, children: list[Any]) -> list[Any]:
        """Return the `for` clause of a comprehension as ``[variables, source, condition]``, for `_each`."""
        return children

    def _each(self, item: Any, clause: list[Any], first: Any, end: Any) -> ast.Comprehension:
        """Build a comprehension from its item and its `for` clause, spanning from ``first`` to ``end``."""
        (index, variable), source, condition = clause
        return ast.Comprehension(span(first, end), item, index, variable, source, condition)

    def variables(self, children: list[Any]) -> tuple[Ident | None, Ident]:
        """Return the index and the item of ``for i, x``. In ``for x``, the index is None."""
        first, second = children
        return (None, ident(first)) if second is None else (ident(first), ident(second))

    def map_of(self, children: list[Any]) -> ast.MapOf:
        opening, *entries, close = children  # For `{}`, the entries are one None.
        return ast.MapOf(span(opening, close), tuple(each for each in entries if each is not None))

    def update(self, children: list[Any]) -> ast.Update:
        """Build ``{...base, field: value}``."""
        opening, base, *entries, close = children
        return ast.Update(span(opening, close), base, tuple(entries))

    def entry(self, children: list[Any]) -> ast.Entry:
        key, value = children
        name: Ident | ast.Text = ident(key)
        if key.type == "STRING":
            # `"a b"` is a fixed key, like a name. `"{id}"` stays an expression, which computes the key.
            found = literals.text(name.span, name.span.start + 1, name.span.end - 1)
            name = found if isinstance(found, ast.Text) else Ident(found.span, str(found.value))
        return ast.Entry(span(key, value), name, value)

    # literals
    def integer(self, children: list[Any]) -> ast.Literal:
        return ast.Literal(at(children[0]), literals.integer_value(children[0]))

    def decimal(self, children: list[Any]) -> ast.Literal:
        (token,) = children
        return ast.Literal(at(token), literals.decimal_value(token.value, at(token)))

    def duration(self, children: list[Any]) -> ast.Literal:
        try:
            return ast.Literal(at(children[0]), parse_span(children[0].value))
        except ValueError as error:
            report("RWF0008", str(error), at(children[0]), "too long")
            return ast.Literal(at(children[0]), parse_span("0s"))

    def money(self, children: list[Any]) -> ast.Literal:
        (token,) = children
        amount, currency = token.value[:-3], token.value[-3:]  # `9.99EUR`
        return ast.Literal(at(token), Money(literals.decimal_value(amount, at(token)), currency))

    def timestamp(self, children: list[Any]) -> ast.Literal:
        return ast.Literal(at(children[0]), literals.timestamp_value(children[0]))

    def string(self, children: list[Any]) -> ast.Literal | ast.Text:
        where = at(children[0])
        return literals.text(where, where.start + 1, where.end - 1)

    def long_string(self, children: list[Any]) -> ast.Literal | ast.Text:
        where = at(children[0])
        # Skip the three quotes, and a newline that directly follows them.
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
        if not isinstance(literal, ast.Literal):  # It is an interpolated string.
            report(
                "RWF0001",
                "a string pattern must be constant",
                literal.span,
                "interpolation is not allowed",
            )
            return ast.LiteralPattern(where, ast.Literal(where, ""))
        has_minus = len(children) > 1
        if not has_minus:
            return ast.LiteralPattern(where, literal)
        match literal.value:
            case bool() | None | str() | datetime():
                report("RWF0001", "only a number can be negative", where)
                return ast.LiteralPattern(where, ast.Literal(where, 0))
            case Money(amount, currency):
                return ast.LiteralPattern(where, ast.Literal(where, Money(-amount, currency)))
            case int() | Decimal() | timedelta() as number:
                return ast.LiteralPattern(where, ast.Literal(where, -number))
            case value:
                return ast.LiteralPattern(where, ast.Literal(where, value))

    def shape_pattern(self, children: list[Any]) -> ast.ShapePattern:
        name, opening, *inside, close = children
        if opening is None:
            return ast.ShapePattern(name.span, name, fields=None)
        # Skip the commas.
        fields = tuple(each for each in inside if type(each) is ast.FieldPattern)
        return ast.ShapePattern(span(name, close), name, fields)

    def shape_name(self, children: list[Any]) -> Ident:
        return dotted_ident([token for token in children if token is not None])

    def field_pattern(self, children: list[Any]) -> ast.FieldPattern:
        token, _colon, pattern = children
        name = ident(token)
        if pattern is None:  # `Lost(why)` is short for `Lost(why: why)`.
            return ast.FieldPattern(name.span, name, ast.BindPattern(name.span, name))
        return ast.FieldPattern(span(name, pattern), name, pattern)
