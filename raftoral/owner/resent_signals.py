"""Keeps a signal that an outbox delivers again after a restore from overtaking the timers that were due before it.

Such a signal has the time at which it was first sent. It stays in its mailbox until a user has fired those timers
(`raftoral.owner.restored_timers`). That time does not prove the order, so a run that parks before no timer reads the
signal at once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines.records import runs
from raftoral.machines.runs import mail, restored_runs
from raftoral.owner import restored_timers
from raftoral.replay.waits import SignalWait, TimerWait, timer_due

if TYPE_CHECKING:
    from raftoral.kv import Reader
    from raftoral.owner.state import OwnerState
    from raftoral.replay.interpreter import Replay


def after_timers(
    core: OwnerState, reader: Reader, replay: Replay, *, pauses_all: bool
) -> list[str]:
    """Return the names of the awaited signals whose oldest message was sent after an open timer was due."""
    run, waits = core.run, replay.waits.values()
    if not restored_timers.applies(run, replay, pauses_all=pauses_all):
        return []
    names = {wait.effect.name for wait in waits if isinstance(wait, SignalWait)}
    sent = {name: at for name in sorted(names) if (at := mail.oldest_sent_at(reader, run.id, name))}
    if not sent:
        return []
    ahead = runs.clock_ahead(reader, run)
    # A timer that was not due at the restore cannot have preceded the signal, whatever the sender's clock said.
    restored_at = restored_runs.lost_until(reader) - run.clock_offset
    dues = [
        wait.due or timer_due(wait.effect, core.now(), ahead)
        for wait in waits
        if isinstance(wait, TimerWait | SignalWait)
    ]
    overdue = [due for due in dues if due is not None and due <= restored_at]
    return [name for name, at in sent.items() if overdue and min(overdue) < at + ahead]
