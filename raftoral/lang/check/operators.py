"""Checks the unary and binary operators of `.rwf`, and selects the primitive for their operand types.

A primitive is an operation of the evaluator, such as ``"add.int"``; `do` builds the IR (intermediate representation)
that applies one. In the checks, ``left`` and ``right`` are the operands' types, and ``a`` and ``b`` their IR.
`UNKNOWN` is the type of an expression that already has an error, and `NOTHING` is the type of none.
`checker.error` reports an error, and returns `UNKNOWN` with placeholder IR.

``checker.expr`` returns an expression's type and IR, and ``checker.value`` its IR after a check of its type. `Simple`
is a type without parts, such as int, and ``required(kind)`` is a type without its ``?``. `mismatch_advice` gives extra
help if a timestamp is mixed with a string or an int.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.lang.check.nodes import Node, Typed, const, do
from raftoral.lang.check.timestamps import mismatch_advice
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
    is_number,
    is_ordered,
    is_storable,
    required,
    show,
)
from raftoral.values import Money

if TYPE_CHECKING:
    from raftoral.lang import ast
    from raftoral.lang.check.expressions import Expressions
    from raftoral.lang.source import Span
    from raftoral.values import Value


# The operators that compare by order, with the names of their primitives.
_ORDER: Final = {"<": "lt", "<=": "le", ">": "gt", ">=": "ge"}


def check_negation(checker: Expressions, node: ast.Unary) -> Typed:
    """Return the type and IR of ``-e``."""
    kind, ir = checker.expr(node.operand)
    match kind:
        case MoneyType():
            return kind, do("neg.money", ir)
        case Simple("int" | "decimal" | "duration"):
            return kind, do(f"neg.{kind.name}", ir)
        case _ if kind == UNKNOWN:
            return kind, ir
        case _:
            return checker.error("RWF0213", f"cannot negate {show(kind)}", node.span)


def binary(checker: Expressions, node: ast.Binary) -> Typed:
    """Return the type and IR of a binary operation."""
    operator = node.operator
    if operator in ("and", "or"):
        return check_logical(checker, node)
    if operator == "??":
        return coalesce(checker, node)
    left, a = checker.expr(node.left)
    right, b = checker.expr(node.right)
    # An operand has an error already. The IR is only a placeholder, since such a program never runs.
    if UNKNOWN in (left, right):
        return (BOOL if operator in _COMPARISONS else UNKNOWN), do("eq", a, b)
    if operator in ("==", "!="):
        return check_equality(checker, node, left, right, a, b)
    if operator == "in":
        return check_membership(checker, node, left, right, a, b)
    # The remaining operators do not accept none. After `if x is not none`, a loop with `x = x + 1` makes `x` optional
    # again, because it assigns to `x`. `assume_present` drops that `?`, and the checker verifies later that no
    # assignment to `x` can be none.
    left, right = checker.assume_present(node.left, left), checker.assume_present(node.right, right)
    # Enum cases are stored as their names, but are ordered as they are declared. So compare their positions.
    if operator in _ORDER and left == right and (ranks := _ranks(checker, left)):
        return BOOL, do(_ORDER[operator], do("at.map", ranks, a), do("at.map", ranks, b))
    resolved = resolve_operator(operator, left, right)
    if resolved is None:
        return report_unsupported(checker, node, left, right)
    kind, primitive, swapped = resolved
    return kind, do(primitive, b, a) if swapped else do(primitive, a, b)


def _ranks(checker: Expressions, kind: Type) -> Node | None:
    """Return a constant map from each enum case to its position, or None unless all cases are without fields."""
    enum = checker.definitions.known.enums.get(kind.name) if isinstance(kind, EnumType) else None
    if enum is None or any(case.fields for case in enum.cases.values()):
        return None
    return const({name: position for position, name in enumerate(enum.cases)})


def check_logical(checker: Expressions, node: ast.Binary) -> Typed:
    """Return the type and IR of `and` and `or`."""
    subject = f"each operand of `{node.operator}`"
    left = checker.value(node.left, BOOL, subject)
    # The variables and fields that are not none if the left side is true, and those if it is false.
    yes, no = checker.non_none_paths(node.left)
    # In `x is not none and x > 0`, the right side may treat `x` as not none. So may that of `x is none or x > 0`.
    with checker.narrowing(yes if node.operator == "and" else no):
        right = checker.value(node.right, BOOL, subject)
    return BOOL, [node.operator, left, right]


def coalesce(checker: Expressions, node: ast.Binary) -> Typed:
    """Return the type and IR of ``a ?? b``."""
    # A `var` or a checkpoint keeps its optional type here even after a check for none, so that a redundant `??` is
    # accepted.
    left, a = checker.expr_without_narrowing(node.left)
    # The second argument is the type that the right side is expected to have.
    right, b = checker.expr(node.right, required(left))
    # json may be none without being an optional type.
    if left not in (UNKNOWN, JSON, NOTHING) and not isinstance(left, OptionalType):
        message = f"{show(left)} is never none, so `??` has no effect"
        return checker.error("RWF0217", message, node.left.span)
    kind = common_type(right if left == NOTHING else required(left), right)
    if kind is None:
        message = f"the operands of `??` have incompatible types: {show(required(left))} and {show(right)}"
        advice = mismatch_advice((node.left, left), (node.right, right))
        return checker.error("RWF0213", message, node.span, advice=advice)
    return kind, ["otherwise", a, b]


def check_equality(
    checker: Expressions, node: ast.Binary, left: Type, right: Type, a: Node, b: Node
) -> Typed:
    """Return the type and IR of ``==`` and ``!=``."""
    if NOTHING in (left, right):
        negated = " not" if node.operator == "!=" else ""
        message = f"use `is{negated} none` to compare with none"
        _, placeholder = checker.error("RWF0213", message, node.span)
        return BOOL, placeholder
    if check_currencies(checker, node, left, right):
        return BOOL, const(None)
    # An int and a decimal have no common type, but can be compared. Errors and callbacks, which a history cannot store,
    # cannot be compared.
    both_numbers = is_number(left) and is_number(right)
    kind = left if both_numbers else common_type(left, right)
    if kind is None or not is_storable(kind):
        message = f"{show(left)} and {show(right)} are never equal"
        advice = mismatch_advice((node.left, left), (node.right, right))
        return checker.error("RWF0213", message, node.span, advice=advice)
    check_json_number(checker, node.span, left, right)
    # "eq.plain" is Python's `==`, for which 1 equals 1.0. "eq" also compares the types, at every level.
    is_scalar = both_numbers or (isinstance(kind, Simple) and kind != JSON)
    primitive = ("eq" if node.operator == "==" else "ne") + (".plain" if is_scalar else "")
    return BOOL, do(primitive, a, b)


def check_membership(
    checker: Expressions, node: ast.Binary, left: Type, right: Type, a: Node, b: Node
) -> Typed:
    """Return the type and IR of ``a in b``."""
    match right:
        case ListType(item) if common_type(left, item) is not None:
            check_json_number(checker, node.span, left, item)
            return BOOL, do("in.list", a, b)
        case MapType() if left == STRING:
            return BOOL, do("in.map", a, b)
        case Simple("string") if left == STRING:
            return BOOL, do("in.string", a, b)
        case _:
            message = f"`in` is not supported for {show(left)} and {show(right)}"
            advice = mismatch_advice((node.left, left), (node.right, right))
            return checker.error("RWF0213", message, node.span, advice=advice)


def check_json_number(checker: Expressions, span: Span, left: Type, right: Type) -> None:
    """Warn of a comparison of json with a number, or with other json.

    In json, ``0`` is an int and ``0.00`` a decimal, and the two differ. So the result depends on how the sender has
    spelled the number.
    """
    sides = [*map(_innermost, (left, right))]
    if sides == [JSON, JSON] or (JSON in sides and any(map(is_number, sides))):
        advice = ["compare `decode(decimal, ...)` instead"]
        if sides == [JSON, JSON]:
            advice.append("for other values, decode one side, as in `decode(string, ...)`")
        # With `is_slip`, `raftoral check` and a deploy treat the warning as an error, unless a comment allows it.
        checker.diagnostics.warning(
            "RWF0515",
            "a number in json equals only a number of the same type",
            span,
            "here `0` and `0.00` differ",
            help=tuple(advice),
            is_slip=True,
        )


def _innermost(kind: Type) -> Type:
    """Return the type of the items in nested lists, maps and optional values."""
    return _innermost(kind.item) if isinstance(kind, ListType | MapType | OptionalType) else kind


def check_currencies(checker: Expressions, node: ast.Binary, left: Type, right: Type) -> bool:
    """Report two amounts whose currencies are known to differ. Returns whether they do."""
    if not isinstance(left, MoneyType) or not isinstance(right, MoneyType):
        return False
    # Plain `money` has no currency at compile time. A mismatch is then found at run time.
    if not left.currency or not right.currency or left.currency == right.currency:
        return False
    checker.diagnostics.error(
        "RWF0214",
        "these amounts are in different currencies",
        node.left.span,
        f"this side is {left.currency}",
        labels=(Label(node.right.span, f"this side is {right.currency}"),),
        help=("convert one of them in an activity, whose result is recorded",),
        notes=("exchange rates change, so an implicit conversion would differ on replay",),
    )
    return True


def report_unsupported(checker: Expressions, node: ast.Binary, left: Type, right: Type) -> Typed:
    """Report an operator that does not support its operand types."""
    operator = node.operator
    if check_currencies(checker, node, left, right):
        return (BOOL if operator in _COMPARISONS else left), const(None)
    for side, kind in ((node.left, left), (node.right, right)):
        if isinstance(kind, OptionalType):
            checker.diagnostics.error(
                "RWF0211",
                f"this may be none, but `{operator}` needs a value",
                side.span,
                f"this is {show(kind)}",
                help=("add a default with `?? value`",),
            )
            return UNKNOWN, const(None)
    message = f"`{operator}` is not supported for {show(left)} and {show(right)}"
    label = f"{show(left)} {operator} {show(right)}"
    # If one side is a timestamp and the other a string or an int, this advises how to write a timestamp. It has `fixes`
    # if the string is a valid one, as in `t - "2026-05-01T12:00:00Z"`. In `t + 5`, the advice would mislead, since the
    # 5 is more likely meant as a duration.
    advice, fixes = mismatch_advice((node.left, left), (node.right, right))
    means_timestamp = operator in _ORDER or (operator == "-" and fixes)
    if not means_timestamp:
        advice, fixes = (), ()
    help_ = (
        advice
        or _likely_fix(operator, left, right)
        or _supported_operators(left)
        or _supported_operators(right)
    )
    checker.diagnostics.error("RWF0213", message, node.span, label, help=help_, fixes=fixes)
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
    has_number = INT in (left, right) or DECIMAL in (left, right)
    if not has_number or operator in ("*", "/", "//", "%"):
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
    datetime: TIMESTAMP,
    Decimal: DECIMAL,
}
_OPERATOR_HELP: Final = {
    "duration": "durations support `+ -`, `* /` by an int, and `d // 1m` for a whole number of minutes",
    "timestamp": "a timestamp supports comparisons, `+ -` a duration, and `-` another timestamp",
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


class Resolved(NamedTuple):
    """How to apply an operator: the type of its result, its primitive, and whether that takes the right side first."""

    kind: Type
    primitive: str
    swapped: bool = False


def resolve_operator(operator: str, left: Type, right: Type) -> Resolved | None:
    """Return the result type, the primitive and whether to swap the operands, or None if unsupported.

    Operands are swapped where one primitive serves both orders: ``3 * price`` runs as ``price * 3``. For two amounts,
    ``a`` and ``b`` are their currencies, each None if it is not known.
    """
    if operator in _ORDER:
        return _resolve_comparison(_ORDER[operator], left, right)
    if is_number(left) and is_number(right):
        return _resolve_numeric(operator, left, right)
    match left, operator, right:
        case Simple("string"), "+", Simple("string"):
            return Resolved(STRING, "concat")
        case ListType(), "+", ListType():
            kind = common_type(left, right)
            return None if kind is None else Resolved(kind, "concat.list")
        case MoneyType(a), "+" | "-", MoneyType(b):
            if a and b and a != b:
                return None
            return Resolved(MoneyType(a or b), "add.money" if operator == "+" else "sub.money")
        case MoneyType(a), "/", MoneyType(b):
            return None if a and b and a != b else Resolved(DECIMAL, "ratio.money")
        case MoneyType(), "*" | "/", _ if is_number(right):
            return Resolved(left, "mul.money" if operator == "*" else "div.money")
        case _, "*", MoneyType() if is_number(left):
            return Resolved(right, "mul.money", swapped=True)
        case Simple("duration"), "+" | "-", Simple("duration"):
            return Resolved(DURATION, "add.duration" if operator == "+" else "sub.duration")
        case Simple("duration"), "*" | "/", Simple("int"):
            return Resolved(DURATION, "mul.duration" if operator == "*" else "div.duration")
        case Simple("int"), "*", Simple("duration"):
            return Resolved(DURATION, "mul.duration", swapped=True)
        case Simple("duration"), "//", Simple("duration"):
            return Resolved(INT, "ratio.duration")
        case Simple("timestamp"), "+" | "-", Simple("duration"):
            name = "shift.timestamp" if operator == "+" else "back.timestamp"
            return Resolved(TIMESTAMP, name)
        case Simple("timestamp"), "-", Simple("timestamp"):
            return Resolved(DURATION, "since.timestamp")
        case _:
            return None


def _resolve_numeric(operator: str, left: Type, right: Type) -> Resolved | None:
    names = {"+": "add", "-": "sub", "*": "mul", "/": "div", "//": "floordiv", "%": "mod"}
    name = names.get(operator)
    if name is None:
        return None
    both_ints = left == right == INT
    if operator in ("//", "%"):
        return Resolved(INT, f"{name}.int") if both_ints else None
    # `/` gives a decimal even for two ints.
    if both_ints and operator != "/":
        return Resolved(INT, f"{name}.int")
    return Resolved(DECIMAL, f"{name}.decimal")


def _resolve_comparison(name: str, left: Type, right: Type) -> Resolved | None:
    match left, right:
        case MoneyType(a), MoneyType(b):
            return None if a and b and a != b else Resolved(BOOL, f"{name}.money")
        case _ if is_number(left) and is_number(right):
            return Resolved(BOOL, name)
        case _ if left == right and is_ordered(left):
            return Resolved(BOOL, name)
        case _:
            return None
