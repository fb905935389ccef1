"""Say what a declared type means: the one place that binds type variables and unwraps aliases.

With ``type Few[T] = Annotated[list[T], Len(1, 2)]``, ``Few[Order]`` means a list of one or two orders. A reader that
dropped the argument would return a `dict` for an order, and a check that dropped the metadata would accept three.
So every reader and check asks this module, and `layouts.field_types` for the fields of a class.

Release 2.0 and earlier ones read some of these types differently, and their runs must replay as they ran. So while the
context variable `reads_as_in_2_0` is set, `unwrap_alias` leaves aliases to `earlier_generics`.

*Metadata* is what `Annotated` adds to a type, and a *qualifier* is a wrapper such as `Final` or `NotRequired`.
"""

from __future__ import annotations

import typing
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, TypeVar, TypeVarTuple

from raftoral.convert import earlier_generics
from raftoral.convert.classes import reads_as_in_2_0

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_QUALIFIERS: Final = ("Final", "Required", "NotRequired", "ReadOnly")


def is_typed_dict(kind: Any) -> bool:
    """Return whether a class is a `TypedDict`, from `typing` or from its backport."""
    return isinstance(kind, type) and hasattr(kind, "__required_keys__")


def is_wrapper(kind: Any) -> bool:
    """Return whether a type only adds metadata or a qualifier to its first argument."""
    origin = typing.get_origin(kind)
    return origin is Annotated or getattr(origin, "_name", "") in _QUALIFIERS


def is_unpacked(kind: Any) -> bool:
    """Return whether a type stands for any number of arguments, as ``*Ts`` and ``*tuple[int, ...]`` do."""
    is_starred = getattr(kind, "__unpacked__", False) is True
    return is_starred or getattr(typing.get_origin(kind), "_name", "") == "Unpack"


def unwrap_alias(kind: Any) -> Any:
    """Unwrap one level of an alias, `NewType`, `TypeVar`, `Annotated` or qualifier. Other types are unchanged."""
    outer = typing.get_origin(kind) or kind
    # A type variable without an argument stands for all that it allows.
    if isinstance(kind, TypeVar):
        if kind.__constraints__:
            return typing.Union[kind.__constraints__]  # noqa: UP007 - the number of members varies
        return kind.__bound__ or Any
    if is_wrapper(kind):
        return typing.get_args(kind)[0]
    if isinstance(outer, type):
        return kind
    if reads_as_in_2_0.get():
        return earlier_generics.unwrap_alias(kind)
    # An alias from a `type` statement: `Few[Order]` gives its definition, with `Order` in place of `T`.
    if hasattr(outer, "__value__"):
        return with_arguments(outer.__value__, arguments_of(kind))
    # `Literal[Sizes, "xl"]`, where `Sizes` is an alias of another `Literal`.
    if outer is Literal and any(map(_is_alias, typing.get_args(kind))):
        return Literal[tuple(each.__value__ if _is_alias(each) else each for each in kind.__args__)]
    # Only a `NewType` has a `__supertype__`.
    return str if kind is typing.LiteralString else getattr(kind, "__supertype__", kind)


def _is_alias(kind: Any) -> bool:
    return type(kind).__name__ == "TypeAliasType"  # The backport has a class of its own.


def arguments_of(kind: Any) -> dict[Any, Any]:
    """Map the type variables of a class or alias to their arguments or defaults. A `TypeVarTuple` gets a tuple."""
    outer, given = typing.get_origin(kind) or kind, [*typing.get_args(kind)]
    variables = getattr(outer, "__type_params__", None) or getattr(outer, "__parameters__", ())
    arguments: dict[Any, Any] = {}
    for at, variable in enumerate(variables if isinstance(variables, tuple) else ()):
        if isinstance(variable, TypeVarTuple) and outer is not kind:
            # `*Ts` takes all arguments that the variables after it do not need.
            count = len(given) - (len(variables) - at - 1)
            arguments[variable], given = tuple(given[:count]), given[count:]
        elif given:
            arguments[variable] = given.pop(0)
        elif isinstance(variable, TypeVar) and variable.has_default():
            arguments[variable] = with_arguments(variable.__default__, arguments)
    return arguments


def with_arguments(kind: Any, arguments: Mapping[Any, Any]) -> Any:
    """Return a type with its type variables replaced. It keeps its metadata."""
    if not arguments:
        return kind
    if isinstance(kind, TypeVar | TypeVarTuple) or kind is typing.Self:
        return arguments.get(kind, kind)
    # `Box[T]` is a class of its own if `Box` is a Pydantic model.
    variables = getattr(kind, "__pydantic_generic_metadata__", {}).get("parameters", ())
    if isinstance(kind, type) and not arguments.keys().isdisjoint(variables):
        model: Any = kind
        return model[tuple(arguments.get(each, each) for each in variables)]
    if is_unpacked(kind):
        # `*Ts` gives the tuple of its arguments, which `_map_arguments` splices into the enclosing type.
        given = arguments.get(typing.get_args(kind)[0]) if _is_variadic(kind) else None
        return kind if given is None else given
    return _map_arguments(kind, lambda part: with_arguments(part, arguments))


def _is_variadic(kind: Any) -> bool:
    return any(isinstance(each, TypeVarTuple) for each in typing.get_args(kind)[:1])


def without_metadata(kind: Any, change: Callable[[Any], Any] = lambda leaf: leaf) -> Any:
    """Return a type without its metadata and qualifiers, and with ``change`` applied to each of its leaves.

    So ``list[Annotated[int, Gt(0)]]`` gives ``list[int]``. But the arguments of a generic class or an alias keep their
    metadata: in ``Page[PositiveInt]``, it belongs to a field of ``Page``.
    """
    if is_wrapper(kind):
        return without_metadata(typing.get_args(kind)[0], change)
    origin = typing.get_origin(kind)
    if origin is None or origin is Literal or is_unpacked(kind):
        return change(kind)
    if _is_alias(origin) or _is_generic_class(origin):
        return _map_arguments(kind, lambda part: _map_leaves(part, change))
    return _map_arguments(kind, lambda part: without_metadata(part, change))


def _is_generic_class(kind: Any) -> bool:
    return isinstance(kind, type) and typing.Generic in kind.__mro__


def _map_leaves(kind: Any, change: Callable[[Any], Any]) -> Any:
    if typing.get_origin(kind) in (None, Literal):
        return change(kind)
    return _map_arguments(kind, lambda part: _map_leaves(part, change))


def _map_arguments(kind: Any, change: Callable[[Any], Any]) -> Any:
    """Return a type with ``change`` applied to each argument. ``change`` may return a tuple of several for one."""
    origin, parts = typing.get_origin(kind), typing.get_args(kind)
    if origin is Literal or not parts:
        return kind
    if origin is Annotated:
        inner = change(parts[0])
        return kind if inner is parts[0] else Annotated[inner, *parts[1:]]
    changed = map(change, parts)
    flat = tuple(one for each in changed for one in (each if type(each) is tuple else (each,)))
    # Pass a single argument bare, since a qualifier such as `Final` rejects a tuple.
    return kind if flat == parts else origin[flat[0] if len(flat) == 1 else flat]
