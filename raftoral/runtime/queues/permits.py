"""Requests, holds and releases the queue permits of this node's calls.

The node has one *session* for each group whose queues it uses (see `raftoral.machines.queues`). A session batches
its requests and releases into *turns*. Each turn is one log entry, and renews the session's lease.

Invariants:

- A call starts only while the session's lease is valid, and is stopped when the lease expires. A function in a
  thread cannot be stopped, and runs to completion.
- A permit is released only after the call's code has stopped running.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from itertools import count, islice
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import RaftoralError
from raftoral.ids import GroupId, Millis
from raftoral.machines.commands import AskPermits, PutQueue
from raftoral.machines.queues import LEASE_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.machines.base import Result
    from raftoral.replay.effects.queues import Place, Queue
    from raftoral.runtime.base.routing import Routing

log = logging.getLogger("raftoral.queues")

RENEW_S: Final = 2.0
"""The interval at which an idle session renews its lease."""

PAUSE_FIRST_S: Final = 0.05
PAUSE_MAX_S: Final = 1.0
"""The initial and maximum delay before a failed proposal is retried."""

ASKS_MAX: Final = 200
BACK_MAX: Final = 10_000
"""The maximum numbers of requests and releases per turn, since an entry is limited to 512 KiB."""


LOOK_EVERY_TURNS: Final = 16
"""A busy session fetches the full list of its permits once in this many turns."""

REST_S: Final = 1.0
END_EVERY_S: Final = 0.05
"""How long a stopping node waits for its permits to be released, and how often it checks."""


class Permit:
    """One call's place in its queue. Once ``held`` is set, the call may run until the permit is released."""

    __slots__ = ("_session", "held", "number", "told")

    def __init__(
        self, session: _Session, number: int, told: Callable[[Permit, bool], None]
    ) -> None:
        self._session = session
        self.number = number
        self.told = told
        self.held = False

    def give_back(self) -> None:
        """Release the permit or withdraw the request, once the call has stopped or will not start. Idempotent."""
        self._session.give_back(self.number)


class Permits:
    """The queue sessions of one node. All methods must be called on the node's loop."""

    def __init__(
        self, routing: Routing, unique: Callable[[], str], wall: Callable[[], Millis]
    ) -> None:
        """``wall`` returns this machine's wall-clock time."""
        self._routing = routing
        self._wall = wall
        self._process = unique() + "x"
        self._names = (f"{self._process}{number}" for number in count(1))
        self._sessions: dict[GroupId, _Session] = {}
        self._declared: dict[Queue, asyncio.Task[Any]] = {}
        routing.serve("queues.permitted", self._serve_permitted)

    def ask(self, place: Place, since: Millis, told: Callable[[Permit, bool], None]) -> Permit:
        """Request a permit. ``told`` is called in a later loop iteration, when it is granted or lost.

        ``since`` is the time at which the call was first requested. A request can also be lost before it is
        granted, and the caller should then repeat it. Raises `Unavailable` until this node has learned the
        cluster's groups.
        """
        group = self._routing.group_of(place.queue)
        if place.declared is not None:
            self.declare(place.declared)
        if group not in self._sessions:
            self._sessions[group] = _Session(
                group, self._routing, next(self._names), self._process, self._wall, self._over
            )
        return self._sessions[group].ask(place, since, told)

    def declare(self, queue: Queue) -> None:
        """Propose the limits that the code declares for a queue, retrying in the background until committed."""
        if queue not in self._declared:
            command = PutQueue(queue.name, *queue.limits, declared=True).encode()
            said = _insist(self._routing, lambda: self._routing.group_of(queue.name), command)
            self._declared[queue] = asyncio.get_running_loop().create_task(said)

    def permitted(self, group: GroupId, session: str, number: int) -> None:
        """Handle the notification that a session's call was granted its permit."""
        ours = self._sessions.get(group)
        if ours is not None and ours.name == session:
            ours.permitted(number)

    async def _serve_permitted(self, group: int, session: str, number: int) -> None:
        self.permitted(GroupId(group), session, number)

    def _over(self, session: _Session) -> None:
        if self._sessions.get(session.group) is session:
            del self._sessions[session.group]

    def tick(self) -> None:
        """Stop the calls whose lease has expired. Called several times a second."""
        for session in [*self._sessions.values()]:
            session.tick()

    async def rest(self) -> None:
        """Wait briefly for all permits to be released, so that other calls need not wait for a lease to expire."""
        if ending := [session.end() for session in self._sessions.values()]:
            await asyncio.wait(ending, timeout=REST_S)

    def close(self) -> None:
        """Cancel all sessions and pending declarations."""
        for task in self._declared.values():
            task.cancel()
        for session in self._sessions.values():
            session.close()
        self._sessions.clear()


