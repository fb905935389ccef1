"""One direction of a link with little bandwidth."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftoral.transport.connection import QUEUE_BYTES_MAX
from raftoral.transport.frame import Frame, Kind, encode

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.harness.sim.clock import Events
    from tests.harness.sim.network import Link

STEP_S: Final = 0.05


@dataclass(slots=True)
class _Queued:
    link: Link
    frame: Frame
    unsent: int


class ThinLink:
    """The main and the bulk connection each deliver in order, and share the bandwidth equally."""

    def __init__(
        self, events: Events, rate: int, deliver: Callable[[Link, list[Frame], bool, bool], None]
    ) -> None:
        """``deliver`` gets the complete frames of a read, whether it ends inside another, and whether it is bulk."""
        self.sent = 0
        """The bytes transmitted so far."""
        self._events = events
        self._step_bytes = round(rate * STEP_S)
        self._deliver = deliver
        self._queues: dict[bool, deque[_Queued]] = {False: deque(), True: deque()}
        self._unsent = {False: 0, True: 0}
        self._is_sending = False

    def offer(self, link: Link, frame: Frame) -> bool:
        """Queue a frame. Return False if the queue is full."""
        is_bulk, size = frame.kind is Kind.SNAPSHOT, len(encode(frame))
        if self._unsent[is_bulk] + size > QUEUE_BYTES_MAX:
            return False
        self._queues[is_bulk].append(_Queued(link, frame, size))
        self._unsent[is_bulk] += size
        if not self._is_sending:
            self._is_sending = True
            self._events.after(STEP_S, self._step)
        return True

    def widen(self) -> None:
        """Remove the limit."""
        self._step_bytes = 4 * QUEUE_BYTES_MAX

    def _step(self) -> None:
        budget = self._step_bytes
        shorter, longer = sorted(self._queues, key=self._unsent.__getitem__)
        budget -= self._transmit(budget // 2, is_bulk=shorter)
        self._transmit(budget, is_bulk=longer)
        self._is_sending = any(self._queues.values())
        if self._is_sending:
            self._events.after(STEP_S, self._step)

    def _transmit(self, budget: int, *, is_bulk: bool) -> int:
        """Send up to ``budget`` bytes of one connection, and return how many were sent."""
        queue, frames, used = self._queues[is_bulk], [], 0
        while queue and not queue[0].link.is_open:
            self._unsent[is_bulk] -= queue.popleft().unsent
        if not queue:
            return 0
        link, is_partial = queue[0].link, False
        while queue and used < budget and queue[0].link is link:
            size = min(queue[0].unsent, budget - used)
            queue[0].unsent -= size
            used += size
            if not (is_partial := queue[0].unsent > 0):
                frames.append(queue.popleft().frame)
        self._unsent[is_bulk] -= used
        self.sent += used
        self._deliver(link, frames, is_partial, is_bulk)
        return used
