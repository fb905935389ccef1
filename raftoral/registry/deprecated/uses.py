"""Finds out whether a function reads an argument as plain data or as its annotated class.

It follows the argument through variables, containers and the application's own functions, and classifies each use:
one that only works with plain data, one that only works with the class, or one that leaves for code that is not read.
"""

from __future__ import annotations

import ast
import types
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from raftoral.convert.hints import hints_of
from raftoral.convert.layouts import layout_of
from raftoral.registry.deprecated import sources
from raftoral.registry.deprecated.shapes import Shape, holder_of, list_of, row_of, shape_of
from raftoral.registry.deprecated.sources import UNKNOWN, FunctionNode, attribute_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

Shapes: TypeAlias = "Sequence[Shape | None]"
Keywords: TypeAlias = "dict[str, Shape | None]"

_CALLS_MAX: Final = 200
"""How many calls are followed for one argument."""

_PLAIN_TYPES: Final = (dict, list, str, int)
_OPERATORS: Final = {ast.Add: "add", ast.BitOr: "or", ast.Div: "truediv", ast.Sub: "sub"}

# Functions and methods by name, or by the package that defines them.
_NEED_CLASS: Final = frozenset({"type", "vars", "getattr", "hasattr", "setattr"})
_CLASS_PACKAGES: Final = frozenset({"dataclasses", "attr", "attrs"})
_TAKE_BOTH: Final = frozenset(
    {"print", "repr", "id", "bool", "any", "all", "debug", "info", "warning", "error", "exception"}
    | {"append", "appendleft", "extend", "insert", "add", "add_all", "put", "put_nowait", "set_result"}
)  # fmt: skip
_KEEP_ELEMENTS: Final = frozenset(
    {"list", "tuple", "set", "frozenset", "sorted", "reversed", "iter", "filter"}
)


class Place(NamedTuple):
    """A line of source."""

    file: str
    line: int


@dataclass(slots=True)
class Uses:
    """The uses of one argument."""

    plain: Place | None = None
    """The first use that fails with the class, or means something else."""
    passed_on: Place | None = None
    """The first use by code that is not read, and that may not know the class."""
    needs_class: bool = False
    followed: dict[Any, Shape | None] = field(default_factory=dict)
    """The result of each call that was followed."""


def uses_of(target: Callable[..., Any], position: int, name: str, shape: Shape) -> Uses:
    """Return how a function and its decorators use the parameter ``name``. ``position`` is -1 for a keyword."""
    uses, layers = Uses(), sources.layers_of(target)
    application = sources.package_of(layers[-1][0]) if layers else ""
    for function, bound in layers:
        if sources.is_library(function, application):
            continue
        if (node := sources.node_of(function)) is None:
            _guess_without_source(uses, function.__code__, shape)
            continue
        reader = _Reader(uses, application, function, bound, node)
        if name in {each.arg for each in ast.walk(node.args) if isinstance(each, ast.arg)}:
            reader.shapes[name] = shape
        elif position >= 0:
            reader.bind(node, [*[None] * (position + (bound is not UNKNOWN)), shape], {})
        reader.wrapped = vars(function).get("__wrapped__", UNKNOWN)
        try:
            reader.read(node)
        except RecursionError:  # Its calls are nested too deeply.
            _guess_without_source(uses, function.__code__, shape)
    return uses


def _guess_without_source(uses: Uses, code: types.CodeType, shape: Shape) -> None:
    """Take the names in compiled code for uses of the argument. It may be passed on to anything."""
    if shape.is_foreign():
        uses.passed_on = uses.passed_on or Place(code.co_filename, code.co_firstlineno)
    uses.needs_class |= any(
        name in (*_NEED_CLASS, "isinstance")
        or any(leaf.has(name) and not hasattr(leaf.plain, name) for leaf in shape.leaves())
        for name in code.co_names
    )


