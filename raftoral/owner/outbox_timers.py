"""Parks a run before a timer that has waited too long for an outbox.

A signal that was committed in time must beat its timeout, however long the database is away. But that timer may be the
escalation about this very outage. So the run parks where an operator sees it. It continues by itself once the outbox
is read, and a resume fires the timers that are due by then.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines.records import park_kinds
from raftoral.machines.records.park_kinds import Kind
from raftoral.owner import mailboxes, restored_timers
from raftoral.owner.decisions import due_time, is_overdue
from raftoral.owner.obstacles import Obstacle

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.kv import Reader
    from raftoral.owner.state import OwnerState
    from raftoral.replay.interpreter import Replay

_THEN: Final = "The run continues once that is delivered. `raftoral resume` fires the timer anyway"

UNREAD: Final = Obstacle(
    Kind.UNREAD_OUTBOX,
    f"{park_kinds.UNREAD_OUTBOX}it may hold a signal that was sent in time. {_THEN}",
)
NOT_REDELIVERED: Final = Obstacle(
    Kind.UNREAD_OUTBOX,
    f"{park_kinds.UNREAD_OUTBOX}it may hold a signal that the restore has lost. {_THEN}, and ends the wait "
    "of all runs for the outboxes of workers",
)


def due_timers(core: OwnerState, replay: Replay, paths: Iterable[str]) -> dict[str, int]:
    """Return when those of the waits were due that are sleeps, or receives or callbacks with a timeout."""
    waits = filter(None, map(replay.waits.get, paths))
    return {wait.path: due_time(wait, core) for wait in waits if is_overdue(wait, core)}


def is_blocked(
    core: OwnerState, reader: Reader, replay: Replay, is_clear: Callable[[int], bool]
) -> bool:
    """Return whether all that a run can do is fire a timer, which an outbox may beat unless it ``is_clear`` by then."""
    timers = due_timers(core, replay, replay.waits)
    racing = [due for path, due in timers.items() if mailboxes.may_lose_to_signal(replay, [path])]
    if not racing or is_clear(first := min(racing)):
        return False
    return restored_timers.is_next_input(core, reader, replay, first)
