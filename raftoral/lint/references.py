"""List what one function, statement or annotation refers to, for `raftoral.lint.indirect` to follow.

That module finds all the code that a workflow may run, so that the hash of its version covers it. For example:

    price(order)                     a `Mention` of `price`
    order.total()                    the attribute name "total"
    Compute("pay", charge, order)    a `Step` for `charge`, which runs outside the workflow
    getattr(self, f"on_{kind}")      a `Lookup` with the pattern "on_.*"

A class is *instantiated* by some code if that may construct it, as ``Order(...)`` does. Only then is the class itself
hashed. After a mere ``Order.KIND`` or an annotation, just those members of the class count that are used.

The lists depend on the source alone, so `per_project` caches them for all workflows. Their order determines the order
in which the hashed functions, classes and variables are stored. `Names` resolves a name in the source to a `Target`: a
part of the project, a builtin, or a library's name.
"""

from __future__ import annotations

import ast
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftoral.lint.kinds import Names
from raftoral.lint.modules import Class, Function, Module, Project, Variable, per_project
from raftoral.lint.names import Builtin, External
from raftoral.lint.uses import role_decorator

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lint.names import Target

_LOOKUPS: Final = ("getattr", "hasattr", "operator.attrgetter", "operator.methodcaller")
_FACTORIES: Final = ("map", "functools.partial", "collections.defaultdict", "itertools.starmap")
"""The functions that may construct a class which is passed to them, as in ``map(Order, rows)``."""
_RUN_ELSEWHERE: Final = ("Compute", "CallWorkflow", "StartWorkflow")


@dataclass(frozen=True, slots=True)
class Mention:
    """A name of the project. ``instantiated`` is whether the code may construct it, if it is a class."""

    target: Function | Class | Variable | Module
    instantiated: bool


@dataclass(frozen=True, slots=True)
class Inner:
    """An inner function, whose source is part of the outer function's."""

    function: Function


@dataclass(frozen=True, slots=True)
class Step:
    """The activity or workflow that a step runs elsewhere."""

    target: Target | None


@dataclass(frozen=True, slots=True)
class Lookup:
    """An attribute of ``owner`` that is looked up by a name that matches the regular expression ``pattern``."""

    owner: Target | None
    pattern: str


@dataclass(frozen=True, slots=True)
class Alias:
    """The value of a type alias in an annotation."""

    module: Module
    value: ast.expr


@per_project
def in_function(project: Project, function: Function) -> References:
    """Return the references of a function, with its decorators and annotations."""
    found, names = References(), Names.of(project, function)
    node = function.node
    # `@durable` or `@activity` is left out: its options are no code that the function runs.
    _, declaring = role_decorator(function, names) or ("", None)
    decorators = [each for each in node.decorator_list if each is not declaring]
    for part in (*decorators, node.args, *node.body):
        found.read_code(part, names)
    found.read_annotation(node.returns, names)
    return found


@per_project
def in_code(project: Project, module: Module, node: ast.AST) -> References:
    """Return the references of a module's statement."""
    found = References()
    found.read_code(node, Names.at_top(project, module))
    return found


@per_project
def in_class(project: Project, module: Module, node: ast.AST) -> References:
    """Return the references of a statement in a class body, where a bare name may refer to another member."""
    found = References()
    # In ``LIMIT = 2 * BASE``, ``BASE`` may be another member of the class. So count each name in an assigned value as
    # an attribute that is used.
    if isinstance(value := getattr(node, "value", None), ast.AST):
        found.attributes.update(each.id for each in ast.walk(value) if isinstance(each, ast.Name))
    found.read_code(node, Names.at_top(project, module))
    return found


@per_project
def in_annotation(
    project: Project, module: Module, node: ast.AST | None, owner: Class | None
) -> References:
    """Return the references of an annotation outside all functions. ``owner`` is the enclosing class."""
    found = References()
    found.read_annotation(node, Names.at_top(project, module), owner)
    return found


