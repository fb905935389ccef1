"""Add to Python's errors for an unknown keyword or attribute what the object does offer.

``@activity(retries=3)`` and ``send.delay()`` are habits from other libraries. No table of such names is kept, and none
is guessed at: every unknown name gets the same text.
"""

from __future__ import annotations

from functools import wraps
from inspect import iscoroutinefunction, markcoroutinefunction
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from collections.abc import Callable


def explains_arguments[F: Callable[..., Any]](usage: str = "") -> Callable[[F], F]:
    """Decorate a function, so that a call that does not fit names its options, followed by ``usage``."""

    def decorate(function: F) -> F:
        code = function.__code__
        options = code.co_varnames[code.co_argcount : code.co_argcount + code.co_kwonlyargcount]
        listed = f"Its options are {', '.join(options)}." if options else ""

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            try:
                return function(*args, **kwargs)
            except TypeError as error:
                # Without a further frame, the function has not begun.
                if error.__traceback__ is None or error.__traceback__.tb_next is not None:
                    raise
                raise TypeError(" ".join(filter(None, [f"{error}.", listed, usage]))) from None

        return cast("F", markcoroutinefunction(call) if iscoroutinefunction(function) else call)

    return decorate


def explains_attributes(usage: str) -> Callable[[object, str], Any]:
    """Return a ``__getattr__`` that adds ``usage`` to the error. Hide it from type checkers, which would trust it."""

    def missing(self: object, name: str) -> Any:
        if name[:1] == "_" or any(name in vars(kind) for kind in type(self).__mro__):
            return object.__getattribute__(self, name)  # A descriptor has an error of its own.
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}. {usage}")

    return missing
