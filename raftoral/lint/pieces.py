"""Hash the pieces of a project's code that determine what a workflow does.

The pieces are the workflow, the functions that the lint reaches from it, the constants that they read, and the
classes that they instantiate or access. Activities, other workflows and installed packages are excluded.
`pieces_of` returns the same list as in release 0.3 and must not change; `all_pieces_of` adds what
`raftoral.lint.indirect` finds.

A piece is a function, class or module variable. Its *line* is its code normalized to one line of text, which is
what gets hashed. A *model* is an enum or a class with declared fields.
"""

from __future__ import annotations

import ast
from copy import copy
from functools import partial
from hashlib import sha256
from textwrap import dedent
from typing import TYPE_CHECKING, Final, TypeAlias

from raftoral.lint.allowed import first_line
from raftoral.lint.indirect import Piece, Reach, is_activity_or_workflow
from raftoral.lint.models import Member, Model
from raftoral.lint.modules import Class, Function, Variable
from raftoral.lint.normal import normalize, normalize_workflow
from raftoral.lint.uses import role_decorator

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.lint.kinds import Names
    from raftoral.lint.names import Target

_Digests: TypeAlias = tuple[tuple[str, bytes], ...]
_Models: TypeAlias = tuple[tuple[str, tuple[Member, ...]], ...]
_Resolve: TypeAlias = "Callable[[ast.expr], Target | None]"
_Kinds: TypeAlias = tuple[type[Function] | type[Variable], ...]

_DIGEST_BYTES: Final = 8


def pieces_of(read: Sequence[Names]) -> _Digests:
    """Return (name, digest) for each piece, the workflow first.

    ``read`` are the functions that the lint checked for the workflow. Digests do not depend on the module, so a
    piece may move to another file.
    """
    return _digests(_direct_pieces(read))


def all_pieces_of(read: Sequence[Names]) -> tuple[_Digests, _Digests, _Models]:
    """Return a workflow's pieces including indirect ones, its classes' special methods, and its models.

    In the first result, a model is several pieces (see `raftoral.lint.models`). The second holds a digest of each
    class's special method names, to detect an added method. The third holds the fields of every model that the
    workflow can encounter.
    """
    lines = _direct_pieces(read)
    reach = Reach(read, lines)
    lines |= {piece: _normalized_line(piece) for piece in reach.pieces if piece not in lines}
    extra_lines = tuple((name, _digest(line)) for name, line in reach.lines)
    specials = {
        (owner.node.name, _digest(" ".join(names))): None
        for owner, names in reach.specials.items()
        if owner not in lines
    }
    classes = [*reach.specials, *(piece for piece in lines if isinstance(piece, Class))]
    models = {cls: model for cls in classes if (model := Model(cls, read[0])).is_model}
    code = [node for piece in lines for node in _code(piece)]
    fields = tuple(
        (f"{owner.module.name}.{name}", _digest(line))
        for owner, model in models.items()
        if lines.pop(owner, None)
        for name, line in model.lines(_without_methods(owner), code)
    )
    listed = tuple((owner.node.name, tuple(model.members())) for owner, model in models.items())
    return _digests(lines) + extra_lines + fields, tuple(specials), listed


def _direct_pieces(read: Sequence[Names]) -> dict[Piece, str]:
    """Return the normalized line of each piece that the workflow references by name, transitively."""
    workflow = read[0].function
    lines: dict[Piece, str] = {names.function: _normalized_line(names.function) for names in read}
    lines[workflow] = normalize_workflow(workflow.node, _decorators(read[0]))
    pending: list[tuple[_Resolve, Sequence[ast.AST], _Kinds]] = []
    for names in read:
        node = names.function.node
        pending.append((names.target, [node.args, *node.body], (Variable,)))
        # The lint does not check decorators or the pieces below, so follow the functions that they call too.
        top = partial(names.top, names.function.module)
        pending.append((top, _decorators(names), (Variable, Function)))
    for resolve, code, kinds in pending:
        for piece in _referenced_pieces(code, resolve, kinds, read[0]):
            if piece not in lines and not is_activity_or_workflow(piece, read[0]):
                lines[piece] = _normalized_line(piece)
                top = partial(read[0].top, piece.module)
                pending.append((top, _code(piece), (Variable, Function)))
    return lines