class _Session:
    """This process's requests and permits in the queues of one group."""

    def __init__(
        self,
        group: GroupId,
        routing: Routing,
        name: str,
        process: str,
        wall: Callable[[], Millis],
        over: Callable[[_Session], None],
    ) -> None:
        self.group = group
        self.name = name
        self._routing = routing
        self._process = process
        self._wall = wall
        self._over = over
        self._loop = asyncio.get_running_loop()
        self._numbers = count(1)
        self._open: dict[int, Permit] = {}
        self._asks: dict[int, tuple[str, str, int, Millis]] = {}
        self._back: list[int] = []
        self._ended: list[str] = []
        """Sessions to end with the next turn, such as those of this node's earlier processes."""
        self._news = asyncio.Event()
        self._pause_s = RENEW_S
        self._sent = self._now()
        """When the last turn was sent."""
        self._since: tuple[float, float] | None = None
        """When the last committed turn was sent. The lease counts from this time."""
        self._task = self._loop.create_task(self._run())

    # -------------------------------------------------------------- calls
    def ask(self, place: Place, since: Millis, told: Callable[[Permit, bool], None]) -> Permit:
        """Add a request for a permit to the next turn."""
        permit = Permit(self, next(self._numbers), told)
        self._open[permit.number] = permit
        self._asks[permit.number] = (place.queue, place.key, place.priority, since)
        self._news.set()
        return permit

    def give_back(self, number: int) -> None:
        """Release a permit with the next turn, or drop the request if it has not been sent."""
        if self._open.pop(number, None) is not None and self._asks.pop(number, None) is None:
            self._back.append(number)
            self._news.set()

    def permitted(self, number: int) -> None:
        """Allow a call to start, unless the lease has expired."""
        permit = self._open.get(number)
        if permit is None or permit.held:
            return
        if self._since is None:
            self._since = self._sent  # The first turn was committed, and its response is in flight.
        if self._holds():
            permit.held = True
            permit.told(permit, True)

    def end(self) -> asyncio.Task[None]:
        """Return a task that finishes once all calls have ended and the group has committed that."""
        self._pause_s = END_EVERY_S
        self._news.set()
        return self._task

    # -------------------------------------------------------------- turns
    async def _run(self) -> None:
        """Propose one turn after another, until the session has no calls left or the group ends it."""
        for turn in count(1):
            if turn > 1 and not await self._has_news():
                self._over(self)
                self._ended.append(self.name)
            # The response to a turn without requests lists all permits, even those whose notification was lost.
            asks = dict(islice(self._asks.items(), ASKS_MAX if turn % LOOK_EVERY_TURNS else 0))
            for number in asks:
                del self._asks[number]
            columns: Iterable[list[Any]] = map(list, zip(*asks.values(), strict=True))
            back, self._back = self._back[:BACK_MAX], self._back[BACK_MAX:]
            ended, self._ended = self._ended, []
            queues, keys, priorities, since = columns if asks else ([], [], [], [])
            command = AskPermits(
                self._routing.node, self.name, turn, back, [*asks], queues, keys, priorities, since, ended
            )  # fmt: skip
            self._sent = self._now()
            _, held, *others = await _insist(self._routing, lambda: self.group, command.encode())
            if held == "ended":
                self._lapse()
                return
            if self.name in ended:
                self.close()
                return
            self._since = self._sent
            if turn == 1:
                self._ended = [each for each in others[0] if not each.startswith(self._process)]
            for number in held:
                self.permitted(number)

    async def _has_news(self) -> bool:
        """Wait for new work or for the next renewal. Return False if the session is no longer needed."""
        if not (self._asks or self._back or self._ended):
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._sent[0] + self._pause_s):
                    await self._news.wait()
        self._news.clear()
        return bool(self._open or self._back or self._ended)

    # -------------------------------------------------------------- the lease
    def _now(self) -> tuple[float, float]:
        """Return the monotonic and wall-clock times. The first stops during suspend, and the second can be set."""
        return self._loop.time(), self._wall() / 1_000

    def _holds(self) -> bool:
        """Return whether the lease is valid according to both clocks."""
        assert self._since is not None, "there is a lease once the group has taken a turn"
        return all(
            now < since + LEASE_S for now, since in zip(self._now(), self._since, strict=True)
        )

    def tick(self) -> None:
        """Stop all calls if the lease has expired."""
        if self._since is not None and not self._holds():
            self._lapse()

    def _lapse(self) -> None:
        """Stop all calls, because the group may soon grant their permits to others."""
        self._over(self)
        self.close()
        permits, self._open = self._open, {}
        for permit in permits.values():
            permit.told(permit, False)

    def close(self) -> None:
        """Stop proposing turns."""
        self._task.cancel()


async def _insist(routing: Routing, group: Callable[[], GroupId], command: bytes) -> Result:
    """Propose an idempotent command, retrying with backoff until it is committed."""
    pause_s = PAUSE_FIRST_S
    while True:
        try:
            return await routing.propose(group(), command)
        except RaftoralError as error:
            level = logging.WARNING if pause_s < PAUSE_MAX_S <= 2 * pause_s else logging.DEBUG
            log.log(level, "calls wait, since their queue cannot be asked: %s", error)
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_MAX_S)
