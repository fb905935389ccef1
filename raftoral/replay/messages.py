"""The messages that a branch is reacting to, so that their senders can wait for the result.

A *reaction* is what the code does from a message up to its next wait. It passes into the branches that the code opens,
and out of the groups that it ends. Neither a value such as `Now` nor the stopping of a decided group's losers ends it.
This is only observed, and changes nothing that the code does.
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
