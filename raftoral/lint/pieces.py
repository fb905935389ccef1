"""Hash the pieces of a project's code that determine what a workflow does.

The workflow `order` calls the helper `price`, which reads the constant `VAT`. If a developer changes `VAT`, live runs
may replay differently, although the source of `order` is the same. So a version records a digest for each of the three,
and a change can be reported by its name.

The *lint* has already checked the workflow, and the functions that it calls, for code that would not replay. The pieces
are those functions, the constants that they read, and the classes that they instantiate or access. Activities, other
workflows and installed packages are excluded.

Clusters have stored what `pieces_of` returns since release 0.3, so that must not change. `all_pieces_of` adds the code
that a workflow runs without naming it, such as a method of its input; `Reach` finds that.

A piece is a function, class or module variable. Its *line* is its code normalized to one line of text, which is
what gets hashed. A *model* is an enum or a class with declared fields. `per_project` caches a function's results for
one project, which is why some functions take a project that they do not use.
"""

from __future__ import annotations

import ast
from collections import Counter
from copy import copy
from functools import partial
from hashlib import sha256
from textwrap import dedent
from typing import TYPE_CHECKING, Final, TypeAlias

from raftoral.lint.allowed import first_line
from raftoral.lint.indirect import Piece, Reach, is_activity_or_workflow
from raftoral.lint.kinds import Names
from raftoral.lint.models import Member, Model, positional_counts
from raftoral.lint.modules import Class, Function, Project, Variable, per_project
from raftoral.lint.normal import normalize, normalize_workflow
from raftoral.lint.uses import role_decorator

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.lint.names import Target

_Digests: TypeAlias = tuple[tuple[str, bytes], ...]
"""Such as ``(("shop.order", b"..."), ("shop.VAT", b"..."))``."""
_Models: TypeAlias = tuple[tuple[str, tuple[Member, ...]], ...]
"""The name of each model, with its fields or enum members."""
_Resolve: TypeAlias = "Callable[[ast.expr], Target | None]"
_Kinds: TypeAlias = tuple[type[Function] | type[Variable], ...]

_DIGEST_BYTES: Final = 8


def pieces_of(read: Sequence[Names]) -> _Digests:
    """Return (name, digest) for each piece, the workflow first.

    ``read`` has a `Names`, the resolver of a function's names, for each function that the lint checked. The first is
    the workflow's. Digests do not depend on the module, so a piece may move to another file.
    """
    return _named(_direct_pieces(read))


def all_pieces_of(read: Sequence[Names]) -> tuple[_Digests, _Digests, _Models, dict[str, str]]:
    """Return a workflow's pieces including indirect ones, its classes' special methods, its models, and sources.

    The four results are:

    1. (name, digest) for each piece. A model counts as one piece for the class and one for each field, so that adding
       a field with a constant default changes no existing digest (`raftoral.lint.models`).
    2. (class name, digest of the names of its special methods), which detects an added ``__eq__``, for example.
    3. The fields of every model that the workflow can encounter.
    4. The source of each piece but the workflow, by name.
    """
    project, digests = read[0].project, _direct_pieces(read)
    # `Reach` finds the code that the workflow may run without naming it. Its `pieces` join the direct ones.
    reach = Reach(read[0], digests)
    digests |= {piece: _digest_of(project, piece) for piece in reach.pieces if piece not in digests}
    # `reach.lines` has such code that is no piece by itself: a class attribute, say, or a statement that fills a dict
    # of handlers.
    extra_lines = tuple((name, _digest(line)) for name, line in reach.lines)
    sources: dict[str, str] = {}
    # The first piece is the workflow itself.
    for piece in [*digests][1:]:
        sources[f"{piece.module.name}.{_name(piece)}"] = _source_of_piece(project, piece)
    for name, line in reach.lines:
        sources[name] = f"{sources.get(name, '')}{line}\n"
    # `reach.specials` maps each class that the workflow can encounter to the names of its special methods. A class that
    # is a piece is left out, since its own digest covers those. The dict serves as an ordered set.
    specials = {
        (owner.node.name, _digest(" ".join(names))): None
        for owner, names in reach.specials.items()
        if owner not in digests
    }
    classes = [*reach.specials, *(piece for piece in digests if isinstance(piece, Class))]
    models = {cls: members for cls in classes if (members := _members(project, cls)) is not None}
    # `Order(1, 2)` depends on the order of the first two fields, so that order must be hashed too. For each class name,
    # find the most arguments that any piece passes by position. "cls" is for `cls(...)`, which may be any model.
    positional: Counter[str] = Counter()
    for piece in digests if models else ():
        for name, count in _positional_counts(project, piece).items():
            positional[name] = max(positional[name], count)
    # If a model is a piece, its one digest is removed, and a digest for each of its fields takes that place.
    fields = tuple(
        field
        for owner in models
        if digests.pop(owner, None)
        for field in _fields(project, owner, max(positional[owner.node.name], positional["cls"]))
    )
    listed = tuple((owner.node.name, members) for owner, members in models.items())
    return _named(digests) + extra_lines + fields, tuple(specials), listed, sources


def classes_of(read: Sequence[Names]) -> list[Class]:
    """Return the classes whose objects a workflow can encounter."""
    reach = Reach(read[0], _direct_pieces(read))
    return [*reach.specials, *(piece for piece in reach.pieces if isinstance(piece, Class))]


