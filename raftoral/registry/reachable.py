"""Find the receivers of messages that one version of a Python workflow can reach.

One function can serve several versions, and branch on the version of its run:

    if run_version() < 2:
        decision = yield from ReceiveSignal("approve", bool)
    else:
        decision = yield from ReceiveSignal("approve", Decision)

Each such expression is a *receiver*. A node validates a signal before the run gets there (`raftoral.registry.mail`). If
it accepted the types of all receivers, a run of version 2 could get a bool that it cannot read.

This is constant propagation over the source, with `run_version` as a constant. A branch is skipped only if constants
decide its condition, so the result may have too many receivers, but lacks none. For each receiver, the walk also finds
what it can of the message's name and type. A name such as ``f"paid-{id}"`` becomes the pattern ``paid-*``.

The linter has parsed the code already. Its `Mail` has all receivers, the workflow's function (``entry``), and the
functions that each syntax node may call (``uses``). A `Function` is its record of a ``def``: the syntax tree
(``node``), and the function around it (``outer``). A `Receiver` has its ``call``, and the expressions for the message's
``name`` and type (``kind``).
"""

from __future__ import annotations

import ast
import operator
import re
from collections import Counter
from dataclasses import dataclass
from fnmatch import fnmatchcase
from glob import escape
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from raftoral.replay.effects import run_version

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral.lint.mail import Mail, Receiver
    from raftoral.lint.modules import Function

UNKNOWN: Final = object
"""Placeholder for a value or type that cannot be determined from the source."""

Resolved: TypeAlias = "tuple[Receiver, Any, Any]"
"""A receiver with the values of its name and type."""
_Variables: TypeAlias = "dict[tuple[Function, str], Any]"
"""The values of variables, by the function that binds each and its name."""

_COMPARISONS: Final[dict[type, Callable[[Any, Any], Any]]] = {
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
    ast.In: lambda item, items: item in items,
    ast.NotIn: lambda item, items: item not in items,
}


_PLACEHOLDERS: Final = {"%": r"%(?:\(\w+\))?[-+#0-9. ]*[a-zA-Z]", "format": r"\{.*?\}+"}
"""The pattern of a placeholder in a template for ``%`` and for `str.format`."""


@dataclass(frozen=True, slots=True)
class Formatted:
    """A string of which the source shows only some parts. ``pattern`` is a glob."""

    pattern: str = "*"

    def matches(self, text: str) -> bool:
        """Return whether ``text`` could be this string."""
        return fnmatchcase(text, self.pattern)


class _Frame(NamedTuple):
    """One call: its known variables, with those of enclosing functions, and the values that it may return."""

    function: Function
    variables: _Variables
    results: list[Any]


def reachable_receivers(
    mail: Mail, version: int | None, lookup: Callable[[str, Function], Any]
) -> list[Resolved]:
    """Return the receivers that ``version`` can reach, or any version if it is None. ``lookup`` resolves globals."""
    walk = _Walk(mail, version, lookup)
    if mail.entry is not None:
        walk.call(mail.entry, {})
    return walk.found


