"""Extract the fields of a project's models, and the members of its enums, from the source.

A model is a class with declared fields, such as a dataclass, a `TypedDict` or a pydantic model.

Each version of a workflow has hashes of the code that it uses, which reveal an edit that could break its live runs. A
model is hashed field by field, so that adding a field with a default, reordering fields or changing a constraint does
not require a new version. Anything that does change the workflow's behaviour is still hashed:

    class Order(BaseModel):
        total: int = Field(1, gt=0)    # the default 1 is hashed, and the constraint is not
        note: str = ""                 # may be added while runs are live

`Model.members` and `Model.lines` serve those hashes. The other methods tell the lint which code a library runs when it
builds or dumps an object. The *lineage* of a class is that class, followed by its bases in the project.
"""

from __future__ import annotations

import ast
import sys
from copy import copy
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.lint.modules import Class
from raftoral.lint.names import External
from raftoral.lint.normal import normalize

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.lint.kinds import Names
    from raftoral.lint.modules import Function, Module

# The values of `Member.sort`.
REQUIRED: Final = "required"
CONSTANT: Final = "constant"
COMPUTED: Final = "computed"
MEMBER: Final = "member"

# The calls that declare a field in Pydantic, dataclasses, msgspec and attrs, and their keywords for a default factory.
_FIELD_CALLS: Final = frozenset({"Field", "field", "ib", "attrib", "PrivateAttr"})
_FACTORIES: Final = ("default_factory", "factory")
_CONSTRAINTS: Final = frozenset(
    {
        "gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern", "max_digits",
        "decimal_places", "allow_inf_nan", "strict", "validator", "title", "description", "examples",
        "deprecated", "json_schema_extra", "metadata", "doc",
    }
)  # fmt: skip
"""Field options that only validate or document values."""
_EMPTY_VALUE_FACTORIES: Final = (
    "list",
    "dict",
    "set",
    "frozenset",
    "tuple",
    "str",
    "bytes",
    "int",
    "float",
    "bool",
)
"""The default factories that return the same value each time."""
_CALLERS: Final = frozenset({"map", "starmap", "partial"})
"""The functions that call their first argument with positional arguments, as in ``map(Order, ids)``."""


class Member(NamedTuple):
    """A field or enum member. ``text`` is the field's type or the member's value.

    ``sort`` is `REQUIRED` (no default), `CONSTANT` or `COMPUTED` (the kind of default), or `MEMBER` (of an enum).
    """

    name: str
    text: str
    sort: str


class Serializer(NamedTuple):
    """What dumps ``field``, or the whole object if that is empty. ``node`` declares it.

    ``code`` is a method, a function in an annotation, or a nested model.
    """

    field: str
    code: Function | ast.expr | Class
    module: Module
    node: ast.expr


