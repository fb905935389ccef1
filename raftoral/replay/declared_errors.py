"""Give a step's failure the classes that the step declares, so that ``except CardDeclined`` catches it.

An activity raises ``CardDeclined``, and its step declares that with ``raises=CardDeclined``. A history stores the
failure as data, and a replay may run on another node a year later. So the workflow cannot get the activity's exception.
It gets a `WorkflowFailed` whose class is made here, from the stored names of its classes.

Plain inheritance would be wrong. With ``class CardDeclined(ValueError)``, an ``except ValueError`` that guards
``int(text)`` would take a declined card for a bad number. ``except`` tests the method resolution order, which a
metaclass may choose. Ours lists the declared classes and their subclasses, but no base above them. They come last,
after `BaseException`, so their constructors and hooks never run, and they are not changed.

`as_declared` is the entry point. It finds the loaded classes for the stored names (`_matching`), and makes a class with
them (`_class_for`). `_DeclaredFailure` then serves the stored attributes, such as ``error.code``.

Throughout, ``stored`` is the set of qualified names that the history has for the exception's class and its bases, such
as ``{"shop.pay.CardDeclined", "builtins.ValueError", ...}``. A *bare name* is one without its module.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from enum import Enum
from types import GetSetDescriptorType, MemberDescriptorType
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakValueDictionary

from raftoral.codec import unpack
from raftoral.convert import EXACT_VALUES, Unreadable, holds_objects, result_as
from raftoral.convert.exact import loses_class
from raftoral.convert.inheritance import annotations_of
from raftoral.errors import InvalidInput, NonDeterminismError, WorkflowFailed
from raftoral.introspection import stored_attribute
from raftoral.replay.effects.activities import matches_any
from raftoral.replay.errors.failures import (
    annotated_fields,
    class_name,
    exact_class_name,
    exact_class_names,
    stored_attributes,
    with_aliases,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

OWN_ATTRIBUTES: Final = frozenset(
    {"name", "message", "details", "attempts", "where", "traceback", "classes"}
)
"""The attributes that keep their meaning for a `WorkflowFailed`, even if the declared class has them too."""

_ALWAYS_OURS: Final = OWN_ATTRIBUTES | {"args", "add_note", "with_traceback", "_declared"}
"""The attributes that are never looked up in the application's classes."""
_MISSING: Final = object()
_ROOTS: Final = (Exception, BaseException, object)
_INTERPRETED: Final = (BaseExceptionGroup, StopIteration, NonDeterminismError)
"""Classes that a failure must not get, because Python or Raftoral's interpreter treats their instances specially."""


class _ChosenOrder(type):
    """Appends the ``_declared`` classes to the method resolution order of a class, in place of its further bases."""

    def mro(cls) -> list[type]:
        if "_declared" not in vars(cls):
            return super().mro()
        # `[:-1]` removes `object`, which must stay last.
        return [cls, *_DeclaredFailure.__mro__[:-1], *vars(cls)["_declared"], object]


class _DeclaredFailure(WorkflowFailed, metaclass=_ChosenOrder):
    """A failure that is also an instance of the application's classes, and has their stored attributes."""

    _declared: tuple[type, ...]
    """The classes that catch it, each before its bases."""

    # Our method resolution order puts `object` after the application's classes, so their special methods would win over
    # its own. A frozen dataclass, for one, compares fields and forbids assignment. So pin the ordinary behaviour here.
    __eq__, __ne__, __hash__ = object.__eq__, object.__ne__, object.__hash__
    __setattr__, __delattr__ = BaseException.__setattr__, BaseException.__delattr__
    __format__ = object.__format__

    def __init_subclass__(cls) -> None:
        """Do nothing, and so hide an application's ``__init_subclass__``, which might register our class somewhere."""

    def __bool__(self) -> bool:
        # The application's class may define `__len__` or `__bool__`, which could need attributes that were not stored.
        return True

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        """Copy or pickle it as a plain failure, since no module has its class."""
        own = {name: getattr(self, name) for name in OWN_ATTRIBUTES}
        return WorkflowFailed, (self.name, self.message), own

    def __getattribute__(self, name: str) -> Any:
        """Look an attribute up among our own, then among the stored fields, then in the application's classes."""
        if name[:2] == "__" or name in _ALWAYS_OURS or name in vars(self):
            return super().__getattribute__(name)
        # `details` has the stored fields. Convert each only once, and keep it in the instance.
        if name in self.details:
            return vars(self).setdefault(name, _field(self, name))
        return _member(self, name)

    def __getattr__(self, name: str) -> Any:
        """Hide the application's ``__getattr__``, which would miss what its constructor sets."""
        return self.__getattribute__(name)


