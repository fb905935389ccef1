"""Apply a settlement: validate an owner's events and append them to the run's history.

A settlement is accepted only from the current epoch and at the current end of the history. Each event is
validated against the state that the preceding events produced.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import CorruptionError, UsageError
from raftoral.machines import callbacks, children, event_state, generations, mail, runs
from raftoral.machines.appends import ended, finish, grow, is_short, too_long
from raftoral.machines.events import Settled
from raftoral.replay import history
from raftoral.replay.history import ActivityEnded, RunEnded

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.runs import Run


def settle(context: CommandContext, command: commands.Settle) -> Result:
    """Append a settlement's events. The refusal of a stale settlement includes the run's epoch and length."""
    run = runs.find(context.txn, command.run_id)
    if run is None or not run.live or not run.owner:
        return ["refused", "stale", "the run does not go on", 0, 0]
    if (command.epoch, command.base, command.chain) != (run.epoch, run.length, run.chain):
        why = "another owner" if command.epoch != run.epoch else "the history went on"
        return ["refused", "stale", why, run.epoch, run.length]
    events = _decoded(command)
    if (
        len(events) == 1
        and type(events[0]) is ActivityEnded
        and not (run.beside or command.caught_up)
        and is_short(run.length + 1, run.size + len(command.events[0]))
    ):
        # Fast path: the most common settlement changes nothing but the history.
        grown = runs.extend(context.txn, run, command.events, context.now)
        context.events.append(Settled(grown, run.length, command.events))
        return ["ok", grown.length]
    last = events[-1] if events else None
    stop = None
    if not isinstance(last, history.ContinuedAsNew):
        stop = too_long(run, events, sum(map(len, command.events)))
    if stop is not None:
        return ["ok", finish(context, run, stop).length]
    grown = run._replace(behind=None) if command.caught_up else run
    for event in events:
        take = _TAKE.get(type(event))
        if take is not None:
            grown = take(context, grown, event)
    if isinstance(last, RunEnded):
        grown = ended(context, grown, last)
    grown = grow(context, run, grown, command.events)
    if isinstance(last, history.ContinuedAsNew):
        grown = generations.restart(context, grown, last, command.rules)
    return ["ok", grown.length]


def _decoded(command: commands.Settle) -> list[history.Event]:
    """Decode and validate a settlement's events. Only the last one may end the run or its generation."""
    events = command.events
    fits = bool(events) or command.caught_up
    for data in events:
        fits = fits and 0 < len(data) <= history.EVENT_BYTES_MAX
    if not fits:
        raise UsageError(
            f"a settlement has events, each of at most {history.EVENT_BYTES_MAX:,} bytes"
        )
    try:
        decoded = [*map(history.take, events)]
    except CorruptionError as error:
        raise UsageError(str(error)) from None
    if len(decoded) > 1 and not _LAST.isdisjoint(map(type, decoded[:-1])):
        raise UsageError("nothing comes after the end of a run, or of a generation")
    return decoded


_LAST: Final = frozenset({RunEnded, history.ContinuedAsNew})


# ------------------------------------------------------------------ handlers of single events
def _timer_fired(context: CommandContext, run: Run, event: history.TimerFired) -> Run:
    event_state.check_fired(context, run, event.path)
    event_state.timer_over(context.txn, run, event.path)
    return run


def _taken(context: CommandContext, run: Run, event: history.SignalReceived) -> Run:
    mail.take(context, run, event)
    event_state.timer_over(context.txn, run, event.path)
    return run


def _updated(context: CommandContext, run: Run, event: history.UpdateAnswered) -> Run:
    mail.answer(context, run, event)
    return run._replace(behind=event.update_id) if event.ok else run


def _child_left(context: CommandContext, run: Run, event: history.ChildAbandoned) -> Run:
    children.leave(context, run, event.path)
    return run


def _callback_opened(context: CommandContext, run: Run, event: history.CallbackOpened) -> Run:
    callbacks.opened(context, run, event)
    return run


def _callback_done(context: CommandContext, run: Run, event: history.CallbackEnded) -> Run:
    callbacks.timed_out(context, run, event)
    return run


def _ended(_context: CommandContext, run: Run, event: RunEnded) -> Run:
    if event.status == "terminated":
        raise UsageError("only a group terminates a run")
    return run


def _never(_context: CommandContext, _run: Run, event: history.Event) -> Run:
    raise UsageError(f"only a group writes {type(event).__name__} into a history")


_TAKE: Final[dict[type[history.Event], Callable[[CommandContext, Run, Any], Run]]] = {
    history.AttemptFailed: event_state.attempt_failed,
    history.HeartbeatNoted: event_state.heartbeat_noted,
    history.ActivityEnded: event_state.attempt_over,
    history.CellSet: event_state.cell_set,
    history.TimerStarted: event_state.timer_set,
    history.TimerFired: _timer_fired,
    history.SignalReceived: _taken,
    history.UpdateAnswered: _updated,
    history.ChildRequested: children.ask,
    history.ChildAbandoned: _child_left,
    history.CallbackOpened: _callback_opened,
    history.CallbackEnded: _callback_done,
    history.RunEnded: _ended,
    history.RunStarted: _never,
    history.ChildEnded: _never,
    history.CancelRequested: _never,
    history.StepSkipped: _never,
    history.CompensationsRetried: _never,
    history.HistoryFull: _never,
    history.LimitsRenewed: _never,
    history.Paused: _never,
    history.Resumed: _never,
}
"""The handler that validates and applies each class of event. Other classes are only appended."""
