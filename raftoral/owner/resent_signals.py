"""Orders the signals that an outbox delivers again after a restore, for `raftoral.owner.restored_timers`.

Such a signal has the time at which it was first sent. Its run keeps it in the mailbox until the timers that were
due by then have fired.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines.records import runs
from raftoral.machines.runs import mail, restored_runs
from raftoral.replay.waits import SignalWait, TimerWait, timer_due

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftoral.kv import Reader
    from raftoral.machines.records.runs import Run
    from raftoral.owner.state import OwnerState
    from raftoral.replay.interpreter import Replay


def sent_times(reader: Reader, run: Run, replay: Replay) -> dict[str, int]:
    """Return when the oldest message of each awaited signal was first sent, by name, if an outbox has resent it."""
    names = {wait.effect.name for wait in replay.waits.values() if isinstance(wait, SignalWait)}
    return {name: at for name in sorted(names) if (at := mail.oldest_sent_at(reader, run.id, name))}


def after_timers(
    core: OwnerState, reader: Reader, replay: Replay, sent: Mapping[str, int]
) -> list[str]:
    """Return the names of those signals that were ``sent`` after an open timer was due, even an unstarted one."""
    if not sent:
        return []
    ahead = runs.clock_ahead(reader, core.run)
    dues = [
        wait.due or timer_due(wait.effect, core.now(), ahead)
        for wait in replay.waits.values()
        if isinstance(wait, TimerWait | SignalWait)
    ]
    # A timer that was not due at the restore cannot have preceded the signal, whatever the sender's clock said.
    restored_at = restored_runs.lost_until(reader) - core.run.clock_offset
    overdue = [due for due in dues if due is not None and due <= restored_at]
    return [name for name, at in sent.items() if overdue and min(overdue) < at + ahead]
