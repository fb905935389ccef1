"""The `node` decorator, for immutable classes with named fields that compare by value.

It is equivalent to ``@dataclass(frozen=True, slots=True)``, but faster to import. A dataclass generates and
compiles six methods, which costs 30 ms for the hundred classes of the syntax tree; this takes 4 ms. Types,
diagnostics and the other classes that every check loads use it too.
"""

from __future__ import annotations

from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def node(template: type[T]) -> type[T]:
    """Turn a class with annotated fields into a node. A value assigned in the class body is the field's default."""
    names = tuple(template.__annotations__)
    body = {k: v for k, v in vars(template).items() if k not in ("__dict__", "__weakref__")}
    defaults = {name: body.pop(name) for name in names if name in body}
    body |= {"__slots__": names, "__match_args__": names, **_METHODS}
    cls: Any = type(template.__name__, template.__bases__, body)
    cls.defaults = defaults
    # The setters of the slots, with which `_init` bypasses the `__setattr__` that rejects changes.
    cls.put = tuple(vars(cls)[name].__set__ for name in names)
    return cls  # type: ignore[no-any-return]


def copy_with(original: T, **fields: Any) -> T:
    """Return a copy of a node with the given fields replaced."""
    instance: Any = original
    return type(original)(
        **{name: getattr(instance, name) for name in instance.__match_args__} | fields
    )


def _init(self: Any, *values: Any, **named: Any) -> None:
    """Set the fields from positional arguments, then from keyword arguments and defaults."""
    if len(values) < len(self.put):
        named = {**self.defaults, **named}
        values += tuple(named[name] for name in self.__match_args__[len(values) :])
    for put, value in zip(self.put, values, strict=True):
        put(self, value)


def _reject_change(self: Any, name: str, value: object = None) -> None:
    raise AttributeError(f"{type(self).__name__} is a node of the tree and does not change: {name}")


def _values(self: Any) -> tuple[Any, ...]:
    return tuple(getattr(self, name) for name in self.__match_args__)


def _eq(self: Any, other: object) -> Any:
    if type(other) is not type(self):
        return NotImplemented
    return _values(self) == _values(other)


def _hash(self: Any) -> int:
    return hash(_values(self))


def _repr(self: Any) -> str:
    fields = zip(self.__match_args__, _values(self), strict=True)
    return f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in fields)})"


_METHODS = {
    "__init__": _init,
    "__setattr__": _reject_change,
    "__delattr__": _reject_change,
    "__eq__": _eq,
    "__hash__": _hash,
    "__repr__": _repr,
}
