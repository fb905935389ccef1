"""Find an argument that lacks its declared type, where Python would compute a wrong result instead of raising.

An activity is declared as ``def charge(euros: int)``, and a workflow passes ``"20"`` from a form. The argument for a
number or a bool is not converted. So ``euros * 100`` repeats the string, and in the same way ``"false"`` is true.
`scalar_problem` describes such an argument, so that the call can be refused.

A false alarm would stop a correct workflow. So a parameter is checked only if it surely declares nothing but `int`,
`float`, `Decimal`, `bool` or None, and if no decorator may convert its argument (`raftoral.convert.wrappers`).
Annotations are not evaluated, since they may name what is not defined yet. They are parsed, and their names are looked
up.
"""

from __future__ import annotations

import ast
import inspect
from collections import ChainMap
from contextlib import suppress
from decimal import Decimal
from types import FunctionType, ModuleType, NoneType, UnionType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Final,
    NamedTuple,
    NewType,
    TypeAliasType,
    get_args,
)

from raftoral.convert.annotations import enclosing_classes, signature_of
from raftoral.convert.classes import cached_by_callable
from raftoral.convert.wrappers import gets_its_arguments
from raftoral.introspection import read_global

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

_FIXES: Final = {
    "Decimal": "Decimal(str(value))",
    "int": "int(value)",
    "float": "float(value)",
    "bool": 'value == "true"',
}
"""For each declared type, the conversion that the message suggests."""
_SCALARS: Final = (Decimal, int, float, bool)
_DEPTH_MAX: Final = 20
_ANNOTATED: Final[Any] = type(Annotated[int, ""])


class Scalar(NamedTuple):
    """A parameter for a number or a bool. ``position`` is None if it is keyword-only. ``declared`` names its types."""

    name: str
    position: int | None
    declared: tuple[str, ...]


def scalar_parameters(function: Callable[..., Any]) -> list[Scalar]:
    """Return the parameters whose arguments `scalar_problem` checks."""
    if not (inspect.isfunction(function) or inspect.ismethod(function)):
        return []
    if not inspect.isfunction(inner := inspect.unwrap(getattr(function, "__func__", function))):
        return []
    try:
        parameters = signature_of(function).parameters.values()
    except TypeError, ValueError:
        return []
    scope = _annotation_scope(inner)
    # Keep the parameters that declare only scalars. `_members` gives "" for any other type.
    found = [
        Scalar(each.name, position if each.kind < each.KEYWORD_ONLY else None, declared)
        for position, each in enumerate(parameters)
        if (declared := _members(each.annotation, scope)) and "" not in declared
    ]
    return found if found and gets_its_arguments(function) else []


scalars_of: Final = cached_by_callable(scalar_parameters)


def _annotation_scope(function: FunctionType) -> Mapping[str, Any]:
    """Return the names that a function's annotations can use, with those of its class and the functions around it."""
    enclosing: dict[str, Any] = {}
    if inspect.isfunction(annotate := function.__annotate__):
        for name, cell in zip(
            annotate.__code__.co_freevars, annotate.__closure__ or (), strict=True
        ):
            with suppress(ValueError):  # It has no value yet.
                enclosing[name] = cell.cell_contents
    # A method's annotation may use a name from its class's body. Python passes that body to `__annotate__` as
    # `__classdict__`, but not under `from __future__ import annotations`. Then find the class by its name.
    classes = [dict(vars(each)) for each in enclosing_classes(function)[-1:]]
    if "__classdict__" in enclosing:
        classes = [enclosing["__classdict__"]]
    return ChainMap(*classes, enclosing, function.__globals__)


def _members(kind: Any, scope: Mapping[str, Any], depth: int = 0) -> tuple[str, ...]:
    """Return the names of a type's members, without None, and with "" for each that is no scalar.

    ``int | None`` gives ``("int",)``, and ``int | str`` gives ``("int", "")``. ``depth`` ends a recursive alias.
    """
    if kind is None or kind is NoneType:
        return ()
    if parts := _parts(kind, scope) if depth < _DEPTH_MAX else ():
        return tuple(name for each in parts for name in _members(each, scope, depth + 1))
    return (next((each.__name__ for each in _SCALARS if kind is each), ""),)


def _parts(kind: Any, scope: Mapping[str, Any]) -> Sequence[Any]:
    """Return the types that a union, an alias or a string stands for."""
    if type(kind) is str:
        try:
            return [ast.parse(kind, mode="eval").body]
        except SyntaxError, ValueError:
            return ()
    if issubclass(type(kind), ast.AST):
        return _written_parts(kind, scope)
    if issubclass(type(kind), UnionType):
        return kind.__args__  # type: ignore[no-any-return]
    if type(kind) is _ANNOTATED:
        return get_args(kind)[:1]
    if type(kind) is TypeAliasType:
        with suppress(Exception):  # It may name something that is defined later.
            return [kind.__value__]
    return [kind.__supertype__] if type(kind) is NewType else ()


def _written_parts(node: ast.AST, scope: Mapping[str, Any]) -> Sequence[Any]:
    """Like `_parts`, for a parsed annotation: look up a name, or split ``A | B``, ``Optional[A]`` and the like."""
    match node:
        case ast.Constant(value):
            return [value]
        # The scope lacks the builtins, so an undefined name such as `int` stands for that scalar. Any other undefined
        # name counts as `Any`, which turns the check off.
        case ast.Name(name):
            return [
                read_global(
                    scope, name, next((one for one in _SCALARS if one.__name__ == name), Any)
                )
            ]
        case ast.Attribute(ast.Name("decimal"), "Decimal"):
            return [Decimal]
        case ast.Attribute(ast.Name(module), name) if (
            type(holder := read_global(scope, module)) is ModuleType
        ):
            return [read_global(vars(holder), name, Any)]
        case ast.BinOp(left, ast.BitOr(), right):
            return [left, right]
        case ast.Subscript(ast.Name(form) | ast.Attribute(_, form), inner):
            items = getattr(inner, "elts", [inner])
            return {"Annotated": items[:1], "Optional": items, "Union": items}.get(form, ())
        case _:
            return ()


def scalar_problem(parameters: list[Scalar], args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Describe a string for one of these parameters, or a float for a `Decimal`; empty if there is none."""
    for name, position, declared in parameters:
        if position is not None and position < len(args):
            given = type(args[position])
        else:
            given = type(kwargs.get(name))
        if given is str or (given is float and "Decimal" in declared and "float" not in declared):
            kinds = " | ".join(dict.fromkeys(declared))
            return (
                f"`{name}` is declared as `{kinds}`, but gets a `{given.__name__}`, which is not converted; "
                f"pass `{_FIXES[min(declared)]}`, or declare `{kinds} | {given.__name__}`"
            )
    return ""
