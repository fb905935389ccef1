"""The messages that a workflow's code is reacting to, so that their senders can wait for the result.

A caller sends the signal ``approve``, and then queries the run's status. The signal wins a race, and the code after the
race sets the status to "approved". But that code runs only when the race's losers have stopped, so a query that was
answered at once would still show "pending". The caller must be able to wait until the code has *reacted*: until it has
done all that follows from the signal, and has to wait for something new.

So each *branch*, one of the run's concurrent generators, has a set of the messages that it is reacting to:

    a branch of the race receives ``approve``      its set gets the message
    the race ends, once its losers have stopped    the set passes to the branch that has opened the race
    that branch reads the time with `Now`          it keeps the set, since recording a value is no real wait
    it sets the status, and calls an activity      the reaction is over

A branch also passes its set to the branches that it opens. `raftoral.replay.scheduler` maintains the sets, and
`raftoral.runtime.control.reactions` lets requests wait for them. They change nothing that the code does.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple, TypeAlias


class Message(NamedTuple):
    """A message that the event at ``position`` has delivered. The ``id`` of a callback is its path."""

    kind: Literal["signal", "update", "callback"]
    id: str
    position: int


Messages: TypeAlias = frozenset[Message]

NO_MESSAGES: Final[Messages] = frozenset()
