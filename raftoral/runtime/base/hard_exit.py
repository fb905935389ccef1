"""Lets a stopping node or worker log the outcomes that it drops, if its process exits before the stop has ended."""

from __future__ import annotations

import asyncio
import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

WAIT_S: Final = 1.0
"""How long the exit waits for a busy loop."""

_callbacks: Final[list[tuple[asyncio.AbstractEventLoop, Callable[[], None]]]] = []


@contextmanager
def before_hard_exit(callback: Callable[[], None]) -> Iterator[None]:
    """Call ``callback`` on the running loop, if the process exits during the block."""
    entry = asyncio.get_running_loop(), callback
    _callbacks.append(entry)
    try:
        yield
    finally:
        _callbacks.remove(entry)


def run_callbacks() -> None:
    """Run the callbacks, and wait for them. Call it in another thread than theirs, just before `os._exit`."""
    for loop, callback in [*_callbacks]:
        done = threading.Event()
        with suppress(RuntimeError):  # The stop has just ended, and closed the loop.
            loop.call_soon_threadsafe(callback)
            loop.call_soon_threadsafe(done.set)
            done.wait(WAIT_S)