class _Walk:
    """Visits the code that one version can reach, and collects its receivers in ``found``.

    The methods for statements return whether the statement *leaves*: control never gets past it, as with ``return``.
    Those for expressions return the value, which is `UNKNOWN` unless constants decide it. A bool is an `int`, so
    ``isinstance(value, int)`` says that a condition is decided.
    """

    def __init__(
        self, mail: Mail, version: int | None, lookup: Callable[[str, Function], Any]
    ) -> None:
        self._uses, self._version, self._lookup = mail.uses, version, lookup
        self._receivers: dict[ast.AST, Receiver] = {each.call: each for each in mail.receivers}
        self._bindings: dict[Function, Counter[str]] = {}
        """For each visited function, how often it binds each name."""
        self._nonlocals: set[str] = set()
        """The names in ``nonlocal`` statements."""
        self._calls: dict[object, tuple[Any, _Variables]] = {}
        """The result and the variables of each call. Holding the values keeps Python from reusing their ids."""
        self._stack: list[Function] = []
        """The functions that are being visited, the innermost last."""
        self.found: list[Resolved] = []

    def call(self, function: Function, variables: _Variables) -> Any:
        """Visit a function, once for the same variables, and return its result."""
        # A recursive call is visited without known variables. Its key is then always the same, so that the walk ends.
        if function in self._stack:
            variables = {}
        # Values may be unhashable, so the key has their ids.
        key = function, frozenset((name, id(value)) for name, value in variables.items())
        if key in self._calls:
            result, _ = self._calls[key]
            return result
        # This is also the result that a recursive call finds while the visit is in progress.
        self._calls[key] = UNKNOWN, variables
        if function not in self._bindings:
            self._bindings[function] = Counter(_bound_names(function.node))
            for node in ast.walk(function.node):
                self._nonlocals.update(node.names if isinstance(node, ast.Nonlocal) else ())
        self._stack.append(function)
        # The defaults of parameters may name functions too.
        self._call_all(function.node.args)
        frame = _Frame(function, dict(variables), results=[])
        always_leaves = self._block(function.node.body, frame)
        self._stack.pop()
        # The result is known only if exactly one ``return`` is reached, and control cannot run past it. The call of a
        # generator function returns a generator, and not that value.
        if always_leaves and len(frame.results) == 1 and not function.is_generator:
            self._calls[key] = frame.results[0], variables
        result, _ = self._calls[key]
        return result

    def _call_all(self, tree: ast.AST) -> None:
        """Visit every function that ``tree`` uses, under any condition."""
        for node in ast.walk(tree):
            for callee in self._uses.get(node, ()):
                self.call(callee, {})

    # -------------------------------------------------------------- statements
    def _block(self, body: list[ast.stmt], frame: _Frame) -> bool:
        """Visit statements, and return whether control never reaches their end."""
        return any(self._statement(each, frame) for each in body)

    def _statement(self, node: ast.stmt, frame: _Frame) -> bool:
        match node:
            case ast.If(test, body, orelse):
                # The condition may assign a variable with `:=`.
                _forget(test, frame)
                if isinstance(value := self._test(test, frame), int):
                    return self._block(body if value else orelse, frame)
                # Either branch may run, so afterwards the variables that they assign are unknown.
                leaves = [self._branch(each, frame) for each in (body, orelse)]
                _forget(node, frame)
                return all(leaves)
            # A `match` on a known number, such as the version: visit only the case that it selects.
            case ast.Match(subject, cases) if (
                type(value := self._expression(subject, frame)) is int
            ):
                for case in cases:
                    matches = self._matches(case.pattern, value, frame)
                    # This case cannot be decided, so the whole statement is visited below, like any other.
                    if matches is None or case.guard is not None:
                        break
                    if matches:
                        return self._block(case.body, frame)
                else:
                    # No case matches, so control continues after the statement.
                    return False
            case ast.Assign([ast.Name(name)], source) | ast.AnnAssign(ast.Name(name), _, source):
                frame.variables[frame.function, name] = self._expression(source, frame)
                return False
            case ast.Return(result):
                frame.results.append(self._expression(result, frame))
                return True
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                if node.decorator_list or isinstance(node, ast.ClassDef):
                    self._call_all(node)  # Its code can run without being named.
                _forget(node, frame)
                return False
            case _:
                pass
        # A loop may carry an assignment back to its own start, so forget the variables before the visit.
        _forget(node, frame)
        return self._compound(node, frame)

    def _compound(self, node: ast.stmt, frame: _Frame) -> bool:
        """Visit all parts of a statement, each of which may run any number of times."""
        if isinstance(node, ast.Try):
            body_leaves = self._branch(node.body, frame)
            else_leaves = self._branch(node.orelse, frame)
            finally_leaves = self._branch(node.finalbody, frame)
            handlers_leave = [self._branch(each.body, frame) for each in node.handlers]
            # Control never gets past the statement if `finally` leaves, or if the normal path and every handler do.
            return finally_leaves or ((body_leaves or else_leaves) and all(handlers_leave))
        self._children(node, frame)
        # Control gets past `while True` only by a `break`.
        if isinstance(node, ast.While) and isinstance(node.test, ast.Constant) and node.test.value:
            return not any(isinstance(each, ast.Break) for each in ast.walk(node))
        return isinstance(node, ast.Raise | ast.Break | ast.Continue)

    def _branch(self, body: list[ast.stmt], frame: _Frame) -> bool:
        """Like `_block`, for statements that may not run. Their assignments do not change ``frame``."""
        return self._block(body, frame._replace(variables=dict(frame.variables)))

    def _children(self, node: ast.AST, frame: _Frame) -> None:
        """Visit all blocks and expressions directly inside a node."""
        for _, field in ast.iter_fields(node):
            children = field if isinstance(field, list) else [field]
            if children and isinstance(children[0], ast.stmt):
                self._branch(children, frame)
                continue
            for child in children:
                if isinstance(child, ast.AST):
                    self._value(child, frame)

    def _matches(self, pattern: ast.pattern, subject: int, frame: _Frame) -> bool | None:
        """Return whether a pattern matches a number, or None if that is unknown."""
        match pattern:
            # `case _`
            case ast.MatchAs(pattern=None, name=None):
                return True
            case ast.MatchValue(node) if isinstance(value := self._value(node, frame), int):
                return subject == value
            case ast.MatchOr(patterns):
                results = [self._matches(each, subject, frame) for each in patterns]
                return None if None in results else any(results)
            case _:
                pass
        return None

    # -------------------------------------------------------------- expressions
    def _expression(self, node: ast.expr | None, frame: _Frame) -> Any:
        """Like `_value`, for a whole expression, which may bind names."""
        if node is None:
            return UNKNOWN
        _forget(node, frame)
        return self._value(node, frame)

    def _value(self, node: ast.AST, frame: _Frame) -> Any:
        """Visit the reachable parts of an expression, and return its value or `UNKNOWN`."""
        if isinstance(node, ast.Call):
            return self._call_value(node, frame)
        # A function that is only named, as when it is passed to another, may be called with any arguments.
        for callee in self._uses.get(node, ()):
            self.call(callee, self._closure(callee.outer, frame))
        match node:
            case ast.Constant(constant):
                return constant
            case ast.Name(name):
                return self._variable(name, frame)
            case ast.Attribute(owner, name):
                return _apply(getattr, self._value(owner, frame), name)
            case ast.Subscript(owner, index):
                return _apply(
                    operator.getitem, self._value(owner, frame), self._value(index, frame)
                )
            case ast.Tuple(items):
                return self._tuple(items, frame)
            # A union of types, such as `Decision | None`.
            case ast.BinOp(left, ast.BitOr(), right):
                return _apply(operator.or_, self._value(left, frame), self._value(right, frame))
            # The next cases build the name of a message. For `f"paid-{id}"`, the result is the pattern `paid-*`.
            case ast.JoinedStr(parts):
                return _joined([self._value(each, frame) for each in parts])
            # A field of an f-string, without a conversion such as `!r` and without a format.
            case ast.FormattedValue(value, conversion=-1, format_spec=None):
                return self._value(value, frame)
            case ast.BinOp(left, ast.Add(), right):
                return _joined([self._value(left, frame), self._value(right, frame)])
            case ast.BinOp(left, ast.Mod(), right):
                # In `"paid-%s" % id`, the right side is visited only for the receivers that it may reach.
                self._value(right, frame)
                return _filled(self._value(left, frame), "%")
            case ast.UnaryOp(ast.Not(), operand):
                return (
                    not value if isinstance(value := self._value(operand, frame), int) else UNKNOWN
                )
            case ast.Compare():
                return self._compare(node, frame)
            case ast.BoolOp():
                return self._boolean(node, frame)
            case ast.IfExp(test, yes, no) if isinstance(value := self._test(test, frame), int):
                return self._value(yes if value else no, frame)
            # The code of a lambda or a generator expression runs later. By then a variable may have been assigned
            # again, so keep only those that are assigned once.
            case ast.Lambda() | ast.GeneratorExp():
                frame = frame._replace(variables=self._closure(frame.function, frame))
            case _:
                pass
        self._children(node, frame)
        return UNKNOWN

    def _tuple(self, items: list[ast.expr], frame: _Frame) -> Any:
        return _apply(lambda *values: values, *(self._value(each, frame) for each in items))

    def _compare(self, node: ast.Compare, frame: _Frame) -> Any:
        """Evaluate a comparison of numbers, or a number's membership."""
        # The list or set in `run_version() in [1, 2]` is read as a tuple.
        values = [
            self._tuple(each.elts, frame)
            if isinstance(each, ast.List | ast.Set)
            else self._value(each, frame)
            for each in (node.left, *node.comparators)
        ]
        # A chain such as `1 < v <= 3` is one comparison for each pair of neighbours, and all must hold.
        results = [
            _apply(_COMPARISONS[type(op)], left, right)
            if type(op) in _COMPARISONS and isinstance(left, int)
            else UNKNOWN
            for op, left, right in zip(node.ops, values, values[1:], strict=False)
        ]
        return _apply(lambda *each: all(each), *results)

    def _boolean(self, node: ast.BoolOp, frame: _Frame, *, is_test: bool = False) -> Any:
        """Evaluate ``and`` or ``or``.

        As a condition (``is_test``), ``unknown or True`` is true. As a value it is not known, since it may be
        ``unknown``.
        """
        is_or, is_known = isinstance(node.op, ast.Or), True
        for operand in node.values:
            value = self._test(operand, frame) if is_test else self._value(operand, frame)
            # True ends an `or`, and False ends an `and`.
            if value is is_or:
                return value if is_known or is_test else UNKNOWN
            is_known &= isinstance(value, bool)
        # No operand has ended it. If all were known, an `or` is false, and an `and` is true.
        return not is_or if is_known else UNKNOWN

    def _test(self, node: ast.expr, frame: _Frame) -> Any:
        """Like `_value`, for a condition, of which only the truth matters."""
        if isinstance(node, ast.BoolOp):
            return self._boolean(node, frame, is_test=True)
        return self._value(node, frame)

    def _call_value(self, node: ast.Call, frame: _Frame) -> Any:
        """Visit a call, note it if it is a receiver, and return its result."""
        if self._value(node.func, frame) is run_version:
            return self._version or UNKNOWN
        values: dict[ast.expr | None, Any] = {
            each: self._value(each, frame)
            for each in (*node.args, *(keyword.value for keyword in node.keywords))
        }
        # A receiver without an expression for its type accepts `Any`.
        if (receiver := self._receivers.get(node)) is not None:
            self.found.append((receiver, values.get(receiver.name), values.get(receiver.kind, Any)))
        result: Any = UNKNOWN
        if isinstance(node.func, ast.Attribute) and node.func.attr == "format":
            result = _filled(self._value(node.func.value, frame), "format")
        for callee in self._uses.get(node, ()):
            variables = self._closure(callee.outer, frame)
            # If the arguments cannot be matched to its parameters, visit the callee without them, and ignore its
            # result.
            if (arguments := _arguments(node, callee)) is None:
                self.call(callee, variables)
            else:
                passed = {(callee, name): values[each] for name, each in arguments.items()}
                result = self.call(callee, variables | passed)
        return result

    def _variable(self, name: str, frame: _Frame) -> Any:
        """Return the value of a local variable, of one in an enclosing function, or of a global."""
        # A name in a `nonlocal` statement may be assigned by another function at any time.
        if name in self._nonlocals:
            return UNKNOWN
        for scope in _scopes(frame.function):
            if (scope, name) in frame.variables:
                return frame.variables[scope, name]
            # This function binds the name, but to no known value. That still hides the outer scopes and the globals.
            if name in self._bindings.get(scope, ()):
                return UNKNOWN
        return _apply(self._lookup, name, frame.function)

    def _closure(self, function: Function | None, frame: _Frame) -> _Variables:
        """Return the variables that are visible in ``function`` and are never bound again."""
        return {
            (scope, name): value
            for (scope, name), value in frame.variables.items()
            if scope in _scopes(function) and self._bindings[scope][name] == 1
        }