class References:
    """The attribute names and the strings in some code, and its other references in order."""

    def __init__(self) -> None:
        self.attributes: set[str] = set()
        self.strings: set[str] = set()
        # An ordered set.
        self.uses: dict[Mention | Inner | Step | Lookup | Alias, None] = {}

    def read_code(self, node: ast.AST, names: Names, *, instantiated: bool = True) -> None:
        """Record the references in some code. ``instantiated`` is whether it may construct the classes it names."""
        # The nodes to read next, each with whether a class that it names may be constructed. The cases below amend
        # this.
        children = [(child, instantiated) for child in ast.iter_child_nodes(node)]
        match node:
            case ast.arg(annotation=annotation) | ast.AnnAssign(annotation=annotation):
                self.read_annotation(annotation, names)
                children = [
                    (child, instantiated) for child, _ in children if child is not annotation
                ]
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                # An inner function is recorded as a whole, and its body is read separately. `function.names` has the
                # definitions of the enclosing function's local names. A definition that is not there is read like any
                # other code.
                inner = names.function.names.get(node.name)
                if isinstance(inner, Function) and inner.node is node:
                    self.uses[Inner(inner)] = None
                    return
            case ast.Name(ctx=ast.Load()):
                self._reference(_resolve(node, names), instantiated=instantiated)
            case ast.Attribute(value, name):
                self.attributes.add(name)
                self._reference(_resolve(node, names), instantiated=instantiated)
                # `prices.total` uses just one member, so record no `Mention` of the module `prices`. That is for a
                # module which is passed around as a value. `Order.KIND` does not construct `Order`.
                is_module = isinstance(names.target(value), Module)
                children = [] if is_module else [(value, False)]
            case ast.Call():
                children = [*self._call(node, names)]
            case ast.Constant(str(text)):
                self.strings.add(text)
            case ast.MatchClass(kwd_attrs=attributes):
                # `case Order(total=0)` reads the attribute `total`, and constructs nothing.
                self.attributes.update(attributes)
                children = [(child, False) for child, _ in children]
            # `globals()[name]` is a lookup in this module.
            case ast.Subscript(ast.Call(ast.Name("globals")), key):
                self._search(names.function.module, key)
            # The next three cases name a class without constructing it: `list[Order]`, `Order | None`, `kind is Order`
            # and `except Declined`. The body of the `except` may construct classes as usual.
            case ast.Subscript(value, key):
                children = [(value, instantiated), (key, False)]
            case ast.BinOp() | ast.Compare():
                children = [(child, False) for child, _ in children]
            case ast.ExceptHandler(kind):
                children = [(child, child is not kind) for child, _ in children]
            case _:
                pass
        for child, is_instantiated in children:
            self.read_code(child, names, instantiated=is_instantiated)

    def _call(self, node: ast.Call, names: Names) -> Iterator[tuple[ast.AST, bool]]:
        """Yield each part of a call that the workflow runs, and whether a class in it may be instantiated."""
        callee = dotted_name(names.target(node.func))
        arguments = [*node.args]
        if callee in _LOOKUPS:
            # `getattr(owner, name)` has the name second, while each argument of `attrgetter` is a name.
            keys = arguments[1:2] if callee.endswith("attr") else arguments
            owner = names.target(arguments[0]) if arguments else None
            for key in keys:
                self._search(owner, key)
            if isinstance(owner, Module):
                # The lookup covers the members that it can match, so the module as a whole is not mentioned.
                del arguments[0]
        is_compensation = isinstance(node.func, ast.Attribute) and node.func.attr == "compensate"
        # The position of the step's function among the arguments: it comes first in `.compensate(activity, ...)`, which
        # declares how to undo a step, and second in `Compute(key, activity, ...)`.
        callee_index = 0 if is_compensation else 1
        # `names.effect` is the kind of step that a call describes, such as "Compute", or None. It says "Compute" for
        # `Compute(...).retry(3)` too, but the arguments of that outer call have no activity.
        is_step = is_compensation or (
            names.effect(node) in _RUN_ELSEWHERE and not _is_chained(node)
        )
        # The activity is taken out of the arguments, so that its code is not followed. But in `Compute(key, pick())`,
        # the workflow itself runs `pick`.
        if (
            is_step
            and arguments[callee_index:]
            and not isinstance(arguments[callee_index], ast.Call)
        ):
            self.uses[Step(names.target(arguments.pop(callee_index)))] = None
        # `RunRef(id).signal(..., start=order)` names a workflow that runs elsewhere too.
        if (started := names.started_by(node)) is not None:
            self.uses[Step(names.target(started.value))] = None
        # A class is constructed if it is called. As an argument, it counts as constructed only in one of `_FACTORIES`.
        yield node.func, True
        for each in (*arguments, *node.keywords):
            if each is not started:
                yield each, callee in _FACTORIES

    def _search(self, owner: Target | None, key: ast.expr) -> None:
        """Record the names that a dynamic lookup such as ``getattr(owner, key)`` can match."""
        match key:
            case ast.Constant(str(text)):
                # `attrgetter("a.b")` uses both names.
                pattern = "|".join(map(re.escape, text.split(".")))
            case _:
                pattern = _pattern(key)
        self.uses[Lookup(owner, pattern)] = None

    def _reference(self, target: Target | None, *, instantiated: bool) -> None:
        if isinstance(target, Function | Class | Variable | Module):
            self.uses[Mention(target, instantiated)] = None

    def read_annotation(
        self, annotation: ast.AST | None, names: Names, owner: Class | None = None
    ) -> None:
        """Record the classes in an annotation, following strings and aliases. ``owner`` is the enclosing class."""
        for node in ast.walk(annotation) if annotation is not None else ():
            match node:
                case ast.Constant(str(text)):
                    self.read_annotation(_parse_annotation(text), names, owner)
                case ast.Name(name) if owner and (
                    inner := nested_class(names.project, owner, name)
                ):
                    self._reference(inner, instantiated=False)
                case ast.Name() | ast.Attribute():
                    target = _resolve(node, names)
                    if isinstance(target, Class):
                        self._reference(target, instantiated=False)
                    for module, value in _aliased(node, target, names):
                        self.uses[Alias(module, value)] = None
                case _:
                    pass


