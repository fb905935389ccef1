"""The events that an execution group's state machine emits to the runtime. They are not history events.

Applying a command only changes stored state, and the rest of the node must react to that. For example, when a signal is
committed, `Signalled` makes the run's *owner*, the node that executes it, check the mailbox. Each member gets these
events from its own replica. They are neither stored nor sent.

A run's *epoch* is a number that rises with each new owner, so that the group can refuse a former owner's writes.
A *signal* is a one-way message to a run, and an *update* is one whose sender waits for a response. Both wait in a named
*mailbox* until the code reads them. A value is *large* if it is above the usual limit of 256 KiB.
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


# Not frozen: one is created for every step, and a frozen one takes several times as long to create.
@dataclass(slots=True)
class Settled:
    """``events`` were appended to a run's history at position ``base``, by its owner or by the group."""

    run: Run
    base: Position
    events: list[bytes]
    before: Run | None = field(default=None, repr=False, compare=False)
    """The run's record before the events, if the group has appended them and not the owner.

    If the events end a run that was blocked, only this record still says why it was.
    """


@dataclass(frozen=True, slots=True)
class Regenerated:
    """A run's history or code was replaced (continue as new, retry, fork or migration), so reload the run."""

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
    """A run was *parked* (blocked, as by a bug that its owner has reported), or is no longer parked."""

    run: Run


@dataclass(frozen=True, slots=True)
class Signalled:
    """A signal or an update has reached the run's mailbox ``name``. ``is_large`` describes its payload."""

    run_id: RunId
    name: str
    is_large: bool = False


@dataclass(frozen=True, slots=True)
class CallbackMarked:
    """The state of a *callback* has changed: the step at ``path``, which waits for a result from outside.

    The run's code has stopped waiting for it, or waits for it again, or a result has arrived that the run has yet to
    read. ``is_large`` describes that result.
    """

    run_id: RunId
    path: str
    is_large: bool = False


@dataclass(frozen=True, slots=True)
class Answered:
    """An update was accepted or has an outcome, or its response may now be returned to the waiting caller."""

    run_id: RunId
    update_id: str


@dataclass(frozen=True, slots=True)
class Emitted:
    """Items were appended to a run's stream, the output that its activities emit while they work."""

    run_id: RunId


@dataclass(frozen=True, slots=True)
class Forgotten:
    """A finished run was purged or deleted."""

    run_id: RunId
    history: tuple[bytes, ...] = field(default=(), repr=False)
    """The events of a terminated run that was deleted. A member may still need them to act on a `BarPending`."""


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
    """A queue has let a call start, by granting it a *permit*.

    ``session`` names the node process that has asked, and ``number`` is that process's number for the call. With
    ``awaits_start``, the queue has a rate limit, so the process must report when the call has started.
    """

    session: str
    number: int
    awaits_start: bool = False


@dataclass(frozen=True, slots=True)
class QueuesUsed:
    """A node used a queue of this group, so the leader must track its session and the rate limits."""


@dataclass(frozen=True, slots=True)
class BarPending:
    """A step that writes to the application's database needs a *bar* there.

    A bar is a row that keeps a late attempt of the step from committing (`raftoral.machines.runs.pending_bars`).
    """


@dataclass(frozen=True, slots=True)
class Warned:
    """A warning about a run, for operators. It is emitted only once."""

    run_id: RunId
    text: str
    is_about_length: bool = False
    """Whether it says that the run's history is getting long."""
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
    # A newer release has written the command, so this node must stop.
    | Unreadable
)