class Model:
    """A class that may be a model (see ``is_model``), including what it inherits from bases in the project.

    ``owner`` is the class, and ``top`` resolves module-level names.
    """

    def __init__(self, owner: Class, top: Names) -> None:
        self._top = top
        self._lineage = _lineage(owner, top)
        bases = [(item.module, base) for item in self._lineage for base in item.node.bases]
        # `top.top` resolves an expression in a module: to a `Class` of the project, or to a library's `External` name.
        targets = [top.top(module, _strip_subscript(base)) for module, base in bases]
        self._external_bases = {item.dotted for item in targets if isinstance(item, External)}
        self._is_enum = any(name.startswith("enum.") for name in self._external_bases)
        decorators = {_last_name(item) for cls in self._lineage for item in cls.node.decorator_list}
        self.is_model = (
            self._is_enum
            # The class decorators of `dataclasses` and of attrs. "s" is the last name in `@attr.s`.
            or bool(decorators & {"dataclass", "define", "frozen", "mutable", "s", "attrs"})
            or any(_is_model_base(name) for name in self._external_bases)
        )

    def members(self) -> list[Member]:
        """Return the fields in order, including inherited ones, or the members of an enum."""
        by_name: dict[str, Member] = {}
        # The bases first, so that a subclass replaces the fields that it declares again.
        for cls in reversed(self._lineage):
            total = not any(_is_not_total(keyword) for keyword in cls.node.keywords)
            for name, statement in self._declared_fields(cls.node):
                by_name[name] = self._member(name, statement, cls, len(by_name), total=total)
        return [*by_name.values()]

    def factories(self) -> Iterator[tuple[Class, ast.AnnAssign, ast.expr]]:
        """Yield each field that has a default factory, also an inherited one, with the class that declares it."""
        for owner, field in self._fields().values():
            # `Field(...)` may be the value, or be inside `Annotated[...]`.
            options = filter(_is_field_call, ast.walk(field.annotation))
            for value in (field.value, *options):
                _, factory = _default(value)
                if factory:
                    yield owner, field, factory

    def class_of(self, name: str) -> Class | None:
        """Return the project's class with which a field is annotated."""
        if name not in self._fields():
            return None
        owner, field = self._fields()[name]
        target = self._top.top(owner.module, field.annotation)
        return target if isinstance(target, Class) else None

    def hooks(self) -> list[Function]:
        """Return the methods that a library calls when it builds an object."""
        return [
            each
            for name, each in self._methods().items()
            if name in ("model_post_init", "__attrs_post_init__")
            or any(_last_name(one).endswith("validator") for one in each.node.decorator_list)
        ]

    def serializers(self) -> Iterator[Serializer]:
        """Yield the code that Pydantic calls when it dumps an object."""
        yield from self._serializing_methods()
        yield from self._serializers_in_annotations()

    def _serializing_methods(self) -> Iterator[Serializer]:
        for name, method in self._methods().items():
            for each in method.node.decorator_list:
                if _last_name(each) == "model_serializer":
                    yield Serializer("", method, method.module, each)
                elif _last_name(each) == "computed_field":
                    yield Serializer(name, method, method.module, each)
                elif isinstance(each, ast.Call) and _last_name(each) == "field_serializer":
                    for field in (one.value for one in each.args if isinstance(one, ast.Constant)):
                        yield Serializer(str(field), method, method.module, each)

    def _serializers_in_annotations(self) -> Iterator[Serializer]:
        """Yield the serializers and the classes that the types of the dumped fields name."""
        for name, (owner, statement) in self._fields().items():
            # A dump leaves out a field with `Field(exclude=True)`.
            if any(ast.unparse(each) == "exclude=True" for each in ast.walk(statement)):
                continue
            for node in ast.walk(_parse_annotation(statement.annotation)):
                # In `Annotated[int, PlainSerializer(to_text)]`, the code is the first argument.
                if isinstance(node, ast.Call) and _last_name(node).endswith("Serializer"):
                    yield from (Serializer(name, one, owner.module, node) for one in node.args[:1])
                elif isinstance(node, ast.Name | ast.Attribute):
                    inner = self._top.top(owner.module, node)
                    if isinstance(inner, Class):
                        yield Serializer(name, inner, owner.module, node)

    def _methods(self) -> dict[str, Function]:
        return {name: each for cls in reversed(self._lineage) for name, each in cls.methods.items()}

    def _fields(self) -> dict[str, tuple[Class, ast.AnnAssign]]:
        return {
            name: (cls, field)
            for cls in reversed(self._lineage)
            for name, field in self._declared_fields(cls.node)
            if isinstance(field, ast.AnnAssign)
        }

    def is_passed(self, field: ast.AnnAssign, call: ast.Call) -> bool:
        """Return whether a call of the class visibly gives a field its value."""
        name, keywords = ast.unparse(field.target), {each.arg for each in call.keywords}
        options = {
            each.arg: each.value for each in ast.walk(field) if isinstance(each, ast.keyword)
        }
        if alias := options.get("validation_alias") or options.get("alias"):
            if isinstance(alias, ast.Constant) and alias.value in keywords:
                return True
            # With an alias, Pydantic ignores the field's own name, unless the model sets `populate_by_name` or
            # `validate_by_name`. Both end in "ate_by_name".
            if not any("ate_by_name" in ast.unparse(each.node) for each in self._lineage):
                return False
        # `Order(1, 2)` gives the first two fields. But the positions are unknown if a base from a library may have
        # earlier fields, or if `init=False` or `kw_only=True` may take this field out of the positional parameters.
        has_position = not (self._external_bases or options.keys() & {"init", "kw_only"})
        plain_arguments = [each for each in call.args if not isinstance(each, ast.Starred)]
        by_position = len(plain_arguments) if has_position else 0
        return name in keywords or any(each.name == name for each in self.members()[:by_position])

    def lines(self, bare: ast.ClassDef, positional: int) -> Iterator[tuple[str, str]]:
        """Yield (name, line to hash) for the class, each field, and each field position that matters.

        ``bare`` is the class without its methods, and code uses its first ``positional`` fields by position.
        """
        name, own = bare.name, dict(self._declared_fields(bare))
        members = {item.name: item for item in self.members()}
        without_fields = copy(bare)
        without_fields.body = [item for item in bare.body if item not in own.values()]
        # The class's line lists the fields that are required or have a computed default. So adding `total: int` changes
        # that line and its hash. Adding `note: str = ""` leaves it alone, and only adds a line for `note`.
        required = sorted(key for key in own if members[key].sort in (REQUIRED, COMPUTED))
        # `normalize` turns code into one line that does not depend on its formatting.
        yield name, f"{name} {normalize(without_fields)} {required}"
        for key, statement in own.items():
            # The source `auto()` stays the same when its value changes, so the value is hashed too.
            auto_value = members[key].text if _is_enum_auto(statement.value) else ""
            yield (
                f"{name}.{key}",
                f"{name}.{key} {normalize(*_significant_parts(statement.value))} {auto_value}",
            )
        for at, key in enumerate(self._by_position([*members], positional)):
            yield f"{name}.{key}", f"{name} {at} {key}"

    def _by_position(self, fields: list[str], positional: int) -> list[str]:
        """Return the fields whose order matters. If the code says ``Order(1, 2)``, those are the first two."""
        # A named tuple can be unpacked anywhere.
        if any(item.endswith(".NamedTuple") for item in self._external_bases):
            return fields
        # The argument of `Color(1)` is a value, and not a position.
        return [] if self._is_enum else fields[:positional]

    def _declared_fields(
        self, node: ast.ClassDef
    ) -> Iterator[tuple[str, ast.Assign | ast.AnnAssign]]:
        """Yield the name and the statement of each field or enum member in the body of one class."""
        for statement in node.body:
            match statement:
                # `total: int`. Pydantic's `model_config`, a `ClassVar` and the marker `_: KW_ONLY` look alike, but are
                # no fields.
                case ast.AnnAssign(ast.Name(name), annotation) if name != "model_config":
                    words = {_last_name(part) for part in ast.walk(_parse_annotation(annotation))}
                    if words.isdisjoint({"ClassVar", "KW_ONLY"}):
                        yield name, statement
                # Without an annotation: `RED = 1` in an enum, or `total = attr.ib()`.
                case ast.Assign([ast.Name(name)], value) if not name.startswith("_"):
                    if self._is_enum or _is_field_call(value):
                        yield name, statement
                case _:
                    pass

    def _member(
        self,
        name: str,
        statement: ast.Assign | ast.AnnAssign,
        owner: Class,
        at: int,
        *,
        total: bool,
    ) -> Member:
        """Describe one field or enum member. ``at`` is its position, and ``total`` the `TypedDict` option."""
        if self._is_enum:
            return Member(name, self._enum_value(name, statement.value, at), MEMBER)
        annotation = (
            _parse_annotation(statement.annotation)
            if isinstance(statement, ast.AnnAssign)
            else None
        )
        text = "Any" if annotation is None else ast.unparse(annotation)
        if any(item.endswith(".TypedDict") for item in self._external_bases):
            # A key that may be missing counts as a field with a constant default.
            is_required_by_default = total and not text.startswith("NotRequired[")
            is_required = is_required_by_default or text.startswith("Required[")
            return Member(name, text, REQUIRED if is_required else CONSTANT)
        # The default may be in the value, or in the annotation, as in `Annotated[int, Field(default=1)]`.
        calls = (
            [item for item in ast.walk(annotation) if _is_field_call(item)] if annotation else []
        )
        for value in (statement.value, *calls):
            default, factory = _default(value)
            if factory is not None:
                return Member(
                    name, text, CONSTANT if self._is_constant_factory(factory, owner) else COMPUTED
                )
            if default is not None:
                return Member(name, text, CONSTANT)
        # A name with an underscore is a private attribute in Pydantic, which no caller has to pass.
        return Member(name, text, CONSTANT if name.startswith("_") else REQUIRED)

    def _enum_value(self, name: str, value: ast.expr | None, at: int) -> str:
        """Return a text that stands for the value of the enum's member at position ``at``."""
        if not _is_enum_auto(value):
            return ast.unparse(value or ast.Constant(None))
        # `auto()` gives a member of a `StrEnum` a value from its name, and any other one a value from its position.
        return name if "enum.StrEnum" in self._external_bases else f"#{at}"

    def _is_constant_factory(self, factory: ast.expr, owner: Class) -> bool:
        """Return whether a default factory returns the same value each time. `raftoral.convert.layouts` must agree."""
        if isinstance(factory, ast.Lambda):
            # A lambda that uses no name, such as `lambda: [1]`, can only return a constant.
            return not any(isinstance(item, ast.Name) for item in ast.walk(factory.body))
        target = self._top.top(owner.module, factory)
        if isinstance(target, Class):
            # `default_factory=Address` is constant if all fields of `Address` have constant defaults. The test for
            # `owner` keeps a class that is its own factory from recursing.
            inner = Model(target, self._top)
            return target is not owner and all(item.sort == CONSTANT for item in inner.members())
        return _last_name(factory) in _EMPTY_VALUE_FACTORIES


