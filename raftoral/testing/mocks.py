"""Mock activities: their outcomes, and their durations on the virtual clock.

With ``mocks={charge: InTurn(TimeoutError, Takes("2s", "paid"))}``, the first attempt of ``charge`` fails, and the
second returns after two virtual seconds. This module turns any such mock into a function that the test's `World`, its
in-memory cluster, calls in place of the activity.

The last two functions say whether a cancellation or a timeout ends such a simulated attempt early.
"""

from __future__ import annotations

import inspect
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import wraps
from typing import TYPE_CHECKING, Any

from raftoral.errors import UsageError
from raftoral.owner.attempt_events import timeout_failure
from raftoral.replay.doubt import Halt
from raftoral.replay.effects import Span, as_span, invocation_of
from raftoral.runtime.execution.activities import django_support
from raftoral.values import millis_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from types import CodeType, TracebackType

    from raftoral.replay.history import Failure
    from raftoral.replay.waits import ComputeWait


@dataclass(frozen=True, slots=True)
class Takes:
    """A mocked outcome (``result``) that takes the duration ``span`` on the virtual clock.

    ``beats`` are the times at which the activity, or the holder of a callback, sends a heartbeat, measured
    from its start.
    """

    span: Span
    result: Any = None
    beats: tuple[Span, ...] = ()


class InTurn:
    """A mock that produces its outcomes in order, then repeats the last one.

    Each outcome can be any kind of mock: a value, an exception, a function, or `Takes`.
    """

    def __init__(self, *outcomes: Any) -> None:
        if not outcomes:
            raise UsageError("InTurn needs at least one outcome")
        self.outcomes = outcomes


class Outcomes:
    """The current position of each `InTurn` among the mocks of one world."""

    def __init__(self) -> None:
        self._positions: dict[tuple[Any, ...], int] = {}
        """The index of the next outcome of each `InTurn`, by the ``place`` that was passed to `take`."""
        self._by_attempt: dict[int, Any] = {}
        """The outcome that each attempt got, by its number. After a crash, a repeated attempt has the same number."""

    def take(self, mock: Any, *place: Any) -> Any:
        """Return a mock's next outcome, with each `InTurn` in it resolved. ``place`` identifies the mock."""
        if isinstance(mock, Takes):
            return replace(mock, result=self.take(mock.result, *place))
        if not isinstance(mock, InTurn):
            return mock
        position = min(self._positions.get(place, 0), len(mock.outcomes) - 1)
        self._positions[place] = position + 1
        # The outcome may be an `InTurn` itself, which then needs a place of its own.
        return self.take(mock.outcomes[position], *place, position)

    def function_for(self, attempt: int, name: str, mock: Any) -> Callable[..., Any]:
        """Return the function for an attempt of the activity ``name``. A repeated attempt keeps its outcome."""
        if not isinstance(mock, InTurn | Takes):
            return to_mock_function(mock)
        if attempt not in self._by_attempt:
            self._by_attempt[attempt] = self.take(mock, name)
        return to_mock_function(self._by_attempt[attempt])


def by_activity_name(mocks: Mapping[Any, Any]) -> dict[str, Any]:
    """Return mocks by the names of their activities. A key is an activity, its function, or its name."""
    return {invocation_of(key, (), {}).activity: mock for key, mock in mocks.items()}


def check_mocks(mocks: Iterable[Any]) -> None:
    """Raise `UsageError` if a mock has an exception class that needs arguments."""
    for mock in mocks:
        if isinstance(mock, InTurn | Takes):
            check_mocks(mock.outcomes if isinstance(mock, InTurn) else [mock.result])
        else:
            _instantiated(mock)


def _instantiated(mock: Any) -> Any:
    """Return an instance for an exception class, and any other mock unchanged."""
    if not (isinstance(mock, type) and issubclass(mock, BaseException)):
        return mock
    try:
        return mock()
    except TypeError:
        name = mock.__name__
        raise UsageError(f"the mock {name} needs arguments: write {name}(...)") from None


