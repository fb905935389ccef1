"""Runs an application's codec through the guard, so that one that computes or blocks cannot stall the node.

A codec's coroutines belong to the node's loop, so an aborted call is not repeated in a thread. It raises
`CodecFailed`, and is retried like any other failure of the codec.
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


class GuardedSealer(Sealer):
    """The `Sealer` for an application's codec. It waits for the codec's turn, which a digest cannot do itself."""

    def __init__(
        self, codec: Codec, plain_cells: Collection[str], guard: Guard, record: TaskRecord
    ) -> None:
        super().__init__(_GuardedCodec(codec, guard), plain_cells)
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
        watchdog = self._guard.watchdog
        if (
            not watchdog.may_enter()
        ):  # An activity's thread calls it, or code that is watched already.
            return function()
        try:
            return self._guard.run(KEY, function, is_final=True)
        except StepTooLong:
            raise CodecFailed(
                f"the codec holds the node's loop for {watchdog.describe_abort()}; "
                "move that work to a thread with `asyncio.to_thread`"
            ) from None

    @types.coroutine
    def _drive(self, work: Coroutine[Any, Any, bytes]) -> Generator[Any, Any, bytes]:
        """Await ``work``, and limit the time between any two of its suspensions."""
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
    return await transform(data)
