"""Look up the declared types of functions and classes, and format types for messages.

A stored value is read as the type that the code declares for it: the result of ``def fetch() -> Order`` as an `Order`.
So if a release of Raftoral resolves an annotation that an earlier one could not, a replay would get an object where the
first execution got a `dict`. Each earlier way to resolve annotations therefore remains, as one of the `Hints` near the
end of this file. `raftoral.replay.rules` selects it by the release that has started the run. New runs use
`PER_ANNOTATION`, and `hints_of` and its neighbours are shorthands for that.

`raftoral.convert.annotations` does the resolving. *Metadata* is what `Annotated` adds to a type, such as a limit.
"""

from __future__ import annotations

import functools
import re
import typing
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from dataclasses import is_dataclass
from enum import Enum
from types import UnionType
from typing import Any, Final

from raftoral.caches import by_callable, by_type
from raftoral.convert.annotations import Resolved, resolve
from raftoral.convert.classes import ATOMS, conversion_of
from raftoral.convert.earlier_generics import map_leaf_types
from raftoral.convert.generics import without_metadata


def type_text(kind: Any) -> str:
    """Format a type as it is written in source code, without module names."""
    if isinstance(kind, type) and not typing.get_args(kind):
        return kind.__name__
    return re.sub(r"\b\w+\.|<locals>\.", "", str(kind))


def describe_type(kind: Any) -> str:
    """Format a type with its fields or values: ``Approval(by: str)``, ``Colour('red', 'blue')``."""
    inner: list[str] = []
    if isinstance(kind, type) and issubclass(kind, Enum):
        inner = [repr(member.value) for member in kind]
    # `ATOMS` are the basic types, such as `int` and `str`, which have no fields to show.
    elif isinstance(kind, type) and kind not in ATOMS:
        inner = [
            f"{name}: {type_text(hint)}"
            for name, hint in hints_of(kind).items()
            if name[0] != "_" and typing.get_origin(hint) is not typing.ClassVar
        ]
    return f"{type_text(kind)}({', '.join(inner)})" if inner else type_text(kind)


UNRESOLVED: Final[Any] = object()
"""Placeholder for a declared type that cannot be resolved. Objects stored under it are read back as plain data."""


class Hints:
    """Cached look-ups of declared types.

    ``read`` resolves the annotations of one function or class, its *owner*. It returns the types by name (``hints``),
    and the annotations that it could not resolve (``missing``).
    """

    def __init__(self, read: Callable[[Any], Resolved]) -> None:
        # `by_callable` and `by_type` cache a function's result for each callable or type that it is given.
        self._read = by_callable(read)
        self.of: Callable[[Any], Mapping[str, Any]] = by_callable(
            lambda owner: self._read(owner).hints
        )
        """Returns the resolved annotations of a function or class, by name."""
        self.result_type = by_callable(self._result_type)
        self.takes_float = by_callable(self._takes_float)
        self.mentions_float = by_type(self._mentions_float)

    def to_store(self, function: Callable[..., Any], name: str, kind: Any) -> Any:
        """Return the type to check a value against when storing it: ``kind``, or `UNRESOLVED`.

        ``kind`` is the type of the parameter ``name`` (or ``"return"``) of ``function``. `UNRESOLVED` is returned
        if ``kind`` is `Any` only because the annotation could not be resolved.
        """
        return UNRESOLVED if kind is Any and name in self._read(function).missing else kind

    def _result_type(self, function: Callable[..., Any]) -> Any:
        """Return the type that an activity's result is read as: its return annotation."""
        return awaited_type(self.of(function).get("return", Any))

    def flow_result(self, function: Callable[..., Any] | None) -> Any:
        """Return the result type of a workflow function.

        A workflow is annotated ``-> Flow[R]``, an alias of a `Generator` whose third argument is ``R``. But
        ``-> tuple[A, B, C]`` and ``-> A | B | C`` have three arguments too. Their result is the whole type, not ``C``.
        """
        if function is not None and (written := self.of(function).get("return")):
            is_union_or_tuple = typing.get_origin(written) in (typing.Union, UnionType, tuple)
            if is_union_or_tuple and len(typing.get_args(written)) == 3:
                return written
        return self.third_argument(function)

    def third_argument(self, function: Callable[..., Any] | None) -> Any:
        """Return the last of three arguments of a return annotation, and `Any` if it has another number of them.

        Runs of earlier releases use this in place of `flow_result`, and so read ``tuple[A, B, C]`` as ``C``.
        """
        if function is None:
            return Any
        parts = typing.get_args(self.of(function).get("return", Any))
        return parts[2] if len(parts) == 3 else Any

    def _takes_float(self, function: Callable[..., Any]) -> bool:
        """Return whether a parameter of ``function`` declares a float."""
        hints = self.of(function).items()
        return any(self.mentions_float(kind) for name, kind in hints if name != "return")

    def _mentions_float(self, kind: Any) -> bool:
        """Return whether ``kind`` contains `float` at any depth, which allows floats to be stored for it."""
        return any(part is float for part in parts_of(kind, self.of))


