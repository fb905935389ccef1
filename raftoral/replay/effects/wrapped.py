"""Finds the activity behind a plain function, whose options a step with that function does not get.

``charge`` is an activity with a queue that limits its rate. In ``Compute("pay", lambda: charge(order))``, or with
another decorator above ``@activity``, the step's function is only a wrapper, and would silently escape that limit. This
module follows ``__wrapped__`` and the names in the wrapper's bytecode. `raftoral.replay.effects.activities` reports the
lost options.
"""

from __future__ import annotations

from contextlib import suppress
from dis import get_instructions
from functools import lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftoral.introspection import read_global

if TYPE_CHECKING:
    from collections.abc import Iterator

T = TypeVar("T")

DEPTH_MAX: Final = 4
"""How many decorators are followed. This also ends a ``__wrapped__`` that leads in a circle."""


def wrapped_in(function: Any, kind: type[T], depth: int = 0) -> Iterator[T]:
    """Yield the objects of a ``kind`` that a function decorates or refers to. This does not call it."""
    # `isinstance` would evaluate the application's lazy objects.
    if issubclass(type(function), kind):
        yield function
    elif depth < DEPTH_MAX and (inner := _wrapped_by(function)) is not None:
        yield from wrapped_in(inner, kind, depth + 1)
    elif type(function) is FunctionType:
        yield from (each for each in _references(function) if issubclass(type(each), kind))


def _wrapped_by(function: Any) -> Any:
    try:
        return function.__wrapped__
    except Exception:  # The `__getattr__` of a callable object may raise anything.
        return None


def _references(function: FunctionType) -> Iterator[Any]:
    """Yield the values that a function's code refers to: globals, closure variables, and members of modules.

    For ``payments.charge``, that is ``charge`` if ``payments`` is a module. The attribute of any other object gives
    None, so ``charge.name`` does not count as a use of ``charge``.
    """
    code = function.__code__
    for is_global, name, attributes in _loads(code):
        value = None
        if is_global:
            value = read_global(function.__globals__, name)
        elif function.__closure__:
            with suppress(ValueError):  # The variable has no value yet.
                value = function.__closure__[code.co_freevars.index(name)].cell_contents
        for attribute in attributes:
            value = read_global(vars(value), attribute) if type(value) is ModuleType else None
        yield value


@lru_cache(maxsize=1024)  # A lambda is a new function each time.
def _loads(code: CodeType) -> list[tuple[bool, str, list[str]]]:
    """List each load of a global or a closure variable: whether it is global, its name, and the attributes read."""
    loads = []
    attributes: list[str] = []
    for each in get_instructions(code):
        if each.opname == "LOAD_ATTR":
            attributes.append(each.argval)
        elif each.opname != "EXTENDED_ARG":
            attributes = []
            is_global = each.opname == "LOAD_GLOBAL"
            if is_global or (each.opname == "LOAD_DEREF" and each.argval in code.co_freevars):
                # The list is still empty. The `LOAD_ATTR` instructions that follow fill it.
                loads.append((is_global, each.argval, attributes))
    for nested in code.co_consts:  # A lambda or a generator expression.
        if type(nested) is CodeType:
            # Keep its globals, and the closure variables that come from outside this function.
            loads += [
                (is_global, name, read)
                for is_global, name, read in _loads(nested)
                if is_global or name in code.co_freevars
            ]
    return loads
