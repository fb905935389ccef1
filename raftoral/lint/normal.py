"""Normalize Python code to a single line that captures its behaviour but not its formatting.

The line is unaffected by formatting, comments, docstrings, type hints and the names of local variables, and is
the same on every supported Python version. Stored hashes are computed from it, so any change to the output makes
all deployed code look changed. `tests/lint/test_normal.py` pins the output.

For example, ``x: int = a + 1  # why`` and ``x = (a+1)`` give the same line. In a function, so does ``y = a + 1``,
because local variables are numbered in the order of their first use: ``%1``, ``%2``, and so on.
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
    {"annotation", "ctx", "is_lazy", "kind", "returns", "simple", "type_comment", "type_params"}
)
"""AST fields that do not affect what the code computes."""

_VARIABLES: Final = (
    *(ast.Name, ast.arg, ast.ExceptHandler),
    *(ast.MatchAs, ast.MatchStar, ast.MatchMapping),
)
"""Nodes whose string fields are variable names."""


def normalize(*nodes: ast.AST | None) -> str:
    """Return the normalized line of module-level nodes."""
    writer = _Writer()
    writer.write_all(nodes)
    return " ".join(writer.words)


def normalize_workflow(node: FunctionNode, decorators: list[ast.expr]) -> str:
    """Return the normalized line of a workflow function, without its Python name.

    ``decorators`` are the decorators to include. Parameter types are included too, because they determine how the
    stored input is read.
    """
    bare = copy(node)
    bare.name = "-"
    bare.decorator_list = decorators
    return normalize(bare, *(_unquote(argument.annotation) for argument in arguments_of(node)))


def _unquote(annotation: ast.expr | None) -> ast.expr | None:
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
        """For each enclosing scope, the names that it binds and their normalized forms; see `_bound_names`."""
        self._locals = 0
        """How many local variables have been numbered."""

    def write_all(self, values: Iterable[Any]) -> None:
        """Write several values, skipping no-op statements."""
        self.words.append("[")
        for value in values:
            if not _is_noop(value):
                self._write(value)
        self.words.append("]")

    def _write(self, value: Any) -> None:
        value = _canonicalize(value)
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
                # The names in a class body are attributes, which other code can use, so they are kept.
                self._scopes.append({name: name for name in _bound_names(value.body)})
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
                self.write_all(value)
            elif isinstance(value, str) and isinstance(node, _VARIABLES):
                self.words.append(self._variable(value))
            else:
                self._write(value)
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
        # A name that maps to "" gets a number when it is first written. The parameters of a lambda are numbered, while
        # those of a `def` keep their names.
        bound = {argument.arg: "" for argument in arguments_of(node)}
        self.words.append(f"({type(node).__name__}")
        if isinstance(node, ast.Lambda):
            body: list[Any] = [node.body]
        else:
            body = node.body
            bound = {name: name for name in bound}  # Callers may pass these by keyword.
            self.words.append(node.name)
            self.write_all(node.decorator_list)
        # Defaults are evaluated in the enclosing scope.
        self.write_all(args.defaults)
        self.write_all(args.kw_defaults)
        self._scopes.append({**_bound_names(body), **bound})
        for group in (
            args.posonlyargs,
            args.args,
            [args.vararg],
            args.kwonlyargs,
            [args.kwarg],
        ):
            self.write_all(group)
        self.write_all(body)
        self._scopes.pop()
        self.words.append(")")

    def _comprehension(self, node: _Comprehension) -> None:
        first, *more = node.generators
        self.words.append(f"({type(node).__name__}")
        self._write(first.iter)  # Evaluated in the enclosing scope.
        self._scopes.append(_bound_names([generator.target for generator in node.generators]))
        self.write_all([first.target, first.is_async, *first.ifs])
        self.write_all(more)
        self.write_all([node.key, node.value] if isinstance(node, ast.DictComp) else [node.elt])
        self._scopes.pop()
        self.words.append(")")


def _bound_names(nodes: Iterable[ast.AST]) -> dict[str, str]:
    """Return the names that a scope binds, and their normalized forms.

    A variable maps to "" until it is first written out, and then to a number. Functions, classes and imports keep
    their names, which can appear in results and errors.
    """
    bindings: dict[str, str] = {}
    outer: set[str] = set()
    pending = [*nodes]
    for node in pending:
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                bindings[name] = name
                continue
            case ast.Lambda():
                continue
            case ast.Import(names) | ast.ImportFrom(_, names):
                imported = [alias.asname or alias.name.partition(".")[0] for alias in names]
                bindings.update(zip(imported, imported, strict=True))
            # A global keeps its name. A `nonlocal` is left out of the result, so that it gets its number from the
            # enclosing function that binds it.
            case ast.Global(names):
                bindings.update(zip(names, names, strict=True))
            case ast.Nonlocal(names):
                outer.update(names)
            case ast.comprehension(_, source, tests):
                pending += [source, *tests]  # Its target is local to the comprehension.
                continue
            case ast.Name(name, ast.Store() | ast.Del()) | ast.ExceptHandler(name=str(name)):
                bindings.setdefault(name, "")
            case ast.MatchAs(name=str(name)) | ast.MatchStar(str(name)):
                bindings.setdefault(name, "")
            case ast.MatchMapping(rest=str(name)):
                bindings.setdefault(name, "")
            case _:
                pass
        pending += ast.iter_child_nodes(node)
    return {name: text for name, text in bindings.items() if name not in outer}


def _is_noop(statement: ast.AST) -> bool:
    """Return whether a statement is a no-op: a docstring, `pass` or a bare annotation."""
    match statement:
        case ast.Pass() | ast.Expr(ast.Constant()) | ast.AnnAssign(value=None):
            return True
        case _:
            return False


def _canonicalize(node: Any) -> Any:
    """Return the canonical form of a node that can be written in several equivalent ways."""
    match node:
        case ast.JoinedStr(parts):
            return _merge_literals(parts)
        case ast.AnnAssign(target, _, ast.expr() as value):
            return ast.Assign([target], value)
        case ast.Delete(targets):
            return ast.Delete([*_flatten(targets)])
        case ast.ClassDef(body=body):
            plain = copy(node)
            plain.body = [_field(statement) for statement in body]
            return plain
        case _:
            return node


def _merge_literals(parts: list[ast.expr]) -> ast.expr:
    """Merge adjacent literal parts of an f-string, which Python versions split differently."""
    merged: list[ast.expr] = [ast.Constant("")]
    for part in parts:
        match merged[-1], part:
            case ast.Constant(str(text)), ast.Constant(str(more)):
                merged[-1] = ast.Constant(text + more)
            case _, ast.Constant(""):
                pass
            case _:
                merged.append(part)
    return merged[0] if len(merged) == 1 else ast.JoinedStr(merged)


def _flatten(targets: Iterable[ast.expr]) -> Iterator[ast.expr]:
    """Yield the targets of a `del`, which a formatter may have put in parentheses."""
    for target in targets:
        yield from _flatten(target.elts) if isinstance(target, ast.Tuple) else [target]


def _field(statement: ast.stmt) -> Any:
    """Replace an annotated name in a class body by a node that has only its name and its value."""
    match statement:
        case ast.AnnAssign(target, _, value):
            # It may be a dataclass field, so it must be neither dropped as a bare annotation, nor turned into a plain
            # assignment. `Slice` just serves as a node with two children.
            return ast.Slice(target, value)
        case _:
            return statement
