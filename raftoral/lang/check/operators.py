"""Checks unary and binary operators, and selects the primitive for their operand types."""

from __future__ import annotations

from datetime import timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Final

from raftoral.lang.check.nodes import Node, Typed, const, do
from raftoral.lang.diagnostics import Label
from raftoral.lang.types import (
    BOOL,
    DECIMAL,
    DURATION,
    INT,
    JSON,
    NOTHING,
    STRING,
    TIMESTAMP,
    UNKNOWN,
    EnumType,
    ListType,
    MapType,
    MoneyType,
    OptionalType,
    Simple,
    Type,
    common_type,
    number,
    ordered,
    required,
    show,
    storable,
)
from raftoral.values import Money

if TYPE_CHECKING:
    from raftoral.lang import ast
    from raftoral.lang.check.expressions import Expressions
    from raftoral.values import Value


_ORDER: Final = {"<": "lt", "<=": "le", ">": "gt", ">=": "ge"}


def negative(c: Expressions, node: ast.Unary) -> Typed:
    """Return the type and IR of ``-e``."""
    kind, ir = c.expr(node.operand)
    match kind:
        case MoneyType():
            return kind, do("neg.money", ir)
        case Simple("int" | "decimal" | "duration"):
            return kind, do(f"neg.{kind.name}", ir)
        case _ if kind == UNKNOWN:
            return kind, ir
        case _:
            return c.error("RWF0213", f"cannot negate {show(kind)}", node.span)


def binary(c: Expressions, node: ast.Binary) -> Typed:
    """Return the type and IR of a binary operation."""
    operator = node.operator
    if operator in ("and", "or"):
        return logic(c, node)
    if operator == "??":
        return coalesce(c, node)
    left, a = c.expr(node.left)
    right, b = c.expr(node.right)
    if UNKNOWN in (left, right):
        return (BOOL if operator in _COMPARISONS else UNKNOWN), do("eq", a, b)
    if operator in ("==", "!="):
        return equal(c, node, left, right, a, b)
    if operator == "in":
        return membership(c, node, left, right, a, b)
    left, right = c.assume_present(node.left, left), c.assume_present(node.right, right)
    if operator in _ORDER and left == right and (ranks := _ranks(c, left)):
        return BOOL, do(_ORDER[operator], do("at.map", ranks, a), do("at.map", ranks, b))
    resolved = arithmetic(operator, left, right)
    if resolved is None:
        return unsupported(c, node, left, right)
    kind, primitive, swapped = resolved
    return kind, do(primitive, b, a) if swapped else do(primitive, a, b)


def _ranks(c: Expressions, kind: Type) -> Node | None:
    """Return a constant map from each enum case to its position, or None unless all cases are without fields."""
    enum = c.definitions.known.enums.get(kind.name) if isinstance(kind, EnumType) else None
    if enum is None or any(case.fields for case in enum.cases.values()):
        return None
    return const({name: place for place, name in enumerate(enum.cases)})


def logic(c: Expressions, node: ast.Binary) -> Typed:
    """Return the type and IR of `and` and `or`."""
    what = f"each operand of `{node.operator}`"
    left = c.value(node.left, BOOL, what)
    yes, no = c.facts(node.left)
    with c.narrowing(yes if node.operator == "and" else no):
        right = c.value(node.right, BOOL, what)
    return BOOL, [node.operator, left, right]


def coalesce(c: Expressions, node: ast.Binary) -> Typed:
    """Return the type and IR of ``a ?? b``."""
    left, a = c.unnarrowed(node.left)
    right, b = c.expr(node.right, required(left))
    if left not in (UNKNOWN, JSON, NOTHING) and not isinstance(left, OptionalType):
        message = f"{show(left)} is never none, so `??` has no effect"
        return c.error("RWF0217", message, node.left.span)
    kind = common_type(right if left == NOTHING else required(left), right)
    if kind is None:
        message = f"the operands of `??` have incompatible types: {show(required(left))} and {show(right)}"
        return c.error("RWF0213", message, node.span)
    return kind, ["otherwise", a, b]


