"""Find duplicate literal step keys along each control-flow path of a function (RPY03 and RPY04).

The two branches of an `if` may use the same key. Two consecutive steps may not, and a loop body follows itself. A
helper's steps count at its call site.
"""

from __future__ import annotations

import ast
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, TypeAlias

from raftoral.lint.kinds import GROUPS, Names, made_by
from raftoral.lint.modules import Function, own_nodes
from raftoral.lint.names import Outside

if TYPE_CHECKING:
    from raftoral.lint.uses import Visitor

Path: TypeAlias = tuple[str, ...]
Seen: TypeAlias = "dict[Path, Step]"
"""The steps seen so far, keyed by their paths relative to the function."""

_KEYED_FIRST: Final = frozenset(
    {"Compute", "Checkpoint", "CallWorkflow", "StartWorkflow", "Callback", *GROUPS}
)
_ANY: Final = "{}"
"""Prefix for a computed scope name, which is assumed to differ each time."""


@dataclass(frozen=True, slots=True)
class Step:
    """Where a step is yielded, and how diagnostics describe it."""

    node: ast.expr
    what: str


class Keys:
    """Collects the step paths of one function, and reports duplicates to ``visitor`` if there is one.

    ``helpers`` caches the paths of the helpers that were already analysed.
    """

    def __init__(
        self, names: Names, visitor: Visitor | None, helpers: dict[Function, Seen] | None = None
    ) -> None:
        self._names = names
        self._visitor = visitor
        self._helpers = {} if helpers is None else helpers
        self._made = _only_values(names.function)
        self._returned: Seen = {}
        self._broken: Seen = {}
        self._continued: Seen = {}

    def read(self) -> Seen:
        """Return the paths that a call of the function may use, and report duplicates."""
        seen = self._block(self._names.function.node.body, {}, ())
        return {**self._returned, **(seen or {})}

    def _block(self, body: list[ast.stmt], seen: Seen, here: Path) -> Seen | None:
        """Return the paths in use after ``body``, or None if control never reaches its end."""
        now: Seen | None = seen
        for statement in body:
            if now is None:
                return None
            now = self._statement(statement, now, here)
        return now

    def _statement(self, node: ast.stmt, seen: Seen, here: Path) -> Seen | None:
        match node:
            case ast.If(test, body, orelse):
                seen = self._expression(test, seen, here)
                return _either(
                    self._block(body, dict(seen), here), self._block(orelse, dict(seen), here)
                )
            case ast.Match(subject, cases):
                seen = self._expression(subject, seen, here)
                ways: Seen | None = dict(seen)
                for case in cases:
                    ways = _either(ways, self._block(case.body, dict(seen), here))
                return ways
            case ast.For() | ast.While():
                return self._loop(node, seen, here)
            case ast.With(items, body):
                for item in items:
                    seen = self._expression(item.context_expr, seen, here)
                return self._block(body, seen, self._scope(items, here))
            case ast.Try():
                return self._try(node, seen, here)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                return seen
            case ast.Return():
                self._returned.update(self._expression(node, seen, here))
                return None
            case ast.Break():
                self._broken.update(seen)
                return None
            case ast.Continue():
                self._continued.update(seen)
                return None
            case ast.Raise():
                self._expression(node, seen, here)
                return None
            case _:
                return self._expression(node, seen, here)

    def _try(self, node: ast.Try, seen: Seen, here: Path) -> Seen | None:
        tried = dict(seen)
        whole = self._block(node.body, tried, here)
        # Any step of the body may be the one that failed, so a handler may run after all of them.
        failed = {**tried, **(whole or {})}
        if whole is not None:
            whole = self._block(node.orelse, dict(whole), here)
        for handler in node.handlers:
            whole = _either(whole, self._block(handler.body, dict(failed), here))
        if not node.finalbody:
            return whole
        behind = self._block(node.finalbody, {**failed, **(whole or {})}, here)
        return None if whole is None else behind

    def _loop(self, node: ast.For | ast.While, seen: Seen, here: Path) -> Seen | None:
        # A `for` evaluates its iterable once; a `while` evaluates its test in each iteration.
        before = seen
        if isinstance(node, ast.For):
            before = seen = self._expression(node.iter, seen, here)
        else:
            seen = self._expression(node.test, dict(seen), here)
        outer = self._broken, self._continued
        self._broken, self._continued = {}, {}
        body = self._block(node.body, dict(seen), here)
        self._repeated(node, before, {**self._continued, **(body or {})}, len(here))
        behind = self._block(node.orelse, {**seen, **self._continued, **(body or {})}, here)
        broken = self._broken
        self._broken, self._continued = outer
        if isinstance(node, ast.While) and _is_true(node.test):
            return broken or (seen if _breaks(node) else None)
        return {**seen, **(behind or {}), **broken}

    def _repeated(self, loop: ast.For | ast.While, before: Seen, again: Seen, depth: int) -> None:
        """Report the steps that the next iteration would repeat under the same path."""
        for path, step in again.items():
            changing = any(part.startswith(_ANY) for part in path[depth:])
            if self._visitor is not None and before.get(path) is not step and not changing:
                self._visitor.report(
                    "RPY04",
                    f"{step.what} has the same key in each turn of the loop",
                    step.node,
                    f"the loop begins in line {loop.lineno}",
                    help=(
                        "open a scope for each turn: `with scope(f'item-{n}'):`; "
                        "or take the items at once with `ForEach`",
                    ),
                )

    def _scope(self, items: list[ast.withitem], here: Path) -> Path:
        """Return the path inside a `with`, extended by each scope that it opens."""
        for item in items:
            match item.context_expr:
                case ast.Call(func, [name, *_]) if _is_scope(self._names, func):
                    if isinstance(name, ast.Constant):
                        here = (*here, str(name.value))
                    else:
                        here = (*here, f"{_ANY}{name.lineno}.{name.col_offset}")
                case _:
                    pass
        return here

    # -------------------------------------------------------------- steps in expressions
    def _expression(self, node: ast.AST, seen: Seen, here: Path) -> Seen:
        """Add the steps of a statement or an expression to ``seen``, and return it."""
        for part in _in_order(node):
            if isinstance(part, ast.Yield | ast.YieldFrom) and part.value is not None:
                self._step(part.value, seen, here)
        return seen

    def _step(self, value: ast.expr, seen: Seen, here: Path) -> None:
        if isinstance(value, ast.Name) and value.id in self._made:
            value = self._made[value.id]
        effect = self._names.effect(value)
        if effect == "Saga":
            call = made_by(value)
            if call is not None and call.args:
                self._step(call.args[0], seen, here)
        elif effect is not None:
            key = _key_of(value, effect)
            if key is not None:
                self._note((*here, key), Step(value, f"the step `{key}`"), seen)
        elif isinstance(value, ast.Call):
            target = self._names.target(value.func)
            if isinstance(target, Function) and target.is_generator:
                self._helper(target, value, seen, here)

    def _helper(self, target: Function, value: ast.expr, seen: Seen, here: Path) -> None:
        """Add a helper's keys to the caller's, since a helper has no scope of its own."""
        if target not in self._helpers:
            self._helpers[target] = {}  # Ends recursion: each helper is analysed once.
            names = Names(self._names.project, target)
            self._helpers[target] = Keys(names, None, self._helpers).read()
        for path in self._helpers[target]:
            if not any(part.startswith(_ANY) for part in path):
                what = f"the step `{'/'.join(path)}` of `{target.node.name}`"
                self._note((*here, *path), Step(value, what), seen)

    def _note(self, path: Path, step: Step, seen: Seen) -> None:
        before = seen.get(path)
        seen[path] = step
        if self._visitor is not None and before is not None:
            self._visitor.report(
                "RPY03",
                f"{step.what} comes a second time in the same scope",
                step.node,
                f"first in line {before.node.lineno}",
                help=('give it another key, or a scope: `with scope("second"):`',),
            )