def _original_classes(error: _DeclaredFailure) -> list[type]:
    """Return the classes of the original exception, also those that do not catch the failure."""
    bases = (base for kind in error._declared for base in kind.__mro__)  # noqa: SLF001
    return [kind for kind in dict.fromkeys(bases) if kind not in WorkflowFailed.__mro__]


def _field(error: _DeclaredFailure, name: str) -> Any:
    """Return a stored attribute as the exception had it, or raise `AttributeError` if its objects cannot be rebuilt."""
    annotations = (annotations_of(kind) for kind in _original_classes(error))
    kind = next((each[name] for each in annotations if name in each), Any)
    # `details` has each field as plain data, which cannot restore an object. So a field with objects is also stored
    # `packed`, with its classes. The bytes are empty if that value was not stored.
    packed = stored_attributes(error).get(name)
    problem = "only its plain data is stored. Raise the error's own class, and annotate the classes in its value"
    if packed is None:
        if (value := _from_plain_data(error.details[name], kind)) is not _MISSING:
            return value
    elif packed:
        stored = unpack(packed)
        problem = "its annotation does not declare the class of its value. Correct that annotation"
        try:
            if not loses_class(stored, kind, EXACT_VALUES.mode):
                return EXACT_VALUES.read(stored, kind)
        except Unreadable:
            problem = "its value does not fit its annotation. Correct that annotation"
    raise AttributeError(
        f"`{name}` of this {error.name} cannot be restored, since {problem}. `error.details[{name!r}]` has that "
        "value as plain data"
    )


def _from_plain_data(value: Any, kind: Any) -> Any:
    """Return a field's plain data as its annotation ``kind`` describes it, or `_MISSING` if that would build objects.

    The exception had plain data here, or the failure was made from a name and details, as by an operator. An object is
    refused because its validators would have run on the data for the second time. An enum has none, and is allowed.
    """
    # Nothing has made the activity obey the annotation, so a value that does not fit it stays as it is.
    with suppress(InvalidInput):
        value = result_as(EXACT_VALUES.encode(value), kind)
    with suppress(InvalidInput):
        if isinstance(value, Enum) or not holds_objects(EXACT_VALUES.encode(value)):
            return value
    return _MISSING


def _member(error: _DeclaredFailure, name: str) -> Any:
    """Return a method, property or constant of the original exception's classes, or raise `AttributeError`.

    An attribute that each instance sets for itself is refused, since its value was not stored. The class may have a
    default such as ``code = 0``, but that would be a wrong answer.
    """
    kinds = _original_classes(error)
    # `__static_attributes__` has the names that the methods of a class assign to `self`.
    is_of_instance = any(
        name in annotated_fields(kind) or name in vars(kind).get("__static_attributes__", ())
        for kind in kinds
    )
    member = next((vars(kind)[name] for kind in kinds if name in vars(kind)), _MISSING)
    # Slots and the attributes of C classes, such as `OSError.errno`, are in the class but have a value per instance.
    is_slot = isinstance(member, MemberDescriptorType | GetSetDescriptorType)
    # Any other code may have assigned it too. The stored failure then has its name.
    if is_of_instance or is_slot or name in stored_attributes(error):
        raise AttributeError(
            f"`{name}` was not stored with this {error.name}. Only annotated attributes are stored, so annotate it in "
            "the class, or let the activity raise an error of your own that does. For a failure that is already "
            f"stored, write `getattr(error, {name!r}, None)`"
        )
    if member is _MISSING:
        if name in dir(WorkflowFailed):
            return object.__getattribute__(error, name)
        raise AttributeError(f"{error.name!r} object has no attribute {name!r}")
    # `error.classes` starts with the exception's own class. Suppose that this is `CardExpired`, but only its base
    # `Declined` is loaded here. `CardExpired` may override the member, and a replay in a process that has loaded it
    # would then get another value. So refuse to answer.
    own_class = error.classes[0].rpartition(".")[2] if error.classes else error.name
    if all(kind.__name__ != own_class for kind in kinds):
        raise AttributeError(
            f"`{name}` cannot be read, since this error is a {error.classes[0] if error.classes else own_class}, and "
            "that class is not loaded. Import it in the workflow's module, or annotate the attribute"
        )
    # Bind a method, or evaluate a property, as Python's own lookup would.
    bind = getattr(type(member), "__get__", None)
    return member if bind is None else bind(member, error, kinds[0])


