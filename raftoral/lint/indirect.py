"""Find project code that a workflow can run without naming it, such as a method of an object in its input.

A workflow calls ``order.total()`` on its input, and a developer changes that method. The workflow's own source is the
same, but its live runs may now replay differently. So the hash of its version must cover `Order.total` too, though not
`Order.as_html`, which no workflow code calls.

The source rarely shows the class of a method's receiver, so this is an approximation. It collects the classes
that reachable code names or annotates (with their bases and field types), and the attribute names that reachable
code uses. A member is reachable if both its class and its name are. A special method such as ``__eq__`` needs only its
class, since Python calls it implicitly. This repeats until a fixed point. The result depends only on the source, and
produces no diagnostics.

An *activity* is a function that a workflow calls as a step. A replay uses its recorded result instead of running it, so
its code is not followed, but the class of its result is. The same holds for a child workflow.

The code found is hashed to detect changes to a deployed workflow. A *piece* is one hashed unit: a function, class
or module variable. A *table* is a module variable that other statements fill, such as a dict of handlers. Code
that is no piece, such as the class attribute ``RATE = 3``, is hashed as a *line* of normalized text.

`Names` resolves a name in the source to a `Function`, `Class`, `Variable` or `Module` of the project, or to something
`External`. Its ``top(module, node)`` resolves an expression such as ``shop.Order`` as if it stood at the top level of
that module, and ``in_module(module, name)`` a bare name. `raftoral.lint.references` lists what one function or
statement refers to.
"""

from __future__ import annotations

import ast
import re
from collections import deque
from typing import TYPE_CHECKING, Final, TypeAlias, assert_never

from raftoral.lint import references
from raftoral.lint.kinds import Names
from raftoral.lint.modules import Class, Function, Module, Project, Variable, per_project
from raftoral.lint.names import External
from raftoral.lint.normal import normalize
from raftoral.lint.uses import role_decorator
from raftoral.lint.variables import assigned_as

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.lint.names import Target

Piece: TypeAlias = Function | Class | Variable
_Definition: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef

_VALIDATORS: Final = re.compile(
    r"__(attrs_)?(pre|post)_init__|__get_(pydantic_\w+|validators)__|__pydantic_\w+__"
)
"""Special methods that run when data is validated, not inside a workflow."""

_LITERALS: Final = (ast.Constant, ast.Tuple, ast.List, ast.Dict)