def awaited_type(kind: Any) -> Any:
    """Return the type of the result of a function with this return annotation, once it is awaited."""
    if typing.get_origin(kind) in (Awaitable, Coroutine):
        return typing.get_args(kind)[-1]
    return type(None) if kind is None else kind


def parts_of(kind: Any, hints: Callable[[Any], Mapping[str, Any]]) -> Iterator[Any]:
    """Yield a type and every type nested in it, once each. ``hints`` returns the field types of a class."""
    seen: dict[int, Any] = {}
    pending = [kind]
    while pending:
        part = underlying_type(pending.pop())
        # A string, such as a value of a `Literal`, is no type. `seen` keeps each part alive, so that its id is not
        # reused.
        if id(part) in seen or isinstance(part, str):
            continue
        seen[id(part)] = part
        yield part
        pending += typing.get_args(part)
        # Go on with the type that a custom conversion stores, or the fields of a class, or `Page` for ``Page[int]``.
        custom = conversion_of(part)
        if custom is not None:
            pending.append(custom.stored)
        elif isinstance(part, type) and part not in ATOMS:
            pending += hints(part).values()
        elif isinstance(typing.get_origin(part), type):
            pending.append(typing.get_origin(part))


def _all_or_nothing(owner: Any) -> Resolved:
    """Resolve all annotations of a function or class, or none if any of them fails."""
    try:
        return Resolved(typing.get_type_hints(owner), {})
    except NameError, TypeError, AttributeError, SyntaxError:
        return Resolved({}, {})


def _with_metadata_of_arguments(owner: Any) -> Resolved:
    """Like `resolve`, which drops all metadata, but keep that in the arguments of a function's generic types.

    In ``def fetch() -> Page[PositiveInt]``, `resolve` gives ``Page[int]``. But the limit belongs to a field of `Page`,
    so this function keeps it. A plain ``-> PositiveInt`` still becomes `int`.
    """
    hints, missing = resolve(owner)
    if isinstance(owner, type):
        return Resolved(hints, missing)
    for name, written in WITH_METADATA.of(owner).items():
        # `kind` keeps the metadata only in the arguments of generic classes and aliases, and `bare` has none at all. So
        # they differ in just the case above.
        kind = without_metadata(written)
        bare = map_leaf_types(kind, lambda leaf: leaf)
        if kind != bare:
            hints[name] = kind
    return Resolved(hints, missing)


PER_ANNOTATION: Final = Hints(_with_metadata_of_arguments)
"""An unresolvable annotation becomes `Any`; the other annotations keep their types."""

WITHOUT_METADATA: Final = Hints(resolve)
"""Like `PER_ANNOTATION`, but without any metadata. Runs of release 2.0 read it so."""

WITHOUT_CLASS_SCOPES: Final = Hints(functools.partial(resolve, in_classes=False))
"""Like `WITHOUT_METADATA`, but a name from a method's class is unresolvable. Runs up to release 1.2 read it so."""

ALL_OR_NOTHING: Final = Hints(_all_or_nothing)
"""One unresolvable annotation makes them all `Any`. Runs from release 0.3 were recorded this way."""

WITH_METADATA: Final = Hints(functools.partial(resolve, metadata=True))
"""Like `PER_ANNOTATION`, but `Annotated` types keep their constraints and validators."""

hints_of: Final = PER_ANNOTATION.of
result_type: Final = PER_ANNOTATION.result_type
flow_result: Final = PER_ANNOTATION.flow_result
takes_float: Final = PER_ANNOTATION.takes_float
mentions_float: Final = PER_ANNOTATION.mentions_float


def underlying_type(kind: Any) -> Any:
    """Return the underlying type of a `NewType`, a ``type X = ...`` alias or an `Annotated`."""
    if typing.get_origin(kind) is typing.Annotated:
        return underlying_type(kind.__origin__)
    # A `NewType` has `__supertype__`, and an alias has `__value__`.
    underlying = getattr(kind, "__supertype__", None) or getattr(kind, "__value__", None)
    return kind if underlying is None else underlying_type(underlying)


def has_fields(kind: Any) -> bool:
    """Return whether a type has named fields: a dataclass, `TypedDict`, or Pydantic, attrs or msgspec class."""
    kind = typing.get_origin(kind) or kind
    return (
        is_dataclass(kind)
        or typing.is_typeddict(kind)
        or any(
            hasattr(kind, name) for name in ("model_fields", "__attrs_attrs__", "__struct_fields__")
        )
    )
