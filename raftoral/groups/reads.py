"""Read barriers: wait until this member has applied everything committed before the read.

All reads of a group that arrive between two drains share one ReadIndex request. If the request is lost, the
callers retry.

Source: Raft thesis, section 6.4.
"""

from __future__ import annotations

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
        """``nonce`` distinguishes our responses from those meant for an earlier process of this node."""
        self._nonce = nonce
        self._count = 0
        self.asked: list[asyncio.Future[None]] = []
        self._sent: dict[bytes, list[asyncio.Future[None]]] = {}
        self._indexed: list[tuple[Index, list[asyncio.Future[None]]]] = []

    @property
    def is_waiting(self) -> bool:
        """Whether any read is pending."""
        return bool(self.asked or self._sent or self._indexed)

    def ask(self, answer: asyncio.Future[None]) -> None:
        """Queue a read. ``answer`` completes once everything committed so far is applied."""
        self.asked.append(answer)

    def send(self, read_index: Callable[[bytes], None]) -> None:
        """Submit the queued reads to the core as a single ReadIndex request."""
        asked, self.asked = self.asked, []
        self._count += 1
        context = self._nonce + self._count.to_bytes(8, "big")
        try:
            read_index(context)
        except NotLeader as error:
            _fail(asked, error)
        else:
            self._sent[context] = asked

    def answered(self, states: list[ReadState]) -> None:
        """Record the index that each confirmed read must wait for."""
        for index, context in states:
            waiting = self._sent.pop(context, None)
            if waiting is not None:
                self._indexed.append((index, waiting))

    def applied(self, index: Index) -> None:
        """Complete the reads that wait for ``index`` or an earlier one."""
        if not self._indexed:
            return
        later = []
        for wanted, waiting in self._indexed:
            if wanted > index:
                later.append((wanted, waiting))
                continue
            for answer in waiting:
                if not answer.done():
                    answer.set_result(None)
        self._indexed = later

    def forget_given_up(self) -> None:
        """Drop the requests whose callers have all stopped waiting."""
        for context in [
            context
            for context, waiting in self._sent.items()
            if all(answer.done() for answer in waiting)
        ]:
            del self._sent[context]

    def fail_all(self, error: RaftoralError) -> None:
        """Fail all pending reads."""
        _fail(self.asked, error)
        for waiting in self._sent.values():
            _fail(waiting, error)
        for _, waiting in self._indexed:
            _fail(waiting, error)
        self.asked, self._sent, self._indexed = [], {}, []


def _fail(waiting: list[asyncio.Future[None]], error: RaftoralError) -> None:
    for answer in waiting:
        if not answer.done():
            answer.set_exception(error)