def as_declared(error: WorkflowFailed, raises: Sequence[str], *, is_listed: bool) -> WorkflowFailed:
    """Return a step's failure as an instance of the classes in ``raises`` that match it, and of their subclasses.

    ``is_listed`` says that the error must have matched ``raises`` when it was stored. That is usual, since other errors
    make a step wait for an operator. It is not so for a ``best_effort`` step, for a child, or if an operator has
    resolved the step.
    """
    # A file that runs as a script has two module names. `with_aliases` adds the names of its classes under the other
    # one.
    stored = {*with_aliases(error.classes)}
    # If the error matched `raises` when it was stored, but does not match it today, an edit has moved its class.
    is_known = matches_any(raises, error.name, error.classes, exact=True)
    classes = [
        kind
        for each in raises
        for kind in _matching(each, error, stored, has_moved=is_listed and not is_known)
    ]
    kind = _class_for(error.name, classes) if classes else None
    if kind is None:
        return error
    declared = kind(error.name)
    declared.args = error.args
    vars(declared).update(vars(error))
    return declared


def can_catch(kind: type) -> bool:
    """Return whether a failure can be made an instance of an exception class."""
    return _class_for(kind.__name__, [kind]) is not None


def _matching(
    pattern: str, error: WorkflowFailed, stored: Collection[str], has_moved: bool
) -> list[type]:
    """Return the loaded classes of a failure that are the class which ``pattern`` declares, or subclasses of it.

    ``pattern`` is one item of ``raises``: a name, which has the class as its attribute ``kind`` if it was given as a
    class. ``has_moved`` says that an edit must have moved the failure's class to another module.
    """
    if pattern.removeprefix("builtins.") in ("Exception", "BaseException"):
        # Every class of the failure is a subclass of these, so `except ValueError` would catch a
        # `CardDeclined(ValueError)` after all.
        return []
    is_match = matches_any([pattern], error.name, error.classes, exact=True)
    root: type | None = getattr(pattern, "kind", None)
    if root is None:
        return _matching_by_name(pattern, error, stored) if is_match else []
    # `root` is the declared class. These are its subclasses that the failure may have had, judging by bare names.
    below = [*_named_subclasses(root, stored)]
    # The stored modules are out of date, so the bare names must do.
    if has_moved:
        return [root, *below] if below or root.__name__ in _bare_names(stored) else []
    # The failure must have one of these classes, either under its present name or under the one before a move.
    if not (is_match or any(_was_stored(kind, stored, has_base=False) for kind in (root, *below))):
        return []
    return [
        root,
        *(it for it in below if _is_among(it, stored) or _was_stored(it, stored, has_base=True)),
    ]


def _matching_by_name(pattern: str, error: WorkflowFailed, stored: Collection[str]) -> list[type]:
    """Like `_matching`, for a ``pattern`` that matches the failure and is only a name, as in ``raises="Declined"``."""
    named = [it for it in _named_subclasses(Exception, stored) if _is_among(it, stored)]
    # `WorkflowFailed("Declined")` has a name that is none of its classes. Any loaded class of that name stands for it.
    if error.name not in _bare_names(stored):
        named += _classes_called(error.name.rpartition(".")[2])
    # Keep the declared class and its subclasses, but not its bases.
    return [
        kind
        for kind in named
        if matches_any([pattern], kind.__name__, [*map(class_name, kind.__mro__)], exact=True)
    ]


def _classes_called(name: str) -> list[type]:
    """Return the loaded classes that ``WorkflowFailed(name)`` stands for, in the same order in every process."""
    pending: list[type] = [Exception]
    for kind in pending:  # The list grows during iteration.
        pending += type.__subclasses__(kind)
    found = {it for it in pending if it.__name__ == name and not isinstance(it, _ChosenOrder)}
    return sorted(found, key=exact_class_name)


def _was_stored(kind: type, stored: Collection[str], has_base: bool) -> bool:
    """Return whether a class is a stored one that has since moved to another module.

    The history has ``shop.pay.Declined``, and the class is now ``shop.errors.Declined``. The equal name is not enough,
    since a library may have a ``Declined`` too. It counts if ``shop.pay`` still imports this very class. If that module
    is not loaded, or lacks the name, it counts if both are in one package, or if a base class has matched already
    (``has_base``).
    """
    for name in exact_class_names([*stored]):
        # A name is `shop.pay.Declined`, or `shop.models:Order.DoesNotExist` for a nested class.
        module, _, qualified = name.partition(":") if ":" in name else name.rpartition(".")
        if qualified != kind.__qualname__:
            continue
        # Look up what the stored name refers to today, without importing anything.
        found: Any = sys.modules.get(module)
        for part in qualified.split("."):
            found = None if found is None else stored_attribute(found, part)
        is_near = module.partition(".")[0] == kind.__module__.partition(".")[0]
        if found is kind or (found is None and (has_base or is_near)):
            return True
    return False