class _Reader:
    """Reads the body of one function. Methods for expressions return the shape of their value, if it has one."""

    def __init__(
        self,
        uses: Uses,
        application: str,
        function: types.FunctionType,
        bound: Any,
        node: FunctionNode,
    ) -> None:
        self._uses, self._application, self._function = uses, application, function
        self._result: Shape | None = None
        self.shapes: Keywords = {}
        self.wrapped: Any = UNKNOWN
        """The function that this one decorates, if it is read separately."""
        code = function.__code__
        self._objects: dict[str, Any] = dict.fromkeys(code.co_varnames + code.co_cellvars, UNKNOWN)
        """What local names refer to: an object, or the definition of an inner function."""
        if first := [*node.args.posonlyargs, *node.args.args][:1]:
            self._objects[first[0].arg] = bound

    def bind(self, node: FunctionNode, args: Shapes, keywords: Keywords) -> None:
        """Give the parameters of a function the shapes of a call's arguments."""
        spec = node.args
        positional = [each.arg for each in (*spec.posonlyargs, *spec.args)]
        names = [*positional, *(each.arg for each in spec.kwonlyargs)]
        self.shapes |= {name: keywords.get(name) for name in names}
        self.shapes |= zip(positional, args, strict=False)
        if spec.vararg:
            self.shapes[spec.vararg.arg] = row_of(*args[len(positional) :])
        if spec.kwarg:
            self.shapes[spec.kwarg.arg] = holder_of(keywords[key] for key in {*keywords} - {*names})

    def read(self, node: FunctionNode) -> Shape | None:
        """Read a function's body, and return the shape of its result."""
        if isinstance(node, ast.Lambda):
            return self._value(node.body)
        outer, self._result = self._result, None
        self._block(node.body)
        result, self._result = self._result, outer
        return result

    # -------------------------------------------------------------- recording uses
    def _place(self, node: ast.AST) -> Place:
        return Place(self._function.__code__.co_filename, getattr(node, "lineno", 0))

    def _needs_plain(self, node: ast.AST) -> None:
        self._uses.plain = self._uses.plain or self._place(node)

    def _pass_on(self, node: ast.AST, *shapes: Shape | None) -> None:
        if any(each and each.is_foreign() for each in shapes):
            self._uses.passed_on = self._uses.passed_on or self._place(node)

    def _use(self, node: ast.AST, shape: Shape | None, attribute: str) -> None:
        """Record the use of an attribute or special method, which perhaps only one of the two types has."""
        if shape is None or shape.classes == (shape.plain,):
            return
        if not hasattr(shape.plain, attribute):
            self._uses.needs_class = True
        elif not shape.has(attribute):
            self._needs_plain(node)

    def _as_text(self, node: ast.AST, shape: Shape | None) -> None:
        """Record that a value is formatted. An enum then has another text than its value."""
        if shape and shape.is_enum:
            self._pass_on(node, shape)

    # -------------------------------------------------------------- statements
    def _block(self, body: Iterable[ast.stmt]) -> bool:
        """Read statements as they would run with the class. Return whether they always leave the block."""
        return any(map(self._statement, body))

    def _statement(self, node: ast.stmt) -> bool:
        match node:
            case ast.Assign(targets, value):
                shape, known = self._value(value), self._object(value)
                for target in targets:
                    self._assign(target, shape, known)
            case ast.AnnAssign(target, _, value) if value is not None:
                self._assign(target, self._value(value), self._object(value))
            case ast.Return(value):
                self._result = self._value(value) or self._result
            case ast.Assert(test, _):
                if self._test(test) is False:
                    self._needs_plain(node)
            case ast.If():
                return self._if(node)
            case ast.For(target, source, body, orelse) | ast.AsyncFor(target, source, body, orelse):
                self._assign(target, self._element(source, self._value(source)))
                self._branches(body, orelse)
            case ast.While(test, body, orelse):
                self._value(test)
                self._branches(body, orelse)
            case ast.With(items, body) | ast.AsyncWith(items, body):
                for item in items:
                    self._value(item.context_expr)
                    self._assign(item.optional_vars, None)
                return self._block(body)
            case ast.Try() | ast.TryStar():
                self._branches([*node.body, *node.orelse], *(each.body for each in node.handlers))
                return self._block(node.finalbody)
            case ast.Match(subject, cases):
                self._match(self._value(subject), cases)
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                self._objects[name] = node
                self._call_inner(node, [], {})
            case ast.Import(names):
                for each in names:
                    dotted = each.name if each.asname else each.name.partition(".")[0]
                    self._objects[each.asname or dotted] = sources.imported_object(dotted)
            case ast.ImportFrom(module, names, 0):
                for each in names:
                    imported = sources.imported_object(f"{module}.{each.name}")
                    self._objects[each.asname or each.name] = imported
            case _:
                self._children(node)
        return isinstance(node, ast.Return | ast.Raise | ast.Continue | ast.Break)

    def _assign(self, target: ast.expr | None, shape: Shape | None, known: Any = UNKNOWN) -> None:
        if isinstance(target, ast.Name):
            self.shapes[target.id], self._objects[target.id] = shape, known
        elif isinstance(target, ast.Tuple | ast.List):
            parts, item = dict(shape.parts if shape else ()), self._element(target, shape)
            for index, each in enumerate(target.elts):
                self._assign(each, parts.get(index, item))
        elif isinstance(target, ast.Starred):
            self._assign(target.value, list_of(shape))
        else:
            self._value(target)
            if isinstance(target, ast.Subscript):
                self._store(target.value, holder_of([shape]))

    def _store(self, container: ast.expr, shape: Shape | None) -> None:
        """Give a local container, into which a value was put, that shape."""
        if isinstance(container, ast.Name) and container.id in self._objects:
            self.shapes[container.id] = self.shapes.get(container.id) or holder_of([shape])

    def _branches(self, *blocks: Sequence[ast.stmt]) -> bool:
        """Read alternative blocks. Afterwards a variable has the shape that any of them left it with."""
        before, merged, all_leave = self.shapes, dict[str, Any](), True
        for block in blocks:
            self.shapes = dict(before)
            if not self._block(block):
                all_leave = False
                merged |= {name: shape for name, shape in self.shapes.items() if shape}
        self.shapes = before if all_leave else merged
        return all_leave

    def _if(self, node: ast.If) -> bool:
        outcome = self._test(node.test)
        if outcome is None:
            return self._branches(node.body, node.orelse)
        taken, other = (node.body, node.orelse) if outcome else (node.orelse, node.body)
        does_only_work = other and all(isinstance(each, ast.Expr) for each in other)
        raises = any(isinstance(each, ast.Raise) for each in taken)
        if (raises or (does_only_work and not taken)) and not self._uses.needs_class:
            self._needs_plain(node)
        return self._block(taken)

    def _test(self, node: ast.expr) -> bool | None:
        """Read a condition. If it tests the argument's type, return its outcome for the class."""
        match node:
            case ast.UnaryOp(ast.Not(), operand):
                outcome = self._test(operand)
                return None if outcome is None else not outcome
            case ast.BoolOp(operator, operands):
                decisive = isinstance(operator, ast.Or)
                return decisive if any(self._test(each) is decisive for each in operands) else None
            case ast.Call(ast.Name("isinstance"), [value, kinds]):
                return self._is_instance(self._value(value), kinds)
            case ast.Compare(ast.Call(ast.Name("type"), [value]), [ast.Is() | ast.Eq()], [kinds]):
                return self._is_instance(self._value(value), kinds)
            case _:
                self._value(node)
                return None

    def _is_instance(self, shape: Shape | None, node: ast.expr) -> bool | None:
        nodes = [node]
        for each in nodes:
            if isinstance(each, ast.Tuple | ast.BinOp):
                nodes += each.elts if isinstance(each, ast.Tuple) else (each.left, each.right)
        kinds = [
            self._object(each) for each in nodes if not isinstance(each, ast.Tuple | ast.BinOp)
        ]
        if shape is None or not all(issubclass(type(each), type) for each in kinds):
            return None
        try:
            with_plain, *with_classes = (
                issubclass(each, (*kinds,)) for each in (shape.plain, *shape.classes)
            )
        except TypeError:  # A protocol with data members.
            return None
        self._uses.needs_class |= any(with_classes) and not with_plain
        return with_classes[0] if {*with_classes} == {not with_plain} else None

    def _match(self, shape: Shape | None, cases: Sequence[ast.match_case]) -> None:
        for case in cases:
            self._pattern(shape, case.pattern)
            self._value(case.guard)
        self._branches(*(case.body for case in cases), ())

    def _pattern(self, shape: Shape | None, node: ast.pattern | None) -> None:
        match node:
            case ast.MatchValue(value):
                self._compare(node, shape, [self._object(value)])
            case ast.MatchMapping() if shape and not shape.is_container:
                self._needs_plain(node)
            case ast.MatchClass(kind):
                if self._is_instance(shape, kind) is False:
                    self._pass_on(node, shape)
            case ast.MatchSequence(patterns) if shape:
                if shape.is_enum:  # A case with fields.
                    self._needs_plain(node)
                for index, each in enumerate(patterns):
                    self._pattern(dict(shape.parts).get(index, shape.item), each)
            case ast.MatchOr(patterns):
                for each in patterns:
                    self._pattern(shape, each)
            case ast.MatchAs(pattern, name):
                self._pattern(shape, pattern)
                self.shapes[name or ""] = shape
            case _:
                pass

    # -------------------------------------------------------------- expressions
    def _object(self, node: ast.expr) -> Any:
        """Return the object that an expression evaluates to, or `UNKNOWN`. A new instance counts as its class."""
        match node:
            case ast.Constant(value):
                return value
            case ast.Name(name) if name in self._objects:
                return self._objects[name]
            case ast.Name(name):
                return sources.outer_object(self._function, name)
            case ast.Attribute(owner, name):
                known = self._object(owner)
                if type(known) is not _Instance:
                    return attribute_of(known, name)
                method = attribute_of(known.kind, name)
                names = method.__code__.co_varnames if type(method) is types.FunctionType else ()
                return types.MethodType(method, known) if names[:1] == ("self",) else method
            case ast.Call(function) if issubclass(type(kind := self._object(function)), type):
                return _Instance(kind)
            case ast.Tuple(items) | ast.List(items) | ast.Set(items):
                return [*map(self._object, items)]
            case ast.Dict(keys):
                return [self._object(key) for key in keys if key]  # Only its keys matter.
            case ast.Lambda():
                return node
            case _:
                return UNKNOWN

    def _children(self, node: ast.AST) -> list[Shape | None]:
        children = ast.iter_child_nodes(node)
        return [self._value(each) for each in children if isinstance(each, ast.expr)]

    def _value(self, node: ast.expr | None) -> Shape | None:
        match node:
            case None:
                return None
            case ast.Name(name):
                return self.shapes.get(name)
            case ast.Attribute(owner, name):
                shape = self._value(owner)
                self._use(node, shape, name)
                self._uses.needs_class |= shape is not None and shape.has_field(name)
            case ast.Subscript():
                return self._subscript(node)
            case ast.Call(ast.Name("isinstance"), [_, _]):
                self._test(node)
            case ast.Call():
                return self._call(node)
            case ast.Compare():
                self._comparison(node)
            case ast.BinOp(left, operator, right):
                return self._operation(node, self._value(left), operator, self._value(right))
            case ast.IfExp(test, body, orelse):
                outcome = self._test(test)
                taken = (body, orelse) if outcome is None else (body if outcome else orelse,)
                return next(filter(None, [*map(self._value, taken)]), None)
            case ast.BoolOp() | ast.Await():
                return next(filter(None, self._children(node)), None)
            case ast.NamedExpr(target, value):
                self._assign(target, shape := self._value(value))
                return shape
            case ast.Starred(value):
                return self._element(node, self._value(value))
            case ast.List() | ast.Tuple() | ast.Set():
                return row_of(*self._children(node))
            case ast.Dict(keys, values):
                shapes = [*map(self._value, values)]
                for key, shape in zip(keys, shapes, strict=True):
                    self._use(node, None if key else shape, "keys")
                return holder_of([*shapes, *map(self._value, keys)])
            case ast.ListComp() | ast.SetComp() | ast.GeneratorExp() | ast.DictComp():
                return self._comprehension(node)
            case ast.FormattedValue(value, conversion):
                shape = self._value(value)
                self._as_text(node, None if conversion == ord("r") else shape)
            case ast.Lambda():
                self._call_inner(node, [], {})
            case _:
                self._children(node)
        return None

    def _element(self, node: ast.AST, shape: Shape | None) -> Shape | None:
        """Record an iteration, and return the shape of the elements."""
        if shape and not shape.is_container:
            self._use(node, shape, "__iter__")
            self._pass_on(node, shape)
        return shape and shape.element

    def _comprehension(
        self, node: ast.ListComp | ast.SetComp | ast.GeneratorExp | ast.DictComp
    ) -> Shape | None:
        outer = self.shapes
        self.shapes = dict(outer)
        for each in node.generators:
            self._assign(each.target, self._element(node, self._value(each.iter)))
            for condition in each.ifs:
                self._value(condition)
        shapes, self.shapes = self._children(node), outer
        if isinstance(node, ast.DictComp) and any(shapes):
            return Shape((dict,), dict, shapes[1], shapes[0])
        return list_of(shapes[0])

    def _subscript(self, node: ast.Subscript) -> Shape | None:
        shape, index = self._value(node.value), self._object(node.slice)
        if shape is None or shape.is_container:
            self._look_up(node, self._value(node.slice), self._object(node.value))
        if shape is None:
            return None
        self._use(node, shape, "__getitem__" if isinstance(node.ctx, ast.Load) else "__setitem__")
        if type(index) is str and not shape.is_container and issubclass(shape.classes[0], tuple):
            self._needs_plain(node)
        return shape if isinstance(node.slice, ast.Slice) else _part(shape, index)

    def _look_up(self, node: ast.AST, key: Shape | None, container: Any) -> None:
        """Record that a value is looked up in a container."""
        if key is None or key.is_container:
            return
        if issubclass(type(container), type):  # An enum, by the name of its member.
            self._compare(node, key, [""])
        elif type(container) in (dict, list, tuple, set, frozenset, types.MappingProxyType):
            self._compare(node, key, [*container][:100])
        else:
            self._compare(node, key, [UNKNOWN])

    def _compare(self, node: ast.AST, shape: Shape | None, others: Sequence[Any]) -> None:
        """Record that a value is compared with these objects."""
        if shape is None:
            return
        kinds = {each.kind if type(each) is _Instance else type(each) for each in others}
        if any(issubclass(kind, leaf.classes) for leaf in shape.leaves() for kind in kinds):
            self._uses.needs_class = True
        elif shape.is_container:
            if kinds - {type(None), object}:
                self._pass_on(node, shape)
        elif issubclass(shape.classes[0], shape.plain):
            pass  # An enum whose members equal their values.
        elif shape.plain in kinds:
            self._needs_plain(node)
        elif kinds - {type(None)}:
            self._pass_on(node, shape)

    def _comparison(self, node: ast.Compare) -> None:
        operands = [node.left, *node.comparators]
        shapes = [*map(self._value, operands)]
        for index, operator in enumerate(node.ops):
            left, right = shapes[index : index + 2]
            first, second = map(self._object, operands[index : index + 2])
            if isinstance(operator, ast.In | ast.NotIn):
                self._use(node, right, "__contains__")
                if right is None:
                    self._look_up(node, left, second)
                elif left is None and right.is_container:
                    self._compare(node, right.element, [first])
            elif isinstance(operator, ast.Is | ast.IsNot) and any(
                shape and shape.is_enum and other is UNKNOWN
                for shape, other in ((left, second), (right, first))
            ):
                self._uses.needs_class = True  # Only members are compared by identity.
            elif not (left and right):
                self._compare(node, left or right, self._contents(operands[index + bool(left)]))

    def _contents(self, node: ast.expr) -> list[Any]:
        """Return the object of an expression, or all that a literal container has at any depth."""
        if not isinstance(node, ast.Tuple | ast.List | ast.Set | ast.Dict):
            return [self._object(node)]
        children = (each for each in ast.iter_child_nodes(node) if isinstance(each, ast.expr))
        return [item for each in children for item in self._contents(each)]

    def _operation(
        self, node: ast.AST, left: Shape | None, operator: ast.operator, right: Shape | None
    ) -> Shape | None:
        if (name := _OPERATORS.get(type(operator))) is not None:
            self._use(node, left, f"__{name}__")
            if right and not right.is_container and name in ("add", "or"):
                self._use(node, right, f"__{name}__")
        shape = left or right
        if shape and shape.is_container and not isinstance(operator, ast.Mod):
            return shape
        self._pass_on(node, left, right)
        return None

    # -------------------------------------------------------------- calls
    def _call(self, node: ast.Call) -> Shape | None:
        target = self._object(node.func)
        name = getattr(node.func, "attr", None) or getattr(node.func, "id", "")
        owner = self._value(node.func.value if isinstance(node.func, ast.Attribute) else node.func)
        if isinstance(node.func, ast.Call) and node.func.args and not _is_function(target):
            target = self._object(node.func.args[0])  # Such as `sync_to_async(function)(...)`.
        args = [*map(self._value, node.args)]
        keywords = {each.arg or "**": self._value(each.value) for each in node.keywords}
        self._use(node, keywords.get("**"), "keys")
        if owner is not None and isinstance(node.func, ast.Attribute):
            return self._call_method(node, owner, name)
        if not (any(args) or any(keywords.values())) or (target is self.wrapped is not UNKNOWN):
            return None
        if isinstance(target, FunctionNode) or self._is_own(target):
            return self._follow(node, target, args, keywords)
        if issubclass(type(target), type) and target.__module__ != "builtins":
            self._construct(node, target, args, keywords)
            return None
        if isinstance(node.func, ast.Name) and sources.package_of(target) == "builtins":
            return self._call_builtin(node, name, args, keywords)
        return self._call_library(node, target, name, args, keywords)

    def _call_method(self, node: ast.Call, owner: Shape, name: str) -> Shape | None:
        self._use(node, owner, name)
        if owner.has_field(name) and hasattr(owner.plain, name):
            self._needs_plain(node)  # Such as `order.items()`.
        if name == "copy":
            return owner
        if name in ("get", "pop", "setdefault", "popleft"):
            return _part(owner, self._object(node.args[0]) if node.args else UNKNOWN)
        views = {"keys": owner.key, "values": owner.item, "items": row_of(owner.key, owner.item)}
        return list_of(views.get(name))

    def _call_builtin(
        self, node: ast.Call, name: str, args: Shapes, keywords: Keywords
    ) -> Shape | None:
        first = args[0] if args else None
        if name in (*_KEEP_ELEMENTS, "min", "max", "next", "map", "enumerate", "zip"):
            has_function = name in ("map", "filter")
            items = [self._element(node, each) for each in args[has_function:]] or [None]
            keys = (each.value for each in node.keywords if each.arg == "key")
            function = node.args[0] if has_function else next(keys, None)
            mapped = None
            if function is not None and any(items):
                mapped = self._follow(node, self._object(function), items, {})
            elif name in ("sorted", "min", "max"):
                self._use(node, items[0], "__lt__")
                self._pass_on(node, items[0])
            if name in ("min", "max", "next"):
                return items[0]
            rows = {"map": mapped, "zip": row_of(*items), "enumerate": row_of(None, items[0])}
            return list_of(rows.get(name, items[0]))
        if name == "dict":
            if first and not first.is_container:
                self._use(node, first, "__iter__")
                self._pass_on(node, first)
            is_copy = first and first.classes == (dict,)
            return first if is_copy else holder_of(keywords.values())
        if name in ("str", "format"):
            self._as_text(node, first)
        elif name == "len":
            self._use(node, first, "__len__")
        elif name in _NEED_CLASS and first:
            self._uses.needs_class = True
        elif name not in _TAKE_BOTH:
            self._pass_on(node, *args, *keywords.values())
        return None

    def _call_library(
        self, node: ast.Call, target: Any, name: str, args: Shapes, keywords: Keywords
    ) -> Shape | None:
        package, everything = sources.package_of(target), [*args, *keywords.values()]
        receiver = node.func.value if isinstance(node.func, ast.Attribute) else node.func
        for index, each in enumerate(node.args):
            # Such as `asyncio.to_thread(function, ...)`.
            function = self._object(each)
            if not any(args[:index]) and (isinstance(function, FunctionNode) or self._is_own(function)):  # fmt: skip
                return self._follow(node, function, args[index + 1 :], keywords)
        if package == "copy" or (package, name) == ("typing", "cast"):
            return args[-1] if args else None
        if package in _CLASS_PACKAGES:
            self._uses.needs_class = True
        elif package == "json" and not {"default", "cls"} & {*keywords}:
            leaves = [leaf for each in everything if each for leaf in each.leaves()]
            if any(not issubclass(leaf.classes[0], _PLAIN_TYPES) for leaf in leaves):
                self._needs_plain(node)
        elif name in _TAKE_BOTH:
            self._store(receiver, holder_of(everything))
        elif name == "get" and args and args[0] and args[0].is_enum:
            self._look_up(node, args[0], self._object(receiver))
        else:
            self._pass_on(node, *everything)
        return None

    def _construct(self, node: ast.Call, kind: type, args: Shapes, keywords: Keywords) -> None:
        """Record the call of a class. A record may hold the argument in a field of its type."""
        layout = layout_of(kind)
        if layout is not None:
            names = (each.attribute for each in layout.fields)
            for name, shape in (*zip(names, args, strict=False), *keywords.items()):
                if shape_of(hints_of(kind).get(name)) is None:
                    self._pass_on(node, shape)
        elif args and args[0] and kind in args[0].classes and not issubclass(kind, Enum):
            self._use(node, args[0], "replace")  # Such as `UUID(text)`.
        elif self._is_own(initializer := attribute_of(kind, "__init__")):
            self._follow(node, types.MethodType(initializer, _Instance(kind)), args, keywords)
            self._pass_on(node, *args, *keywords.values())  # Its methods may read it later.
        elif not issubclass(kind, BaseException):
            self._pass_on(node, *args, *keywords.values())

    def _is_own(self, target: Any) -> bool:
        """Return whether an object is a function of the application."""
        layers = sources.layers_of(target) if _is_function(target) else []
        return bool(layers) and not sources.is_library(layers[-1][0], self._application)

    def _follow(self, call: ast.AST, target: Any, args: Shapes, keywords: Keywords) -> Shape | None:
        """Read the function that a call enters, and return the shape of its result."""
        if isinstance(target, FunctionNode):
            return self._call_inner(target, args, keywords)
        followed = self._uses.followed
        if self._is_own(target) and len(followed) < _CALLS_MAX:
            function, bound = sources.layers_of(target)[-1]
            if (node := sources.node_of(function)) is not None:
                positional = [*args] if bound is UNKNOWN else [None, *args]
                if "__signature__" in vars(sources.layers_of(target)[0][0]):
                    # Its decorator supplies the first arguments, as `transactional` does.
                    declared = vars(sources.layers_of(target)[0][0])["__signature__"].parameters
                    positional[:0] = (None for each in node.args.args if each.arg not in declared)
                key = function, (*positional,), (*keywords.items(),)
                if key not in followed:
                    followed[key] = None
                    reader = _Reader(self._uses, self._application, function, bound, node)
                    reader.bind(node, positional, keywords)
                    followed[key] = reader.read(node)
                return followed[key]
        self._pass_on(call, *args, *keywords.values())
        return None

    def _call_inner(self, node: FunctionNode, args: Shapes, keywords: Keywords) -> Shape | None:
        """Read a function that is defined inside this one, and sees its variables."""
        followed = self._uses.followed
        key = node, (*args,), (*keywords.items(),), (*self.shapes.items(),)
        if key not in followed and len(followed) < _CALLS_MAX:
            followed[key] = None
            outer, self.shapes = self.shapes, dict(self.shapes)
            self.bind(node, args, keywords)
            followed[key], self.shapes = self.read(node), outer
        return followed.get(key)


class _Instance(NamedTuple):
    """Represents an object that the code creates."""

    kind: type


def _is_function(target: Any) -> bool:
    return target is not UNKNOWN and callable(target) and not issubclass(type(target), type)


def _part(shape: Shape, index: Any) -> Shape | None:
    """Return the shape of a container's element."""
    return dict(shape.parts).get(index, shape.item) if type(index) in (str, int) else shape.item
