"""Normalize Python code to a single line that captures its behaviour but not its formatting.

The line is unaffected by formatting, comments, docstrings, type hints and the names of local variables, and is
the same on every supported Python version. Stored hashes are computed from it, so any change to the output makes
all deployed code look changed. `tests/lint/test_normal.py` pins the output.
"""

from __future__ import annotations

import ast
from copy import copy
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.lint.modules import arguments_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral.lint.modules import FunctionNode

_Comprehension: TypeAlias = ast.ListComp | ast.SetComp | ast.GeneratorExp | ast.DictComp

_IGNORED_FIELDS: Final = frozenset(
    {"annotation", "ctx", "kind", "returns", "simple", "type_comment", "type_params"}
)
"""AST fields that have no effect at run time."""

_VARIABLES: Final = (
    *(ast.Name, ast.arg, ast.ExceptHandler),
    *(ast.MatchAs, ast.MatchStar, ast.MatchMapping),
)
"""Nodes whose string fields are variable names."""


def normal(*nodes: ast.AST | None) -> str:
    """Return the normalized line of module-level nodes."""
    writer = _Writer()
    writer.many(nodes)
    return " ".join(writer.words)


def normal_workflow(node: FunctionNode, decorators: list[ast.expr]) -> str:
    """Return the normalized line of a workflow function, without its Python name.

    ``decorators`` are the decorators to include. Parameter types are included too, because they determine how the
    stored input is read.
    """
    bare = copy(node)
    bare.name = "-"
    bare.decorator_list = decorators
    return normal(bare, *(_unquoted(one.annotation) for one in arguments_of(node)))


def _unquoted(annotation: ast.expr | None) -> ast.expr | None:
    match annotation:
        case ast.Constant(str(text)):
            return ast.parse(text, mode="eval").body
        case _:
            return annotation


class _Writer:
    """Serializes nodes as words. Empty fields are omitted, because a new Python version may add fields."""

    def __init__(self) -> None:
        self.words: list[str] = []
        self._scopes: list[dict[str, str]] = []
        """For each enclosing scope, the names that it binds and their normalized forms; see `_bound`."""
        self._locals = 0

    def many(self, values: Iterable[Any]) -> None:
        """Write several values, skipping no-op statements."""
        self.words.append("[")
        for value in values:
            if not _is_noop(value):
                self._one(value)
        self.words.append("]")

    def _one(self, value: Any) -> None:
        value = _canonical(value)
        match value:
            case None:
                self.words.append("-")
            case ast.Constant(int(number)) if not isinstance(number, bool):
                self.words.append(hex(number))  # Python limits the length of decimal conversions.
            case ast.Constant(constant):
                self.words.append(ascii(constant))  # `repr` depends on Python's Unicode version.
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.Lambda():
                self._function(value)
            case ast.ListComp() | ast.SetComp() | ast.GeneratorExp() | ast.DictComp():
                self._comprehension(value)
            case ast.ClassDef():
                self._scopes.append({name: name for name in _bound(value.body)})
                self._node(value)
                self._scopes.pop()
            case ast.AST():
                self._node(value)
            case _:
                self.words.append(str(value))

    def _node(self, node: ast.AST) -> None:
        self.words.append(f"({type(node).__name__}")
        for name, value in ast.iter_fields(node):
            if value is None or value == [] or name in _IGNORED_FIELDS:
                continue
            self.words.append(name)
            if isinstance(value, list):
                self.many(value)
            elif isinstance(value, str) and isinstance(node, _VARIABLES):
                self.words.append(self._variable(value))
            else:
                self._one(value)
        self.words.append(")")

    def _variable(self, name: str) -> str:
        """Return a name's normalized form. Local variables are numbered."""
        for scope in reversed(self._scopes):
            if name in scope:
                if not scope[name]:
                    self._locals += 1
                    scope[name] = f"%{self._locals}"
                return scope[name]
        return name

    def _function(self, node: FunctionNode | ast.Lambda) -> None:
        args = node.args
        bound = {one.arg: "" for one in arguments_of(node)}
        self.words.append(f"({type(node).__name__}")
        if isinstance(node, ast.Lambda):
            body: list[Any] = [node.body]
        else:
            body = node.body
            bound = {name: name for name in bound}  # Callers may pass these by keyword.
            self.words.append(node.name)
            self.many(node.decorator_list)
        # Defaults are evaluated in the enclosing scope.
        self.many(args.defaults)
        self.many(args.kw_defaults)
        self._scopes.append({**_bound(body), **bound})
        for group in (
            args.posonlyargs,
            args.args,
            [args.vararg],
            args.kwonlyargs,
            [args.kwarg],
        ):
            self.many(group)
        self.many(body)
        self._scopes.pop()
        self.words.append(")")

    def _comprehension(self, node: _Comprehension) -> None:
        first, *more = node.generators
        self.words.append(f"({type(node).__name__}")
        self._one(first.iter)  # Evaluated in the enclosing scope.
        self._scopes.append(_bound([one.target for one in node.generators]))
        self.many([first.target, first.is_async, *first.ifs])
        self.many(more)
        self.many([node.key, node.value] if isinstance(node, ast.DictComp) else [node.elt])
        self._scopes.pop()
        self.words.append(")")