def _key_of(value: ast.expr, effect: str) -> str | None:
    """Return an effect's literal key, or None if its key is missing or computed."""
    call = made_by(value)
    if call is None:
        return None
    given: ast.expr | None = next((k.value for k in call.keywords if k.arg == "key"), None)
    if effect in _KEYED_FIRST and call.args:
        given = call.args[0]
    return given.value if isinstance(given, ast.Constant) and isinstance(given.value, str) else None


def _only_values(function: Function) -> dict[str, ast.expr]:
    """Return the value of each variable that is assigned exactly once."""
    found: dict[str, ast.expr] = {}
    twice: set[str] = set()
    for node in own_nodes(function.node):
        match node:
            case ast.Assign([ast.Name(name)], value):
                if name in found:
                    twice.add(name)
                found[name] = value
            case _:
                pass
    return {name: value for name, value in found.items() if name not in twice}


def _in_order(node: ast.AST) -> list[ast.AST]:
    """Return the nodes of an expression in post-order, skipping lambdas and generator expressions."""
    if isinstance(node, ast.Lambda | ast.GeneratorExp):
        return []
    found = [part for child in ast.iter_child_nodes(node) for part in _in_order(child)]
    return [*found, node]


def _either(one: Seen | None, other: Seen | None) -> Seen | None:
    if one is None or other is None:
        return other if one is None else one
    return {**one, **other}


def _is_scope(names: Names, func: ast.expr) -> bool:
    target = names.target(func)
    return (
        isinstance(target, Outside)
        and target.dotted.startswith("raftoral.")
        and target.dotted.endswith(".scope")
    )


def _is_true(test: ast.expr) -> bool:
    return isinstance(test, ast.Constant) and bool(test.value)


def _breaks(loop: ast.For | ast.While) -> bool:
    """Return whether a `break` exits this loop."""
    waiting: list[ast.AST] = list(loop.body)
    while waiting:
        node = waiting.pop()
        if isinstance(node, ast.Break):
            return True
        if not isinstance(node, ast.For | ast.While | ast.FunctionDef | ast.ClassDef):
            waiting += ast.iter_child_nodes(node)
    return False
