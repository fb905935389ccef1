"""Lets interceptors export what they have buffered, at the end of an orderly stop.

An *interceptor* is a hook of the application, for example for tracing. One that sends its spans in batches would lose
the last batch when the process exits. So a stopping node calls its ``flush``. That may hang on the network, so the wait
is limited, and depends on what is left of the *grace*: the time that a stop gives running activities to finish.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.registry.interceptors import BufferingInterceptor, Interceptor
from raftoral.runtime.execution.threads import DaemonPool
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Iterable

log = OwnLogger("raftoral.interceptors")

WAIT_MIN_S: Final = 2.0
WAIT_MAX_S: Final = 30.0


def stop_wait_s(grace_left_s: float) -> float:
    """Return how long a stop waits for interceptors. They get a moment even if activities have used up its grace."""
    return min(max(grace_left_s, WAIT_MIN_S), WAIT_MAX_S)


async def flush_buffers(interceptors: Iterable[Interceptor], grace_left_s: float) -> None:
    """Flush each interceptor that buffers, in a thread of its own, which may outlast the wait."""
    buffering = [each for each in interceptors if isinstance(each, BufferingInterceptor)]
    if not buffering:
        return
    # Its threads are daemons, so a flush that hangs does not keep the process from exiting.
    threads = DaemonPool(len(buffering), "raftoral-interceptor")

    async def flush(interceptor: BufferingInterceptor) -> None:
        name = type(interceptor).__name__
        try:
            async with asyncio.timeout(stop_wait_s(grace_left_s)):
                await asyncio.get_running_loop().run_in_executor(threads, interceptor.flush)
        except TimeoutError:
            log.warning("%s did not finish its export before the node stopped", name)
        except Exception:
            log.exception("%s.flush failed", name)

    try:
        await asyncio.gather(*map(flush, buffering))
    finally:
        threads.shutdown(wait=False)
