"""The events that an execution group's state machine emits to the runtime. They are not history events.

Applying a command only changes stored state, and the rest of the node must react to that. For example, when a signal is
committed, `Signalled` makes the run's *owner*, the node that executes it, check the mailbox. Each member gets these
events from its own replica. They are neither stored nor sent.

A run's *epoch* is a number that rises with each new owner, so that the group can refuse a former owner's writes.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeAlias

from raftoral.machines.base import Unreadable

if TYPE_CHECKING:
    from raftoral.ids import NodeId, Position, RunId
    from raftoral.machines.records.runs import Run


@dataclass(frozen=True, slots=True)
class RunCreated:
    """A run was started. ``event`` is its encoded `RunStarted`."""

    run: Run
    event: bytes


@dataclass(slots=True)  # Not frozen: that would triple the cost of creating one for every step.
class Settled:
    """``events`` were appended to a run's history at position ``base``, by its owner or by the group."""

    run: Run
    base: Position
    events: list[bytes]
    before: Run | None = field(default=None, repr=False, compare=False)
    """The earlier record, if the group has appended them. It says why the run was parked, which its end clears."""


@dataclass(frozen=True, slots=True)
class Regenerated:
    """A run's history or code was replaced (continue as new, retry, fork or migration); reload it from the state."""

    run: Run


@dataclass(frozen=True, slots=True)
class OwnerChanged:
    """A run has a new epoch and owner; the owner is `NO_NODE` if no node can own it.

    ``lost`` is the previous owner, or `NO_NODE` if the owner is unchanged.
    """

    run: Run
    lost: NodeId


@dataclass(frozen=True, slots=True)
class Parked:
    """A run was parked (stopped because of a bug that its owner reported), or unparked."""

    run: Run


@dataclass(frozen=True, slots=True)
class Signalled:
    """A signal or an update reached the run's mailbox ``name``."""

    run_id: RunId
    name: str
    is_large: bool = False


@dataclass(frozen=True, slots=True)
class CallbackMarked:
    """A callback was marked as abandoned, or the mark was removed, or it has an unread result, which ``is_large``."""

    run_id: RunId
    path: str
    is_large: bool = False


@dataclass(frozen=True, slots=True)
class Answered:
    """An update was accepted or has an outcome, or its response is no longer withheld."""

    run_id: RunId
    update_id: str


@dataclass(frozen=True, slots=True)
class Emitted:
    """Items were appended to a run's stream."""

    run_id: RunId


@dataclass(frozen=True, slots=True)
class Forgotten:
    """A finished run was purged or deleted."""

    run_id: RunId
    history: tuple[bytes, ...] = field(default=(), repr=False)
    """The events of a terminated run that was deleted. A member may still need them, as for `BarPending`."""


@dataclass(frozen=True, slots=True)
class SendQueueGrew:
    """A message for another group was stored, for the leader to deliver (`raftoral.machines.send_queue`)."""

    number: int


@dataclass(frozen=True, slots=True)
class AlarmSet:
    """The group has a timer for a run, which its leader must watch; see `raftoral.machines.runs.alarms`."""


@dataclass(frozen=True, slots=True)
class ScheduleChanged:
    """A schedule was created, changed, fired or deleted, so the leader must recheck when it is due."""

    schedule: str


@dataclass(frozen=True, slots=True)
class Permitted:
    """A queue granted a permit to call ``number`` of ``session``, the requests of one node process.

    With ``awaits_start``, the queue has a rate, and the session must report when the call has started.
    """

    session: str
    number: int
    awaits_start: bool = False


@dataclass(frozen=True, slots=True)
class QueuesUsed:
    """A node used a queue of this group, so the leader must track its session and the rate limits."""


@dataclass(frozen=True, slots=True)
class BarPending:
    """A transactional step needs a *bar*: a row in the application's database that keeps it from committing late.

    See `raftoral.machines.runs.pending_bars`.
    """


@dataclass(frozen=True, slots=True)
class Warned:
    """A warning about a run, for operators. It is emitted only once."""

    run_id: RunId
    text: str
    is_about_length: bool = False
    is_error: bool = field(default=False, kw_only=True)
    detail: str = ""
    """The part that may quote a value, which ``text`` must not."""


@dataclass(frozen=True, slots=True)
class Rewritten:
    """Any part of the state may have changed, as after a snapshot. It precedes all other events."""


Event: TypeAlias = (
    RunCreated
    | Settled
    | Regenerated
    | OwnerChanged
    | Parked
    | Signalled
    | Answered
    | Emitted
    | Forgotten
    | SendQueueGrew
    | ScheduleChanged
    | AlarmSet
    | Permitted
    | QueuesUsed
    | CallbackMarked
    | BarPending
    | Warned
    | Rewritten
    | Unreadable
)
