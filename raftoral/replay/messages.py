"""The messages that a branch is reacting to, so that their senders can wait for the result.

A caller sends the signal ``approve``, and then queries the run's status. The signal wins a race, and the code after the
race sets the status to "approved". But that code runs only when the race's losers have stopped, so a query that was
answered at once would still show "pending".

A *reaction* is what the code does from a message until it next has to wait. Each branch has the set of messages that it
is reacting to. The set passes into the branches that the code opens, and out of the groups of branches that it ends. A
reaction continues across a recorded value such as `Now`, and while the losers of a decided group stop.

`raftoral.replay.scheduler` maintains the sets, and `raftoral.runtime.control.reactions` lets requests wait for them.
They are only observed, and change nothing that the code does.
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