def _bound(nodes: Iterable[ast.AST]) -> dict[str, str]:
    """Return the names that a scope binds, and their normalized forms.

    A variable maps to "" until it is first written out, and then to a number. Functions, classes and imports keep
    their names, which can appear in results and errors.
    """
    found: dict[str, str] = {}
    outer: set[str] = set()
    pending = [*nodes]
    for node in pending:
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                found[name] = name
                continue
            case ast.Lambda():
                continue
            case ast.Import(names) | ast.ImportFrom(_, names):
                imported = [one.asname or one.name.partition(".")[0] for one in names]
                found.update(zip(imported, imported, strict=True))
            case ast.Global(names):
                found.update(zip(names, names, strict=True))
            case ast.Nonlocal(names):
                outer.update(names)
            case ast.comprehension(_, source, tests):
                pending += [source, *tests]  # Its target is local to the comprehension.
                continue
            case ast.Name(name, ast.Store() | ast.Del()) | ast.ExceptHandler(name=str(name)):
                found.setdefault(name, "")
            case ast.MatchAs(name=str(name)) | ast.MatchStar(str(name)):
                found.setdefault(name, "")
            case ast.MatchMapping(rest=str(name)):
                found.setdefault(name, "")
            case _:
                pass
        pending += ast.iter_child_nodes(node)
    return {name: text for name, text in found.items() if name not in outer}


def _is_noop(statement: ast.AST) -> bool:
    """Return whether a statement is a no-op: a docstring, `pass` or a bare annotation."""
    match statement:
        case ast.Pass() | ast.Expr(ast.Constant()) | ast.AnnAssign(value=None):
            return True
        case _:
            return False


def _canonical(node: Any) -> Any:
    """Return the canonical form of a node that can be written in several equivalent ways."""
    match node:
        case ast.JoinedStr(parts):
            return _joined(parts)
        case ast.AnnAssign(target, _, ast.expr() as value):
            return ast.Assign([target], value)
        case ast.Delete(targets):
            return ast.Delete([*_flat(targets)])
        case ast.ClassDef(body=body):
            plain = copy(node)
            plain.body = [_field(one) for one in body]
            return plain
        case _:
            return node


def _joined(parts: list[ast.expr]) -> ast.expr:
    """Merge adjacent literal parts of an f-string, which Python versions split differently."""
    found: list[ast.expr] = [ast.Constant("")]
    for part in parts:
        match found[-1], part:
            case ast.Constant(str(text)), ast.Constant(str(more)):
                found[-1] = ast.Constant(text + more)
            case _, ast.Constant(""):
                pass
            case _:
                found.append(part)
    return found[0] if len(found) == 1 else ast.JoinedStr(found)


def _flat(targets: Iterable[ast.expr]) -> Iterator[ast.expr]:
    """Yield the targets of a `del`, which a formatter may have put in parentheses."""
    for one in targets:
        yield from _flat(one.elts) if isinstance(one, ast.Tuple) else [one]


def _field(statement: ast.stmt) -> Any:
    """Return a placeholder for an annotated name in a class body, which may be a dataclass field."""
    match statement:
        case ast.AnnAssign(target, _, value):
            return ast.Slice(target, value)
        case _:
            return statement
