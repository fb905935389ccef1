"""Checks patterns against a type, and computes their IR, their bindings and the values that they match.

The cases of a `match` form the rows of a pattern matrix. `coverage` specializes that matrix by one constructor at
a time, to find unmatched values and unreachable cases.

Source: Luc Maranget, "Warnings for pattern matching", Journal of Functional Programming 17 (2007).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeAlias

from raftoral.lang import ast
from raftoral.lang.check.coverage import WILD, Con, Space
from raftoral.lang.diagnostics import Suggestion, did_you_mean
from raftoral.lang.ir import encode_value
from raftoral.lang.node import changed, node
from raftoral.lang.source import Span
from raftoral.lang.types import (
    BOOL,
    JSON,
    NOTHING,
    UNKNOWN,
    EnumType,
    OptionalType,
    OutcomeType,
    RecordType,
    Type,
    common_type,
    may_be_none,
    outcome_cases,
    required,
    show,
)

if TYPE_CHECKING:
    from raftoral.lang.check.expressions import Expressions
    from raftoral.lang.check.nodes import Node, Typed
    from raftoral.lang.definitions import Enum, Shape

Bound: TypeAlias = "list[tuple[ast.Ident, Type, Node]]"
"""The names that a pattern binds. The slot in each node is filled in when the name is declared."""

DEPTH_MAX: Final = 16


@node
class CheckedPattern:
    """A checked pattern: its IR, the values that it matches, and the names that it binds."""

    ir: Node
    space: Space
    bound: Bound


def is_shape(c: Expressions, node: ast.IsShape) -> Typed:
    """Return the type and IR of ``e is Name.Case(...)``."""
    kind, ir = c.expr(node.operand)
    checked = pattern(c, node.shape, kind)
    for name, _, _ in checked.bound:
        if name.text != "_":
            message = f"cannot bind `{name.text}` in an `is` test"
            c.error("RWF0234", message, name.span, "use `match` to extract fields")
            break
    test: Node = ["is", ir, checked.ir]
    return BOOL, ["not", test] if node.negated else test


def pattern(c: Expressions, node: ast.Pattern, kind: Type, depth: int = 0) -> CheckedPattern:
    """Check a pattern against values of the type ``kind``."""
    if depth > DEPTH_MAX:
        c.error("RWF0403", f"patterns are nested deeper than {DEPTH_MAX} levels", node.span)
        return CheckedPattern(["any"], WILD, [])
    match node:
        case ast.BindPattern(_, name):
            if name.text == "_":
                return CheckedPattern(["any"], WILD, [])
            ir: Node = ["bind", 0]
            return CheckedPattern(ir, WILD, [(name, kind, ir)])
        case ast.LiteralPattern():
            return _literal(c, node, kind)
        case ast.Alternatives(_, options):
            return _alternatives(c, options, kind, depth)
        case ast.ShapePattern():
            return _shape(c, node, kind, depth)


def _literal(c: Expressions, node: ast.LiteralPattern, kind: Type) -> CheckedPattern:
    literal_type, _ = c.expr(node.literal)
    if (
        common_type(kind, literal_type) is None
        or (literal_type == NOTHING and not may_be_none(kind))
        or (
            isinstance(required(kind), RecordType | EnumType | OutcomeType)
            and literal_type != NOTHING
        )
    ):
        c.error(
            "RWF0210",
            f"this pattern cannot match: {show(kind)} is never {show(literal_type)}",
            node.span,
        )
    plain = encode_value(node.literal.value)
    space: Space = Con("none" if literal_type == NOTHING else repr((type(plain).__name__, plain)))
    if literal_type == BOOL:
        space = Con("true" if node.literal.value else "false")
    if isinstance(kind, OptionalType) and literal_type != NOTHING:
        space = Con("some", (space,))
    return CheckedPattern(["is", [plain]], space, [])


def _alternatives(
    c: Expressions, options: tuple[ast.Pattern, ...], kind: Type, depth: int
) -> CheckedPattern:
    checked = [pattern(c, option, kind, depth + 1) for option in options]
    for alternative in checked:
        for name, _, _ in alternative.bound:
            message = f"cannot bind `{name.text}` in a pattern with `|`"
            c.error("RWF0234", message, name.span, "write two cases, or `_`")
    if all(alternative.ir[0] == "is" for alternative in checked):
        values = [value for alternative in checked for value in alternative.ir[1]]
        return CheckedPattern(
            ["is", values], tuple(alternative.space for alternative in checked), []
        )
    return CheckedPattern(
        ["or", [alternative.ir for alternative in checked]],
        tuple(alternative.space for alternative in checked),
        [],
    )


def _invalid(c: Expressions, node: ast.ShapePattern, depth: int) -> CheckedPattern:
    """Return a wildcard in place of an invalid pattern. Its names are still bound, with unknown types."""
    inner = (pattern(c, sub.pattern, UNKNOWN, depth + 1) for sub in node.fields or ())
    return CheckedPattern(["any"], WILD, [binding for sub in inner for binding in sub.bound])


def _shape(c: Expressions, node: ast.ShapePattern, kind: Type, depth: int) -> CheckedPattern:
    parts = node.name.text.split(".")
    inner = required(kind)
    home = c.definitions
    enum: Enum | None = None
    named: Type
    if parts[0] == "outcome" and "outcome" not in home.imports:
        item = inner.item if isinstance(inner, OutcomeType) else UNKNOWN
        enum, named = home.outcome(item), OutcomeType(item)
    else:
        if parts[0][0].islower():
            found = c.imported(parts[0])
            if found is None:
                c.error("RWF0201", f"no file is imported as `{parts[0]}`", node.name.span)
                return _invalid(c, node, depth)
            home, parts = found, parts[1:]
        enum, named = home.enums.get(parts[0]), EnumType(parts[0])
    if enum is not None:
        _check_type(c, node, kind, named)
        if len(parts) == 1:
            message = f"an enum pattern must name a case, such as `{parts[0]}.{next(iter(enum.cases), 'Case')}`"
            c.error("RWF0203", message, node.name.span)
            return _invalid(c, node, depth)
        end = node.name.span.end
        case = c.definitions.mention(
            ast.Ident(Span(end - len(parts[1]), end), parts[1]), enum.cases
        )
        if case is None:
            label = did_you_mean(parts[1], enum.cases, f"it has {', '.join(enum.cases)}")
            message = f"enum `{parts[0]}` has no case `{parts[1]}`"
            c.error("RWF0203", message, node.name.span, label)
            return _invalid(c, node, depth)
        if isinstance(named, OutcomeType) and parts[1] == "Failed":
            fields, spaces, bound = _failed(c, node, case, depth)
        else:
            fields, spaces, bound = _fields(c, node, case, depth)
        space: Space = Con(parts[1], spaces)
        checked = CheckedPattern(["case", parts[1], fields], space, bound)
    elif parts[0] in home.records and len(parts) == 1:
        _check_type(c, node, kind, RecordType(parts[0]))
        fields, spaces, bound = _fields(c, node, home.records[parts[0]], depth)
        checked = CheckedPattern(["record", fields], Con("record", spaces), bound)
    else:
        known = [*home.enums, *home.records]
        label = did_you_mean(parts[0], known, "not defined")
        if parts[0] in home.constants:
            label = "a constant; compare with `==` in a guard"
        if isinstance(inner, EnumType) and parts[0] in c.definitions.known.enums[inner.name].cases:
            label = Suggestion(f"{inner.name}.{parts[0]}")
        if isinstance(inner, OutcomeType) and parts[0] in outcome_cases(inner.item):
            label = Suggestion(f"outcome.{parts[0]}")
        c.error("RWF0203", f"cannot find record or enum `{parts[0]}`", node.name.span, label)
        return _invalid(c, node, depth)
    if isinstance(kind, OptionalType):
        return CheckedPattern(checked.ir, Con("some", (checked.space,)), checked.bound)
    return checked


def _check_type(c: Expressions, node: ast.ShapePattern, kind: Type, named: Type) -> None:
    if required(kind) not in (named, UNKNOWN, JSON):
        c.error(
            "RWF0210",
            f"this pattern cannot match: {show(kind)} is never {show(named)}",
            node.name.span,
        )
    elif kind == JSON:
        message = f"cannot match the fields of json; write `decode({show(named)}, ...)` first"
        c.error("RWF0216", message, node.name.span)


def _failed(
    c: Expressions, node: ast.ShapePattern, case: Shape, depth: int
) -> tuple[Node, tuple[Space, ...], Bound]:
    """Like `_fields`, for `outcome.Failed`. A pattern that names the error can also match that error's fields."""
    outcome_fields = tuple(sub for sub in node.fields or () if sub.name.text in case.fields)
    error_fields = tuple(sub for sub in node.fields or () if sub not in outcome_fields)
    error = None
    for sub in outcome_fields:
        match sub:
            case ast.FieldPattern(_, ast.Ident(_, "name"), ast.LiteralPattern(_, literal)):
                error = c.definitions.known.errors.get(str(literal.value))
            case _:
                pass
    if error is None or not error_fields:
        return _fields(c, node, case, depth)
    fields, (name, message), bound = _fields(c, changed(node, fields=outcome_fields), case, depth)
    inner, spaces, error_bound = _fields(
        c, changed(node, name=error.name, fields=error_fields), error, depth
    )
    if any(space != WILD for space in spaces):
        message = Con(repr(inner))  # matches only some failures with that name
    fields.append(["details", ["error_fields", error.name.text, inner]])
    return fields, (name, message), bound + error_bound


def _fields(
    c: Expressions, node: ast.ShapePattern, shape: Shape, depth: int
) -> tuple[Node, tuple[Space, ...], Bound]:
    fields: Node = []
    spaces: dict[str, Space] = dict.fromkeys(shape.fields, WILD)
    bound: Bound = []
    seen: set[str] = set()
    for sub in node.fields or ():
        name = sub.name.text
        field = c.definitions.mention(sub.name, shape.fields)
        if field is None:
            label = did_you_mean(name, shape.fields, f"it has {', '.join(shape.fields) or 'none'}")
            c.error("RWF0203", f"`{node.name.text}` has no field `{name}`", sub.name.span, label)
            bound += pattern(c, sub.pattern, UNKNOWN, depth + 1).bound
            continue
        if name in seen:
            c.error("RWF0120", f"field `{name}` is matched twice", sub.name.span, "duplicate")
        seen.add(name)
        checked = pattern(c, sub.pattern, field.type, depth + 1)
        spaces[name] = checked.space
        bound += checked.bound
        if checked.ir != ["any"]:
            fields.append([name, checked.ir])
    return fields, tuple(spaces.values()), bound
