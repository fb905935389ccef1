"""Stop a node gracefully, however its server ends the web processes.

A node needs time to stop, in which its activities finish and their results are stored. Two kinds of server would deny
it that:

- The processes of Celery's pool skip `atexit`, but send a signal of their own. `ExitHook` listens for both.
- Hypercorn terminates all its processes as soon as one has exited. Of the processes that share a data folder, one runs
  the node, and its *siblings* only forward calls to it (`raftoral.api.workers`). A sibling would exit at once, and so
  get the node killed. So the node keeps a file locked while it stops (`announcing_stop`), and the siblings wait for
  that (`wait_for_sibling`).

Python itself closes its thread and process pools, the *executors*, before `atexit`. So `ExitHook` offers an earlier
moment too, for work that needs them. `has_application_threads` tells whether the process is about to exit then.

This module imports no server. `raftoral.api.gunicorn` handles gunicorn's deadline.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftoral.runtime.base import storing
from raftoral.runtime.execution.threads import is_exiting
from raftoral.system.at_fork import close_in_forks
from raftoral.system.frames import stack_of
from raftoral.system.platforms import lock_file
from raftoral.transport import unix

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

STOPPING: Final = "stopping"
"""A file in the data folder that a stopping node keeps locked. It holds the id of the node's parent process.

If the node is still storing results after its ``stop_grace``, it keeps touching the file, so that siblings wait longer.
"""

POLL_INTERVAL_S: Final = 0.05
CLOSE_S: Final = 2.0
"""How long a node may need to close after its ``stop_grace``."""
SIGNAL_SKEW_S: Final = 0.25
"""How much later than its siblings a web process may notice that their server is stopping."""


def main_thread_locals(function: object) -> Mapping[str, Any]:
    """Return the local variables of a function that the main thread is in; empty if it is not."""
    if (code := getattr(function, "__code__", None)) is None:
        return {}
    for frame in stack_of(threading.main_thread().ident or 0):
        if frame.f_code is code:
            return frame.f_locals
    return {}


def _start_method() -> str | None:
    """Return how `multiprocessing` has started this process, or None if it has not."""
    module = sys.modules.get("multiprocessing")
    return module.get_start_method() if module and module.parent_process() else None


# ------------------------------------------------------------------ the end of this process
class ExitHook:
    """Calls ``stop`` after the last non-daemon thread of this process has ended, but not in its forks."""

    def __init__(self, stop: Callable[[], None]) -> None:
        self._stop, self._process = stop, os.getpid()
        self._atexit_hooks = 0
        """How many `atexit` hooks there were at `run_before_executors_close`."""
        atexit.register(self._run)
        self._celery = getattr(sys.modules.get("celery.signals"), "worker_process_shutdown", None)
        if self._celery is not None:
            self._celery.connect(self._run, weak=False, dispatch_uid=id(self))

    def run_before_executors_close(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` as soon as the main thread has returned, while every executor still works."""

        def run() -> None:
            if os.getpid() == self._process:
                callback()

        if is_exiting():  # That moment has passed.
            return
        # These modules register the hooks that close the executors. Hooks run in reverse order, so ours must be
        # registered after theirs.
        import_module("concurrent.futures.thread")
        import_module("concurrent.futures.process")
        # CPython has no public hook for that moment.
        if register := getattr(threading, "_register_atexit", None):
            register(run)
        self._atexit_hooks = atexit._ncallbacks()  # noqa: SLF001

    def is_first(self) -> bool:
        """Return whether no `atexit` hook was registered since `run_before_executors_close`. It would run earlier."""
        return atexit._ncallbacks() == self._atexit_hooks  # noqa: SLF001

    def cancel(self) -> None:
        """Remove the hook."""
        # The hook of `run_before_executors_close` cannot be removed. This makes it do nothing.
        self._process = 0
        atexit.unregister(self._run)
        if self._celery is not None:
            self._celery.disconnect(dispatch_uid=id(self))

    def _run(self, **_details: object) -> None:
        if os.getpid() == self._process:
            self._stop()


