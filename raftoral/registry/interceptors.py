"""Plugins: code of the application around starts, messages and activities, and after the end of a run."""

from __future__ import annotations

import inspect
from contextlib import ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    import logging
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from raftoral.runtime.views import HistoryView

incoming: ContextVar[Mapping[str, str]] = ContextVar("incoming")
"""The trace headers of the request that is being answered."""

INTERCEPTED: Final = "raftoral-intercepted"
"""The header by which a worker process says that it has run the interceptors, so that the node does not again."""


class Sending(NamedTuple):
    """A ``start``, ``signal`` or ``update`` on its way to a run; ``name`` is that of the workflow or the message.

    ``headers`` has ``traceparent`` and ``tracestate``, if it came by HTTP or gRPC with them.
    """

    kind: str
    run: str
    name: str
    headers: Mapping[str, str]


class Attempting(NamedTuple):
    """One attempt of a step; ``generation`` is the one that the run's history started with."""

    run: str
    workflow: str
    generation: int
    step: str
    activity: str
    attempt: int


attempting: ContextVar[Attempting] = ContextVar("attempting")


class Interceptor:
    """Override what you need, and register it: ``Registry(interceptors=[Mine()])``. Workflow code is never intercepted."""

    def send(self, message: Sending) -> AbstractContextManager[object]:
        """Return a context around a start, signal or update at this node. If it raises at first, nothing is sent."""
        return nullcontext()

    def activity(self, attempt: Attempting) -> AbstractContextManager[object]:
        """Return a context around an attempt, in its own task or thread. What it raises fails the attempt.

        Activities with ``process=True`` are not intercepted.
        """
        return nullcontext()

    def ended(self, history: HistoryView) -> None:
        """Take the committed history of a run that has ended or continued as new; called in a thread, on its owner.

        If the owner is lost within a minute, another member repeats the call. What it raises is logged.
        """


@contextmanager
def nested(contexts: Iterable[AbstractContextManager[object]]) -> Iterator[None]:
    """Enter all contexts, the first one outermost. None of them can swallow an error."""
    swallowed = None
    with ExitStack() as stack:
        for each in contexts:
            stack.enter_context(each)
        try:
            yield
        except BaseException as error:
            swallowed = error
            raise
    if swallowed is not None:
        raise swallowed


def intercepted(
    call: Callable[[], Any], plugins: Sequence[Interceptor], attempt: Attempting
) -> Callable[[], Any]:
    """Return the call of an activity inside of the contexts of all plugins."""

    def around() -> AbstractContextManager[None]:
        return nested(each.activity(attempt) for each in plugins)

    async def on_loop(work: Callable[[], Any] = call) -> Any:
        with around():
            return await work()

    def in_thread() -> Any:
        with around():
            result = call()
        # A plain function around a coroutine function does its work only when that is awaited.
        return on_loop(lambda: result) if inspect.isawaitable(result) else result

    return on_loop if inspect.iscoroutinefunction(call) else in_thread


def log_fields(record: logging.LogRecord) -> bool:
    """A filter for a log handler: gives each record ``run``, ``workflow``, ``step`` and ``attempt``, or None for them.

    So the lines that an activity logs say which run they belong to: ``handler.addFilter(log_fields)``.
    """
    now = attempting.get(None)
    for name in ("run", "workflow", "step", "attempt"):
        vars(record).setdefault(name, getattr(now, name, None))
    return True
