"""Runs imports and other one-time set-up in a thread, because the node's loop must keep sending heartbeats.

The first schedule needs `cronsim`, and the first `.rwf` deploy needs the compiler. They are imported only then. But an
import on the node's loop blocks Raft, and if that lasts too long, the other nodes elect new leaders. So such code first
awaits ``preload("cronsim")``, after which its own import is only a lookup.
"""

from __future__ import annotations

import asyncio
import threading
from importlib import import_module
from typing import TYPE_CHECKING, Final, TypeVar

from raftoral.runtime.execution.threads import NODE_THREAD

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

_done: Final[set[str]] = set()
"""The modules that are loaded and set up."""
_in_flight: Final[dict[tuple[asyncio.AbstractEventLoop, str], asyncio.Future[None]]] = {}
"""The imports that a thread is doing now, by the loop that waits for them and the module's name."""


async def off_loop(function: Callable[[], T]) -> T:
    """Call a slow function in a thread. A node that a test simulates must stay deterministic, and calls it directly."""
    is_simulated = threading.current_thread().name != NODE_THREAD
    return function() if is_simulated else await asyncio.to_thread(function)


async def preload(module: str, set_up: Callable[[], object] = bool) -> None:
    """Import a module and call ``set_up``, once per process. Concurrent callers share one thread.

    The default ``set_up`` does nothing. A simulated node has no thread of its own, and imports directly.
    """
    if module in _done:
        return

    def load() -> None:
        import_module(module)
        set_up()
        _done.add(module)

    if threading.current_thread().name != NODE_THREAD:
        load()
        return
    loop = asyncio.get_running_loop()
    if (loading := _in_flight.get((loop, module))) is None:
        loading = _in_flight[loop, module] = loop.run_in_executor(None, load)
        loading.add_done_callback(lambda _: _in_flight.pop((loop, module)))
    # One caller's cancellation must not cancel the others' wait.
    await asyncio.shield(loading)
