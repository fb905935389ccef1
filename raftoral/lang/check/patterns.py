"""Checks the patterns of a `.rwf` `match` or `is` against a type, and compiles them.

For ``case Status.Paid(amount: n)``, the result has three parts:

- The IR, the compiled form as nested lists: ``["case", "Paid", [["amount", ["bind", slot]]]]``. A *slot* is the index
  of a variable.
- The names that the pattern binds, here `n`.
- Its *space*, the set of values that it matches: all values (`WILD`), a `Constructor` with a space for each field, or a
  tuple of alternatives. `raftoral.lang.check.coverage` uses spaces to find missing and unreachable cases.

A *shape* pattern matches a record or an enum case. `UNKNOWN` is the type of a value that already has an error, and
`NOTHING` is the type of none.

``checker`` is the state of the pass over one body. Its main members here:

    expr(node)        returns the type and the IR of an expression
    definitions       holds what the file declares and imports
    imported(alias)   returns the definitions of an imported file, or None
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, TypeAlias

from raftoral.lang import ast
from raftoral.lang.check.coverage import WILD, Constructor, Space
from raftoral.lang.check.operators import check_json_number
from raftoral.lang.diagnostics import Suggestion, did_you_mean
from raftoral.lang.ir import encode_value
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
    from raftoral.lang.definitions import Definitions, Enum, Shape

Bound: TypeAlias = "list[tuple[ast.Ident, Type, Node]]"
"""The names that a pattern binds, each with its type and its node ``["bind", 0]``.

