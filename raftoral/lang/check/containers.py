"""Checks the `.rwf` expressions for lists, maps, slices, comprehensions and ``{...base, field: value}`` copies.

The checks return a type and IR, the intermediate representation: nested lists such as ``["list", items]``.
``wanted`` is the type that the context expects, if known. `NEVER` is the item type of an empty collection.

`UNKNOWN` is the type of an expression that already has an error, and gets no second one. ``required(kind)`` is a type
without its ``?``. `do` builds the IR of a built-in operation, and `const` that of a constant.

``checker`` is the state of the pass over one body. Its main members here:

    expr(node)                   returns the type and the IR of an expression
    value(node, type, subject)   returns the IR of an expression, and reports it unless it has that type
    error(code, message, span)   reports an error, and returns the type `UNKNOWN` with placeholder IR
    scope                        holds the variables
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang import ast
from raftoral.lang.check.nodes import const, do
from raftoral.lang.check.timestamps import mismatch_advice
from raftoral.lang.diagnostics import did_you_mean
from raftoral.lang.types import (
    BOOL,
    INT,
    JSON,
    NEVER,
    STRING,
    UNKNOWN,
    ListType,
    MapType,
    OptionalType,
    Type,
    common_type,
    required,
    show,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.lang.check.expressions import Expressions
    from raftoral.lang.check.nodes import Node, Typed
    from raftoral.lang.definitions import Shape


def list_of(checker: Expressions, items: Sequence[ast.Expr], wanted: Type | None) -> Typed:
    """Return the type and IR of a list."""
    target = required(wanted) if wanted is not None else None
    inner: Type | None = None
    if isinstance(target, ListType):
        inner = target.item
    elif target == JSON:
        inner = JSON
    # Items that are expected to be json may have mixed types, as in [1, "a"]. Otherwise the items decide the type.
    kind: Type = inner if inner == JSON else NEVER
    nodes = []
    for item in items:
        item_type, ir = checker.expr(item, inner)
        nodes.append(ir)
        shared = common_type(kind, item_type)
        if shared is None:
            message = f"all items of a list must have the same type, but this is {show(item_type)}"
            # Extra help if a timestamp is mixed with a string or an int.
            advice = mismatch_advice((item, item_type), (items[0], kind))
            checker.error("RWF0213", message, item.span, f"the others are {show(kind)}", advice)
            shared = UNKNOWN
        kind = shared
    return ListType(kind), ["list", nodes]


def map_of(checker: Expressions, entries: Sequence[ast.Entry], wanted: Type | None) -> Typed:
    """Return the type and IR of a map."""
    target = required(wanted) if wanted is not None else None
    inner: Type | None = None
    if isinstance(target, MapType):
        inner = target.item
    elif target == JSON:
        inner = JSON
    # As in a list, only json values may have mixed types.
    kind: Type = inner if inner == JSON else NEVER
    result: Node = ["map", []]
    for entry in _check_entries(checker, entries):
        item_type, ir = checker.expr(entry.value, inner)
        result = _with_entry(checker, result, entry, ir)
        shared = common_type(kind, item_type)
        if shared is None:
            help_ = "for mixed types use a record, or declare it as json: `let name: json = {...}`"
            message = f"all values of a map must have the same type, but this is {show(item_type)}; {help_}"
            checker.error("RWF0213", message, entry.value.span, f"the others are {show(kind)}")
            shared = UNKNOWN
        kind = shared
    return MapType(kind), result


def _with_entry(checker: Expressions, result: Node, entry: ast.Entry, value: Node) -> Node:
    """Return the IR of a map with one more entry.

    ``result`` starts as ``["map", pairs]`` or ``["update", base, pairs]``, and a fixed key is appended to those pairs.
    A computed key, such as ``"id-{n}"``, wraps the result in a call of ``put``. So does each entry after it, which
    keeps their order.
    """
    if isinstance(entry.key, ast.Text):
        _, key = checker.expr(entry.key)
        return do("put", result, key, value)
    if result[0] == "do":
        return do("put", result, const(entry.key.text), value)
    return [*result[:-1], [*result[-1], [entry.key.text, value]]]


def _check_entries(checker: Expressions, entries: Sequence[ast.Entry]) -> Iterator[ast.Entry]:
    """Yield the entries of a map, and report duplicate literal keys."""
    seen: set[str] = set()
    for entry in entries:
        if isinstance(entry.key, ast.Ident):
            if entry.key.text in seen:
                message = f"duplicate key `{entry.key.text}`"
                checker.error("RWF0120", message, entry.key.span, "used again here")
            seen.add(entry.key.text)
        yield entry


def check_update(checker: Expressions, node: ast.Update) -> Typed:
    """Return the type and IR of ``{...base, field: value}``."""
    kind, base = checker.expr(node.base)
    # The fields of a record; None for any other type.
    shape = checker.shape(kind)
    result: Node = ["update", base, []]
    for entry in _check_entries(checker, node.entries):
        if shape is not None:
            ir = _check_field(checker, kind, shape, entry)
            if ir is None:
                continue
        elif isinstance(kind, MapType):
            ir = checker.value(entry.value, kind.item, "a value of this map")
        else:
            # The base is invalid, which is reported below. Still look for errors in the value.
            _, ir = checker.expr(entry.value)
        result = _with_entry(checker, result, entry, ir)
    if isinstance(kind, OptionalType):
        help_ = ("add a default: `{...x ?? other, ...}`, or check it with `is none` first",)
        message = f"`{{...}}` cannot copy a value that may be none: this is {show(kind)}"
        checker.diagnostics.error("RWF0211", message, node.base.span, help=help_)
        return UNKNOWN, result
    if shape is None and not isinstance(kind, MapType) and kind != UNKNOWN:
        message = f"`{{...}}` can only copy a record or a map, not {show(kind)}"
        return checker.error("RWF0210", message, node.base.span)
    return kind, result


def _check_field(checker: Expressions, kind: Type, shape: Shape, entry: ast.Entry) -> Node | None:
    """Return the IR of a field that a record copy replaces, or None if an error was reported."""
    if isinstance(entry.key, ast.Text):
        checker.expr(entry.value)
        message = "a record field must be a fixed name"
        checker.error("RWF0203", message, entry.key.span, "this key is computed")
        return None
    # `mention` looks the name up, and records the lookup for editors (completion, go to definition).
    field = checker.definitions.mention(entry.key, shape.fields)
    if field is None:
        checker.expr(entry.value)
        message = f"`{show(kind)}` has no field `{entry.key.text}`"
        label = did_you_mean(entry.key.text, shape.fields, "not a field")
        checker.error("RWF0203", message, entry.key.span, label)
        return None
    # A diagnostic can point to the declaration only if that is in the same file.
    declared = field.name.span if field.origin is checker.definitions else None
    return checker.value(entry.value, field.type, f"field `{entry.key.text}`", declared)


def check_slice(checker: Expressions, node: ast.Slice) -> Typed:
    """Return the type and IR of ``xs[start:end]``."""
    kind, base = checker.expr(node.base)
    ends = [
        const(None) if end is None else checker.value(end, INT, "a slice bound")
        for end in (node.start, node.end)
    ]
    # An optional variable that has passed a check for none may be used as a value.
    kind = checker.assume_present(node.base, kind)
    if isinstance(kind, OptionalType):
        return checker.error(
            "RWF0211", "this may be none", node.base.span, "check it with `is none` first"
        )
    if not isinstance(kind, ListType) and kind not in (STRING, UNKNOWN):
        return checker.error(
            "RWF0210", f"only lists and strings can be sliced, not {show(kind)}", node.span
        )
    return kind, do("slice", base, *ends)


def check_comprehension(
    checker: Expressions, node: ast.Comprehension, wanted: Type | None
) -> Typed:
    """Return the type and IR of a comprehension."""
    # Only json is passed on as the expected type of the items. Another type would change the IR that existing programs
    # compile to.
    inner = JSON if wanted is not None and required(wanted) in (JSON, ListType(JSON)) else None
    index, kind, source = check_iterable(checker, node.index, node.source)
    checker.scope.open()
    try:
        # A slot is the index of a variable at run time. In `for i, x in xs`, this one holds `i`. Neither variable is
        # reported if it is unused.
        slot = None
        if node.index is not None:
            number = checker.scope.declare(node.index, index, "loop")
            number.used, slot = True, number.slot
        variable = checker.scope.declare(node.variable, kind, "loop")
        variable.used = True
        condition = None
        not_none: frozenset[str] = frozenset()
        if node.condition is not None:
            condition = checker.value(node.condition, BOOL, "a condition")
            not_none, _ = checker.non_none_paths(node.condition)
        # In `[x.id for x in xs if x is not none]`, the item may rely on the condition.
        with checker.narrowing(not_none):
            item_type, item = checker.expr(node.item, inner)
    finally:
        # Close the scope of the comprehension's variables.
        checker.scope.blocks.pop()
        checker.scope.declared_later.pop()
    return ListType(item_type), ["each", slot, variable.slot, source, condition, item]


def check_iterable(
    checker: Expressions, index: ast.Ident | None, node: ast.Expr
) -> tuple[Type, Type, Node]:
    """Return the index type, the item type and the IR of the collection that a `for` iterates over.

    ``index`` is the loop's index or key variable, if it has one.
    """
    kind, ir = checker.expr(node)
    kind = checker.assume_present(node, kind)
    if isinstance(kind, ListType):
        return INT, kind.item, ir
    if isinstance(kind, MapType):
        if index is not None:
            return STRING, kind.item, ir
        message = "iterating over a map needs two variables"
        checker.error(
            "RWF0210", message, node.span, "`for key, value in m`, `keys(m)` or `values(m)`"
        )
    elif isinstance(kind, OptionalType):
        help_ = ("add a default: `xs ?? []`",)
        message = f"cannot iterate over a value that may be none: this is {show(kind)}"
        checker.diagnostics.error("RWF0211", message, node.span, help=help_)
    elif kind != UNKNOWN:
        checker.error(
            "RWF0210", f"`for` iterates over a list or a map, not {show(kind)}", node.span
        )
    return UNKNOWN, UNKNOWN, ir