def has_application_threads() -> bool:
    """Return whether a thread keeps this process running, besides the main thread and those that the exit ends."""
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.main_thread():
            # Python ends the executors' threads when it exits. They are recognized by the module of the thread's
            # function, or else of its class.
            module = getattr(getattr(thread, "_target", None) or thread, "__module__", "")
            if module not in (__name__, "concurrent.futures.thread", "concurrent.futures.process"):
                return True
    return False


# ------------------------------------------------------------------ the processes of one server
def server_drain_s() -> float | None:
    """If Hypercorn is stopping all its processes, return how long their requests may take. Otherwise return None."""
    # In a process of Hypercorn, the main thread is inside one of these two functions. Their arguments are the server's
    # configuration, and the event by which it tells all its processes to stop.
    module = sys.modules.get("hypercorn.asyncio.run")
    for name in ("asyncio_worker", "uvloop_worker"):
        variables = main_thread_locals(getattr(module, name, None))
        if (event := variables.get("shutdown_event")) is not None and event.is_set():
            return float(variables["config"].graceful_timeout)
    return None


@contextmanager
def announcing_stop(data: str) -> Iterator[None]:
    """Let `wait_for_sibling` know, during the block, that the node of a data folder is stopping."""
    path = Path(data, STOPPING)

    def touch() -> None:
        with suppress(OSError):
            os.utime(path)

    with ExitStack() as stack:
        # The node calls these listeners repeatedly while its stop still stores results after the grace period.
        storing.listeners.append(touch)
        stack.callback(storing.listeners.remove, touch)
        with suppress(OSError):  # A full or lost disk must not prevent the stop.
            file = stack.enter_context(path.open("ab", buffering=0))
            lock_file(file.fileno())
            stack.callback(_remove, path)
            close_in_forks(file.fileno())
            file.truncate(0)
            file.write(b"%d" % os.getppid())
        yield


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink()


def _is_sibling_stopping(data: str) -> bool:
    """Return whether a process with the same parent is stopping the node.

    Only a sibling counts: a process that an activity has started would wait for its own end.
    """
    # A file that exists but is not locked is left over from a process that has died.
    with suppress(OSError), Path(data, STOPPING).open("rb") as file:
        if file.read() == b"%d" % os.getppid():
            try:
                lock_file(file.fileno(), shared=True)
            except BlockingIOError:
                return True
    return False


async def wait_for_sibling(data: str, stop_grace_s: float) -> None:
    """If another child of this process's server is stopping the node of ``data``, wait until it has finished."""
    # The sibling may not have begun its stop yet: it first finishes its requests, or gets the signal later. So wait up
    # to `start_s` for that, as long as the node's socket exists.
    if (drain_s := server_drain_s()) is not None:
        start_s = drain_s + CLOSE_S
    else:
        start_s = SIGNAL_SKEW_S if _start_method() else 0.0
    socket = unix.socket_of(data)
    await _wait_while(lambda: socket.is_socket() and not _is_sibling_stopping(data), start_s)
    # Then wait for the end of the stop, in rounds. A further round follows if the node has touched the file.
    seconds = stop_grace_s + CLOSE_S
    while _is_sibling_stopping(data):
        touched_at = _touched_at(data)
        await _wait_while(lambda: _is_sibling_stopping(data), seconds)
        # The node shows no progress, so stop waiting for it.
        if _touched_at(data) == touched_at:
            return
        # It is still storing results. It gives that up by itself after this long without progress.
        seconds = storing.STALLED_S


def _touched_at(data: str) -> int | None:
    """Return when the stopping node last touched its file, or None if the file is gone."""
    with suppress(OSError):
        return Path(data, STOPPING).stat().st_mtime_ns
    return None


async def _wait_while(condition: Callable[[], bool], seconds: float) -> None:
    clock = asyncio.get_running_loop().time
    deadline = clock() + seconds
    while clock() < deadline and condition():  # noqa: ASYNC110 - it depends on another process
        await asyncio.sleep(POLL_INTERVAL_S)