def is_activity_or_workflow(piece: Piece, names: Names) -> bool:
    """Return whether a piece is an activity or another workflow."""
    # Either is declared by a decorator, or by an assignment such as `charge = activity("charge")(function)`.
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

    ``top`` resolves module-level names, and ``named`` are the directly referenced pieces.
    The constructor does the whole search.
    """

    def __init__(self, top: Names, named: Iterable[Piece]) -> None:
        self._top = top
        self._project = top.project
        self.pieces: dict[Piece, None] = dict.fromkeys(named)
        self.lines: dict[tuple[str, str], None] = {}
        self.specials: dict[Class, list[str]] = {}
        self._pending: deque[Piece] = deque(self.pieces)
        """The pieces whose code is not read yet."""
        self._classes: deque[Class] = deque()
        """The classes whose members and field types are not read yet."""
        self._deferred: dict[str, list[tuple[Class, Class, ast.stmt]]] = {}
        """Members not yet reachable, by name: (class, class that defines the member, definition)."""
        self._seen: set[object] = set()
        """Whatever has been visited, of any type; see `_first_visit`."""
        self._modules: dict[Module, None] = {}
        """The modules of the reachable code, whose statements may fill tables. Such dicts serve as ordered sets."""
        self._open_modules: dict[Module, None] = {}
        """Modules that are used as values, as in ``apply(rules)``. A member counts once any code uses its name."""
        self._attributes: set[str] = set()
        """The attribute names that reachable code uses, such as "total" for ``order.total()``."""
        self._patterns: set[str] = set()
        """Regular expressions for computed attribute names, such as "on_.*" for ``getattr(self, f"on_{kind}")``."""
        self._strings: set[str] = set()
        """The string literals in reachable code."""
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
        # The code just read may use new attribute names. Include the members of classes and of open modules that have
        # those names, and the statements that fill a table which has become reachable.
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
        """Mark ``key`` as visited, and return whether it was new."""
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
                    self._code(statement, piece.module)
            case Class():
                self._class(piece)
                # A class is a piece if the code may construct it. So read what belongs to the class as a whole: its
                # decorators, its statements, and members such as `__init__`. A method such as `total` is read only once
                # reachable code uses that name (`_members`).
                for part in (*piece.node.decorator_list, *piece.node.keywords, *piece.node.body):
                    if not isinstance(part, _Definition):
                        self._in_class(part, piece)
                    elif part.name.startswith("__") and not _VALIDATORS.fullmatch(part.name):
                        self._member(part, piece)

    def _function(self, function: Function) -> None:
        """Follow a function's references, once. For a method, its class becomes reachable too."""
        if not self._first_visit(function):
            return
        # This lists the names, attribute names and strings that the function uses.
        self._follow(references.in_function(self._project, function))
        if function.owner is not None:
            self._class(function.owner)

    def _code(self, node: ast.AST, module: Module) -> None:
        self._follow(references.in_code(self._project, module, node))

    def _follow(self, found: references.References) -> None:
        """Record the attribute names and strings in ``found``, and follow each of its references."""
        self._attributes |= found.attributes
        self._strings |= found.strings
        for use in found.uses:
            match use:
                case references.Mention():
                    self._reference(use.target, instantiated=use.instantiated)
                # A function that is defined inside this code. It is followed, but becomes no piece of its own.
                case references.Inner():
                    self._function(use.function)
                # An activity or a child runs elsewhere, but its result comes back into the workflow.
                case references.Step():
                    self._result(use.target)
                # A lookup by a computed name, as with `getattr`.
                case references.Lookup():
                    self._search(use.owner, use.pattern)
                # A type alias in an annotation.
                case references.Alias():
                    if self._first_visit(use.value):
                        self._annotation(use.value, use.module)
                case _:
                    assert_never(use)

    def _search(self, owner: Target | None, pattern: str) -> None:
        """Record the names that ``getattr(owner, name)`` or the like can match, given a ``pattern`` for the name."""
        if isinstance(owner, Module):
            for name in [*owner.names]:
                if re.fullmatch(pattern, name) and self._first_visit((owner, name)):
                    self._reference(self._top.in_module(owner, name), instantiated=True)
        elif pattern.replace(".*", ""):
            self._patterns.add(pattern)
        else:
            # The name has no fixed part. Rather than every member, take those whose names occur as strings in the code.
            self._any_string = True

    def _reference(self, found: Target | None, *, instantiated: bool) -> None:
        """Record a use of ``found``.

        ``instantiated`` says that the code may construct it if it is a class, as ``Order(...)`` does. Only then is the
        class itself hashed. After a mere annotation or ``Order.KIND``, just the members that are used count.
        """
        match found:
            case Function() | Variable():
                self._add(found)
            case Class():
                self._class(found)
                if instantiated:
                    self._add(found)
            case Module():
                self._open_modules[found] = None
                # This makes `_advance` see a change, and go round again.
                self._first_visit(found)
            case _:
                pass

    # -------------------------------------------------------------- types
    def _result(self, step: Target | None) -> None:
        """Record the classes that an activity or another workflow returns. Its code is not included."""
        # For `charge = activity("charge")(function)`, the return annotation is that of `function`.
        if isinstance(step, Variable) and (role := assigned_as(step, self._top)):
            _, function = role
            step = self._top.top(step.module, function)
        if isinstance(step, Function):
            self._annotation(step.node.returns, step.module)

    def _annotation(self, node: ast.AST | None, module: Module, owner: Class | None = None) -> None:
        self._follow(references.in_annotation(self._project, module, node, owner))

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
        for base in owner.node.bases:
            self._annotation(base, owner.module)
        for part in owner.node.body:
            if isinstance(part, ast.AnnAssign):
                self._annotation(part.annotation, owner.module, owner)

    def _lineage(self, owner: Class) -> list[Class]:
        """Return a class and its bases in the project, depth first."""
        lineage, pending = [], [owner]
        while pending:
            if (cls := pending.pop(0)) not in lineage:
                lineage.append(cls)
                # A generic base such as `Box[int]` stands for `Box`.
                bases = [b.value if isinstance(b, ast.Subscript) else b for b in cls.node.bases]
                targets = [self._top.top(cls.module, base) for base in bases]
                pending[:0] = [base for base in targets if isinstance(base, Class)]
        return lineage

    def _members(self, owner: Class) -> None:
        """Include a class's special methods. Its other members are deferred until their names are used."""
        # The names that an earlier class in the lineage defines, and so hides in the later ones.
        overridden: set[str] = set()
        for definer in self._lineage(owner):
            members = [
                (name, part)
                for part in definer.node.body
                for name in self._members_defined_by(part, definer)
            ]
            for name, part in members:
                # A literal such as `__slots__ = ("a",)` has a special name, but is no method.
                is_code = not isinstance(getattr(part, "value", None), _LITERALS)
                if name in overridden:
                    continue
                if _is_special(name) and is_code:
                    self._include_member(name, owner, definer, part)
                else:
                    self._deferred.setdefault(name, []).append((owner, definer, part))
            overridden.update(name for name, _ in members)

    def _include_member(self, name: str, owner: Class, definer: Class, part: ast.stmt) -> None:
        """Include a member of ``owner``. ``definer`` is the class whose statement ``part`` defines it.

        Suppose that `Rush` inherits `total` from `Order`. The line "Rush.total from Order" is then all that is added
        here. The method's code is included with the members of `Order`, since the bases of a class are reachable too.
        """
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
                # In a dataclass, `n: int = 1` is a field. In a plain class, or with `ClassVar` or `Final`, it is a
                # class attribute.
                is_constant = _declares_constant(self._project, annotation)
                return [name] if is_constant or self._is_plain(owner) else []
            case _:
                return []

    def _is_plain(self, owner: Class) -> bool:
        """Return whether the class has no decorator or library base that could turn annotations into fields."""
        # `dotted_name` is "" for anything but a builtin or a library's name. That includes a base in the project, which
        # is checked in its own turn as part of the lineage.
        return not any(
            each.node.decorator_list
            or any(
                references.dotted_name(self._top.top(each.module, base))
                not in ("", "object", "abc.ABC")
                for base in each.node.bases
            )
            for each in self._lineage(owner)
        )

    def _member(self, part: ast.stmt, owner: Class, name: str = "") -> None:
        """Include the nested class, method or class attribute that the statement ``part`` defines.

        An assignment such as ``A = B = 3`` defines several attributes, and ``name`` says which one is meant.
        """
        if not self._first_visit((part, name)):
            return
        if isinstance(part, ast.ClassDef):
            self._reference(
                references.nested_class(self._project, owner, part.name), instantiated=False
            )
        elif isinstance(part, ast.FunctionDef | ast.AsyncFunctionDef):
            # Look the method up by its node. `owner.methods` is keyed by name, so a property's setter hides its getter
            # there.
            method = _functions(self._project, owner.module)[part]
            if owner in self.pieces and part.name.startswith("__"):
                self._function(method)  # The class's piece already contains its source.
            else:
                self._add(method)
        # A class attribute such as `RATE = 3` is no piece, so it is hashed as a line.
        elif not self._is_data(part, owner):
            self._add_line(owner, name, _line(self._project, part))
            self._in_class(part, owner)

    def _is_data(self, part: ast.stmt, owner: Class) -> bool:
        """Return whether an assignment declares a field or configures a model, such as ``n = attr.ib()``."""
        match part:
            case ast.Assign(value=ast.Call(func)) if not self._is_plain(owner):
                # In such a class, any call of a library's function is taken for a declaration.
                return isinstance(self._top.top(owner.module, func), External)
            case _:
                return False

    def _in_class(self, part: ast.AST, owner: Class) -> None:
        """Follow the references in a decorator, keyword or statement of a class, outside its methods."""
        self._follow(references.in_class(self._project, owner.module, part))

    def _add_line(self, owner: Class, name: str, line: str) -> None:
        """Add ``line`` to the text that is hashed for the member ``name`` of ``owner``."""
        qualname = f"{owner.node.name}.{name}"
        self.lines[f"{owner.module.name}.{qualname}", f"{qualname} {line}"] = None

    # -------------------------------------------------------------- tables
    def _registrations(self, module: Module) -> None:
        """Include a module's statements that add to a reachable table: by decorator, call or assignment."""
        for statement, filler, tables in _fillers(self._project, module):
            if statement in self._seen or not any(each in self.pieces for each in tables):
                continue
            self._seen.add(statement)
            # After `@register("a")`, the table holds the class or function below it, so the workflow may call that.
            if isinstance(statement, ast.ClassDef):
                self._reference(module.names.get(statement.name), instantiated=True)  # type: ignore[arg-type]
            elif isinstance(statement, ast.FunctionDef):
                self._add(_functions(self._project, module)[statement])
            else:
                # The statement has no name, so its first 40 characters serve as one.
                name = f"{module.name}.{ast.unparse(filler):.40}"
                self.lines[name, _line(self._project, statement)] = None
                self._code(statement, module)


