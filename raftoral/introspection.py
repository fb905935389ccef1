"""Inspects the application's objects without running their code.

`isinstance` reads ``__class__``, and `getattr` calls ``__getattr__``. Either evaluates a lazy object, such as Flask's
``request``, Django's ``settings`` or a lazily imported module. Use these functions on any object that the user has not
passed to us, such as the globals of a module.

The `lazy import` of Python 3.15 is the exception. After ``lazy from kids import kid``, the module's dict has a
placeholder until the code uses the name, so `Registry.of` would miss that child, and its parent would wait for ever.
The keyword must change nothing that we find. So read a module's dict only through `read_global`, which imports.
"""

from __future__ import annotations

import gc
import re
import sys
import types
from importlib import import_module
from inspect import getattr_static
from types import GetSetDescriptorType, MemberDescriptorType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final, TypeGuard, TypeVar

if TYPE_CHECKING:
    from collections.abc import Mapping

T = TypeVar("T")

WRAPPERS_MAX: Final = 16
"""How many proxies may be stacked around one object."""

_LAZY_IMPORT: Final[Any] = getattr(types, "LazyImportType", None)
HAS_LAZY_IMPORTS: Final = _LAZY_IMPORT is not None


def read_global(
    names: Mapping[str, Any], name: str, default: Any = None, *, raises: bool = False
) -> Any:
    """Return one of a module's globals, and import it if it is lazy, as its first use would.

    An import that fails counts as a missing name, since it may be of an optional library. With ``raises``, its error
    is raised instead.
    """
    value: Any = names.get(name, default)
    try:
        if type(value) is _LAZY_IMPORT:
            value = value.resolve()
            # Replace the placeholder, as Python does at the first use.
            if type(names) is dict:
                names[name] = value
        elif name not in names and is_imported_lazily(
            submodule := f"{names.get('__name__')}.{name}"
        ):
            # After `lazy import shop.models`, the package `shop` lacks even a placeholder.
            value = import_module(submodule)
    except Exception:  # The imported module may raise anything.
        if raises:
            raise
        return default
    return value


def read_globals(names: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a module's globals, to search for objects and classes. See `read_global`.

    It lacks the lazy imports that fail, and those such as ``lazy import pandas``, which can only give a module.
    """
    found = dict(names)
    for name in [name for name, value in found.items() if type(value) is _LAZY_IMPORT]:
        # `lazy import pandas` has no dot in its text, unlike the placeholder of `lazy from kids import kid`.
        is_module = re.fullmatch(r"<lazy_import '\w+'>", repr(placeholder := found[name]))
        if not is_module:
            found[name] = read_global(names, name, placeholder)
        if found[name] is placeholder:
            del found[name]
    return found


def read_member(holder: object, name: str, *, raises: bool = False) -> Any:
    """Return an attribute as it is stored in an object or its class, or None. For a module, see `read_global`."""
    if issubclass(type(holder), ModuleType):
        return read_global(stored_attribute(holder, "__dict__") or {}, name, raises=raises)
    return getattr_static(holder, name, None)


def is_imported_lazily(module: str) -> bool:
    """Return whether a `lazy import` has named a module or one inside it, which may not be loaded yet."""
    named = [*getattr(sys, "lazy_modules", ())]
    return any(each == module or each.startswith(f"{module}.") for each in named)


def is_proxy(value: object) -> bool:
    """Return whether a value can pass for an instance of another class, by overriding ``__class__``."""
    # `object`, the last of the bases, defines the ordinary `__class__`.
    return any("__class__" in vars(base) for base in type(value).__mro__[:-1])


def stored_attribute(value: object, name: str) -> Any:
    """Return an attribute, or None if it is missing or if a property or ``__getattr__`` would have to compute it."""
    if type(value) is MethodType and name != "__self__":
        # A bound method passes other attributes on to its function.
        return stored_attribute(value.__func__, name)
    kind = type(value)
    member = next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)
    # The class has a descriptor of this name, such as a property, which would run code.
    if hasattr(type(member), "__get__") and not _reads_storage(member, value):
        return None
    # The base's method bypasses an overridden `__getattribute__`, and never calls `__getattr__`.
    base: Any = type if issubclass(kind, type) else object
    try:
        return base.__getattribute__(value, name)
    except AttributeError, ValueError:
        # The library wrapt raises `ValueError` for a proxy that wraps nothing yet.
        return None


def _reads_storage(descriptor: object, value: object) -> bool:
    """Return whether a descriptor only reads a field of ``value``, and runs none of the application's code.

    That holds for a slot (`MemberDescriptorType`). It is taken to hold for a getter in C (`GetSetDescriptorType`) too,
    except on a proxy, whose getters may evaluate it. One of those is known to be safe: the `ObjectProxy` of the library
    wrapt is *eager*, so its ``__wrapped__`` just returns the object that it was given. `LazyObjectProxy` would make it.
    """
    if type(descriptor) is not GetSetDescriptorType:
        return type(descriptor) is MemberDescriptorType
    # Compare only the names of the classes, since other libraries carry copies of wrapt in modules of their own.
    names = {base.__name__ for base in type(value).__mro__}
    is_eager = "ObjectProxy" in names and "LazyObjectProxy" not in names
    return not is_proxy(value) or (is_eager and descriptor.__name__ == "__wrapped__")


def proxied(value: object) -> object:
    """Return what a proxy stores as ``__wrapped__``, as those of wrapt do. Any other value is returned itself."""
    for _ in range(WRAPPERS_MAX):
        if not is_proxy(value) or (inner := stored_attribute(value, "__wrapped__")) is None:
            break
        value = inner
    return value


def is_instance(value: object, kind: type[T]) -> TypeGuard[T]:
    """Like `isinstance`, but ask a proxy only if it already holds an instance, so that nothing is evaluated.

    ``kind`` must be one of our classes. A lazy proxy holds a function and a class before it is evaluated.
    """
    if issubclass(type(value), kind):
        return True
    # `isinstance` would evaluate a lazy proxy. One that holds an instance among its fields is taken to be evaluated
    # already. `isinstance` then confirms that it stands for such an instance.
    return is_proxy(value) and _holds(value, kind) and isinstance(value, kind)


def stored_fields(value: object) -> list[Any]:
    """Return the objects that a value refers to, in its slots or in its ``__dict__``."""
    fields = gc.get_referents(value)
    return fields + gc.get_referents(*(field for field in fields if type(field) is dict))


def _holds(proxy: object, kind: type) -> bool:
    """Return whether a field of a proxy, or of the proxies inside it, is an instance of ``kind``."""
    proxies, seen = [proxy], {id(proxy)}
    for each in proxies:  # The list grows during iteration.
        for field in stored_fields(each):
            if issubclass(type(field), kind):
                return True
            if len(proxies) < WRAPPERS_MAX and id(field) not in seen and is_proxy(field):
                seen.add(id(field))
                proxies.append(field)
    return False