The 0 is replaced by the slot when the name is declared.
"""

DEPTH_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class CheckedPattern:
    """A checked pattern: its IR, the values that it matches, and the names that it binds."""

    ir: Node
    space: Space
    bound: Bound


def check_shape_test(checker: Expressions, node: ast.IsShape) -> Typed:
    """Return the type and IR of ``e is Name.Case(...)``."""
    kind, ir = checker.expr(node.operand)
    checked = pattern(checker, node.shape, kind)
    for name, _, _ in checked.bound:
        if name.text != "_":
            message = f"cannot bind `{name.text}` in an `is` test"
            checker.error("RWF0234", message, name.span, "use `match` to extract fields")
            break
    test: Node = ["is", ir, checked.ir]
    return BOOL, ["not", test] if node.negated else test


def pattern(checker: Expressions, node: ast.Pattern, kind: Type, depth: int = 0) -> CheckedPattern:
    """Check a pattern against values of the type ``kind``."""
    if depth > DEPTH_MAX:
        checker.error("RWF0403", f"patterns are nested deeper than {DEPTH_MAX} levels", node.span)
        return CheckedPattern(["any"], WILD, [])
    match node:
        case ast.BindPattern(_, name):
            if name.text == "_":
                return CheckedPattern(["any"], WILD, [])
            ir: Node = ["bind", 0]
            return CheckedPattern(ir, WILD, [(name, kind, ir)])
        case ast.LiteralPattern():
            return _check_literal(checker, node, kind)
        case ast.Alternatives(_, options):
            return _check_alternatives(checker, options, kind, depth)
        case ast.ShapePattern():
            return _check_shape(checker, node, kind, depth)


def _check_literal(checker: Expressions, node: ast.LiteralPattern, kind: Type) -> CheckedPattern:
    literal_type, _ = checker.expr(node.literal)
    if literal_type == NOTHING:
        may_match = may_be_none(kind)
    else:
        may_match = not isinstance(required(kind), RecordType | EnumType | OutcomeType)
    if common_type(kind, literal_type) is None or not may_match:
        checker.error(
            "RWF0210",
            f"this pattern cannot match: {show(kind)} is never {show(literal_type)}",
            node.span,
        )
    # Warn of a number that is matched against json, in which `0` and `0.00` differ.
    check_json_number(checker, node.span, kind, literal_type)
    # The literal as the IR stores it.
    plain = encode_value(node.literal.value)
    space: Space = Constructor(_constructor_name(node, literal_type, plain))
    if isinstance(kind, OptionalType) and literal_type != NOTHING:
        space = Constructor("some", (space,))
    return CheckedPattern(["is", [plain]], space, [])


def _constructor_name(node: ast.LiteralPattern, literal_type: Type, plain: object) -> str:
    """Return the name under which `coverage` knows a literal."""
    # It lists the values of a bool and of an optional under these fixed names.
    if literal_type == NOTHING:
        return "none"
    if literal_type == BOOL:
        return "true" if node.literal.value else "false"
    # Any other literal only needs a name of its own, such as "('int', 5)".
    return repr((type(plain).__name__, plain))


def _check_alternatives(
    checker: Expressions, options: tuple[ast.Pattern, ...], kind: Type, depth: int
) -> CheckedPattern:
    checked = [pattern(checker, option, kind, depth + 1) for option in options]
    for alternative in checked:
        for name, _, _ in alternative.bound:
            message = f"cannot bind `{name.text}` in a pattern with `|`"
            checker.error("RWF0234", message, name.span, "write two cases, or `_`")
    # A literal is ["is", [value]]. Alternatives that are all literals merge into one such list.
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


def _recover_as_wildcard(
    checker: Expressions, node: ast.ShapePattern, depth: int
) -> CheckedPattern:
    """Return a wildcard in place of an invalid pattern. Its names are still bound, with unknown types."""
    inner = (pattern(checker, sub.pattern, UNKNOWN, depth + 1) for sub in node.fields or ())
    return CheckedPattern(["any"], WILD, [binding for sub in inner for binding in sub.bound])


def _check_shape(
    checker: Expressions, node: ast.ShapePattern, kind: Type, depth: int
) -> CheckedPattern:
    """Check a pattern with a dotted name: ``Order``, ``Status.Paid``, ``shop.Status.Paid`` or ``outcome.Failed``."""
    checked = _check_record_or_enum(checker, node, kind, depth)
    if checked is None:
        return _recover_as_wildcard(checker, node, depth)
    # Against an `Order?`, the pattern `Order` matches only where a value is present.
    if isinstance(kind, OptionalType):
        return CheckedPattern(checked.ir, Constructor("some", (checked.space,)), checked.bound)
    return checked


def _check_record_or_enum(
    checker: Expressions, node: ast.ShapePattern, kind: Type, depth: int
) -> CheckedPattern | None:
    """Look up a pattern's name, and check the pattern. Report an unknown name, and return None for it."""
    parts = node.name.text.split(".")
    # The type without its `?`.
    matched = required(kind)
    origin = checker.definitions

    # `outcome` is the built-in enum that says how a concurrent branch has ended, unless an import has that name.
    if parts[0] == "outcome" and "outcome" not in origin.imports:
        result_type = matched.item if isinstance(matched, OutcomeType) else UNKNOWN
        outcome = origin.outcome(result_type)
        _check_type(checker, node, kind, OutcomeType(result_type))
        return _check_case(checker, node, parts, outcome, OutcomeType(result_type), depth)

    # Types are capitalized, so a lowercase name is the alias of an import.
    if parts[0][0].islower():
        imported = checker.imported(parts[0])
        if imported is None:
            checker.error("RWF0201", f"no file is imported as `{parts[0]}`", node.name.span)
            return None
        origin, parts = imported, parts[1:]

    name = parts[0]
    if (enum := origin.enums.get(name)) is not None:
        _check_type(checker, node, kind, EnumType(name))
        return _check_case(checker, node, parts, enum, EnumType(name), depth)
    if name in origin.records and len(parts) == 1:
        _check_type(checker, node, kind, RecordType(name))
        fields, spaces, bound = _check_fields(checker, node, origin.records[name], depth)
        return CheckedPattern(["record", fields], Constructor("record", spaces), bound)
    label = _label_for_unknown(checker, origin, name, matched)
    checker.error("RWF0203", f"cannot find record or enum `{name}`", node.name.span, label)
    return None


def _check_case(
    checker: Expressions,
    node: ast.ShapePattern,
    parts: list[str],
    enum: Enum,
    pattern_type: Type,
    depth: int,
) -> CheckedPattern | None:
    """Check a pattern whose ``parts`` name an enum and its case. Report it and return None if there is no such case."""
    if len(parts) == 1:
        message = f"an enum pattern must name a case, such as `{parts[0]}.{next(iter(enum.cases), 'Case')}`"
        checker.error("RWF0203", message, node.name.span)
        return None
    enum_name, case_name, *_ = parts
    end = node.name.span.end
    # `mention` looks the name up, and records the lookup for editors (completion, go to definition).
    case = checker.definitions.mention(
        ast.Ident(Span(end - len(case_name), end), case_name), enum.cases
    )
    if case is None:
        label = did_you_mean(case_name, enum.cases, f"it has {', '.join(enum.cases)}")
        message = f"enum `{enum_name}` has no case `{case_name}`"
        checker.error("RWF0203", message, node.name.span, label)
        return None
    if isinstance(pattern_type, OutcomeType) and case_name == "Failed":
        fields, spaces, bound = _check_failed_outcome(checker, node, case, depth)
    else:
        fields, spaces, bound = _check_fields(checker, node, case, depth)
    return CheckedPattern(["case", case_name, fields], Constructor(case_name, spaces), bound)


