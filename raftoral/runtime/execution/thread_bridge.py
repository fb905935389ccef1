"""Passes work between the node's event loop and other threads.

A node has its own thread and loop, and the application has others. `Bridge` carries a call such as ``await
node.signal(...)`` to the node's loop, and its result back. `LoopQueue` carries single items, such as the outcomes of
activities.

`asyncio.run_coroutine_threadsafe` would wake the other loop for each item. That takes system calls, each of which
yields the GIL to the other thread, and costs more than the rest of a short step. So items that are sent at about the
same time share one wake-up.

A `LoopQueue` offers three ways to add an item. `send` wakes the receiver at once. `send_deferred` does so after the
sender's current loop iteration, so that all items of that iteration travel together. `put` never does.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any, TypeVar

from raftoral.errors import NodeStopped

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

T = TypeVar("T")


class LoopQueue:
    """Delivers items from any thread to one event loop, in order and in batches."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, receive: Callable[[Sequence[Any]], None]
    ) -> None:
        self.loop = loop
        self._receive = receive
        self._items: deque[Any] = deque()
        self._woken = False
        """Whether a call of `deliver` is already scheduled on the receiving loop."""
        self._will_wake = False
        """Whether a call of `flush` is already scheduled on the sender's loop."""
        self._context = Context()
        """The empty context in which `deliver` runs. In the sender's context, the node and later attempts would inherit
        the variables of one attempt, such as its tracing span."""
        self._flush_context = Context()
        """The same for `flush`. It runs in another thread, and two threads cannot be in one context at once."""

    def send(self, item: Any) -> bool:
        """Queue an item and wake the loop. Return False if the loop is closed."""
        self._items.append(item)
        if not self._woken:
            self._wake()
        return not self.loop.is_closed()

    def put(self, item: Any) -> None:
        """Queue an item without waking the loop. The caller must make the loop call `deliver`."""
        self._items.append(item)

    def send_deferred(self, item: Any, sender: asyncio.AbstractEventLoop) -> bool:
        """Like `send`, but defer the wake-up to the next iteration of ``sender``, the calling thread's loop.

        All calls on one queue must pass the same ``sender``.
        """
        self._items.append(item)
        if not self._will_wake:
            self._will_wake = True
            sender.call_soon(self.flush, context=self._flush_context)
        return not self.loop.is_closed()

    def flush(self) -> None:
        """Wake the receiver for the items that `send_deferred` has queued."""
        self._will_wake = False
        if self._items and not self._woken:
            self._wake()

    def _wake(self) -> None:
        self._woken = True
        # The loop may be closed. `send` and `send_deferred` report that.
        with suppress(RuntimeError):
            self.loop.call_soon_threadsafe(self.deliver, context=self._context)

    def deliver(self) -> None:
        """Pass the queued items to the receiver. Call it on the receiving loop."""
        # Clear the flag before counting, so that an item that arrives after the count wakes the loop again.
        self._woken = False
        take = self._items.popleft
        if items := [take() for _ in range(len(self._items))]:
            self._receive(items)


class Bridge:
    """Runs coroutines on the node's loop for callers on other loops, without their context variables."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._queues: dict[asyncio.AbstractEventLoop, tuple[LoopQueue, LoopQueue]] = {}
        """For each calling loop, the queues to the node and back."""

    async def call(self, work: Coroutine[Any, Any, T]) -> T:
        """Run ``work`` on the node's loop and return its result. Cancelling this call cancels ``work``."""
        caller = asyncio.get_running_loop()
        # A call travels through ``requests`` to `_start`, on the node's loop. When its task has ended, `_Call.ended`
        # sends the outcome through ``responses`` to `_respond`, on the caller's loop.
        requests, responses = self._queues.get(caller) or self._open(caller)
        call = _Call(work, caller.create_future(), responses)
        if not requests.send_deferred(call, caller):
            # The node's loop is closed. Close the coroutine, or Python would warn that it was never awaited.
            work.close()
            raise NodeStopped("this node is not running")
        try:
            return await call.response  # type: ignore[no-any-return]
        except asyncio.CancelledError:
            # Sending a call a second time cancels it; see `_start`.
            requests.send(call)
            raise
        finally:
            del call  # Break a cycle: the error's traceback references this frame.

    def flush(self) -> None:
        """Deliver the responses of the last iteration, after the node's loop has stopped."""
        for _, responses in [*self._queues.values()]:
            responses.flush()

    def _open(self, caller: asyncio.AbstractEventLoop) -> tuple[LoopQueue, LoopQueue]:
        """Create the request and response queues for a calling loop, and drop those of closed loops."""
        for loop in [*self._queues]:
            if loop.is_closed():
                self._queues.pop(loop, None)
        queues = self._queues[caller] = (
            LoopQueue(self.loop, self._start),
            LoopQueue(caller, _respond),
        )
        return queues

    def _start(self, calls: Sequence[_Call]) -> None:
        """Start each call, or cancel it if it is sent a second time."""
        for call in calls:
            if call.task is None:
                call.task = self.loop.create_task(call.work, context=Context())
                call.task.add_done_callback(call.ended)
            else:
                # Cancel it after its first step, so that its `finally` blocks run.
                self.loop.call_soon(call.task.cancel)


class _Call:
    """One bridged call: its coroutine, its task on the node's loop, and the caller's future and response queue."""

    __slots__ = ("response", "responses", "task", "work")

    def __init__(
        self, work: Coroutine[Any, Any, Any], response: asyncio.Future[Any], responses: LoopQueue
    ) -> None:
        self.work = work
        self.response = response
        self.responses = responses
        self.task: asyncio.Task[Any] | None = None

    def ended(self, task: asyncio.Task[Any]) -> None:
        """Send the finished task back to the caller's loop. Runs on the node's loop."""
        error = None if task.cancelled() else task.exception()
        self.responses.send_deferred((self.response, task, error), task.get_loop())


def _respond(
    ended: Sequence[tuple[asyncio.Future[Any], asyncio.Task[Any], BaseException | None]],
) -> None:
    """Copy the outcome of each finished task to its caller's future. Runs on the caller's loop."""
    for response, task, error in ended:
        # The caller was cancelled meanwhile.
        if response.done():
            continue
        if task.cancelled():
            response.cancel()
        elif error is not None:
            response.set_exception(error)
        else:
            response.set_result(task.result())
