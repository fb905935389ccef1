"""The way between the node's loop and other threads.

Waking a loop takes system calls, and each of them hands the GIL to the other thread. That costs more than all
the rest of a short step, so what goes one way at about the same time shares a wake-up.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence


class Crossing:
    """Hands things from any thread to one loop, in order, and all that have gathered together."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, receive: Callable[[Sequence[Any]], None]
    ) -> None:
        self.loop = loop
        self._receive = receive
        self._things: deque[Any] = deque()
        self._woken = False
        self._will_wake = False
        self._context = Context()
        """Not that of the sender: the node and the next attempt must not inherit the run or the span of an attempt."""

    def send(self, thing: Any) -> bool:
        """Hand ``thing`` over; False if the loop is closed."""
        self._things.append(thing)
        if not self._woken:
            self._wake()
        return not self.loop.is_closed()

    def send_after_turn(self, thing: Any, node: asyncio.AbstractEventLoop) -> bool:
        """Like `send`, from the loop of the ``node``: the receiver is woken once that has done its turn."""
        self._things.append(thing)
        if not self._will_wake:
            self._will_wake = True
            node.call_soon(self._after_turn)
        return not self.loop.is_closed()

    def _after_turn(self) -> None:
        self._will_wake = False
        if self._things and not self._woken:
            self._wake()

    def _wake(self) -> None:
        self._woken = True
        with suppress(RuntimeError):
            self.loop.call_soon_threadsafe(self._turn, context=self._context)

    def _turn(self) -> None:
        # In this order: what comes after the count wakes the loop again.
        self._woken = False
        take = self._things.popleft
        if things := [take() for _ in range(len(self._things))]:
            self._receive(things)