def _label_for_unknown(checker: Expressions, origin: Definitions, name: str, matched: Type) -> str:
    """Return what a pattern may mean by a name that is no record or enum of ``origin``."""
    label = did_you_mean(name, [*origin.enums, *origin.records], "not defined")
    if name in origin.constants:
        label = "a constant; compare with `==` in a guard"
    if (
        isinstance(matched, EnumType)
        and name in checker.definitions.known.enums[matched.name].cases
    ):
        label = Suggestion(f"{matched.name}.{name}")
    if isinstance(matched, OutcomeType) and name in outcome_cases(matched.item):
        label = Suggestion(f"outcome.{name}")
    return label


def _check_type(
    checker: Expressions, node: ast.ShapePattern, kind: Type, pattern_type: Type
) -> None:
    """Report a record or enum pattern whose type differs from ``kind``, the type of the matched value."""
    if required(kind) not in (pattern_type, UNKNOWN, JSON):
        checker.error(
            "RWF0210",
            f"this pattern cannot match: {show(kind)} is never {show(pattern_type)}",
            node.name.span,
        )
    elif kind == JSON:
        message = (
            f"cannot match the fields of json; write `decode({show(pattern_type)}, ...)` first"
        )
        checker.error("RWF0216", message, node.name.span)


def _check_failed_outcome(
    checker: Expressions, node: ast.ShapePattern, case: Shape, depth: int
) -> tuple[Node, tuple[Space, ...], Bound]:
    """Like `_check_fields`, for `outcome.Failed`, whose own fields are `name` and `message`.

    A pattern that names the error can also match that error's fields: ``outcome.Failed(name: "Declined", code: 51)``.
    """
    outcome_fields = tuple(sub for sub in node.fields or () if sub.name.text in case.fields)
    error_fields = tuple(sub for sub in node.fields or () if sub not in outcome_fields)
    error = _named_error(checker, outcome_fields)
    if error is None or not error_fields:
        return _check_fields(checker, node, case, depth)
    fields, (name_space, message_space), bound = _check_fields(
        checker, replace(node, fields=outcome_fields), case, depth
    )
    error_ir, error_spaces, error_bound = _check_fields(
        checker, replace(node, name=error.name, fields=error_fields), error, depth
    )
    if any(space != WILD for space in error_spaces):
        # `code: 51` matches only some failures named "Declined". But `Failed` has spaces just for its name and message.
        # So pretend that the pattern requires one made-up message, which keeps it from covering all those failures.
        message_space = Constructor(repr(error_ir))
    # At run time, the error's fields are in the outcome's `details`.
    fields.append(["details", ["error_fields", error.name.text, error_ir]])
    return fields, (name_space, message_space), bound + error_bound


def _named_error(checker: Expressions, fields: tuple[ast.FieldPattern, ...]) -> Shape | None:
    """Return the declared error that a field such as ``name: "Declined"`` names, if any."""
    error = None
    for sub in fields:
        match sub:
            case ast.FieldPattern(_, ast.Ident(_, "name"), ast.LiteralPattern(_, literal)):
                error = checker.definitions.known.errors.get(str(literal.value))
            case _:
                pass
    return error


def _check_fields(
    checker: Expressions, node: ast.ShapePattern, shape: Shape, depth: int
) -> tuple[Node, tuple[Space, ...], Bound]:
    """Check a pattern's fields. Returns their IR, a space for each field of ``shape``, and the names bound."""
    fields: Node = []
    spaces: dict[str, Space] = dict.fromkeys(shape.fields, WILD)
    bound: Bound = []
    seen: set[str] = set()
    for sub in node.fields or ():
        name = sub.name.text
        field = checker.definitions.mention(sub.name, shape.fields)
        if field is None:
            label = did_you_mean(name, shape.fields, f"it has {', '.join(shape.fields) or 'none'}")
            checker.error(
                "RWF0203", f"`{node.name.text}` has no field `{name}`", sub.name.span, label
            )
            # Still bind the names inside it, so that their uses cause no follow-on errors.
            bound += pattern(checker, sub.pattern, UNKNOWN, depth + 1).bound
            continue
        if name in seen:
            checker.error("RWF0120", f"field `{name}` is matched twice", sub.name.span, "duplicate")
        seen.add(name)
        checked = pattern(checker, sub.pattern, field.type, depth + 1)
        spaces[name] = checked.space
        bound += checked.bound
        # A field that is matched with `_` needs no test.
        if checked.ir != ["any"]:
            fields.append([name, checked.ir])
    return fields, tuple(spaces.values()), bound