@per_project
def _members(project: Project, owner: Class) -> tuple[Member, ...] | None:
    """Return the members of a model, or None for another class."""
    model = Model(owner, Names.at_top(project, owner.module))
    return tuple(model.members()) if model.is_model else None


@per_project
def _fields(project: Project, owner: Class, positional: int) -> _Digests:
    """Return the pieces of a model whose first ``positional`` fields are used by position."""
    model = Model(owner, Names.at_top(project, owner.module))
    lines = model.lines(_without_methods(owner), positional)
    return tuple((f"{owner.module.name}.{name}", _digest(line)) for name, line in lines)


@per_project
def _positional_counts(_project: Project, piece: Piece) -> dict[str, int]:
    return positional_counts(_code(piece))


def _direct_pieces(read: Sequence[Names]) -> dict[Piece, bytes]:
    """Return the digest of each piece that the workflow references by name, transitively."""
    project, workflow = read[0].project, read[0].function
    digests: dict[Piece, bytes] = {workflow: _workflow_digest(project, workflow)}
    digests |= {names.function: _digest_of(project, names.function) for names in read[1:]}
    # The lint has found the functions. Add the constants and classes that they name, and what those name in turn.
    pending = [_named_by_checked(project, names.function) for names in read]
    for pieces in pending:  # The list grows during iteration.
        for piece in pieces:
            if piece not in digests and not is_activity_or_workflow(piece, read[0]):
                digests[piece] = _digest_of(project, piece)
                pending.append(_named_by_unchecked(project, piece))
    return digests


@per_project
def _named_by_checked(project: Project, function: Function) -> tuple[Piece, ...]:
    """Return the pieces that are named by a function that the lint has checked.

    The functions that its body calls are left out, since the lint has followed those calls, and has listed them itself.
    """
    names, node = Names.of(project, function), function.node
    # `names.target` resolves a name inside the function. `top` resolves it in the module, where decorators run.
    top = partial(names.top, function.module)
    return (
        *_referenced_pieces([node.args, *node.body], names.target, (Variable,), names),
        # The lint does not check decorators, so follow the functions that they call too.
        *_referenced_pieces(_decorators(names), top, (Variable, Function), names),
    )


@per_project
def _named_by_unchecked(project: Project, piece: Piece) -> tuple[Piece, ...]:
    """Return the pieces that are referenced by one that the lint does not check."""
    names = Names.at_top(project, piece.module)
    top = partial(names.top, piece.module)
    return tuple(_referenced_pieces(_code(piece), top, (Variable, Function), names))


def _named(digests: dict[Piece, bytes]) -> _Digests:
    """Return (qualified name, digest) for each piece, except inner functions that another piece contains."""
    return tuple(
        (f"{piece.module.name}.{_name(piece)}", digest)
        for piece, digest in digests.items()
        if not (isinstance(piece, Function) and piece.outer in digests)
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


@per_project
def _source_of_piece(_project: Project, piece: Piece) -> str:
    if isinstance(piece, Function):
        return source_of(piece)
    return "".join(f"{ast.unparse(node)}\n" for node in _code(piece))


def _decorators(names: Names) -> list[ast.expr]:
    """Return a function's decorators, except the one that declares it a workflow."""
    _, declaring = role_decorator(names.function, names) or ("", None)
    return [each for each in names.function.node.decorator_list if each is not declaring]


def _referenced_pieces(
    code: Sequence[ast.AST], resolve: _Resolve, kinds: _Kinds, names: Names
) -> Iterator[Piece]:
    """Yield the pieces that ``code`` references, and the classes that it calls, accesses or extends.

    ``kinds`` says whether to yield only variables, or functions too. ``resolve`` finds what an expression names.
    """
    skipped: set[ast.AST] = set()
    for node in (node for tree in code for node in ast.walk(tree)):
        if node in skipped:
            continue
        if isinstance(node, ast.Call):
            # In `Compute("price", shop.price)`, an activity is only named, and its code is not replayed. Skip that
            # argument, so that neither `shop` nor its class becomes a piece.
            for method in _activity_methods(node, resolve, names):
                skipped.update(ast.walk(method))
        match node:
            # The node names a piece itself. In the next two cases, `owners` are expressions that may name a class:
            # `Order` in `Order.LIMIT`, in `Order(...)` and in `class Rush(Order)`.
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
        if not isinstance(argument, ast.Attribute):
            continue
        if isinstance(target := resolve(argument), Function):
            declared = target.node.args
            parameters = [each.arg for each in (*declared.posonlyargs, *declared.args)]
            is_method = parameters[:1] in (["self"], ["cls"])
            # `Order.total` is read from the class. If the call has as many further arguments as the method has
            # parameters, the first of them is the instance for `self`.
            fills_every_parameter = len(call.args) - position >= len(parameters)
            passes_instance = isinstance(resolve(argument.value), Class) and fills_every_parameter
            # `role_decorator` finds the decorator that makes a function an activity or a workflow.
            if is_method and not passes_instance and role_decorator(target, names):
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


@per_project
def _digest_of(_project: Project, piece: Piece) -> bytes:
    return _digest(f"{_name(piece)} {normalize(*_code(piece))}")


@per_project
def _workflow_digest(project: Project, function: Function) -> bytes:
    return _digest(normalize_workflow(function.node, _decorators(Names.of(project, function))))
