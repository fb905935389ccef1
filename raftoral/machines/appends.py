"""Append events to a run's history, enforce its size limits, and end runs.

Every run ends through `ended`. An *arrival* is an event that the group appends itself. It makes any settlement in
flight stale, so the owner has to build that settlement again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines import children, keyspace, queued_runs, retention, runs
from raftoral.machines.events import Settled, Warned
from raftoral.replay import history
from raftoral.replay.history import RunEnded, encode

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.machines.context import CommandContext
    from raftoral.machines.runs import Run


def too_long(run: Run, events: Sequence[history.Event], size: int) -> RunEnded | None:
    """Return the `RunEnded` to append instead of ``events`` (``size`` bytes) if they exceed the hard limit.

    The hard limit is twice the normal one. Compensations are exempt, so that a saga can always finish.
    """
    if (
        run.length + len(events) <= 2 * history.HISTORY_EVENTS_MAX
        and run.size + size <= 2 * history.HISTORY_BYTES_MAX
    ) or all(getattr(event, "path", "").startswith("undo/") for event in events):
        return None
    return RunEnded("terminated", history.too_long())


def grow(context: CommandContext, old: Run, run: Run, events: list[bytes]) -> Run:
    """Append ``events`` to ``run``, store it in place of ``old`` and emit `Settled`; return the stored run."""
    grown = runs.append(context.txn, run, history.in_history(events), context.now)
    if not grown.warned and not is_short(grown.length, grown.size):
        grown = grown._replace(warned=True)
        text = (
            f"its history has {grown.length:,} events in {grown.size:,} bytes, a quarter of a bound"
        )
        context.events.append(Warned(run.id, text))
    runs.put(context.txn, grown, old)
    context.events.append(Settled(grown, old.length, events))
    if grown.live and not grown.full and _full(grown):
        full = grown._replace(full=True)
        return grow(context, grown, full, [encode(history.HistoryFull())])
    return grown


def _full(run: Run) -> bool:
    return run.length >= history.HISTORY_EVENTS_MAX or run.size >= history.HISTORY_BYTES_MAX


def is_short(length: int, size: int) -> bool:
    """Return whether a history of ``length`` events and ``size`` bytes is within a quarter of its limits."""
    return 4 * length <= history.HISTORY_EVENTS_MAX and 4 * size <= history.HISTORY_BYTES_MAX


def arrive(context: CommandContext, old: Run, run: Run, event: history.Event) -> Run:
    """Append an external event to a live run, regardless of the history's limits."""
    return grow(context, old, run, [encode(event, floats=True)])


def finish(context: CommandContext, run: Run, event: RunEnded) -> Run:
    """End a run on the group's initiative, without a settlement from its owner."""
    return grow(context, run, ended(context, run, event), [encode(event)])


def ended(context: CommandContext, run: Run, event: RunEnded) -> Run:
    """Return the run's record as ended, and clear the state that only a live run needs.

    A run that did not complete keeps its mailboxes, so that a retry still receives the unread messages.
    """
    mail = (b"m/", b"u/") if event.status == "completed" else ()
    keyspace.clear_sections(context.txn, run.id, (b"t/", *mail, *((b"p/",) if run.beside else ())))
    children.leave_all(context, run)
    queued_runs.leave(context, run)
    run = children.tell(context, run, event)
    return run._replace(
        status=event.status,
        ended_at=context.now,
        ended_age=retention.age(context),
        reason="",
        paused=None,
        user_paused=False,
        needs_permit=False,
        fault="",
        behind=None,
    )