def _resolve(node: ast.expr, names: Names) -> Target | None:
    """Like `Names.target`, but also resolves nested classes."""
    target = names.target(node)
    if target is None and isinstance(node, ast.Attribute):
        owner = _resolve(node.value, names)
        if isinstance(owner, Class):
            return nested_class(names.project, owner, node.attr)
    return target


def _aliased(
    node: ast.expr, found: Target | None, names: Names
) -> Iterator[tuple[Module, ast.expr]]:
    """Yield the values of an alias: ``X = A | B``, or ``type X = A | B``."""
    if isinstance(found, Variable):
        yield from ((found.module, each) for each in found.values if each is not None)
        return
    # What remains is `type X = ...`, a statement that `Names` does not know. So work out the module and the name of the
    # alias (`place`), and search that module's statements:
    #
    #   X, defined here    `found` is None         this module, and "X"
    #   X, imported        `found` is `External`   the module that it is imported from, and its name there
    #   module.X           `found` is None         that module, and "X"
    place = (names.function.module, ast.unparse(node)) if found is None else None
    if isinstance(found, External):
        place = names.project.find(found.dotted, found.module)
    elif place and isinstance(node, ast.Attribute):
        module = names.target(node.value)
        place = (module, node.attr) if isinstance(module, Module) else None
    if place is None:
        return
    home, name = place
    for statement in home.tree.body:
        if isinstance(statement, ast.TypeAlias) and statement.name.id == name:
            yield home, statement.value


@per_project
def nested_class(_project: Project, owner: Class, name: str) -> Class | None:
    """Return the class ``name`` defined in the body of ``owner``, or None."""
    for part in owner.node.body:
        if isinstance(part, ast.ClassDef) and part.name == name:
            # A `Module` does not list nested classes, but it lists their methods, and each method knows its `Class`.
            # For a class without methods, create the `Class` here.
            owners = (each.owner for each in owner.module.functions if each.owner)
            return next((each for each in owners if each.node is part), Class(owner.module, part))
    return None


def _is_chained(call: ast.Call) -> bool:
    """Return whether a call sets an option on an effect, such as ``.retry(3)``."""
    return isinstance(call.func, ast.Attribute) and isinstance(call.func.value, ast.Call)


def dotted_name(found: Target | None) -> str:
    """Return the name of a builtin or of something in a library, and "" for anything else."""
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
    except SyntaxError, ValueError:
        return None
