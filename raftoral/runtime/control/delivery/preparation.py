"""Prepares the messages of a send queue for delivery, so that one that fails or is slow does not delay the others.

A Raft group's leader sends the group's messages to other groups in batches
(`raftoral.runtime.control.delivery.send_queues`). Each message must first be turned into a command. For the start of a
child, that may need an encryption key, a node with the workflow's code, or a read in a third group. Suppose that one
key is unavailable:

    message 11   start A    cannot be prepared   It is *delayed*: left out, and prepared in the background.
    message 12   start B    is prepared          It is delivered with this batch.
    message 13   cancel A   is prepared          It is delayed too, since it must not overtake the start.

If the batch waited for message 11, one run would stop all traffic between the two groups. A message is also delayed if
its preparation takes longer than `BATCH_WAIT_S`.

Invariant: a message is not delivered while an earlier message to the same run is delayed.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, Generic, TypeAlias, TypeVar

from raftoral.errors import CodecFailed, Unavailable
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Mapping

log = OwnLogger("raftoral.outbox")

T = TypeVar("T")
Attempt: TypeAlias = "asyncio.Task[T | None]"
"""A task that prepares one message. Its result is None if that failed."""

SEQUENTIAL_S: Final = 0.005
"""Messages are prepared one by one for this long, since most cost less than a task. The rest then get tasks."""

BATCH_WAIT_S: Final = 0.5
"""How long a batch waits for its messages to be prepared."""

RETRY_MIN_S: Final = 0.5
"""The minimum time between attempts in the background. Otherwise each batch would start one."""


class Preparation(Generic[T]):
    """Tracks the delayed messages of one send queue. Messages are identified by their sequence numbers."""

    def __init__(self) -> None:
        self._delayed: dict[str, dict[int, Attempt[T] | None]] = {}
        """The delayed messages, as ``{target run: {number: task}}``. The task is None until one has been started."""
        self._postponed: set[int] = set()
        """The delayed messages that only wait behind an earlier one, like message 13 above. None of them has failed."""
        self._has_reported = False
        """Whether a failure was logged since `_delayed` was last empty. Thousands may fail for one cause."""

    async def prepare(
        self,
        targets: Mapping[int, str],
        prepare: Callable[[int], Awaitable[T]],
        on_ready: Callable[[int], None],
    ) -> list[T]:
        """Return the prepared form of those messages that are ready, in order.

        ``targets`` maps the numbers of the messages to their runs, in ascending order. The caller passes the messages
        that are not returned again later. ``on_ready`` is called with each one that has been prepared in the
        background.
        """

        def attempt(number: int) -> Coroutine[None, None, T | None]:
            return self._try(prepare, number, targets[number])

        async def retry(number: int) -> T | None:
            # The pause after a failure keeps the task running, so that no batch starts another attempt meanwhile.
            if (prepared := await attempt(number)) is None:
                await asyncio.sleep(RETRY_MIN_S)
            return prepared

        # Called when a background attempt ends.
        def report(number: int, task: Attempt[T]) -> None:
            if _result(task) is not None:
                on_ready(number)

        # Record that a message is delayed by its own preparation. ``task`` is the attempt that is running, if any.
        def delay(number: int, task: Attempt[T] | None) -> None:
            self._delayed.setdefault(targets[number], {})[number] = task
            self._postponed.discard(number)
            if task is not None:
                task.add_done_callback(partial(report, number))

        ready: dict[int, T] = {}
        # Sort the messages into those that are ready, those to attempt in this call (`fresh`), and those that stay
        # delayed.
        fresh: list[int] = []
        for number, run_id in targets.items():
            # It must not overtake a delayed message to the same run.
            if self._delay_if_behind(run_id, number):
                continue
            # A new message is attempted in this call, and so is one that was only waiting behind another.
            is_new = number not in self._delayed.get(run_id, ())
            if is_new or number in self._postponed:
                fresh.append(number)
                self.forget(run_id, number)
                continue
            task = self._delayed[run_id][number]
            # It has been prepared in the background.
            if (prepared := _result(task)) is not None:
                ready[number] = prepared
                self.forget(run_id, number)
            # Its last attempt has failed, so start another in the background. If one is still running, let it run.
            elif task is None or task.done():
                delay(number, asyncio.create_task(retry(number)))
        results, unfinished = await _attempt_all(attempt, fresh)
        for number in fresh:
            if (prepared := results.get(number)) is not None:
                ready[number] = prepared
            else:
                # A slow attempt continues in the background. A failed one leaves no task; the next call starts one.
                delay(number, unfinished.get(number))
        # Check the order again. In the module's example, message 13 is ready, but message 11 has only now failed.
        return [
            ready[each] for each in sorted(ready) if not self._delay_if_behind(targets[each], each)
        ]

    def _delay_if_behind(self, run_id: str, number: int) -> bool:
        """Delay a message if an earlier one to its run is delayed, and return whether that is the case."""
        delayed = self._delayed.get(run_id)
        if not delayed or min(delayed) >= number:
            return False
        if number not in delayed:
            delayed[number] = None
            self._postponed.add(number)
        return True

    def is_ready(self, run_id: str, number: int) -> bool:
        """Return whether a delayed message would be returned by `prepare` now."""
        delayed = self._delayed.get(run_id)
        return bool(delayed and min(delayed) == number and _result(delayed[number]) is not None)

    async def _try(
        self, prepare: Callable[[int], Awaitable[T]], number: int, run_id: str
    ) -> T | None:
        """Return a prepared message, or log why that failed and return None."""
        try:
            return await prepare(number)
        except Exception as error:
            # Log one warning until the queue recovers, and none for a group that is unavailable for a moment.
            # `CodecFailed`, as for a missing encryption key, is a kind of `Unavailable` too. It does get the warning,
            # but needs no traceback.
            is_routine = isinstance(error, Unavailable) and not isinstance(error, CodecFailed)
            text = "a message to run %s is delayed, and others may be: %s"
            if is_routine or self._has_reported:
                log.debug(text, run_id, error)
            else:
                log.warning(text, run_id, error, exc_info=not isinstance(error, CodecFailed))
            if not is_routine:
                self._has_reported = True
            return None

    def forget(self, run_id: str, number: int) -> None:
        """Stop tracking a message, because it is prepared or no longer needed."""
        if run_id not in self._delayed:
            return
        self._postponed.discard(number)
        if (task := self._delayed[run_id].pop(number, None)) is not None:
            task.cancel()
        if not self._delayed[run_id]:
            del self._delayed[run_id]
        # Once nothing is delayed, the next failure is logged as a warning again.
        if not self._delayed:
            self._has_reported = False

    def close(self) -> None:
        """Cancel the background tasks."""
        for run_id, numbers in [*self._delayed.items()]:
            for number in [*numbers]:
                self.forget(run_id, number)


def _result(task: Attempt[T] | None) -> T | None:
    """Return the prepared message, or None unless the attempt has succeeded."""
    return task.result() if task is not None and task.done() and not task.cancelled() else None


async def _attempt_all(
    attempt: Callable[[int], Coroutine[None, None, T | None]], numbers: list[int]
) -> tuple[dict[int, T | None], dict[int, Attempt[T]]]:
    """Prepare some messages, for at most `BATCH_WAIT_S`.

    Returns the results by number, with None for a failed or unfinished attempt, and the tasks that are still running.
    """
    clock = asyncio.get_running_loop().time
    results: dict[int, T | None] = {}
    started_at = clock()
    with suppress(TimeoutError):
        async with asyncio.timeout(BATCH_WAIT_S):
            for number in numbers:
                results[number] = await attempt(number)
                if clock() - started_at > SEQUENTIAL_S:
                    break
    # The loop has left some messages if it ran out of time. Attempt those concurrently, including one whose attempt the
    # timeout has cancelled.
    tasks = {each: asyncio.create_task(attempt(each)) for each in numbers[len(results) :]}
    if tasks:
        try:
            await asyncio.wait(tasks.values(), timeout=max(0, started_at + BATCH_WAIT_S - clock()))
        except asyncio.CancelledError:
            for task in tasks.values():
                task.cancel()
            raise
    results |= {number: _result(task) for number, task in tasks.items()}
    return results, {number: task for number, task in tasks.items() if not task.done()}