def equal(c: Expressions, node: ast.Binary, left: Type, right: Type, a: Node, b: Node) -> Typed:
    """Return the type and IR of ``==`` and ``!=``."""
    if NOTHING in (left, right):
        negated = " not" if node.operator == "!=" else ""
        message = f"use `is{negated} none` to compare with none"
        return BOOL, c.error("RWF0213", message, node.span)[1]
    if check_currencies(c, node, left, right):
        return BOOL, const(None)
    mixed = number(left) and number(right)
    kind = left if mixed else common_type(left, right)
    if kind is None or not storable(kind):
        message = f"{show(left)} and {show(right)} are never equal"
        return c.error("RWF0213", message, node.span)
    plain = mixed or (isinstance(kind, Simple) and kind != JSON)
    primitive = ("eq" if node.operator == "==" else "ne") + (".plain" if plain else "")
    return BOOL, do(primitive, a, b)


def membership(
    c: Expressions, node: ast.Binary, left: Type, right: Type, a: Node, b: Node
) -> Typed:
    """Return the type and IR of ``a in b``."""
    match right:
        case ListType(item) if common_type(left, item) is not None:
            return BOOL, do("in.list", a, b)
        case MapType() if left == STRING:
            return BOOL, do("in.map", a, b)
        case Simple("string") if left == STRING:
            return BOOL, do("in.string", a, b)
        case _:
            message = f"`in` is not supported for {show(left)} and {show(right)}"
            return c.error("RWF0213", message, node.span)


def check_currencies(c: Expressions, node: ast.Binary, left: Type, right: Type) -> bool:
    """Report two amounts whose currencies are known to differ. Returns whether they do."""
    if not isinstance(left, MoneyType) or not isinstance(right, MoneyType):
        return False
    if not left.currency or not right.currency or left.currency == right.currency:
        return False
    c.diagnostics.error(
        "RWF0214",
        "these amounts are in different currencies",
        node.left.span,
        f"this side is {left.currency}",
        labels=(Label(node.right.span, f"this side is {right.currency}"),),
        help=("convert one of them in an activity, whose result is recorded",),
        notes=("exchange rates change, so an implicit conversion would differ on replay",),
    )
    return True


def unsupported(c: Expressions, node: ast.Binary, left: Type, right: Type) -> Typed:
    """Report an operator that does not support its operand types."""
    operator = node.operator
    if check_currencies(c, node, left, right):
        return (BOOL if operator in _COMPARISONS else left), const(None)
    for side, kind in ((node.left, left), (node.right, right)):
        if isinstance(kind, OptionalType):
            c.diagnostics.error(
                "RWF0211",
                f"this may be none, but `{operator}` needs a value",
                side.span,
                f"this is {show(kind)}",
                help=("add a default with `?? value`",),
            )
            return UNKNOWN, const(None)
    message = f"`{operator}` is not supported for {show(left)} and {show(right)}"
    label = f"{show(left)} {operator} {show(right)}"
    help_ = (
        _likely_fix(operator, left, right)
        or _supported_operators(left)
        or _supported_operators(right)
    )
    c.diagnostics.error("RWF0213", message, node.span, label, help=help_)
    return BOOL if operator in _COMPARISONS else UNKNOWN, const(None)


def _supported_operators(kind: Type) -> tuple[str, ...]:
    """Return help that lists the operators of a type, or what to use instead."""
    match kind:
        case EnumType():
            return ("an enum is ordered only if no case has fields; otherwise use `is` or `match`",)
        case MoneyType():
            return (
                "amounts support `+ -` and comparisons, `* /` by a number, and `money / money`",
            )
        case ListType():
            return ("`+` joins two lists of one type: `xs + [x]`; `[x for x in xs if c]` filters",)
        case MapType():
            return ('combine maps with `merge(a, b)`, and set a key with `{...m, "key": value}`',)
        case Simple(name) if name in _OPERATOR_HELP:
            return (_OPERATOR_HELP[name],)
        case _:
            return ()


def _likely_fix(operator: str, left: Type, right: Type) -> tuple[str, ...]:
    """Return help with the most likely correction for mismatched operands, if there is one."""
    if operator == "+" and STRING in (left, right):
        return ('use string interpolation: "... {value}"',)
    number = INT in (left, right) or DECIMAL in (left, right)
    if not number or operator in ("*", "/", "//", "%"):
        return ()
    if DURATION in (left, right):
        return ("a duration needs a unit: `90s`, `1h30m`",)
    for kind in (left, right):
        if isinstance(kind, MoneyType):
            return (f"an amount needs a currency: `9.99{kind.currency or 'EUR'}`",)
    return ()


