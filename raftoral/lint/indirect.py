"""Find project code that a workflow can run without naming it, such as a method of an object in its input.

The source rarely shows the class of a method's receiver, so this is an approximation. It collects the classes
that reachable code names or annotates (with their bases and field types), and the attribute names that reachable
code uses. A member is reachable if both its class and its name are; special methods always are. This repeats
until a fixed point. The result depends only on the source, and produces no diagnostics.

The code found is hashed to detect changes to a deployed workflow. A *piece* is one hashed unit: a function, class
or module variable. A *table* is a module variable that other statements fill, such as a dict of handlers.
"""

from __future__ import annotations

import ast
import re
from collections import deque
from typing import TYPE_CHECKING, Final, TypeAlias

from raftoral.lint.kinds import Names
from raftoral.lint.modules import Class, Function, Module, Variable
from raftoral.lint.names import Builtin, External
from raftoral.lint.normal import normalize
from raftoral.lint.uses import role_decorator
from raftoral.lint.variables import assigned_as

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftoral.lint.names import Target

Piece: TypeAlias = Function | Class | Variable
_Definition: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef

_VALIDATORS: Final = re.compile(
    r"__(attrs_)?(pre|post)_init__|__get_(pydantic_\w+|validators)__|__pydantic_\w+__"
)
"""Special methods that run when data is validated, not inside a workflow."""

_LITERALS: Final = (ast.Constant, ast.Tuple, ast.List, ast.Dict)
_LOOKUPS: Final = ("getattr", "hasattr", "operator.attrgetter", "operator.methodcaller")
_FACTORIES: Final = ("map", "functools.partial", "collections.defaultdict", "itertools.starmap")
_RUN_ELSEWHERE: Final = ("Compute", "CallWorkflow", "StartWorkflow")


def is_activity_or_workflow(piece: Piece, names: Names) -> bool:
    """Return whether a piece is an activity or another workflow."""
    match piece:
        case Function():
            return role_decorator(piece, names) is not None
        case Variable():
            return assigned_as(piece, names) is not None
        case Class():
            return False


