"""Parks a run before a timer or a message that has waited too long for an outbox.

An *outbox* is a table in the application's database, whose rows are delivered to runs as signals. A run waits until
12:00 for ``paid``. That signal is committed to the outbox at 11:59, and then the database goes down. A signal that was
committed in time must beat its timeout, so the timer waits until the outbox has been read (`raftoral.owner.barrier`).

But that timer may be the escalation about this very outage, and must not be late without a trace. So once the outbox is
overdue, the run is *parked*: it stops where an operator sees it, with an `Obstacle` as the reason. It continues by
itself once the outbox is read. If an operator resumes it, the timers that have waited until then fire.

A message can wait likewise. If ``paid`` races against ``cancel``, and ``cancel`` arrives directly, the outbox may still
hold an earlier ``paid``. The caller decides when an outbox is overdue; this module finds what waits for it.

In a *race*, several branches of a workflow run at once, and the first to finish wins. A *wait* is a pending step. Its
*inlet* describes the message that it waits for, and ``inlet.outbox`` says whether that may come from an outbox.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines.records import park_kinds
from raftoral.machines.records.park_kinds import Kind
from raftoral.owner import mailboxes, restored_timers
from raftoral.owner.barrier import Sources, time_before
from raftoral.owner.decisions import due_time, is_overdue
from raftoral.owner.obstacles import Obstacle
from raftoral.replay.rivalry import rivals_of
from raftoral.replay.waits import CallbackWait, SignalWait, UpdateWait

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.kv import Reader
    from raftoral.owner.state import OwnerState
    from raftoral.replay.interpreter import Replay

_THEN: Final = "The run continues once that is delivered. `raftoral resume` fires the timer anyway"

UNREAD: Final = Obstacle(
    Kind.UNREAD_OUTBOX,
    f"{park_kinds.UNREAD_OUTBOX}it may hold a signal that was sent in time. {_THEN}",
)
UNREAD_BEFORE_MESSAGE: Final = Obstacle(
    Kind.UNREAD_OUTBOX,
    "a message would win a race, but an outbox is not being delivered: it may hold an earlier signal. The run "
    "continues once that is delivered. `raftoral resume` lets it read the message anyway",
)
OBSTACLES: Final = (UNREAD, UNREAD_BEFORE_MESSAGE)
# Suppose that the cluster was restored from a backup of 11:00, which lacks the `paid` of 11:59. The outbox then
# delivers that signal again, and the timer waits for it. If that takes too long, the run parks with this reason.
NOT_REDELIVERED: Final = Obstacle(
    Kind.UNREAD_OUTBOX,
    f"{park_kinds.UNREAD_OUTBOX}it may hold a signal that the restore has lost. {_THEN}, and ends the wait "
    "of all runs for the outboxes of workers",
)


def due_timers(core: OwnerState, replay: Replay, paths: Iterable[str]) -> dict[str, int]:
    """Return the due times of the overdue timers among some steps: sleeps, and timeouts of signals and callbacks.

    ``core`` is the state of the run on its node, and ``replay.waits`` has its pending steps by their ``paths``.
    """
    waits = filter(None, map(replay.waits.get, paths))
    return {wait.path: due_time(wait, core) for wait in waits if is_overdue(wait, core)}


def obstacle_of(core: OwnerState, reader: Reader, replay: Replay) -> Obstacle | None:
    """Return why a run must park, or None. It parks only if it has nothing to do but to wait for an outbox."""
    timers = due_timers(core, replay, replay.waits)
    # The due times of the timers that race against a signal which may come from an outbox.
    racing = [
        due
        for path, due in timers.items()
        if any(inlet.outbox for inlet in mailboxes.inlets_against(replay, [path]))
    ]
    if racing:
        earliest = min(racing)
        is_waiting = not _is_outbox_read_up_to(core, earliest)
        # That timer holds the run up only if the run has no other work, and no timer that is due before it.
        if is_waiting and restored_timers.is_next_input(core, reader, replay, earliest):
            return UNREAD
    return UNREAD_BEFORE_MESSAGE if _blocks_message(core, reader, replay) else None


def _is_outbox_read_up_to(core: OwnerState, at: int) -> bool:
    """Return whether the outbox has delivered all that it had for the run at that time."""
    # The `barrier` tracks how far the outbox has been read. `passed` returns those of the given times that it has
    # reached.
    return bool(core.barrier.passed(core.run, Sources.OUTBOX, [at]))


def _blocks_message(core: OwnerState, reader: Reader, replay: Replay) -> bool:
    """Return whether a run has no work, and its oldest message waits for an outbox."""
    run, waits = core.run, [*replay.waits.values()]
    # The steps that would read a message now. A callback is a result that an outside caller sends. The code first opens
    # it, and reads the result only once it awaits it.
    receivers = [
        wait
        for wait in waits
        if isinstance(wait, SignalWait | UpdateWait)
        or (isinstance(wait, CallbackWait) and replay.callbacks.is_awaited(wait))
    ]
    # Each of them for which a message has come, with the arrival of the oldest such message.
    arrivals = [
        (found, wait) for wait in receivers if (found := mailboxes.arrival(reader, run.id, wait))
    ]
    others = [
        wait for wait in waits if not isinstance(wait, SignalWait | UpdateWait | CallbackWait)
    ]
    # `is_at_rest` says that the run is not paused, and that its other steps have nothing to do but to wait for timers.
    if not arrivals or not restored_timers.is_at_rest(core, reader, replay, others):
        return False
    arrival, receiver = min(arrivals, key=lambda each: each[0])
    # The oldest message has to wait only if another branch of its race is waiting for a signal that may come from an
    # outbox. `rivals.open` has the inlets of those branches.
    rivals = rivals_of(replay, receiver)
    if rivals is None or not any(inlet.outbox for inlet in rivals.open):
        return False
    # A message that an earlier release has stored has the time 0, and does not wait.
    has_time = arrival.at > 0
    # The outbox must have been read up to just before the message arrived.
    return has_time and not _is_outbox_read_up_to(core, time_before(run, arrival))
