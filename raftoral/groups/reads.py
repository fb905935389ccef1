"""Read barriers: wait until this member has applied everything committed before the read.

A client starts a run through node 1, and then asks node 2 for it. Node 2 may not have applied that entry yet, and would
respond that there is no such run. So it first sends a *ReadIndex* request. The leader confirms with a majority that it
still leads, and responds with its commit index. Once node 2 has applied that index, it may read its own state.

All reads of a group that arrive between two calls of `Reads.send` share one request, which is identified by its
*context*. A leader change can lose it, so it is repeated under the same context. The first response counts, however
late it is, since each of those requests was sent after the reads had started.

Source: Raft thesis, section 6.4.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftoral.errors import NotLeader, RaftoralError

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from raftoral.ids import Index
    from raftoral.raft.reads import ReadState


class Reads:
    """The pending reads of one group on one member."""

    def __init__(self, nonce: bytes) -> None:
        """``nonce`` is random, and starts each context.

        Otherwise a late response to an earlier process of this node could confirm a read with an outdated index.
        """
        self._nonce = nonce
        self._count = 0
        """The number of requests so far, which makes each context unique."""
        self.queued: list[asyncio.Future[None]] = []
        """The reads that have not been submitted to the Raft core yet."""
        self._sent: dict[bytes, list[asyncio.Future[None]]] = {}
        """The reads that await their read index, by request context."""
        self._ages: dict[bytes, int] = {}
        """For those requests, the heartbeat intervals since they were last sent."""
        self._indexed: list[tuple[Index, list[asyncio.Future[None]]]] = []
        """The reads that have their read index and wait for it to be applied."""

    @property
    def is_waiting(self) -> bool:
        """Whether any read is pending."""
        return bool(self.queued or self._sent or self._indexed)

    def add(self, future: asyncio.Future[None]) -> None:
        """Queue a read. ``future`` completes once everything committed so far is applied."""
        self.queued.append(future)

    def send(self, read_index: Callable[[bytes], None]) -> None:
        """Submit the queued reads as a single ReadIndex request. ``read_index`` is the Raft core's method for that."""
        queued, self.queued = self.queued, []
        self._count += 1
        context = self._nonce + self._count.to_bytes(8, "big")
        try:
            read_index(context)
        except NotLeader as error:
            _fail(queued, error)
        else:
            self._sent[context] = queued

    def record_indexes(self, states: list[ReadState]) -> None:
        """Record the index that each confirmed read must wait for."""
        for index, context in states:
            futures = self._sent.pop(context, None)
            # A repeated request may get several responses, and only the first finds its reads.
            if futures is not None:
                self._indexed.append((index, futures))

    def applied(self, index: Index) -> None:
        """Complete the reads that wait for ``index`` or an earlier one."""
        if not self._indexed:
            return
        remaining = []
        for read_index, futures in self._indexed:
            if read_index > index:
                remaining.append((read_index, futures))
                continue
            for future in futures:
                if not future.done():
                    future.set_result(None)
        self._indexed = remaining

    def on_beat(self, read_index: Callable[[bytes], None], repeat_after: int) -> None:
        """Drop the requests that no caller waits for, and repeat the others every ``repeat_after`` heartbeats.

        This is called once per heartbeat interval while reads are pending.
        """
        ages, self._ages = self._ages, {}
        for context, futures in [*self._sent.items()]:
            if all(future.done() for future in futures):
                del self._sent[context]
                continue
            age = ages.get(context, 0) + 1
            if age >= repeat_after:
                # While no leader is known, the age keeps growing, so the next heartbeat tries again.
                with suppress(NotLeader):
                    read_index(context)
                    age = 0
            self._ages[context] = age

    def fail_all(self, error: RaftoralError) -> None:
        """Fail all pending reads."""
        _fail(self.queued, error)
        for futures in self._sent.values():
            _fail(futures, error)
        for _, futures in self._indexed:
            _fail(futures, error)
        self.queued, self._sent, self._indexed = [], {}, []


def _fail(futures: list[asyncio.Future[None]], error: RaftoralError) -> None:
    for future in futures:
        if not future.done():
            future.set_exception(error)