class Reach:
    """Everything that is reachable from the pieces that a workflow references directly.

    ``pieces`` are functions, classes and variables. ``lines`` are additional (name, line) pairs to hash: a class
    attribute, the class that a method is inherited from, or a statement that fills a table. ``specials`` holds
    the names of each class's special methods.

    ``read`` has a name resolver for each function that the lint checked, the workflow first. ``named`` are the
    directly referenced pieces. The constructor does the whole search.
    """

    def __init__(self, read: Sequence[Names], named: Iterable[Piece]) -> None:
        self._top = read[0]
        self._names = {each.function: each for each in read}
        self.pieces: dict[Piece, None] = dict.fromkeys(named)
        self.lines: dict[tuple[str, str], None] = {}
        self.specials: dict[Class, list[str]] = {}
        self._pending: deque[Piece] = deque(self.pieces)
        self._classes: deque[Class] = deque()
        self._deferred: dict[str, list[tuple[Class, Class, ast.stmt]]] = {}
        """Members not yet reachable, by name: (class, class that defines the member, definition)."""
        self._seen: set[object] = set()
        self._modules: dict[Module, None] = {}
        self._open_modules: dict[Module, None] = {}
        """Modules that are passed as values or searched by name. Their members are treated like a class's."""
        self._attributes: set[str] = set()
        self._patterns: set[str] = set()
        self._strings: set[str] = set()
        self._any_string = False
        """Whether an attribute is looked up by a computed name, which could be any string in the code."""
        while self._advance():
            pass

    def _advance(self) -> bool:
        """Process the queued pieces and match members against used names. Return whether anything was added."""
        before = len(self._seen), len(self.pieces)
        while self._pending or self._classes:
            if self._pending:
                self._read(self._pending.popleft())
            else:
                self._read_class(self._classes.popleft())
        for name in [*filter(self._is_used, self._deferred)]:
            for owner, definer, part in self._deferred.pop(name):
                self._include_member(name, owner, definer, part)
        for module in [*self._open_modules]:
            for name in filter(self._is_used, [*module.names]):
                self._reference(self._top.in_module(module, name), instantiated=True)
        for module in [*self._modules]:
            self._registrations(module)
        return before != (len(self._seen), len(self.pieces))

    def _first_visit(self, key: object) -> bool:
        is_new = key not in self._seen
        self._seen.add(key)
        return is_new

    def _add(self, piece: Piece) -> None:
        """Queue a new piece. Of an activity or another workflow, only the result type is followed."""
        if is_activity_or_workflow(piece, self._top):
            self._result(piece)
        elif piece not in self.pieces:
            self.pieces[piece] = None
            self._pending.append(piece)

    def _scope(self, module: Module) -> Names:
        return Names.at_top(self._top.project, module)

    def _is_used(self, name: str) -> bool:
        """Return whether reachable code may access an attribute with this name."""
        return (
            name in self._attributes
            or (self._any_string and name in self._strings)
            or any(re.fullmatch(pattern, name) for pattern in self._patterns)
        )

    # -------------------------------------------------------------- code
    def _read(self, piece: Piece) -> None:
        """Record the references in a piece's code."""
        self._modules[piece.module] = None
        match piece:
            case Function():
                self._function(piece)
            case Variable():
                for statement in piece.statements:
                    self._code(statement, self._scope(piece.module))
            case Class():
                self._class(piece)
                for part in (*piece.node.decorator_list, *piece.node.keywords, *piece.node.body):
                    if not isinstance(part, _Definition):
                        self._in_class(part, piece)
                    elif part.name.startswith("__") and not _VALIDATORS.fullmatch(part.name):
                        self._member(part, piece)

    def _function(self, function: Function) -> None:
        if not self._first_visit(function):
            return
        names = self._names.get(function) or Names(self._top.project, function)
        node, role = function.node, role_decorator(function, names)
        decorators = [each for each in node.decorator_list if role is None or each is not role[1]]
        for part in (*decorators, node.args, *node.body):
            self._code(part, names)
        self._annotation(node.returns, names)
        if function.owner is not None:
            self._class(function.owner)

    def _code(self, node: ast.AST, names: Names, *, instantiated: bool = True) -> None:
        """Record the references in some code. ``instantiated`` is whether it may construct the classes it names."""
        children = [(child, instantiated) for child in ast.iter_child_nodes(node)]
        match node:
            case ast.arg(annotation=annotation) | ast.AnnAssign(annotation=annotation):
                self._annotation(annotation, names)
                children = [child for child in children if child[0] is not annotation]
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                inner = names.function.names.get(node.name)
                if isinstance(inner, Function) and inner.node is node:
                    self._function(inner)  # Its source is part of the outer function's piece.
                    return
            case ast.Name(ctx=ast.Load()):
                self._reference(self._resolve(node, names), instantiated=instantiated)
            case ast.Attribute(value, name):
                self._attributes.add(name)
                self._reference(self._resolve(node, names), instantiated=instantiated)
                is_module = isinstance(names.target(value), Module)
                children = [] if is_module else [(value, False)]
            case ast.Call():
                children = [*self._call(node, names)]
            case ast.Constant(str(text)):
                self._strings.add(text)
            case ast.MatchClass(kwd_attrs=attributes):
                self._attributes.update(attributes)
                children = [(child, False) for child, _ in children]
            case ast.Subscript(ast.Call(ast.Name("globals")), key):
                self._search(names.function.module, key)
            case ast.Subscript(value, key):
                children = [(value, instantiated), (key, False)]
            case ast.BinOp() | ast.Compare():
                children = [(child, False) for child, _ in children]
            case ast.ExceptHandler(kind):
                children = [(child, child is not kind) for child, _ in children]
            case _:
                pass
        for child, is_instantiated in children:
            self._code(child, names, instantiated=is_instantiated)

    def _call(self, node: ast.Call, names: Names) -> Iterator[tuple[ast.AST, bool]]:
        """Yield each part of a call that the workflow runs, and whether a class in it may be instantiated."""
        callee = _dotted(names.target(node.func))
        arguments = [*node.args]
        if callee in _LOOKUPS:
            keys = arguments[1:2] if callee.endswith("attr") else arguments
            owner = names.target(arguments[0]) if arguments else None
            for key in keys:
                self._search(owner, key)
            if isinstance(owner, Module):
                del arguments[0]
        is_compensation = isinstance(node.func, ast.Attribute) and node.func.attr == "compensate"
        callee_index = 0 if is_compensation else 1
        is_step = is_compensation or (
            names.effect(node) in _RUN_ELSEWHERE and not _is_chained(node)
        )
        if (
            is_step
            and arguments[callee_index:]
            and not isinstance(arguments[callee_index], ast.Call)
        ):
            self._result(names.target(arguments.pop(callee_index)))
        yield node.func, True
        for each in (*arguments, *node.keywords):
            yield each, callee in _FACTORIES

    def _search(self, owner: Target | None, key: ast.expr) -> None:
        """Record the names that a dynamic lookup such as ``getattr(owner, key)`` can match."""
        match key:
            case ast.Constant(str(text)):
                pattern = "|".join(map(re.escape, text.split(".")))
            case _:
                pattern = _pattern(key)
        if isinstance(owner, Module):
            for name in [*owner.names]:
                if re.fullmatch(pattern, name) and self._first_visit((owner, name)):
                    self._reference(self._top.in_module(owner, name), instantiated=True)
        elif pattern.replace(".*", ""):
            self._patterns.add(pattern)
        else:
            self._any_string = True

    def _resolve(self, node: ast.expr, names: Names) -> Target | None:
        """Like `Names.target`, but also resolves nested classes."""
        target = names.target(node)
        if target is None and isinstance(node, ast.Attribute):
            owner = self._resolve(node.value, names)
            if isinstance(owner, Class):
                return self._nested(owner, node.attr)
        return target

    def _reference(self, found: Target | None, *, instantiated: bool) -> None:
        """Record a use of ``found``. A class becomes a piece only if it may be ``instantiated``."""
        match found:
            case Function() | Variable():
                self._add(found)
            case Class():
                self._class(found)
                if instantiated:
                    self._add(found)
            case Module():
                self._open_modules[found] = None
                self._first_visit(found)
            case _:
                pass

    # -------------------------------------------------------------- types
    def _result(self, step: Target | None) -> None:
        """Record the classes that an activity or another workflow returns. Its code is not included."""
        if isinstance(step, Variable) and (role := assigned_as(step, self._top)):
            step = self._top.top(step.module, role[1])
        if isinstance(step, Function):
            self._annotation(step.node.returns, self._scope(step.module))

    def _annotation(
        self, annotation: ast.AST | None, names: Names, owner: Class | None = None
    ) -> None:
        """Record the classes in an annotation, following strings and aliases. ``owner`` is the enclosing class."""
        for node in ast.walk(annotation) if annotation is not None else ():
            match node:
                case ast.Constant(str(text)):
                    self._annotation(_parse_annotation(text), names, owner)
                case ast.Name(name) if owner and (inner := self._nested(owner, name)):
                    self._class(inner)
                case ast.Name() | ast.Attribute():
                    target = self._resolve(node, names)
                    if isinstance(target, Class):
                        self._class(target)
                    for module, value in self._aliased(node, target, names):
                        if self._first_visit(value):
                            self._annotation(value, self._scope(module))
                case _:
                    pass

    def _aliased(
        self, node: ast.expr, found: Target | None, names: Names
    ) -> Iterator[tuple[Module, ast.expr]]:
        """Yield the values of an alias: ``X = A | B``, or ``type X = A | B``."""
        if isinstance(found, Variable):
            yield from ((found.module, each) for each in found.values if each is not None)
            return
        place = (names.function.module, ast.unparse(node)) if found is None else None
        if isinstance(found, External):
            place = names.project.find(found.dotted, found.module)
        elif place and isinstance(node, ast.Attribute):
            module = names.target(node.value)
            place = (module, node.attr) if isinstance(module, Module) else None
        for statement in place[0].tree.body if place else ():
            parts = vars(statement)  # Python 3.11 has no `ast.TypeAlias`.
            if place and type(statement).__name__ == "TypeAlias" and parts["name"].id == place[1]:
                yield place[0], parts["value"]

    # -------------------------------------------------------------- classes
    def _class(self, owner: Class) -> None:
        """Record that the workflow may receive instances of a class."""
        if self._first_visit(owner):
            self.specials[owner] = sorted(
                {
                    name
                    for each in self._lineage(owner)
                    for name in each.methods
                    if _is_special(name)
                }
            )
            self._classes.append(owner)

    def _read_class(self, owner: Class) -> None:
        """Follow a class's members, bases and field types."""
        self._modules[owner.module] = None
        self._members(owner)
        scope = self._scope(owner.module)
        for base in owner.node.bases:
            self._annotation(base, scope)
        for part in owner.node.body:
            if isinstance(part, ast.AnnAssign):
                self._annotation(part.annotation, scope, owner)

    def _lineage(self, owner: Class) -> list[Class]:
        """Return a class and its bases in the project, depth first."""
        lineage, pending = [], [owner]
        while pending:
            if (cls := pending.pop(0)) not in lineage:
                lineage.append(cls)
                bases = [b.value if isinstance(b, ast.Subscript) else b for b in cls.node.bases]
                targets = [self._top.top(cls.module, base) for base in bases]
                pending[:0] = [base for base in targets if isinstance(base, Class)]
        return lineage

    def _nested(self, owner: Class, name: str) -> Class | None:
        """Return the class ``name`` defined in the body of ``owner``, or None."""
        for part in owner.node.body:
            if isinstance(part, ast.ClassDef) and part.name == name:
                known = (each for each in self.specials if each.node is part)
                owners = (each.owner for each in owner.module.functions if each.owner)
                return next(known, None) or next(
                    (each for each in owners if each.node is part), Class(owner.module, part)
                )
        return None

    def _members(self, owner: Class) -> None:
        """Include a class's special methods. Its other members are deferred until their names are used."""
        overridden: set[str] = set()
        for definer in self._lineage(owner):
            members = [
                (name, part)
                for part in definer.node.body
                for name in self._members_defined_by(part, definer)
            ]
            for name, part in members:
                is_code = not isinstance(getattr(part, "value", None), _LITERALS)
                if name in overridden:
                    continue
                if _is_special(name) and is_code:
                    self._include_member(name, owner, definer, part)
                else:
                    self._deferred.setdefault(name, []).append((owner, definer, part))
            overridden.update(name for name, _ in members)

    def _include_member(self, name: str, owner: Class, definer: Class, part: ast.stmt) -> None:
        """Include a member of ``owner``. ``definer`` is the class whose statement ``part`` defines it."""
        if definer is owner:
            self._member(part, owner, name)
        else:  # Record the inheritance, so that adding an override later counts as a change.
            self._add_line(owner, name, f"from {definer.node.name}")

    def _members_defined_by(self, part: ast.stmt, owner: Class) -> list[str]:
        """Return the methods and class attributes that a statement defines. Fields are data, so excluded."""
        match part:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                return [name]
            case ast.Assign(targets):
                return [each.id for each in targets if isinstance(each, ast.Name)]
            case ast.AnnAssign(ast.Name(name), annotation, ast.expr()):
                is_constant = re.match(r"'?(\w+\.)?(ClassVar|Final)\b", ast.unparse(annotation))
                return [name] if is_constant or self._is_plain(owner) else []
            case _:
                return []

    def _is_plain(self, owner: Class) -> bool:
        """Return whether the class has no decorator or library base that could turn annotations into fields."""
        return not any(
            each.node.decorator_list
            or any(
                _dotted(self._top.top(each.module, base)) not in ("", "object", "abc.ABC")
                for base in each.node.bases
            )
            for each in self._lineage(owner)
        )

    def _member(self, part: ast.stmt, owner: Class, name: str = "") -> None:
        """Include the nested class, method or class attribute that the statement ``part`` defines."""
        if not self._first_visit((part, name)):
            return
        if isinstance(part, ast.ClassDef):
            self._reference(self._nested(owner, part.name), instantiated=False)
        elif isinstance(part, ast.FunctionDef | ast.AsyncFunctionDef):
            # Not `owner.methods`, where a property's setter has replaced its getter.
            method = next(each for each in owner.module.functions if each.node is part)
            if owner in self.pieces and part.name.startswith("__"):
                self._function(method)  # The class's piece already contains its source.
            else:
                self._add(method)
        elif not self._is_data(part, owner):
            self._add_line(owner, name, normalize(part))
            self._in_class(part, owner)

    def _is_data(self, part: ast.stmt, owner: Class) -> bool:
        """Return whether an assignment declares a field or configures a model, such as ``n = attr.ib()``."""
        match part:
            case ast.Assign(value=ast.Call(func)) if not self._is_plain(owner):
                return isinstance(self._top.top(owner.module, func), External)
            case _:
                return False

    def _in_class(self, part: ast.AST, owner: Class) -> None:
        """Process a statement in a class body, where a bare name may refer to another member."""
        value = getattr(part, "value", None)
        for node in ast.walk(value) if isinstance(value, ast.AST) else ():
            if isinstance(node, ast.Name):
                self._attributes.add(node.id)
        self._code(part, self._scope(owner.module))

    def _add_line(self, owner: Class, name: str, line: str) -> None:
        qualname = f"{owner.node.name}.{name}"
        self.lines[f"{owner.module.name}.{qualname}", f"{qualname} {line}"] = None

    # -------------------------------------------------------------- tables
    def _registrations(self, module: Module) -> None:
        """Include a module's statements that add to a reachable table: by decorator, call or assignment."""
        for statement in module.tree.body:
            if statement in self._seen:
                continue
            match statement:
                case ast.FunctionDef() | ast.ClassDef():
                    fillers = statement.decorator_list
                case ast.Expr(ast.Call() as call):
                    fillers = [call]
                case ast.Assign([ast.Subscript() | ast.Attribute() as target]):
                    fillers = [target]
                case _:
                    continue
            if not any(self._modifies_reachable(each, module) for each in fillers):
                continue
            self._seen.add(statement)
            if isinstance(statement, ast.ClassDef):
                self._reference(module.names.get(statement.name), instantiated=True)  # type: ignore[arg-type]
            elif isinstance(statement, ast.FunctionDef):
                self._add(next(each for each in module.functions if each.node is statement))
            else:
                self.lines[f"{module.name}.{ast.unparse(fillers[0]):.40}", normalize(statement)] = (
                    None
                )
                self._code(statement, self._scope(module))

    def _modifies_reachable(self, node: ast.expr, module: Module) -> bool:
        """Return whether a module-level decorator, call or assignment target modifies a reachable piece."""
        while isinstance(node, ast.Call):
            node = node.func
        if isinstance(function := self._top.top(module, node), Function):
            named = {each.id for each in ast.walk(function.node) if isinstance(each, ast.Name)}
            tables = [self._top.in_module(function.module, name) for name in named]
            return any(
                isinstance(each, Variable) and each.may_change and each in self.pieces
                for each in tables
            )
        if not isinstance(node, ast.Attribute | ast.Subscript):
            return False
        table = self._top.top(module, node.value)
        return isinstance(table, Variable | Function) and table in self.pieces


def _is_special(name: str) -> bool:
    """Return whether Python or `enum` calls a method implicitly."""
    is_dunder = name.startswith("__") and name.endswith("__")
    return (is_dunder or name == "_missing_") and not _VALIDATORS.fullmatch(name)


def _is_chained(call: ast.Call) -> bool:
    """Return whether a call sets an option on an effect, such as ``.retry(3)``."""
    return isinstance(call.func, ast.Attribute) and isinstance(call.func.value, ast.Call)


def _dotted(found: Target | None) -> str:
    if isinstance(found, External):
        return found.dotted
    return found.name if isinstance(found, Builtin) else ""


def _pattern(text: ast.expr) -> str:
    """Return a regular expression for the strings that an f-string or a concatenation can produce."""
    match text:
        case ast.Constant(str(literal)):
            return re.escape(literal)
        case ast.JoinedStr(parts):
            return "".join(map(_pattern, parts))
        case ast.BinOp(left, ast.Add(), right):
            return _pattern(left) + _pattern(right)
        case _:
            return ".*"


def _parse_annotation(text: str) -> ast.expr | None:
    try:
        return ast.parse(text, mode="eval").body
    except (SyntaxError, ValueError):
        return None
