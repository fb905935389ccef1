"""Activities: functions with effects on the world, and how often they are tried."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from copy import copy
from dataclasses import dataclass, field
from datetime import timedelta
from types import MethodType
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Final,
    Generic,
    ParamSpec,
    Self,
    TypeAlias,
    TypeVar,
    cast,
    overload,
)

from raftoral.convert import signature_of
from raftoral.errors import RaftoralError, UsageError, WorkflowFailed
from raftoral.replay.effects.base import ORIGINAL, check_key
from raftoral.replay.effects.queues import place_in
from raftoral.replay.failures import class_name

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftoral.replay.effects.queues import Place, Queue

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")
S = TypeVar("S")


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """When a failed activity is attempted again.

    ``attempts`` is the largest number of attempts, with the first one. The first pause is ``first``;
    each further one is longer by ``factor_percent``, up to ``longest``, and random by up to
    ``jitter_percent`` in both directions. ``only`` names the errors to retry on; if it is empty,
    that is every error that is not in ``never``. Both match subclasses too, as ``except`` does.
    """

    attempts: int = 1
    first: timedelta = timedelta(milliseconds=200)
    longest: timedelta = timedelta(minutes=1)
    factor_percent: int = 200
    jitter_percent: int = 0
    only: tuple[str, ...] = ()
    never: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        """Turn classes and single names into tuples of names."""
        if self.only != () or self.never != ():
            object.__setattr__(self, "only", error_names(self.only, "only"))
            object.__setattr__(self, "never", error_names(self.never, "never"))

    def pause_after(self, attempt: int, spread: int = 0) -> timedelta:
        """Return the pause after failed attempt number ``attempt`` (from 1).

        ``spread`` is the random jitter, from -jitter_percent to +jitter_percent.
        """
        millis = self.first // timedelta(milliseconds=1)
        longest = self.longest // timedelta(milliseconds=1)
        for _ in range(attempt - 1):
            millis = millis * self.factor_percent // 100
            if millis >= longest:
                break
        return timedelta(milliseconds=min(millis, longest) * (100 + spread) // 100)

    def repeats(self, failure: str, attempt: int, classes: Sequence[str] = ()) -> bool:
        """Return whether a failure of that name and ``classes`` in attempt number ``attempt`` is tried again."""
        if attempt >= self.attempts or _matches(self.never, failure, classes):
            return False
        return not self.only or _matches(self.only, failure, classes)


ErrorFilter: TypeAlias = "str | type[BaseException] | Iterable[str | type[BaseException]]"

_OF_FAILURES: Final = (class_name(WorkflowFailed), class_name(RaftoralError))
_ALWAYS: Final = ("builtins.Exception", "builtins.BaseException")


def error_names(given: ErrorFilter, option: str) -> tuple[str, ...]:
    """Return a filter as names, those of classes with their modules; `UsageError` if it can match nothing."""
    several = isinstance(given, Iterable) and not isinstance(given, str | type)
    names = []
    for each in cast("Iterable[object]", given if several else [given]):
        if isinstance(each, type) and issubclass(each, BaseException):
            names.append(class_name(each))
        elif isinstance(each, str):
            names.append(each)
        else:
            raise UsageError(f"`{option}` takes exception classes or their names, not {each!r:.60}")
    return tuple(filter(None, names))


def _matches(names: Sequence[str], failure: str, classes: Sequence[str]) -> bool:
    """Return whether one of ``names`` is the failure's own or that of one of its classes.

    A name with a module matches the classes of that module or package only.
    """
    known = [each.rpartition(".") for each in (*(classes or _OF_FAILURES), *_ALWAYS)]
    if all(name != failure for _, _, name in known):
        known.append(("", "", failure))  # A `WorkflowFailed` stands for any class of its name.
    for wanted in names:
        package, _, own = wanted.rpartition(".")
        if wanted == failure or any(
            name == own and (not package or not module or f"{module}.".startswith(f"{package}."))
            for module, _, name in known
        ):
            return True
    return False


class Activity(Generic[P, R]):
    """A function that may do I/O, with its name in histories and `.rwf` files.

    With ``process`` it runs in its own process, so that long computations do not block the node. Its calls
    wait in ``queue``, if there is one. In a class it binds ``self`` or ``cls`` as a method does.
    """

    def __init__(
        self,
        name: str,
        function: Callable[P, R],
        *,
        process: bool = False,
        queue: Queue | str | None = None,
    ) -> None:
        if isinstance(function, staticmethod):
            function = function.__func__
        self.name = check_key(name)
        self.function = function
        self.process = process
        self.place = None if queue is None else place_in(queue)
        if process:
            _check_importable(name, function)
        self.__doc__ = function.__doc__
        self.__name__ = function.__name__
        self.__wrapped__ = function
        self._owner: type | None = None
        """The class whose method it is, until it is bound."""

    def __set_name__(self, owner: type, _name: str) -> None:
        """Become a method, unless the class only holds a function that takes no object."""
        function: Any = self.function
        if isinstance(function, classmethod) or (
            inspect.isfunction(function) and [*signature_of(function).parameters][:1] == ["self"]
        ):
            self._owner = owner

    @overload
    def __get__(self, instance: None, owner: type, /) -> Activity[..., R]: ...
    @overload
    def __get__(
        self: Activity[Concatenate[S, Q], R], instance: S, owner: type | None = None, /
    ) -> Activity[Q, R]: ...
    @overload
    def __get__(self, instance: object, owner: type | None = None, /) -> Self: ...
    def __get__(self, instance: object, owner: type | None = None, /) -> Any:
        """Return the activity of one object."""
        if instance is owner:  # Before Python 3.13, `classmethod` asks what it decorates.
            return self._bound(MethodType(self.function, owner))
        if self._owner is None or (instance is None and not isinstance(self.function, classmethod)):
            return self
        return self._bound(self.function.__get__(instance, owner))

    def _bound(self, method: Callable[..., R]) -> Activity[..., R]:
        bound: Activity[..., R] = copy(self)
        bound.function = bound.__wrapped__ = method
        bound._owner = None
        return bound

    def needs_object(self, args: tuple[Any, ...]) -> bool:
        """Return whether this is a method that is not bound, and ``args`` do not start with its object."""
        return self._owner is not None and not (args and isinstance(args[0], self._owner))

    def check_process(self) -> None:
        """Refuse ``process=True`` for the method of an object, which another process does not have."""
        if self.process and not isinstance(getattr(self.function, "__self__", type), type):
            raise UsageError(
                f"activity {self.name}: another process does not have the object of this method; leave "
                "process=True out, or make it a function at the top level of a module"
            )

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function directly, as a test does."""
        return self.function(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<activity {self.name}>"


def as_bound(value: Any) -> Any:
    """Return the activity of ``@classmethod @activity(...)``, which Python 3.13 binds as a plain method."""
    if type(value) is MethodType and isinstance(inner := value.__func__, Activity):
        return inner._bound(MethodType(inner.function, value.__self__))  # noqa: SLF001
    return value


def activity(
    name: str, *, process: bool = False, queue: Queue | str | None = None
) -> Callable[[Callable[P, R]], Activity[P, R]]:
    """Make a function the activity called ``name``, for example ``@activity("payments.charge")``.

    ``process`` is for long computations: each attempt runs in its own process. Arguments and result
    are sent as stored values and converted to the types that the function declares. It must be a
    plain function at the top level of a module, else this raises `UsageError`.

    ``queue`` limits how many calls run in the whole cluster: a `Queue`, or the name of one that is
    declared elsewhere. `Compute.queue` chooses another one for a call.
    """

    def wrap(function: Callable[P, R]) -> Activity[P, R]:
        return Activity(name, function, process=process, queue=queue)

    return wrap


def _check_importable(name: str, function: Callable[..., Any]) -> None:
    """Refuse what another process could not import by its name, or has no use for a process."""
    if inspect.iscoroutinefunction(function):
        raise UsageError(
            f"activity {name}: a coroutine function waits more than it computes; leave process=True "
            "out, or make it a plain function"
        )
    qualname = getattr(function, "__qualname__", "<unnamed>")
    if "<" in qualname or getattr(function, "__module__", None) is None:
        raise UsageError(
            f"activity {name}: another process cannot import {qualname}; with process=True the "
            "function has to stand at the top level of a module"
        )


# Not frozen, which would make each step pay three times as much for it.
@dataclass(slots=True, unsafe_hash=True)
class Invocation:
    """What a `Compute` asks the owner to run: a name, arguments, and the function if it is known.

    ``process`` says that it is to run in a process of its own, ``place`` in which queue it waits. If the function is
    an ``unbound`` method, it only declares the types: the registry has the one that is called. ``errors`` has the
    names of the fields that a `.rwf` program declares for each error.
    """

    activity: str
    args: tuple[Any, ...]
    kwargs: tuple[tuple[str, Any], ...]
    function: Callable[..., Any] | None
    process: bool = False
    place: Place | None = None
    unbound: bool = False
    errors: Mapping[str, Sequence[str]] | None = field(default=None, compare=False)


def invocation_of(
    fn: Callable[..., Any] | str, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Invocation:
    """Return what a `Compute` of this function asks for; `UsageError` for one without a name."""
    named = tuple(sorted(kwargs.items())) if kwargs else ()
    if isinstance(fn, str):
        return Invocation(fn, args, named, None)
    if type(fn) is MethodType:
        fn = as_bound(fn)
    if isinstance(fn, Activity):
        if fn.process:
            fn.check_process()
        unbound = fn.needs_object(args)
        return Invocation(fn.name, args, named, fn.function, fn.process, fn.place, unbound)
    fn = getattr(fn, ORIGINAL, fn)  # A workflow sees guarded copies of functions.
    name = getattr(fn, "__qualname__", None)
    if name is None:
        # Its `repr` would hold an address of memory, which is another one on each node.
        raise UsageError(f"{fn!r:.60} has no name: make it one with @activity(...)")
    code = getattr(fn, "__code__", None)
    if code is not None and code.co_flags & inspect.CO_GENERATOR:
        raise UsageError(f"{name} is a generator, not an activity: compose it with `yield from`")
    return Invocation(name.replace("/", "."), args, named, fn)