def _scopes(function: Function | None) -> Iterator[Function]:
    while function is not None:
        yield function
        function = function.outer


def _apply(function: Callable[..., Any], *arguments: Any) -> Any:
    """Return ``function(*arguments)``; `UNKNOWN` if an argument is unknown, or if the call raises."""
    if any(each is UNKNOWN for each in arguments):
        return UNKNOWN
    try:
        return function(*arguments)
    except Exception:  # Application types may raise anything.
        return UNKNOWN


def _joined(parts: list[Any]) -> Any:
    """Return what is known of the concatenation of ``parts``; `UNKNOWN` unless some of them are strings."""
    if not any(type(each) in (str, Formatted) for each in parts):
        return UNKNOWN
    return Formatted("".join(map(_pattern_of, parts)))


def _pattern_of(part: Any) -> str:
    if type(part) is Formatted:
        return part.pattern
    return escape(part) if type(part) is str else "*"


def _filled(template: Any, style: str) -> Any:
    """Return what is known of a ``template`` once ``%`` or ``format`` has filled its placeholders."""
    # Escaped braces are not handled.
    if type(template) is not str or "{{" in template or "}}" in template:
        return UNKNOWN
    # `%%` is a literal percent sign, and no placeholder. So "%d%% off" gives the pattern "*% off".
    pieces = template.split("%%") if style == "%" else [template]
    patterns = ("*".join(map(escape, re.split(_PLACEHOLDERS[style], each))) for each in pieces)
    return Formatted("%".join(patterns))


