"""Bind the annotations that a class declares and inherits.

``class Login(Keyed[SecretStr], Generic[T])`` uses ``T`` in two meanings: its own, and that of `Keyed`. With one table
of variables for both, the inherited key would not be known as a secret, and would be stored in clear text. So each
annotation is bound by the class that *declares* it, with the arguments that reach this class through its subclasses.

To *bind* an annotation is to replace its type variables by their arguments: ``T`` by `Order`, in ``Page[Order]``. Runs
of release 2.0 or earlier must replay with that release's bindings (`reads_as_in_2_0`, `earlier_generics`).
"""

from __future__ import annotations

import inspect
import typing
from contextlib import suppress
from types import get_original_bases
from typing import Any, Final

from raftoral.convert import earlier_generics
from raftoral.convert.annotations import evaluate, raw_annotations
from raftoral.convert.classes import cached_by_type, reads_as_in_2_0
from raftoral.convert.generics import arguments_of, is_typed_dict, is_wrapper, with_arguments
from raftoral.convert.hints import WITH_METADATA

CLOSED: Final = typing.Never
"""The type of the extra items of a `TypedDict` that allows none."""


def annotations_of(kind: Any) -> dict[str, Any]:
    """Return the bound annotations of a class such as ``Page[Order]``, with their metadata, by attribute."""
    return {name: with_arguments(each, {typing.Self: kind}) for name, each in _bound(kind).items()}


def _bound(kind: Any) -> dict[str, Any]:
    """Bind each annotation of a class with its own arguments, then take each inherited one as its base binds it."""
    outer, arguments = typing.get_origin(kind) or kind, arguments_of(kind)
    hints = {
        name: with_arguments(each, arguments) for name, each in WITH_METADATA.of(outer).items()
    }
    for base in _bases(outer):
        inherited = _bound(with_arguments(base, arguments))
        for name in inherited.keys() & hints.keys():
            if _inherits(outer, typing.get_origin(base) or base, name):
                hints[name] = inherited[name]
    return hints


def _bases(kind: Any) -> list[Any]:
    """Return the bases of a class with their arguments, such as ``Keyed[SecretStr]``, lowest precedence first.

    If two bases have a field, the first that was written wins in a class, and the last in a `TypedDict`.
    """
    bases = []
    for base in get_original_bases(kind) if isinstance(kind, type) else ():
        outer = typing.get_origin(base) or base
        if isinstance(outer, type) and outer not in (object, typing.Generic):
            with suppress(NameError):
                # Resolve a quoted argument, as in `Page["Order"]`. `True` keeps the metadata of `Annotated`.
                base = evaluate(base, kind, True, {})
            bases.append(base)
    # A field may be inherited through both `Keyed[int]` and a bare `Keyed`. Sort the base with arguments last, so that
    # it wins.
    return sorted(bases if is_typed_dict(kind) else bases[::-1], key=_has_arguments)


def _has_arguments(base: Any) -> bool:
    """Return whether a base has type arguments, or needs none."""
    return bool(typing.get_args(base)) or not getattr(base, "__parameters__", ())


def _inherits(kind: Any, base: Any, name: str) -> bool:
    """Return whether a class has a field from this base."""
    if not is_typed_dict(kind):
        return _declarer(kind, name) is _declarer(base, name)
    # A `TypedDict` copies the annotations of its bases. Only the closure of its `__annotate__` still tells which ones
    # it has declared itself. Without that, take an annotation that equals the base's for inherited.
    with suppress(TypeError, KeyError):  # A library may have replaced the annotations.
        return name not in inspect.getclosurevars(kind.__annotate__).nonlocals["own_annotations"]
    return bool(raw_annotations(kind)[name] == raw_annotations(base)[name])


def _declarer(kind: Any, name: str) -> Any:
    """Return the first class in the MRO of ``kind`` that annotates ``name``, or None."""
    return next((each for each in kind.__mro__ if name in raw_annotations(each)), None)


@cached_by_type
def required_keys(kind: Any) -> set[str]:
    """Return the required keys of a `TypedDict`. ``__required_keys__`` is wrong for string annotations."""
    outer = typing.get_origin(kind) or kind
    if reads_as_in_2_0.get():
        return earlier_generics.required_keys(outer)
    required, texts = {*outer.__required_keys__}, raw_annotations(outer)
    for name, hint in annotations_of(kind).items():
        qualifiers = set()
        # Unwrap `Annotated[...]` and the qualifiers, such as `Required[...]`, and note their names.
        while is_wrapper(hint):
            qualifiers.add(getattr(typing.get_origin(hint), "_name", ""))
            hint = typing.get_args(hint)[0]
        # An annotation that cannot be resolved has become `Any`, without its qualifiers.
        if "NotRequired" in qualifiers or (hint is Any and "NotRequired[" in str(texts[name])):
            required.discard(name)
        elif "Required" in qualifiers:
            required.add(name)
    return required


@cached_by_type
def extra_items_of(kind: Any) -> Any:
    """Return the type of the undeclared items of a `TypedDict`: `CLOSED` if it allows none, None if it does not say."""
    outer, arguments = typing.get_origin(kind) or kind, arguments_of(kind)
    if reads_as_in_2_0.get() or not is_typed_dict(outer):
        return None
    if getattr(outer, "__closed__", None):
        return CLOSED
    if hasattr(outer, "__extra_items__") and "NoExtraItems" not in repr(outer.__extra_items__):
        return with_arguments(evaluate(outer.__extra_items__, outer, True, {}), arguments)
    inherited = (extra_items_of(with_arguments(each, arguments)) for each in _bases(outer)[::-1])
    return next((each for each in inherited if each is not None), None)
