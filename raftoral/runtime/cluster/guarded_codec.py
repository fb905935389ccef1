"""Limits the time for which an application's codec may block the node's loop.

A *codec* encrypts and decrypts the values of runs. Suppose that its ``async def encode`` calls a key service with a
blocking client. It runs on the loop that also sends Raft's heartbeats, so the node would seem dead and lose its runs.

So the codec runs under the same *guard* as workflow code (`raftoral.runtime.execution.replays.guard`). The guard aborts
code that holds the loop for too long, and after a long call makes the next one wait for its *turn*, so that the loop
does other work. A codec's coroutines belong to the node's loop, so an aborted call is not repeated in a thread. It
raises `CodecFailed`, and is retried like any other failure of the codec.
"""

from __future__ import annotations

import types
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftoral.errors import CodecFailed
from raftoral.runtime.base.sealing import Sealer
from raftoral.runtime.execution.replays.guard import CODEC
from raftoral.runtime.execution.replays.watchdog import StepTooLong

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator

    from raftoral.codec import Sealed
    from raftoral.machines.children.readable_calls import ReadableCalls
    from raftoral.runtime.base.background import TaskRecord
    from raftoral.runtime.execution.replays.guard import Guard
    from raftoral.security.keys import Codec

T = TypeVar("T")

KEY: Final = (CODEC, "", 0)
"""The guard keeps track of slow code by (kind of code, workflow, version). A codec has neither of the last two."""


class GuardedSealer(Sealer):
    """Encrypts values with an application's codec, and notes the codec's failures in ``record`` for `doctor`.

    To *seal* a value is to encrypt it. That starts with the codec's `digest`, which is synchronous and so cannot wait
    for its turn. Therefore these methods wait first.
    """

    def __init__(
        self, codec: Codec, plain_cells: Collection[str], guard: Guard, record: TaskRecord
    ) -> None:
        super().__init__(_GuardedCodec(codec, guard), plain_cells)
        # The base class makes each call of `encode` or `decode` through `_call_codec`. Wrap it to record the outcomes.
        self._guard, call = guard, self._call_codec
        self._call_codec = lambda transform, data: record.watch(call(transform, data))

    async def seal(self, value: object) -> Sealed:
        """See `Sealer.seal`."""
        await self._guard.wait_for_turn(KEY)
        return await super().seal(value)

    async def seal_event(
        self, data: bytes, searched: Collection[str], calls: ReadableCalls | None = None
    ) -> bytes:
        """See `Sealer.seal_event`."""
        await self._guard.wait_for_turn(KEY)
        return await super().seal_event(data, searched, calls)


class _GuardedCodec:
    """Wraps a codec so that all of its code runs under the guard."""

    def __init__(self, codec: Codec, guard: Guard) -> None:
        self._codec, self._guard = codec, guard

    async def encode(self, data: bytes) -> bytes:
        await self._guard.wait_for_turn(KEY)
        return await self._drive(_call(self._codec.encode, data))

    async def decode(self, data: bytes) -> bytes:
        await self._guard.wait_for_turn(KEY)
        return await self._drive(_call(self._codec.decode, data))

    def digest(self, data: bytes) -> bytes:
        return self._run(partial(self._codec.digest, data))

    def _run(self, function: Callable[[], T]) -> T:
        """Call ``function``, and raise `CodecFailed` if the guard's watchdog aborts it for taking too long."""
        watchdog = self._guard.watchdog
        # The watchdog covers only the node's thread, and its limits do not nest. So make a plain call if this is an
        # activity's thread, or if the caller is being watched already.
        if not watchdog.may_enter():
            return function()
        try:
            # ``is_final`` says that an aborted call will not be repeated in a thread, so it gets the full time limit.
            return self._guard.run(KEY, function, is_final=True)
        except StepTooLong:
            raise CodecFailed(
                f"the codec holds the node's loop for {watchdog.describe_abort()}; "
                "move that work to a thread with `asyncio.to_thread`"
            ) from None

    @types.coroutine
    def _drive(self, work: Coroutine[Any, Any, bytes]) -> Generator[Any, Any, bytes]:
        """Await ``work``, and limit the time between any two of its suspensions."""
        # This does by hand what `await` does, so that each resumption goes through `_run`: it passes what ``work``
        # yields to the event loop, and the loop's value or exception back in.
        resume: Callable[[], Any] = partial(work.send, None)
        while True:
            try:
                awaited = self._run(resume)
            except StopIteration as end:
                return bytes(end.value)
            try:
                resume = partial(work.send, (yield awaited))
            except BaseException as error:
                resume = partial(work.throw, error)


async def _call(transform: Callable[[bytes], Awaitable[bytes]], data: bytes) -> bytes:
    """Wrap a call in a coroutine that `_drive` can resume, whatever kind of awaitable the codec returns."""
    return await transform(data)
