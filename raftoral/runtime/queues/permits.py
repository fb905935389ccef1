"""The permits of this node: what its calls wait for in queues, and what they hold.

Owns one *session* for each group whose queues are used here (`raftoral.machines.queues`). All that happens
in the meantime shares one turn, which is one entry. The rules it keeps: a call begins only while the
session's lease holds, and is stopped when that ends; a permit is given back only once the code of the call
runs no more. What cannot be stopped is a function in a thread: it goes on to its end.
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
"""How soon a session takes its next turn if nothing happens."""

PAUSE_FIRST_S: Final = 0.05
PAUSE_MAX_S: Final = 1.0
"""How soon a command is repeated that did not come through."""

ASKS_MAX: Final = 200
BACK_MAX: Final = 10_000
"""How many calls ask, and how many permits go back, in one turn: an entry has 512 KiB."""


LOOK_EVERY_TURNS: Final = 16
"""How often a busy session looks at all that it holds."""

REST_S: Final = 1.0
END_EVERY_S: Final = 0.05
"""How long a node that stops waits until its permits are back, and how often it looks."""


class Permit:
    """The place of one call in its queue, and from `held` on its permit, until it is given back."""

    __slots__ = ("_session", "held", "number", "told")

    def __init__(
        self, session: _Session, number: int, told: Callable[[Permit, bool], None]
    ) -> None:
        self._session = session
        self.number = number
        self.told = told
        self.held = False

    def give_back(self) -> None:
        """Let others have it: the call runs no more, or is not to begin. Again changes nothing."""
        self._session.give_back(self.number)


class Permits:
    """The sessions of one node; all methods belong to its loop."""

    def __init__(
        self, routing: Routing, unique: Callable[[], str], wall: Callable[[], Millis]
    ) -> None:
        """``wall`` returns the time of this machine's clock."""
        self._routing = routing
        self._wall = wall
        self._process = unique() + "x"
        self._names = (f"{self._process}{number}" for number in count(1))
        self._sessions: dict[GroupId, _Session] = {}
        self._declared: dict[Queue, asyncio.Task[Any]] = {}
        routing.serve("queues.permitted", self._serve_permitted)

    def ask(self, place: Place, since: Millis, told: Callable[[Permit, bool], None]) -> Permit:
        """Wait in a queue; ``told`` is called in a later turn when the permit is there, or lost.

        ``since`` says how old the call is. Lost is also a place that has no permit yet: ask again then.
        Raises `Unavailable` while this node does not know the groups.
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
        """Have the cluster know what the code says of a queue, as long as that takes."""
        if queue not in self._declared:
            command = PutQueue(queue.name, *queue.limits, declared=True).encode()
            said = _insist(self._routing, lambda: self._routing.group_of(queue.name), command)
            self._declared[queue] = asyncio.get_running_loop().create_task(said)

    def permitted(self, group: GroupId, session: str, number: int) -> None:
        """Take the news that a call of a session has its permit."""
        ours = self._sessions.get(group)
        if ours is not None and ours.name == session:
            ours.permitted(number)

    async def _serve_permitted(self, group: int, session: str, number: int) -> None:
        self.permitted(GroupId(group), session, number)

    def _over(self, session: _Session) -> None:
        if self._sessions.get(session.group) is session:
            del self._sessions[session.group]

    def tick(self) -> None:
        """Stop the calls whose lease is over; called several times a second."""
        for session in [*self._sessions.values()]:
            session.tick()

    async def rest(self) -> None:
        """Wait a moment until all is given back, so that nobody has to wait for the end of a lease."""
        if ending := [session.end() for session in self._sessions.values()]:
            await asyncio.wait(ending, timeout=REST_S)

    def close(self) -> None:
        """Take no more turns."""
        for task in self._declared.values():
            task.cancel()
        for session in self._sessions.values():
            session.close()
        self._sessions.clear()


class _Session:
    """What this process has asked for in the queues of one group."""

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
        """Sessions of former processes of this node, which hold nothing any more."""
        self._news = asyncio.Event()
        self._pause_s = RENEW_S
        self._sent = self._now()
        """When the last turn was sent."""
        self._since: tuple[float, float] | None = None
        """When the last turn was sent that the group has taken: the lease counts from there."""
        self._task = self._loop.create_task(self._run())

    # -------------------------------------------------------------- calls
    def ask(self, place: Place, since: Millis, told: Callable[[Permit, bool], None]) -> Permit:
        """Put a call into its queue with the next turn."""
        permit = Permit(self, next(self._numbers), told)
        self._open[permit.number] = permit
        self._asks[permit.number] = (place.queue, place.key, place.priority, since)
        self._news.set()
        return permit

    def give_back(self, number: int) -> None:
        """Drop a call with the next turn."""
        if self._open.pop(number, None) is not None and self._asks.pop(number, None) is None:
            self._back.append(number)
            self._news.set()

    def permitted(self, number: int) -> None:
        """Let a call begin, unless the lease is over."""
        permit = self._open.get(number)
        if permit is None or permit.held:
            return
        if self._since is None:
            self._since = self._sent  # The group took the first turn; its answer is on its way.
        if self._holds():
            permit.held = True
            permit.told(permit, True)

    def end(self) -> asyncio.Task[None]:
        """Return what ends once all calls are over and the group knows it."""
        self._pause_s = END_EVERY_S
        self._news.set()
        return self._task

    # -------------------------------------------------------------- turns
    async def _run(self) -> None:
        """Take one turn after the other, until nothing is left to say or the group has ended this."""
        for turn in count(1):
            if turn > 1 and not await self._has_news():
                self._over(self)
                self._ended.append(self.name)
            # Where nothing is asked for, the answer names all permits: also those whose news was lost.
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
        """Return when there is something to say, or the lease is to be renewed; False if neither."""
        if not (self._asks or self._back or self._ended):
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._sent[0] + self._pause_s):
                    await self._news.wait()
        self._news.clear()
        return bool(self._open or self._back or self._ended)

    # -------------------------------------------------------------- the lease
    def _now(self) -> tuple[float, float]:
        """Return the time of both clocks: one stands still while the machine sleeps, one can be set."""
        return self._loop.time(), self._wall() / 1_000

    def _holds(self) -> bool:
        """Return whether the lease lasts, by each of the clocks."""
        assert self._since is not None, "there is a lease once the group has taken a turn"
        return all(
            now < since + LEASE_S for now, since in zip(self._now(), self._since, strict=True)
        )

    def tick(self) -> None:
        """Stop all calls if the lease is over."""
        if self._since is not None and not self._holds():
            self._lapse()

    def _lapse(self) -> None:
        """Stop all calls: the group may soon give their permits to others."""
        self._over(self)
        self.close()
        permits, self._open = self._open, {}
        for permit in permits.values():
            permit.told(permit, False)

    def close(self) -> None:
        """Take no more turns."""
        self._task.cancel()


async def _insist(routing: Routing, group: Callable[[], GroupId], command: bytes) -> Result:
    """Have a group take a command, as often as that takes; a copy changes nothing."""
    pause_s = PAUSE_FIRST_S
    while True:
        try:
            return await routing.propose(group(), command)
        except RaftoralError as error:
            level = logging.WARNING if pause_s < PAUSE_MAX_S <= 2 * pause_s else logging.DEBUG
            log.log(level, "calls wait, since their queue cannot be asked: %s", error)
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_MAX_S)
