"""Add to Python's errors for an unknown keyword or attribute what the object does offer.

``@activity(retries=3)`` and ``send.delay()`` are habits from other libraries. Python's error says only that the name is
unknown, so these helpers add the real parameters, or a sentence on how the object is used (``usage``). No table of
foreign names is kept, and none is guessed at: every unknown name gets the same text.
"""

from __future__ import annotations

import sys
from functools import wraps
from inspect import iscoroutinefunction, markcoroutinefunction, unwrap
from opcode import opmap
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType


def parameters_of(function: Callable[..., Any]) -> str:
    """Return a sentence that lists the parameters of a function or a method; empty if it has none."""
    code = unwrap(function).__code__
    names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    names = tuple(each for each in names if each != "self" and each[0] != "_")
    return f"Its parameters are {', '.join(names)}." if names else ""


def with_usage(error: TypeError, function: Callable[..., Any], usage: str = "") -> TypeError:
    """Return the error of a call that does not fit, with the function's parameters; any other error as it is."""
    # A further frame in the traceback means that the function has begun, and has raised this error itself.
    if error.__traceback__ is None or error.__traceback__.tb_next is not None:
        return error
    return TypeError(" ".join(filter(None, [f"{error}.", parameters_of(function), usage])))


def explains_arguments[F: Callable[..., Any]](usage: str = "") -> Callable[[F], F]:
    """Decorate a function, so that a call that does not fit names its parameters, followed by ``usage``."""

    def decorate(function: F) -> F:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            try:
                return function(*args, **kwargs)
            except TypeError as error:
                if (explained := with_usage(error, function, usage)) is error:
                    raise
                raise explained from None

        # ``call`` only passes a coroutine on, so mark it for code that asks whether it is a coroutine function.
        return cast("F", markcoroutinefunction(call) if iscoroutinefunction(function) else call)

    return decorate


def explains_attributes(usage: str) -> Callable[[object, str], Any]:
    """Return a ``__getattr__`` that adds ``usage`` to the error. Hide it from type checkers, which would trust it."""

    def missing(self: object, name: str) -> Any:
        # Private names get Python's plain error. So does a name that the class has: its property has raised
        # `AttributeError`, and the normal lookup raises that again.
        if name[:1] == "_" or any(name in vars(kind) for kind in type(self).__mro__):
            return object.__getattribute__(self, name)
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}. {usage}")

    return missing


def check_not_imported(caller: FrameType | None, name: str) -> None:
    """Raise an `ImportError` that says what a workflow can do, if ``caller`` is at ``from raftoral import name``.

    The package's ``__getattr__`` calls this for an unknown name. An import statement would discard the text of an
    `AttributeError`. Any other lookup, such as `hasattr`, must still get that error.
    """
    # Look at the instruction that the caller is executing.
    if caller is None or caller.f_code.co_code[caller.f_lasti] != opmap["IMPORT_FROM"]:
        return
    package = sys.modules["raftoral"]
    error = ImportError(
        f"cannot import name {name!r} from 'raftoral'. A workflow takes a step with `Compute`, runs a child with "
        "`CallWorkflow` or `StartWorkflow`, waits with `Sleep`, `ReceiveSignal` or `Approval`, and branches with "
        "`Parallel`, `ForEach` or `Race`. `dir(raftoral)` lists all names",
        name="raftoral",
        path=package.__file__,
    )
    error.name_from = name  # Python's own suggestion of a similar name needs it.
    raise error
