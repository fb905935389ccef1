"""Interceptors: application hooks around starts, messages and activities, and after a run ends.

An application wants a tracing span around every attempt of an activity. It subclasses `Interceptor`, and returns that
span from the hook ``activity``. `intercept` then wraps the attempt in the context managers of all interceptors.

The context variables here tell a hook, or a logging filter such as `log_fields`, what it is running for.
"""

from __future__ import annotations

import inspect
from contextlib import ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    import logging
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from raftoral.interface.views import HistoryView

incoming: ContextVar[Mapping[str, str]] = ContextVar("incoming")
"""The trace headers of the request being handled."""

cluster_id: ContextVar[Callable[[], str]] = ContextVar("cluster_id", default=str)
"""While a hook runs, returns the id of the cluster that it runs for. A process may have nodes of several."""

INTERCEPTED: Final = "raftoral-intercepted"
"""Header that a web process sets after running the interceptors, so that the node does not run them again."""


class Sending(NamedTuple):
    """A ``start``, ``signal`` or ``update`` being sent to a run. ``name`` is the workflow's or message's name.

    ``headers`` contains ``traceparent`` and ``tracestate`` if the HTTP or gRPC request carried them.
    """

    kind: str
    run: str
    name: str
    headers: Mapping[str, str]


class Attempting(NamedTuple):
    """One attempt of a step.

    ``generation`` is the generation in which the run's history started. A run begins a new generation when it
    continues as new or is retried.
    """

    run: str
    workflow: str
    generation: int
    step: str
    activity: str
    attempt: int


attempting: ContextVar[Attempting] = ContextVar("attempting")


class Interceptor:
    """Base class for interceptors. Workflow code itself is never intercepted.

    Override the hooks that you need, and register an instance: ``Registry.of(..., interceptors=[Mine()])``.
    """

    def send(self, message: Sending) -> AbstractContextManager[object]:
        """Return a context manager that wraps a start, signal or update on this node.

        If entering it raises, nothing is sent.
        """
        return nullcontext()

    def activity(self, attempt: Attempting) -> AbstractContextManager[object]:
        """Return a context manager that wraps an attempt, in the attempt's own task or thread.

        An exception from it fails the attempt. Activities with ``process=True`` are not intercepted.
        """
        return nullcontext()

    def ended(self, history: HistoryView) -> None:
        """Receive the committed history of a run that ended or continued as new.

        Runs in a thread on the node that owns the run. If that node is lost within a minute, another member of its
        Raft group repeats the call. Exceptions are logged. After 30 seconds, the next call starts beside this one.
        """


class BufferingInterceptor(Interceptor):
    """An interceptor that exports later than its hooks return, and so is flushed when its node stops."""

    def flush(self) -> None:
        """Export what is buffered. Runs in a thread, for which the stop waits only a limited time."""


@contextmanager
def in_cluster(find_id: Callable[[], str]) -> Iterator[None]:
    """Set `cluster_id` during the block."""
    token = cluster_id.set(find_id)
    try:
        yield
    finally:
        cluster_id.reset(token)


@contextmanager
def enter_all(contexts: Iterable[AbstractContextManager[object]]) -> Iterator[None]:
    """Enter all contexts, the first one outermost. None of them can suppress an exception."""
    # `ExitStack` lets a context suppress the block's exception, so keep that and raise it again.
    swallowed = None
    with ExitStack() as stack:
        for context in contexts:
            stack.enter_context(context)
        try:
            yield
        except BaseException as error:
            swallowed = error
            raise
    if swallowed is not None:
        raise swallowed


def intercept(
    call: Callable[[], Any], plugins: Sequence[Interceptor], attempt: Attempting
) -> Callable[[], Any]:
    """Wrap an activity call in the contexts of all interceptors."""

    def around() -> AbstractContextManager[None]:
        return enter_all(plugin.activity(attempt) for plugin in plugins)

    async def on_loop(work: Callable[[], Any] = call) -> Any:
        with around():
            return await work()

    def in_thread() -> Any:
        with around():
            result = call()
        # A sync wrapper around a coroutine function only does its work when the result is awaited.
        return on_loop(lambda: result) if inspect.isawaitable(result) else result

    return on_loop if inspect.iscoroutinefunction(call) else in_thread


def log_fields(record: logging.LogRecord) -> bool:
    """Logging filter that adds ``run``, ``workflow``, ``step`` and ``attempt`` to each record.

    Install it with ``handler.addFilter(log_fields)`` to see which run an activity's log lines belong to. Outside
    an activity, the fields are None.
    """
    current = attempting.get(None)
    for name in ("run", "workflow", "step", "attempt"):
        vars(record).setdefault(name, getattr(current, name, None))
    return True