@per_project
def _fillers(project: Project, module: Module) -> list[tuple[ast.stmt, ast.expr, list[Piece]]]:
    """Return each statement of a module that may fill tables, with its first such expression and the tables.

    Examples are a decorator ``@register("a")``, a call ``HANDLERS.update(...)``, and ``HANDLERS["a"] = on_a``.
    """
    found: list[tuple[ast.stmt, ast.expr, list[Piece]]] = []
    for statement in module.tree.body:
        match statement:
            case ast.FunctionDef() | ast.ClassDef():
                fillers = statement.decorator_list
            case ast.Expr(ast.Call() as call):
                fillers = [call]
            case ast.Assign([ast.Subscript() | ast.Attribute() as target]):
                fillers = [target]
            case _:
                continue
        if tables := [table for each in fillers for table in _modified_by(project, module, each)]:
            found.append((statement, fillers[0], tables))
    return found


def _modified_by(project: Project, module: Module, node: ast.expr) -> list[Piece]:
    """Return the pieces that a module-level decorator, call or assignment target may modify."""
    names = Names.at_top(project, module)
    while isinstance(node, ast.Call):
        node = node.func
    if isinstance(function := names.top(module, node), Function):
        # The callee is a function of the project, such as `register`. It may fill any module variable that it names,
        # provided that some code in the variable's file modifies it (`may_change`).
        named = {each.id for each in ast.walk(function.node) if isinstance(each, ast.Name)}
        tables = [names.in_module(function.module, name) for name in named]
        return [each for each in tables if isinstance(each, Variable) and each.may_change]
    if not isinstance(node, ast.Attribute | ast.Subscript):
        return []
    # The table may be a function, as in `@convert.register` of `functools.singledispatch`.
    table = names.top(module, node.value)
    return [table] if isinstance(table, Variable | Function) else []


@per_project
def _functions(_project: Project, module: Module) -> dict[ast.stmt, Function]:
    """Return a module's functions and methods by their syntax nodes. `per_project` caches the result."""
    return {each.node: each for each in module.functions}


@per_project
def _line(_project: Project, statement: ast.stmt) -> str:
    return normalize(statement)


@per_project
def _declares_constant(_project: Project, annotation: ast.expr) -> bool:
    return bool(re.match(r"'?(\w+\.)?(ClassVar|Final)\b", ast.unparse(annotation)))


def _is_special(name: str) -> bool:
    """Return whether Python or `enum` calls a method implicitly."""
    is_dunder = name.startswith("__") and name.endswith("__")
    return (is_dunder or name == "_missing_") and not _VALIDATORS.fullmatch(name)
