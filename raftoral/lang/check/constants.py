"""Evaluates the constant expressions of `.rwf` at compile time.

Constants are inlined at each use, so both the size of a constant and the total inlined in a program are limited.
Otherwise a few lines such as ``const B = A + A`` and ``const C = B + B`` could double a list until memory is exhausted.

``origin`` holds the definitions of the file in which an expression is written, ``target`` is the required type, and
``subject`` names the expression in diagnostics. IR is the compiled form of an expression, as nested lists.

An invalid expression has the type `UNKNOWN`. ``checker.saw_invalid`` then tells an expression that uses it not to be
evaluated either, since its value is only a placeholder.

``checker`` is the state of the pass over one body. Its main members here:

    expr(node)                   returns the type and the IR of an expression
    value(node, type, subject)   returns the IR of an expression, and reports it unless it has that type
    calls                        lists the calls of functions so far
    decoded                      lists the types that values are decoded to at run time
    definitions                  holds what the file declares and imports
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError
from raftoral.lang.check.nodes import const
from raftoral.lang.check.type_tables import types_of
from raftoral.lang.diagnostics import Diagnostics, TooManyErrors
from raftoral.lang.ir import decode_value
from raftoral.lang.types import UNKNOWN, show

if TYPE_CHECKING:
    from raftoral.lang import ast
    from raftoral.lang.check.expressions import Expressions
    from raftoral.lang.check.nodes import Node
    from raftoral.lang.definitions import Definitions, Field
    from raftoral.lang.source import Span
    from raftoral.lang.types import Type
    from raftoral.values import Value

# The size limits for one constant and for all inlined constants, as `count_elements` measures them.
PARTS_MAX: Final = 1_000
INLINED_MAX: Final = 100_000


def evaluate_named(
    checker: Expressions, origin: Definitions, name: str, span: Span
) -> tuple[Type, Value]:
    """Return the type and value of the constant ``name`` in the file ``origin``."""
    # The file caches each constant's (type, value) by name.
    evaluated = origin.evaluated.get(name)
    if evaluated is not None:
        kind, _ = evaluated
        checker.saw_invalid = checker.saw_invalid or kind == UNKNOWN
        return evaluated
    # `constant_stack` holds the constants that are being evaluated now, so this one is defined in terms of itself.
    if name in origin.constant_stack:
        cycle = " -> ".join((*origin.constant_stack[origin.constant_stack.index(name) :], name))
        checker.error("RWF0302", f"the constant depends on itself: {cycle}", span)
        checker.saw_invalid = True
        return UNKNOWN, None
    definition = origin.constants[name]
    origin.constant_stack.append(name)
    try:
        kind = UNKNOWN if definition.type is None else origin.type_of(definition.type)
        result = evaluate(checker, origin, definition.value, kind, f"constant {name}")
    finally:
        origin.constant_stack.pop()
    origin.evaluated[name] = result
    return result


def evaluate_default(checker: Expressions, field: Field) -> Value:
    """Return the default value of a field or parameter. The result is cached."""
    assert field.default is not None
    subject = f"the default of `{field.name.text}`"
    return evaluate_cached(checker, field.origin, field.default, field.type, subject)


def evaluate_cached(
    checker: Expressions, origin: Definitions, node: ast.Expr, target: Type, subject: str
) -> Value:
    """Evaluate a constant expression in the file ``origin``. The result is cached."""
    # `computed` caches the values by their place in the file. `computing` has the places that are in progress.
    if node.span not in origin.computed:
        if node.span in origin.computing:
            checker.error("RWF0302", f"{subject} depends on itself", node.span)
            checker.saw_invalid = True
            return None
        origin.computing.add(node.span)
        try:
            _, origin.computed[node.span] = evaluate(checker, origin, node, target, subject)
        finally:
            origin.computing.discard(node.span)
    return origin.computed[node.span]


def evaluate(
    checker: Expressions, origin: Definitions, node: ast.Expr, target: Type, subject: str
) -> tuple[Type, Value]:
    """Return the type and value of a constant expression. The value is None if an error was reported.

    The type is ``target``, or the inferred type if ``target`` is `UNKNOWN`.
    """
    # Collect the errors apart from the caller's. If the expression is in an imported file, their positions would be
    # wrong in the caller's file, so they are not passed on.
    local = Diagnostics()
    # A fresh checker for that file, with no variables in scope.
    inner = checker.constant_checker(origin, local, subject)
    try:
        if target == UNKNOWN:
            kind, ir = inner.expr(node)
        else:
            kind, ir = target, inner.value(node, target, subject)
    except TooManyErrors:
        # The limit on errors ends the whole check. Keep those that were found.
        checker.diagnostics.extend(local)
        raise
    if inner.calls:
        inner.error(
            "RWF0218",
            f"{subject} is evaluated at compile time, so it cannot call a `fn`",
            node.span,
        )
    # To evaluate `decode(Order, ...)`, the evaluator needs the definition of `Order`.
    tables = _decoded_types(inner) if not local.has_errors else ([], [])
    value: Value = None
    if not local.has_errors and not inner.saw_invalid:
        try:
            value = _value_of(ir, inner, tables)
            if count_elements(value) > PARTS_MAX:
                message = f"{subject} has more than {PARTS_MAX:,} elements"
                inner.error("RWF0218", message, node.span, f"this {show(kind)} is too large")
                value = None
        except RaftoralError as failure:
            inner.error("RWF0218", f"{subject} cannot be evaluated: {failure}", node.span)
    if origin is checker.definitions:
        checker.diagnostics.extend(local)
    failed = local.has_errors or inner.saw_invalid
    checker.saw_invalid = checker.saw_invalid or failed
    return UNKNOWN if failed else kind, value


def _decoded_types(checker: Expressions) -> tuple[Node, Node]:
    """Return the IR of the records, and that of the enums, that the `decode` calls of a constant expression need."""
    if not checker.decoded:
        return [], []
    # After an error in the file, a field of these types may be invalid, and could not be encoded.
    if checker.definitions.diagnostics.has_errors:
        checker.saw_invalid = True
        return [], []
    return types_of(checker, checker.decoded)


def _value_of(ir: Node, checker: Expressions, tables: tuple[Node, Node]) -> Value:
    """Evaluate the IR of a constant expression that ``checker`` has checked."""
    if ir[0] == "const":
        return decode_value(ir[1])
    from raftoral.lang.evaluate.expressions import constant_value  # lazy: literals do not need it

    return constant_value(ir, len(checker.scope.variables), *tables)


def count_elements(value: Value) -> int:
    """Return the size of a value in the IR: one per nested value, plus one per 64 characters of a string."""
    count = 0
    todo = [value]
    # Stop early at the limit. Values share their parts, so counting all of one could take very long.
    while todo and count <= PARTS_MAX:
        item = todo.pop()
        count += 1 + (len(item) >> 6 if isinstance(item, (str, bytes)) else 0)
        if isinstance(item, list):
            todo.extend(item)
        elif isinstance(item, dict):
            todo.extend(item.values())
    return count


def inline(checker: Expressions, value: Value, span: Span) -> Node:
    """Return the IR that inlines a constant. Reports an error when the program exceeds `INLINED_MAX`."""
    # All files of the program share `known`, and with it the total.
    known = checker.definitions.known
    reported = known.inlined_size > INLINED_MAX
    known.inlined_size += count_elements(value)
    if known.inlined_size <= INLINED_MAX:
        return const(value)
    if not reported:
        message = f"inlined constants and defaults exceed {INLINED_MAX:,} elements in total"
        checker.error("RWF0404", message, span, "pass large values as an input")
    return const(None)
