"""The named values of the results that have more than one.

The result of a command travels between nodes and is stored for repeated requests, so it stays a plain list. A start
returns ``ok_result(*Started("joined", 2))``, which is ``["ok", "joined", 2]``, and its caller gets the names back with
``read(Started, result)``.

A later release may add a last field, which `read` drops. So never reorder the fields, and give a new one a default.

Names such as `Signal` and `AskPermits` are those of commands, in `raftoral.machines.commands`. A *signal* is a one-way
message to a run, and an *update* is one whose sender waits for a response. A *fork* is a new run with a copy of
another's first events.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from raftoral.machines.base import is_refused

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.machines.base import Result

Record = TypeVar("Record", bound=tuple[Any, ...])

SESSION_ENDED: Final = "ended"
"""The only value in the result of `AskPermits` for a session that no longer exists."""


def read(kind: type[Record], result: Result) -> Record:
    """Return the values of an accepted command, or the details after the message of a refused one."""
    # An accepted result starts with "ok". A refusal starts with three items: its tag, its code and its message.
    values = result[3:] if is_refused(result) else result[1:]
    record: Any = kind
    return record(*values[: len(record._fields)])  # type: ignore[no-any-return]


class Started(NamedTuple):
    """The result of a start or a fork."""

    outcome: str
    """``started``, or ``joined`` if the run existed."""
    version: int
    """The version of the workflow."""


class Signaled(NamedTuple):
    """The result of `Signal`."""

    outcome: str
    """``delivered``, or ``seen`` for a duplicate."""
    timing: str = ""
    """`signal_mail.AFTER_TIMER` if a timer had just fired, so that the run may never receive the signal."""


class SentWithStart(NamedTuple):
    """The result of a signal, an update or a subscription that also starts its run if necessary."""

    outcome: str
    """``started``, ``restarted``, ``delivered``, or ``seen`` for a duplicate."""
    marked_at: int
    """The log index of the first such message to a run that existed already; 0 if such a message started it."""


class Updated(NamedTuple):
    """The result of `Update`."""

    outcome: str
    """``delivered``, or for a duplicate ``seen``, ``answered`` or ``unanswered``."""
    detail: bool | str = ""
    """If it is answered, whether the handler accepted it. If it is unanswered, the message that says why."""
    response: bytes = b""
    """The packed response, if it is answered."""


class Deleted(NamedTuple):
    """The result of the deletion of a run."""

    state: str
    """`deletion.DONE`, or `deletion.UNFINISHED` if the command must be proposed again."""
    runs: int
    """How many runs were deleted: the run and all its descendants."""


class Rung(NamedTuple):
    """The result of `RingAlarm`, which a leader proposes when a run's delayed start or time limit is due."""

    outcome: str
    """``rung``, ``dropped``, or ``overdue`` if the run's time limit has requested its cancellation."""
    reason: str = ""
    """The reason of that cancellation."""


class Permits(NamedTuple):
    """The result of `AskPermits`, by which a node asks queues for *permits*: leave to start its calls.

    A *session* is all such requests of one process. It gives each call a number, and the lists here hold those numbers.
    """

    granted: list[int]
    """The requested calls that have a permit. If the command requested none, all of the session's that have one."""
    other_sessions: list[str]
    """The sessions of the node's earlier processes, in response to a session's first request."""
    unstarted: Sequence[int] = ()
    """Those of ``granted`` whose start the node must report, because their queue has a rate limit."""


class Retried(NamedTuple):
    """The result of a retry."""

    outcome: str
    """``retried``."""
    generation: int
    """The number of the run's history. Each retry starts a new one."""


class ScheduleStored(NamedTuple):
    """The result of storing a schedule."""

    outcome: str
    """``stored``; ``known`` if it had these settings; ``kept`` if others have precedence, such as an operator's."""
    revision: int
    """Identifies the stored settings, so that a later change can say which ones it replaces."""


class Deployment(NamedTuple):
    """The result of a deploy, or of an amendment, which replaces the code of a deployed version."""

    changed: bool | list[list[Any]]
    """Whether the catalog has changed. For `DeployAll`, the name and version of each added definition."""
    log_index: int


class Stale(NamedTuple):
    """The details of a refused `Settle`, the command by which a run's owner appends events to its history.

    The *owner* is the node that executes the run, and the *epoch* is a number that grows with each new owner. The
    details are the current epoch and the length of the history. Both are 0 if the run has ended or has no owner.
    """

    epoch: int | None = None
    """None if the command was refused for another reason."""
    length: int = 0


class PeerFailure(NamedTuple):
    """The details of a failed call from one node to another, inside its encrypted response."""

    error_fields: Any
    """The error, as `raftoral.errors.to_fields` encodes it."""
