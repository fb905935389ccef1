"""Bind type variables as releases up to 2.0 did, for the runs that they have started.

Take a `TypedDict` ``Page[T]`` with a key ``first: T``, and ``class Orders(Page[Order])``. Those releases lost the
argument `Order` for the inherited key, so a run got a `dict` there, and its code may say ``page["first"]["id"]``. A
replay runs that code again on the stored values. If it got an `Order`, the subscript would raise.

So these functions keep their faults: change nothing here. `classes.reads_as_in_2_0` selects them, and other runs use
`generics` and `inheritance`.

``kind`` is a declared type. A *record* is a class with fields, and *metadata* is what `Annotated` adds to a type, such
as a constraint. ``hints_of`` returns the annotations of a class by name.

Those releases had two ways to bind variables. To read a value, they used `inherited_types` and `with_arguments`, which
drop the metadata as they bind. To check its constraints, they used `bind_fields` and `bind_keys`, which keep it.
"""

from __future__ import annotations

import types
import typing
from typing import TYPE_CHECKING, Any

from raftoral.convert.annotations import raw_annotations

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    type HintsOf = Callable[[Any], Mapping[str, Any]]


def unwrap_alias(kind: Any) -> Any:
    """Unwrap one level of an alias or a `NewType`. A generic alias loses its metadata."""
    outer = typing.get_origin(kind) or kind
    # A `type` statement keeps its target in `__value__`, and a `NewType` in `__supertype__`.
    if hasattr(outer, "__value__"):
        return with_arguments(outer.__value__, kind)
    return getattr(kind, "__supertype__", kind)


def required_keys(kind: Any) -> set[str]:
    """Return the required keys of a `TypedDict`. It misses a `Required` in a string annotation."""
    # With string annotations, Python cannot see a `NotRequired`, and lists the key as required. So search the text.
    texts = {name: str(each) for name, each in raw_annotations(kind).items()}
    return {name for name in kind.__required_keys__ if "NotRequired[" not in texts.get(name, "")}


def _arguments_of(kind: Any) -> dict[Any, Any]:
    """Map the type variables of ``Page[Order]`` to its arguments: ``{T: Order}``."""
    origin = typing.get_origin(kind)
    variables = getattr(origin, "__parameters__", None) or getattr(origin, "__type_params__", ())
    # On some built-in classes, such as `types.UnionType`, the attribute is a descriptor.
    if not isinstance(variables, tuple):
        return {}
    return dict(zip(variables, typing.get_args(kind), strict=False))


def with_arguments(kind: Any, generic: Any) -> Any:
    """Return a type with the arguments of ``generic``, such as ``Page[Order]``, for its variables."""
    if not (arguments := _arguments_of(generic)):
        return kind
    return map_leaf_types(
        kind, lambda part: arguments.get(part, part) if type(part) is typing.TypeVar else part
    )


def map_leaf_types(kind: Any, change: Callable[[Any], Any]) -> Any:
    """Return a type with ``change`` applied to each of its leaf types, and without any metadata."""
    origin, parts = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Annotated:
        return map_leaf_types(parts[0], change)
    # The arguments of a `Literal` are values, not types.
    if origin is typing.Literal or not parts:
        return change(kind)
    inner = tuple(map_leaf_types(part, change) for part in parts)
    if inner == parts:
        return kind
    generic = typing.Union if origin is types.UnionType else origin
    return generic[inner[0] if len(inner) == 1 else inner]  # `Final` and the like reject a tuple.


def inherited_types(kind: type, hints_of: HintsOf) -> dict[str, Any]:
    """Return the types of a record's fields as readers saw them, with the arguments that its bases were given."""
    hints = dict(hints_of(kind))
    # `__orig_bases__` has the bases as they were written, such as `Page[Order]`. Bind the fields that each declares.
    for base in kind.__mro__:
        for generic in vars(base).get("__orig_bases__", ()):
            if _arguments_of(generic):
                base_fields = hints_of(typing.get_origin(generic))
                hints |= {name: with_arguments(hints[name], generic) for name in base_fields}
    return hints


def bind_fields(kind: Any, hints: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``hints``, the annotations of a record, with their variables bound for checking constraints.

    All bases share one mapping from variables to arguments. If two classes use the same ``T``, the binding that is
    found first, from the subclass upwards, applies to the fields of both.
    """
    arguments = _arguments_of(kind)
    for base in (typing.get_origin(kind) or kind).__mro__:
        for generic in vars(base).get("__orig_bases__", ()):
            arguments = {
                variable: _substitute(argument, arguments)
                for variable, argument in _arguments_of(generic).items()
            } | arguments
    return {name: _substitute(hint, arguments) for name, hint in hints.items()}


def bind_keys(kind: Any, with_metadata: HintsOf, hints_of: HintsOf) -> dict[str, Any]:
    """Like `bind_fields`, for a `TypedDict`. ``with_metadata`` is like ``hints_of``, but keeps the metadata."""

    def arguments_for(kind: Any, key: str) -> dict[Any, Any]:
        """Map the variables in the annotation of ``key`` to their arguments, following the bases that have the key."""
        outer = typing.get_origin(kind) or kind
        arguments = own = _arguments_of(kind)
        for base in vars(outer).get("__orig_bases__", ()):
            origin = typing.get_origin(base) or base
            is_typed_dict = hasattr(origin, "__required_keys__")
            if is_typed_dict and key in with_metadata(origin):
                # For `class Sub[U](Page[U])` and the type `Sub[Order]`, the base gives {T: U}, which becomes {T:
                # Order}.
                inherited = {
                    each: _substitute(given, own)
                    for each, given in arguments_for(base, key).items()
                    if given is not Any
                }
                # Both classes may use the same `T` for different arguments. The class that has declared the key should
                # win, but a `TypedDict` merges the annotations of its bases into its own. So guess: the subclass may
                # have declared the key again if its annotation differs, or if the key is read-only, which allows that.
                is_read_only = key in getattr(origin, "__readonly_keys__", ())
                may_be_redeclared = is_read_only or hints_of(origin).get(key) != hints_of(
                    outer
                ).get(key)
                # The right side of `|` wins.
                arguments = inherited | arguments if may_be_redeclared else arguments | inherited
        return arguments

    hints = with_metadata(typing.get_origin(kind) or kind)
    return {key: _substitute(hint, arguments_for(kind, key)) for key, hint in hints.items()}


def _substitute(kind: Any, arguments: dict[Any, Any]) -> Any:
    """Return a type with ``arguments`` for its variables: ``list[T]`` and ``{T: int}`` give ``list[int]``."""
    if isinstance(kind, typing.TypeVar):
        return arguments.get(kind, kind)
    variables = getattr(kind, "__parameters__", ()) if typing.get_origin(kind) else ()
    if not (variables and arguments):
        return kind
    return kind[tuple(arguments.get(each, each) for each in variables)]