def _arguments(call: ast.Call, callee: Function) -> dict[str, ast.expr] | None:
    """Return the arguments by parameter, or None unless this is a direct call of an undecorated function."""
    node = callee.node
    # This is `f` for both `f(x)` and `module.f(x)`.
    called_name = getattr(call.func, "id", getattr(call.func, "attr", ""))
    is_direct = called_name == node.name
    has_star = any(isinstance(each, ast.Starred) for each in call.args)
    # `owner` is the class of a method, whose arguments may be shifted by `self`.
    if not is_direct or has_star or callee.owner is not None or node.decorator_list:
        return None
    positional = [each.arg for each in (*node.args.posonlyargs, *node.args.args)]
    named = [each.arg for each in (*node.args.args, *node.args.kwonlyargs)]
    keywords = {each.arg: each.value for each in call.keywords if each.arg and each.arg in named}
    return dict(zip(positional, call.args, strict=False)) | keywords


def _bound_names(tree: ast.AST) -> Iterator[str]:
    """Yield a name for each of its bindings, also in nested scopes."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
            yield node.id
        elif isinstance(node, ast.arg):
            yield node.arg
        else:  # Definitions, imports, `except ... as` and patterns.
            names = (getattr(node, field, None) for field in ("name", "asname", "rest"))
            yield from (name for name in names if isinstance(name, str))


def _forget(node: ast.AST, frame: _Frame) -> None:
    """Make the variables that ``node`` binds unknown."""
    for name in _bound_names(node):
        frame.variables.pop((frame.function, name), None)
