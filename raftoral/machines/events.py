"""The events that an execution group gives to the parts that run its runs and send its messages."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

from raftoral.machines.base import Unreadable

if TYPE_CHECKING:
    from raftoral.ids import NodeId, Position, RunId
    from raftoral.machines.runs import Run


@dataclass(frozen=True, slots=True)
class RunCreated:
    """A run began; its `Started` event is the first of its history."""

    run: Run
    event: bytes


@dataclass(slots=True)  # Not frozen, which would make each step pay three times as much for it.
class Settled:
    """A run's history grew from ``base`` by ``events``: settled by its owner, or arrived."""

    run: Run
    base: Position
    events: list[bytes]


@dataclass(frozen=True, slots=True)
class Regenerated:
    """A run has another history, to be read from the state: restarted, retried, or forked."""

    run: Run


@dataclass(frozen=True, slots=True)
class OwnerChanged:
    """A run has another owner (`NOBODY`: parked) and another epoch."""

    run: Run
    lost: NodeId


@dataclass(frozen=True, slots=True)
class Parked:
    """The owner of a run said that it cannot go on, or that it can again."""

    run: Run


@dataclass(frozen=True, slots=True)
class Signalled:
    """A signal or an update reached a mailbox."""

    run_id: RunId
    name: str


@dataclass(frozen=True, slots=True)
class Answered:
    """An update was answered; `raftoral.machines.mail.answer` has what."""

    run_id: RunId
    update_id: str


@dataclass(frozen=True, slots=True)
class Forgotten:
    """A finished run was removed."""

    run_id: RunId


@dataclass(frozen=True, slots=True)
class OutboxGrew:
    """There is another message for some group; the leader delivers it."""

    number: int


@dataclass(frozen=True, slots=True)
class ScheduleChanged:
    """A schedule was stored, changed, fired or dropped: the leader looks when it is due next."""

    schedule: str


@dataclass(frozen=True, slots=True)
class Permitted:
    """Call ``number`` of a session got its permit from a queue."""

    session: str
    number: int


@dataclass(frozen=True, slots=True)
class QueuesUsed:
    """A node uses a queue of this group: the leader looks after its session, and after rates."""


@dataclass(frozen=True, slots=True)
class Warned:
    """A warning about this run for an operator; it is given once."""

    run_id: RunId
    text: str


@dataclass(frozen=True, slots=True)
class Rewritten:
    """Anything in the group may have changed, as by a snapshot. It precedes all other events."""


Event: TypeAlias = (
    RunCreated
    | Settled
    | Regenerated
    | OwnerChanged
    | Parked
    | Signalled
    | Answered
    | Forgotten
    | OutboxGrew
    | ScheduleChanged
    | Permitted
    | QueuesUsed
    | Warned
    | Rewritten
    | Unreadable
)