def _bare_names(stored: Collection[str]) -> set[str]:
    """Return class names without their modules: ``Declined`` for ``shop.pay.Declined``."""
    return {name.rpartition(".")[2] for name in stored}


def _named_subclasses(root: type, stored: Collection[str]) -> Iterator[type]:
    """Yield the subclasses of ``root`` that have the bare name of a stored class.

    The search descends only through such classes, and skips those that this module has made.
    """
    names, pending = _bare_names(stored), [root]
    for kind in pending:  # The list grows during iteration.
        subclasses: list[type] = type.__subclasses__(kind)
        for each in subclasses:
            if (
                each.__name__ in names
                and not isinstance(each, _ChosenOrder)
                and each not in pending
            ):
                pending.append(each)
                yield each


def _is_among(kind: type, stored: Collection[str]) -> bool:
    """Return whether a class is a stored one."""
    # A nested class is stored under its exact name, `shop.models:Order.DoesNotExist`. Older failures have only
    # `shop.models.DoesNotExist`, so without any exact name, compare in that form.
    has_nested = any(":" in name for name in stored)
    return (exact_class_name(kind) if has_nested else class_name(kind)) in stored


_classes: Final[WeakValueDictionary[tuple[object, ...], type[_DeclaredFailure]]] = (
    WeakValueDictionary()
)
"""A cache of the classes that this module has made, by ``(name, id of each declared class, ...)``.

An entry keeps its declared classes alive, so their ids are not reused while it exists.
"""


def _class_for(name: str, classes: Sequence[type]) -> type[_DeclaredFailure] | None:
    """Return a class called ``name`` whose instances ``classes`` catch; None if none can be made.

    Python may refuse a combination, as when the instances' memory layouts conflict. The most derived classes are then
    dropped one by one.
    """
    # The longest method resolution order first, which puts each class before its bases.
    usable = sorted(filter(_is_usable, dict.fromkeys(classes)), key=lambda kind: -len(kind.__mro__))
    while usable:
        key = name, *map(id, usable)
        if (kind := _classes.get(key) or _new_class(name, usable)) is not None:
            return _classes.setdefault(key, kind)
        del usable[0]  # Its bases may still catch the failure.
    return None


def _is_usable(kind: type) -> bool:
    """Return whether a class may be added to the method resolution order of a failure."""
    is_internal = kind.__module__.startswith("raftoral.") and kind.__module__ != "raftoral.errors"
    return (
        issubclass(kind, Exception)
        and kind not in WorkflowFailed.__mro__
        and not (is_internal or issubclass(kind, _INTERPRETED))
    )


def _new_class(name: str, classes: Sequence[type]) -> type[_DeclaredFailure] | None:
    """Make a failure class that has ``classes`` in its method resolution order; None if Python refuses.

    Python accepts a class in that order only if the instances have its memory layout. Usually they do. Otherwise, as
    for an `OSError`, the new class must really derive from a base with that layout, so each base is tried in turn.
    """
    bases = [base for kind in classes for base in reversed(kind.__mro__) if base not in _ROOTS]
    for layout in (None, *dict.fromkeys(bases)):
        with suppress(Exception):  # The layouts conflict, the base is final, or it needs arguments.
            kind: Any = _metaclass_for(layout)(
                name,
                (_DeclaredFailure,) if layout is None else (_DeclaredFailure, layout),
                {"_declared": tuple(classes), "__module__": __name__},
            )
            # Make a trial instance. The base's `__new__` may raise, or return an instance of another class.
            if type(kind(name)) is kind:
                return kind
    return None


def _metaclass_for(layout: type | None) -> type:
    """Return `_ChosenOrder`, combined with the metaclass of a base, whose own code then does not run."""
    if layout is None or type(layout) is type:
        return _ChosenOrder
    plain = {"__new__": type.__new__, "__init__": type.__init__, "__call__": type.__call__}
    return type("_ChosenOrder", (_ChosenOrder, type(layout)), plain)
