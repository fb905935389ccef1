"""Lets SIGTERM and Ctrl-C end a node's start or stop, although the host's server has its own handlers for them.

uvicorn starts a node in its start-up hook, and the node waits for a majority that is down. The user presses Ctrl-C.
Such a server only notes the signal, and acts on it after the hook has returned, which may be never. So
`cancelled_after_signal` puts a handler in front of the server's, and ends the start five seconds later. Likewise,
`cut_by_signal` lets a further signal end a stop that has no time limit.

Gunicorn is left alone. It kills such a worker by itself, and it takes a failed start-up for a reason to end the whole
server, even if the signal came from a reload. It also repeats its signal during a stop.
"""

from __future__ import annotations

import asyncio
import ctypes
import signal
import threading
import time
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftoral.api import gunicorn
from raftoral.errors import NodeStopped
from raftoral.system.platforms import IS_UNIX

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator
    from types import FrameType

AFTER_SIGNAL_S: Final = 5.0
"""How long a start may continue after the signal, so that an ordinary one is followed by a graceful stop."""
SAME_SIGNAL_S: Final = 1.0
"""A signal this soon after a stop has begun is only a copy of the first one, which a server passes on to its
processes."""


@asynccontextmanager
async def cancelled_after_signal() -> AsyncIterator[None]:
    """Cancel the block `AFTER_SIGNAL_S` after the first SIGTERM or SIGINT, and raise `NodeStopped` then."""
    loop, limit, is_over = asyncio.get_running_loop(), asyncio.timeout(None), False

    def set_limit() -> None:
        if not is_over and limit.when() is None:
            limit.reschedule(loop.time() + AFTER_SIGNAL_S)

    def on_signal() -> None:
        if not is_over:
            loop.call_soon_threadsafe(set_limit)

    try:
        async with limit:
            with _on_stop_signals(on_signal):
                yield
    except TimeoutError:
        if not limit.expired():
            raise
        raise NodeStopped(
            f"the server got a stop signal, and this node had not started {AFTER_SIGNAL_S:g} s later"
        ) from None
    finally:
        is_over = True


@contextmanager
def cut_by_signal(cut: Callable[[], None]) -> Iterator[None]:
    """During a stop, call ``cut`` when the host gets a further SIGTERM or SIGINT."""
    counts_from = time.monotonic() + SAME_SIGNAL_S

    def on_signal() -> None:
        if time.monotonic() >= counts_from:
            cut()

    with _on_stop_signals(on_signal):
        yield


@contextmanager
def _on_stop_signals(on_signal: Callable[[], None]) -> Iterator[None]:
    """Call ``on_signal`` at each SIGTERM or SIGINT during the block. Only the main thread can install handlers."""
    with ExitStack() as handlers:
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and gunicorn.current_worker() is None:
            for number in (signal.SIGTERM, signal.SIGINT):
                handlers.enter_context(_chained(number, on_signal))
        yield


@contextmanager
def _chained(number: signal.Signals, on_signal: Callable[[], None]) -> Iterator[None]:
    """During the block, call ``on_signal`` before the host's handler of a signal.

    If the host has no handler, do nothing: the signal then ends the wait by itself, or is ignored.
    """
    host_handler = signal.getsignal(number)
    if not callable(host_handler) or host_handler is signal.default_int_handler:
        yield
        return

    handler = _Handler(on_signal, host_handler)
    _replace_python_handler(number, handler)
    try:
        yield
    finally:
        handler.is_over = True
        if signal.getsignal(number) is handler:  # The host may have installed another meanwhile.
            while isinstance(host_handler, _Handler) and host_handler.is_over:
                # That is the handler of another node, whose block has ended while ours was in front of it.
                host_handler = host_handler.next
            _replace_python_handler(number, host_handler)


@dataclass(eq=False)
class _Handler:
    """A signal handler in front of another."""

    on_signal: Callable[[], None]
    next: Callable[[int, FrameType | None], object]
    is_over: bool = False

    def __call__(self, received: int, frame: FrameType | None) -> None:
        self.on_signal()
        self.next(received, frame)


def _replace_python_handler(
    number: signal.Signals, handler: Callable[[int, FrameType | None], object]
) -> None:
    """Replace one Python handler by another, and keep what the operating system calls first.

    `signal.signal` alone would remove a handler of C code, such as that of `faulthandler`, and the flag SA_RESTART.
    """
    if not IS_UNIX:
        signal.signal(number, handler)
        return
    sigaction = ctypes.CDLL(None).sigaction
    # More than any system's `struct sigaction`, which stays opaque.
    saved = (ctypes.c_uint64 * 64)()
    # sigaction(number, new, old): first only read the action, and afterwards only write it back.
    is_saved = sigaction(number, None, saved) == 0
    signal.signal(number, handler)
    if is_saved:
        sigaction(number, saved, None)