def as_takes(outcome: Any) -> Takes:
    """Return an outcome as one `Takes` of a value or an exception. Nested durations add up."""
    if not isinstance(outcome, Takes):
        return Takes("0s", outcome)
    if not isinstance(outcome.result, Takes):
        return replace(outcome, result=_instantiated(outcome.result))
    inner = as_takes(outcome.result)

    def delayed(span: Span) -> timedelta:
        return timedelta(milliseconds=millis_of(as_span(outcome.span)) + millis_of(as_span(span)))

    return Takes(delayed(inner.span), inner.result, (*outcome.beats, *map(delayed, inner.beats)))


def to_mock_function(mock: Any) -> Callable[..., Any]:
    """Turn a mock into a function. A function is used as is, an exception is raised, and a value is returned."""
    if _is_function(mock):
        function: Callable[..., Any] = mock
        return function
    if isinstance(mock, Takes) and _is_function((takes := as_takes(mock)).result):
        return _with_duration(takes)

    def mock_function(*_args: Any, **_kwargs: Any) -> Any:
        if isinstance(outcome := _instantiated(mock), BaseException):
            raise outcome.with_traceback(_traceback_as_given(outcome, mock_function.__code__))
        return outcome

    return mock_function


def _traceback_as_given(error: BaseException, raiser: CodeType) -> TracebackType | None:
    """Return an error's traceback without what earlier attempts have added.

    A mock raises the same exception object in each attempt, so its traceback would grow. ``raiser`` is the code that
    raises it.
    """
    entry = error.__traceback__
    while entry is not None:
        if entry.tb_frame.f_code is raiser:
            return entry.tb_next
        entry = entry.tb_next
    return error.__traceback__


def _is_function(mock: Any) -> bool:
    return callable(mock) and not isinstance(mock, type)


def _with_duration(takes: Takes) -> Callable[..., Any]:
    """Wrap the function in ``takes``, so that its result or its exception has that duration."""

    def call(*args: Any, **kwargs: Any) -> Takes:
        try:
            outcome = takes.result(*args, **kwargs)
            if inspect.iscoroutine(outcome):
                outcome = django_support.run_coroutine(outcome)
        except Exception as error:
            outcome = error
        return replace(takes, result=outcome)

    # A mock with annotations may get its arguments as objects of those types, so `wraps` must keep them.
    return wraps(takes.result)(call) if inspect.isroutine(takes.result) else call


def is_interrupted(how: Halt, function: Callable[..., Any] | None, is_process: bool) -> bool:
    """Return whether a cancellation ends a simulated attempt of an activity, as it would on a node.

    With `Halt.INTERRUPT`, a node cancels a task or kills a process. It cannot interrupt a synchronous function in a
    thread, so that attempt goes on. With `Halt.LET_END`, any attempt goes on. With `Halt.ABANDON`, any attempt ends,
    since the node does not wait for its thread.
    """
    if how is Halt.INTERRUPT and function is not None and not is_process:
        return inspect.iscoroutinefunction(inspect.unwrap(function))
    return how is not Halt.LET_END


def attempt_timeouts(wait: ComputeWait, takes: Takes, span: int) -> Iterable[tuple[int, Failure]]:
    """Yield each timeout that applies to an attempt: the milliseconds until it expires, and its failure.

    ``wait`` is the pending activity call, ``takes`` its mock, and ``span`` the mock's duration in milliseconds.
    """
    options = wait.effect.options
    # `within` is the step's `.timeout(...)`.
    if options.within is not None:
        yield millis_of(options.within), timeout_failure("Timeout", options.within)
    if options.heartbeat is not None:
        heartbeat_timeout = millis_of(options.heartbeat)
        # Find the first gap between heartbeats that is too long. The start and the end count as heartbeats.
        last = 0
        for beat in (*(millis_of(as_span(each)) for each in takes.beats), span):
            if beat - last > heartbeat_timeout:
                yield (
                    last + heartbeat_timeout,
                    timeout_failure("HeartbeatTimeout", options.heartbeat),
                )
                return
            last = beat
