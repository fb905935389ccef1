"""`remember` in an activity process: its parts go to the node, which commits them.

A long activity saves an intermediate result, a *part*, with `remember`, so that its next attempt can skip that work.
The call returns only once the part is *settled*: committed to the run's log. An activity process has no log, so:

    activity's thread   sends "part" to the node, and blocks on a future          `_settle`
    node                commits the part, and responds with "settled"
    reader thread       completes the future, and the activity continues          `on_settled`

A node that stops may keep the activity blocked there instead, and send "end at". If the activity does nothing else, it
then ends without losing work, and another node resumes it (`end_if_blocked`).
"""

from __future__ import annotations

import threading
from concurrent.futures import Future
from typing import TYPE_CHECKING

from raftoral.codec import pack_value
from raftoral.runtime.execution.activities.jobs import unpack_error

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from raftoral.replay.activity.remembered import Memory
    from raftoral.values import Value


class ProcessParts:
    """The parts of one call of an activity. Any thread may use it."""

    def __init__(self, memory: Memory, send: Callable[..., bool]) -> None:
        """``memory`` is where `remember` finds the earlier parts, and the function that settles a new one.

        ``send`` sends a message to the node, and returns False once the call has ended.
        """
        self.memory = memory
        memory.settle = self._settle
        self._send = send
        self._lock = threading.Lock()
        self._pending: dict[str, Future[None]] = {}
        """By the name of a part, the future on which its thread is blocked."""

    def _settle(self, part: str, value: Value) -> Future[None]:
        """Send a part to the node, and return the future of its commit. That is cancelled if the call is ending."""
        future: Future[None] = Future()
        with self._lock:
            self._pending[part] = future
        # `is_ending` is set by `end_if_blocked`. `has_used_newest` says whether this attempt has reached the part at
        # which the previous one stopped. Only then does the node count a new part as progress.
        if self.memory.is_ending or not self._send(
            "part", part, pack_value(value), self.memory.has_used_newest()
        ):
            future.cancel()
        return future

    def on_settled(self, part: str, error: bytes, refusal: bytes) -> None:
        """Wake the thread that waits for a part.

        Both errors are packed, and empty for none. ``error`` rejects this part. ``refusal`` is for the next one, as
        when the history is full, and is raised before that part's work is done.
        """
        self.memory.refusal = unpack_error(refusal)
        with self._lock:
            future = self._pending.pop(part, None)
        # The thread no longer waits for this part.
        if future is None or not future.set_running_or_notify_cancel():
            return
        if error:
            future.set_exception(unpack_error(error))
        else:
            future.set_result(None)

    def end_if_blocked(self, parts: Collection[str]) -> None:
        """End the attempt without an outcome if it only waits for these parts, which the node keeps blocked."""
        if not self.memory.is_ending and self.memory.is_waiting_for(parts):
            self.memory.is_ending = True
            self._send("ending")
            self.cancel()

    def cancel(self) -> None:
        """Stop the threads that wait for a part to be settled."""
        with self._lock:
            pending, self._pending = self._pending, {}
        for future in pending.values():
            future.cancel()
