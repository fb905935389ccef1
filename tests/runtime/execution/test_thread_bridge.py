"""Calls from other loops to the node's loop."""

import asyncio
import contextvars
import inspect
import threading
import time

import pytest

from raftoral import Registry
from raftoral.errors import NodeStopped
from raftoral.runtime.execution.thread_bridge import Bridge
from raftoral.runtime.execution.threads import loop_in_thread
from raftoral.runtime.node import Node

who = contextvars.ContextVar("who", default="none")


@pytest.fixture
def bridge():
    """Yield a bridge to a loop in another thread."""
    loop, thread = loop_in_thread("node")
    yield Bridge(loop)
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


async def where(number):
    """Return the thread and the context variable that this sees."""
    if number < 0:
        raise ValueError(number)
    return number, threading.current_thread().name, who.get()


def test_results_and_errors_reach_each_caller_on_each_loop(bridge):
    """The caller's context variables stay behind."""

    async def main():
        who.set("caller")
        calls = [bridge.call(where(number)) for number in (1, -2, 3)]
        first, error, last = await asyncio.gather(*calls, return_exceptions=True)
        assert (first, last) == ((1, "node", "none"), (3, "node", "none"))
        assert repr(error) == "ValueError(-2)"

    asyncio.run(main())
    asyncio.run(main())


def test_a_cancelled_call_is_cancelled_on_the_node_also_before_it_started(bridge):
    """Its `finally` blocks run."""
    cleaned = threading.Event()

    async def forever():
        try:
            await asyncio.Event().wait()
        finally:
            cleaned.set()

    async def main():
        call = asyncio.create_task(bridge.call(forever()))
        await asyncio.sleep(0)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call

    asyncio.run(main())
    assert cleaned.wait(30)


def test_the_response_of_the_last_turn_arrives():
    """Later calls are refused."""
    loop, thread = loop_in_thread("node")
    bridge = Bridge(loop)

    async def last():
        loop.call_soon(loop.stop)
        return "done"

    async def main():
        call = asyncio.create_task(bridge.call(last()))
        await asyncio.to_thread(thread.join)
        bridge.flush()
        loop.close()
        assert await call == "done"
        with pytest.raises(NodeStopped):
            await bridge.call(where(1))

    asyncio.run(main())


def test_a_cancelled_start_leaves_no_call_that_never_ran():
    """The node's loop gets the call and its stop in one iteration."""
    calls = []

    class Busy(Node):
        def _create_engine(self, *args):
            is_busy = threading.Event()
            self._loop.call_soon_threadsafe(lambda: (is_busy.set(), time.sleep(0.1)))
            is_busy.wait()
            asyncio.current_task().cancel()
            calls.append(super()._create_engine(*args))
            return calls[0]

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(Busy(Registry(), data=":memory:").start())
    assert inspect.getcoroutinestate(calls[0]) == inspect.CORO_CLOSED
