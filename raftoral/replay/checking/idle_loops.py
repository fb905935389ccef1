"""Decide whether a waiting loop can be moved to a new version by letting it continue as new at once.

A subscription loops for years, and restarts with an empty history whenever that has grown long::

    while not (yield from HistoryIsLong()):
        yield from Sleep("30d")
        yield from Compute(None, bill, customer)
    return (yield from ContinueAsNew(customer))

Version 2 has other steps, so this history does not replay on it. The run could switch at its next restart, but that is
years away. `migrate --as-new` therefore pretends that the last `HistoryIsLong` had returned true. A correct loop
handles that at any call, and the run's own code then computes the input of the next *generation* (the next history of
the run).

That drops whatever the run has done since that call, so it is allowed only if the run has merely waited. The start of a
generation counts as such a call. `plan` decides this. `first_events` carries a started timer over, so that the
customer's 30 days do not begin again.

This runs workflow code, and changes nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftoral.ids import Millis
from raftoral.replay import history as h
from raftoral.replay.checking.compatibility import replayed
from raftoral.replay.effects import HistoryIsLong, Sleep, as_span
from raftoral.replay.waits import CallbackWait, SignalWait, TimerWait, UpdateWait, ValueWait

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from raftoral.ids import RunId
    from raftoral.replay.interpreter import Replay
    from raftoral.replay.scheduler import Begin
    from raftoral.replay.waits import Wait


class Plan(NamedTuple):
    """Whether and how a run can continue as new. The reasons quote no values of the run.

    ``why_later`` says why it cannot now, but may later. ``refusal`` says why waiting would not help. Both are empty if
    it can. ``waits`` are its pending steps.
    """

    started: h.RunStarted | None
    """The first event of the next generation. With ``why_later``, it comes from an earlier state, or is None."""
    why_later: str
    waits: Sequence[Wait]
    refusal: str = ""


def plan(run_id: RunId, own: Begin, events: Sequence[bytes]) -> Plan:
    """Decide whether a run can continue as new now. ``own`` starts its current code.

    The run is replayed as it is, to see whether it has only waited. It is then replayed up to its last `HistoryIsLong`,
    with that answered by true, to get the next input.
    """
    decoded = [*map(h.decode, events)]
    # The position of the last `HistoryIsLong`, or that of the first event if there is none.
    check_at = max((at for at, each in enumerate(decoded) if _is_length_check(each)), default=0)
    started, check = decoded[0], decoded[check_at]
    assert isinstance(started, h.RunStarted), "every history starts with RunStarted"
    with replayed(run_id, own, events) as replay:
        waits = [*replay.waits.values()]
        if refusal := lost_field(replay):
            return Plan(started=None, why_later="", waits=waits, refusal=refusal)
        why_later = _why_busy(replay, decoded[check_at + 1 :])
    # The code has not called `HistoryIsLong` yet, so the next generation starts with the same input.
    if not isinstance(check, h.ValueRecorded):
        return Plan(started, why_later, waits)
    pretended_history = [*events[:check_at], h.encode(check._replace(value=True))]
    with replayed(run_id, own, pretended_history) as replay:
        takes_step = "its code takes a step between `HistoryIsLong` and `ContinueAsNew`"
        # `uncommitted` has the events that the code has produced beyond the given history, so after the pretended
        # answer.
        match [*map(h.decode, replay.uncommitted)]:
            case [*before, h.ContinuedAsNew(new_input)]:
                why_later = why_later or ("" if all(map(_is_no_work, before)) else takes_step)
                return Plan(started._replace(input=new_input), why_later, waits)
            # The code does not restart. It returns, or raises an error that is a bug, at which a node would *park*
            # (block) the run.
            case _ if replay.ended or replay.bugs:
                verb = "end" if replay.ended else "park"
                refusal = f"its code would {verb} it if `HistoryIsLong` were true"
                return Plan(started=None, why_later="", waits=waits, refusal=refusal)
            # The code waits for some step before it restarts, so the next input is not known.
            case _:
                return Plan(started=None, why_later=why_later or takes_step, waits=waits)


def lost_field(replay: Replay) -> str:
    """Return why continuing as new would lose a stored field for good, or "".

    Suppose that the history has a customer with the field ``vat_id``, which an edit has removed from the class. The
    replay reads the customer without it, so the next generation's input would lack it too.
    """
    # `undeclared` names such fields, except those that their class gives up on purpose in `__removed_fields__`.
    if replay.left_out is None or not replay.left_out.undeclared:
        return ""
    return (
        f"it would lose the stored field `{replay.left_out.undeclared[0]}`; restore the field, or name it in "
        "`__removed_fields__`"
    )


def _why_busy(replay: Replay, since_check: Sequence[h.Event]) -> str:
    """Return why a run has done more than wait since its last `HistoryIsLong`, or "" if it has only waited.

    ``since_check`` has the events after that call.
    """
    # Look at the pending steps first, since an activity that is still running has no event yet.
    for wait in replay.waits.values():
        # A callback is a step that an external system completes. One that the code has opened but does not wait for
        # does not keep the run busy. Nor does a wait for a message or a timer.
        is_unawaited = isinstance(wait, CallbackWait) and not replay.callbacks.is_awaited(wait)
        is_idle = is_unawaited or isinstance(wait, SignalWait | UpdateWait | TimerWait)
        if not is_idle:
            return f"it is in the middle of an iteration, at step `{wait.path}`"
        # A `SleepUntil` is not carried over, since the code computes its date again. If that date differs, as after an
        # edit, the restart would move the timer.
        if isinstance(wait, TimerWait) and wait.has_other_date:
            return f"its code now computes another date for `{wait.path}` than the timer that has started"
    # Then look at what has happened since the check, including the events that are not committed yet.
    for event in (*since_check, *map(h.decode, replay.uncommitted)):
        if not _is_no_work(event):
            step = f", after step `{path}`" if (path := getattr(event, "path", "")) else ""
            return f"it is in the middle of an iteration{step}"
    return "its code has stopped at a bug" if replay.bugs else ""


def first_events(new: Replay, waits: Sequence[Wait], ahead: int) -> list[h.Event] | None:
    """Return the events with which a ``new`` generation takes over the started timers of ``waits``; None if it cannot.

    Suppose that the old `Sleep("30d")` is due on 1 May. The new code must begin with exactly one wait of 30 days, which
    then gets a `TimerStarted` for 1 May. Due times are on their generation's own clock, and the old one is ``ahead`` of
    the new one by that many milliseconds.
    """
    # The length and the due time of each timer that has started.
    timers = [(_span(each), due) for each in waits if (due := getattr(each, "due", None))]
    timers = [(span, due) for span, due in timers if span is not None]
    if not timers:
        return []
    events = new.uncommitted
    # A loop starts with `HistoryIsLong`. Answer that with false, so that the new code reaches its first real wait.
    if isinstance(check := new.waiting, ValueWait) and isinstance(check.effect, HistoryIsLong):
        events = [*events, h.encode(h.ValueRecorded(check.path, check.kind, value=False))]
        new.feed_all(events)
        events += new.uncommitted
    first = [*map(h.decode, events)]
    unmatched_waits = {**new.waits}
    for span, due in timers:
        paths = [path for path, each in unmatched_waits.items() if _span(each) == span]
        if len(paths) != 1:
            return None
        first.append(h.TimerStarted(unmatched_waits.pop(paths[0]).path, Millis(due - ahead)))
    # Other events cannot be written in advance. The id of a child, for example, would depend on the generation.
    return first if all(_is_no_work(each) or _is_length_check(each) for each in first) else None


def _span(wait: Wait) -> timedelta | None:
    """Return the length of a `Sleep`, or the timeout of a wait for a signal; None for any other wait."""
    if isinstance(wait, TimerWait) and isinstance(wait.effect, Sleep):
        return as_span(wait.effect.span)
    return wait.effect.within if isinstance(wait, SignalWait) else None


def _is_length_check(event: h.Event) -> bool:
    return isinstance(event, h.ValueRecorded) and event.kind == "history_is_long"


def _is_no_work(event: h.Event) -> bool:
    """Return whether an event has brought nothing into the code, and has done nothing outside the run."""
    # An update counts as no work only if it was refused, and its handler has changed no variable. `replayed` is set if
    # the handler has changed one.
    if isinstance(event, h.UpdateAnswered):
        return not (event.ok or event.replayed)
    # These are bookkeeping. `CellSet` sets a checkpoint of the run, and `BranchesOpened` starts concurrent branches.
    return isinstance(
        event, h.CellSet | h.Logged | h.BranchesOpened | h.TimerStarted | h.Paused | h.Resumed
    )