def _lineage(owner: Class, top: Names) -> list[Class]:
    """Return a class and its bases in the project."""
    lineage = [owner]
    for cls in lineage:
        bases = (top.top(cls.module, _strip_subscript(base)) for base in cls.node.bases)
        lineage += [base for base in bases if isinstance(base, Class) and base not in lineage]
    return lineage


def _is_model_base(dotted: str) -> bool:
    library, _, name = dotted.rpartition(".")
    is_library = library.partition(".")[0] in ("pydantic", "msgspec", "sqlmodel", "ninja")
    return is_library or name in ("TypedDict", "NamedTuple")


def _strip_subscript(node: ast.expr) -> ast.expr:
    return node.value if isinstance(node, ast.Subscript) else node


def _last_name(node: ast.AST) -> str:
    """Return the last name in ``a.b``, ``b`` or ``b(...)``, or "" for anything else."""
    match node:
        case ast.Name(name) | ast.Attribute(attr=name):
            return name
        case ast.Call(func) | ast.Subscript(func):
            return _last_name(func)
        case _:
            return ""


def _parse_annotation(annotation: ast.expr) -> ast.expr:
    """Parse an annotation if it is a string."""
    if isinstance(annotation, ast.Constant) and isinstance(annotation.value, str):
        try:
            return ast.parse(annotation.value, mode="eval").body
        except SyntaxError:
            pass
    return annotation


