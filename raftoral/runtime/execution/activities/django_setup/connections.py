"""Checks the database connections before an attempt and closes them after it, as Django does for a request.

Django keeps one connection for each thread, and closes the stale ones when a request starts or ends. An attempt of an
activity is no request. Without this code, its thread would keep a connection for ever, even one that a restart of the
database has broken.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
import threading
from typing import TYPE_CHECKING, Any, Final

from raftoral.runtime.execution import threads
from raftoral.runtime.execution.activities.django_setup import surroundings
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

log = OwnLogger("raftoral.activities")

KEEPING_THREADS_MAX: Final = 16
"""How many threads may keep their connections between attempts, if ``CONN_MAX_AGE`` allows that. Each activity has its
own pool of threads, so there may be very many."""

_keeping: set[threading.Thread] = set()
"""The threads that do so now."""
_keeping_lock = threading.Lock()


def with_request_cleanup(call: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap an activity call in the cleanup of a request.

    The call also gets its `surroundings`: the imports, the language and the caches that a management command has.
    """

    async def on_loop(work: Callable[[], Any] = call) -> Any:
        from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async

        # Import the project's URLconf and template tags, which may connect signal receivers.
        if not surroundings.is_imported:
            await asyncio.to_thread(surroundings.import_project_once)
        with surroundings.Surroundings():
            # As in an ASGI request, all of the attempt's calls of the ORM share one thread of their own.
            async with ThreadSensitiveContext() as context:
                try:
                    return await work()
                finally:
                    # The context has a thread only if the activity called synchronous code.
                    if context in SyncToAsync.context_to_thread_executor:
                        await sync_to_async(_clean_up)(thread_ends=True)

    def in_thread() -> Any:
        if not surroundings.is_imported:
            surroundings.import_project_once()
        _clean_up()
        with surroundings.Surroundings():
            try:
                result = call()
            finally:
                _clean_up()
                _limit_kept_connections()
        # A synchronous wrapper around a coroutine function does its work only when the result is awaited.
        return on_loop(lambda: result) if inspect.isawaitable(result) else result

    return on_loop if inspect.iscoroutinefunction(call) else in_thread


def _limit_kept_connections() -> None:
    """Close this thread's persistent connections: now if many threads keep theirs, and otherwise once it is idle."""
    db, thread = sys.modules.get("django.db"), threading.current_thread()
    is_open = db is not None and any(
        each.connection is not None for each in db.connections.all(initialized_only=True)
    )
    # `when_idle` registers the cleanup for the time when this thread has no more work. It returns False for a thread
    # that is in none of our pools, such as the main thread of an activity process.
    if not is_open or not threads.when_idle(_give_connections_back):
        return
    with _keeping_lock:
        if len(_keeping) < KEEPING_THREADS_MAX:
            _keeping.add(thread)
    if thread not in _keeping:
        _clean_up(thread_ends=True)


def _give_connections_back() -> None:
    """Close the connections of this thread, which has become idle, and let another thread keep its own."""
    _clean_up(thread_ends=True)
    _keeping.discard(threading.current_thread())


def run_coroutine(work: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine to completion. Its calls of Django's ORM use this thread, and so its transaction."""
    from asgiref.sync import async_to_sync

    async def wait() -> Any:
        return await work

    return async_to_sync(wait, force_new_loop=True)()


def _clean_up(*, thread_ends: bool = False) -> None:
    """Close stale database connections and caches, as Django's request signals do.

    With ``thread_ends``, close all of the thread's connections. Errors are only logged, so that they cannot change
    the outcome of the attempt.
    """
    try:
        if (db := sys.modules.get("django.db")) is not None:
            db.reset_queries()
            if thread_ends:
                db.connections.close_all()
            else:
                db.close_old_connections()
        if (cache := sys.modules.get("django.core.cache")) is not None:
            cache.close_caches()
    except Exception:
        log.warning("cannot close Django's connections", exc_info=True)
