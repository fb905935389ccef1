"""A group with runs that wait in a queue."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from raftoral.codec import pack
from raftoral.ids import Index, NodeId, RunId, Version
from raftoral.machines import send_queue
from raftoral.machines.commands import (
    AskPermits,
    Delivered,
    MessagesDone,
    PutQueue,
    StartRun,
)
from raftoral.replay.effects.queues import NO_LIMIT
from tests.machines.group import Group, command_of

if TYPE_CHECKING:
    from raftoral.machines.base import Result


class Queues(Group):
    """A group with a queue, and what its nodes say."""

    def __init__(self, **limits: int) -> None:
        super().__init__()
        self.turns: Counter[str] = Counter()
        self.set(**limits)

    def set(self, queue: str = "q", **limits: Any) -> Result:
        """Set the limits of a queue."""
        given = {"concurrency": NO_LIMIT, "rate": NO_LIMIT, "per": 1_000, "per_key": NO_LIMIT}
        return self.apply(PutQueue(queue, **{**given, **limits}))

    def say(
        self, session: str, *asks: tuple[Any, ...], back: tuple[int, ...] = (), **other: Any
    ) -> Any:
        """Take the next turn of a session of node 1; an ask is number, key, priority and age."""
        self.turns[session] += 1
        rows = [(*ask, *("", 5, 0)[len(ask) - 1 :]) for ask in asks]
        numbers, keys, priorities, since = map(list, zip(*rows, strict=True)) if rows else [[]] * 4
        turn = other.pop("turn", self.turns[session])
        names = ["q"] * len(rows)
        command = AskPermits(
            NodeId(1), session, turn, [*back], numbers, names, keys, priorities, since, **other
        )
        return self.apply(command)[1]

    def held(self) -> list[int]:
        """Return which calls of session ``a`` hold a permit."""
        return list(self.say("a"))


class Runs(Queues):
    """A group whose messages to itself are carried by hand."""

    def begin(self, run_id: str) -> None:
        """Start a run that waits in the queue."""
        given = pack({"x": 1})
        start = StartRun(
            RunId(run_id), "w", Version(1), "m", given, Index(0), queue="q", priority=5
        )
        assert self.apply(start)[:2] == ["ok", "started"]
        self.carry()

    def carry(self) -> None:
        """Carry all messages, and those that come of them."""
        while waiting := self.waiting():
            for number, message in waiting.items():
                self.apply(
                    Delivered(1, number, send_queue.oldest_number(self.state), command_of(message))
                )
                self.apply(MessagesDone([number]))

    def statuses(self) -> list[str]:
        """Return how the runs stand."""
        return [self.run(each).status for each in ("a", "b", "c")]