def _is_not_total(keyword: ast.keyword) -> bool:
    return keyword.arg == "total" and getattr(keyword.value, "value", None) is False


def _is_field_call(value: ast.AST | None) -> bool:
    return isinstance(value, ast.Call) and _last_name(value) in _FIELD_CALLS


def _is_enum_auto(value: ast.expr | None) -> bool:
    return isinstance(value, ast.Call) and _last_name(value) == "auto"


def _default(value: ast.AST | None) -> tuple[ast.AST | None, ast.expr | None]:
    """Return a field's declared default and default factory."""
    if isinstance(value, ast.Call) and _is_field_call(value):
        named = {keyword.arg: keyword.value for keyword in value.keywords}
        if factory := next((named[name] for name in _FACTORIES if name in named), None):
            return None, factory
        value = named.get("default", next(iter(value.args), None))
    # `attrs.Factory(list)`
    if isinstance(value, ast.Call) and _last_name(value) == "Factory" and value.args:
        return None, value.args[0]
    # In Pydantic, `Field(...)` with the literal ellipsis means that there is no default.
    is_required = isinstance(value, ast.Constant) and value.value is Ellipsis
    return (None if is_required else value), None


def _significant_parts(value: ast.expr | None) -> list[ast.AST | None]:
    """Return the parts of a field's declaration that affect constructed objects: all but its constraints."""
    if not isinstance(value, ast.Call) or not _is_field_call(value):
        return [*_default(value)]
    ignored = {*_CONSTRAINTS, *_FACTORIES, "default"}
    options = sorted(
        (keyword for keyword in value.keywords if keyword.arg not in ignored),
        key=lambda keyword: keyword.arg or "",
    )
    return [*_default(value), *options]


def positional_counts(code: Sequence[ast.AST]) -> dict[str, int]:
    """Return how many arguments ``code`` passes or matches by position, for each name that may be a class.

    ``Order(1, 2)`` gives ``{"Order": 2}``. The count under "cls", from ``cls(...)`` in a class method, applies to every
    class. An unbounded count, as for ``Order(*row)``, is `sys.maxsize`.
    """
    counts: dict[str, int] = {}
    for node in (node for tree in code for node in ast.walk(tree)):
        match node:
            case ast.Call(func, arguments) | ast.MatchClass(func, arguments) if arguments:
                name, first = _last_name(func), _last_name(arguments[0])
                is_unbounded = any(isinstance(each, ast.Starred) for each in arguments)
                counts[name] = max(
                    counts.get(name, 0), sys.maxsize if is_unbounded else len(arguments)
                )
                # `map(Order, ids, totals)` calls `Order` with positional arguments that are not counted here.
                if isinstance(node, ast.Call) and name in _CALLERS and first != "cls":
                    counts[first] = sys.maxsize
            case _:
                pass
    return counts