# ------------------------------------------------------------------ tables
_LITERALS: Final[dict[type, Type]] = {
    bool: BOOL,
    int: INT,
    str: STRING,
    type(None): NOTHING,
    timedelta: DURATION,
    Decimal: DECIMAL,
}
_OPERATOR_HELP: Final = {
    "duration": "durations support `+ -`, `* /` by an int, and `d // 1m` for a whole number of minutes",
    "timestamp": "a timestamp supports `+ -` a duration, and `-` another timestamp",
    "decimal": "`//` and `%` are for ints; `whole(d)` rounds to an int",
    "string": "`+` joins two strings; `number(s)` and `decode(type, s)` parse one",
    "bool": "bools support `and`, `or` and `not`; `count(bs)` counts the true ones",
    "json": "`decode(type, x)` converts json to a typed value",
}
_COMPARISONS: Final = frozenset({"==", "!=", "<", "<=", ">", ">=", "in"})


def literal_type(value: Value) -> Type:
    """Return the type of a literal."""
    if isinstance(value, Money):
        return MoneyType(value.currency)
    return _LITERALS[type(value)]


def arithmetic(operator: str, left: Type, right: Type) -> tuple[Type, str, bool] | None:
    """Return the result type, the primitive and whether to swap the operands, or None if unsupported."""
    if operator in _ORDER:
        return _comparison(_ORDER[operator], left, right)
    if number(left) and number(right):
        return _numbers(operator, left, right)
    match left, operator, right:
        case Simple("string"), "+", Simple("string"):
            return STRING, "concat", False
        case ListType(), "+", ListType():
            kind = common_type(left, right)
            return None if kind is None else (kind, "concat.list", False)
        case MoneyType(a), "+" | "-", MoneyType(b):
            if a and b and a != b:
                return None
            return MoneyType(a or b), "add.money" if operator == "+" else "sub.money", False
        case MoneyType(a), "/", MoneyType(b):
            return None if a and b and a != b else (DECIMAL, "ratio.money", False)
        case MoneyType(), "*" | "/", _ if number(right):
            return left, "mul.money" if operator == "*" else "div.money", False
        case _, "*", MoneyType() if number(left):
            return right, "mul.money", True
        case Simple("duration"), "+" | "-", Simple("duration"):
            return DURATION, "add.duration" if operator == "+" else "sub.duration", False
        case Simple("duration"), "*" | "/", Simple("int"):
            return DURATION, "mul.duration" if operator == "*" else "div.duration", False
        case Simple("int"), "*", Simple("duration"):
            return DURATION, "mul.duration", True
        case Simple("duration"), "//", Simple("duration"):
            return INT, "ratio.duration", False
        case Simple("timestamp"), "+" | "-", Simple("duration"):
            name = "shift.timestamp" if operator == "+" else "back.timestamp"
            return TIMESTAMP, name, False
        case Simple("timestamp"), "-", Simple("timestamp"):
            return DURATION, "since.timestamp", False
        case _:
            return None


def _numbers(operator: str, left: Type, right: Type) -> tuple[Type, str, bool] | None:
    names = {"+": "add", "-": "sub", "*": "mul", "/": "div", "//": "floordiv", "%": "mod"}
    name = names.get(operator)
    if name is None:
        return None
    whole = left == right == INT
    if operator in ("//", "%"):
        return (INT, f"{name}.int", False) if whole else None
    if whole and operator != "/":
        return INT, f"{name}.int", False
    return DECIMAL, f"{name}.decimal", False


def _comparison(name: str, left: Type, right: Type) -> tuple[Type, str, bool] | None:
    match left, right:
        case MoneyType(a), MoneyType(b):
            return None if a and b and a != b else (BOOL, f"{name}.money", False)
        case _ if number(left) and number(right):
            return BOOL, name, False
        case _ if left == right and ordered(left):
            return BOOL, name, False
        case _:
            return None