def _digests(lines: dict[Piece, str]) -> _Digests:
    """Return (qualified name, digest) for each piece, except inner functions that another piece contains."""
    return tuple(
        (f"{piece.module.name}.{_name(piece)}", _digest(line))
        for piece, line in lines.items()
        if not (isinstance(piece, Function) and piece.outer in lines)
    )


def piece_from_source(name: str, source: str) -> tuple[str, bytes]:
    """Return (name, digest) of a workflow without a file. Raises `SyntaxError` if ``source`` is a fragment."""
    return name, _digest(normalize(*ast.parse(source).body))


def _digest(line: str) -> bytes:
    return sha256(line.encode()).digest()[:_DIGEST_BYTES]


def source_of(function: Function) -> str:
    """Return the dedented source of a function, with its decorators."""
    last = function.node.end_lineno or function.node.lineno
    lines = range(first_line(function), last + 1)
    return dedent("".join(f"{function.module.source.line(number)}\n" for number in lines))


def _decorators(names: Names) -> list[ast.expr]:
    """Return a function's decorators, except the one that declares it a workflow."""
    role = role_decorator(names.function, names)
    return [
        decorator
        for decorator in names.function.node.decorator_list
        if role is None or decorator is not role[1]
    ]


def _referenced_pieces(
    code: Sequence[ast.AST], resolve: _Resolve, kinds: _Kinds, names: Names
) -> Iterator[Piece]:
    """Yield the pieces of ``kinds`` that ``code`` references, and the classes that it calls, accesses or extends."""
    skipped: set[ast.AST] = set()
    for node in (node for tree in code for node in ast.walk(tree)):
        if node in skipped:
            continue
        if isinstance(node, ast.Call):
            for method in _activity_methods(node, resolve, names):
                skipped.update(ast.walk(method))
        match node:
            case ast.Name() | ast.Attribute() if isinstance(target := resolve(node), kinds):
                yield target
                continue
            case ast.Attribute(value=owner) | ast.Call(func=owner):
                owners = [owner]
            case ast.ClassDef(bases=bases):
                owners = bases
            case _:
                continue
        yield from (owner for owner in map(resolve, owners) if isinstance(owner, Class))


def _activity_methods(call: ast.Call, resolve: _Resolve, names: Names) -> Iterator[ast.expr]:
    """Yield the arguments that name an activity method, such as ``shop.price``, whose class is not a piece.

    The class is a piece if the workflow passes the instance itself, as in ``Compute("total", Order.total, order)``.
    """
    for position, argument in enumerate(call.args, 1):
        if isinstance(argument, ast.Attribute) and isinstance(
            target := resolve(argument), Function
        ):
            parameters = [
                parameter.arg
                for parameter in (*target.node.args.posonlyargs, *target.node.args.args)
            ]
            passes_instance = isinstance(resolve(argument.value), Class) and len(
                call.args
            ) - position >= len(parameters)
            if (
                parameters[:1] in (["self"], ["cls"])
                and not passes_instance
                and role_decorator(target, names)
            ):
                yield argument


def _name(piece: Piece) -> str:
    match piece:
        case Function():
            return piece.qualname
        case Class():
            return piece.node.name
        case Variable():
            return piece.name


def _code(piece: Piece) -> list[ast.AST]:
    """Return the code of a piece. For a class, this excludes ordinary methods, which are separate pieces."""
    match piece:
        case Function():
            return [piece.node]
        case Variable():
            return [*piece.statements]
        case Class():
            return [_without_methods(piece)]


def _without_methods(owner: Class) -> ast.ClassDef:
    bare = copy(owner.node)
    bare.body = [statement for statement in bare.body if not _is_method(statement)]
    return bare


def _is_method(statement: ast.stmt) -> bool:
    """Return whether a statement defines an ordinary method, which Python does not call implicitly."""
    return isinstance(statement, ast.FunctionDef) and not statement.name.startswith("__")


def _normalized_line(piece: Piece) -> str:
    return f"{_name(piece)} {normalize(*_code(piece))}"
