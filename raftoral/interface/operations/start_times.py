"""The options ``delay``, ``start_at`` and ``cancel_after`` of a start, which every path checks here.

A start with the id of an existing run usually *joins* that run, so that a caller can safely repeat its request. But
suppose that the reminder `r-1` is set for Friday, and a second start asks for Monday. If that one joined, its caller
would count on a reminder that never comes. So `StartTimes.check_join` accepts only a start that looks like a
repetition.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple, TypeAlias

from raftoral.errors import InvalidInput, RunConflict
from raftoral.ids import Millis
from raftoral.interface.operations.arguments import Kind, check_argument, check_time, expected
from raftoral.replay.effects import as_span
from raftoral.values import EPOCH, format_span, instant_of, span_of

if TYPE_CHECKING:
    from raftoral.replay.effects import Span

SPAN_MAX: Final = timedelta(days=36_500)
YEAR_MAX: Final = 2_200
SAME_TIME_MS: Final = 5_000
"""How much the time of a repeated start may differ, since its caller may have computed it from a clock."""
_MILLISECOND: Final = timedelta(milliseconds=1)


def _millis(span: timedelta) -> Millis:
    """Round up, so that nothing happens early."""
    return Millis(-(-span // _MILLISECOND))


def _check_delay(value: Any) -> timedelta:
    if not timedelta(0) <= (span := as_span(value)) <= SPAN_MAX:
        raise expected("a duration from 0s to 100 years", value)
    return span_of(_millis(span))


def _check_limit(value: Any) -> timedelta:
    if not timedelta(0) < (span := as_span(value)) <= SPAN_MAX:
        raise expected("a duration from 1ms to 100 years", value)
    return span_of(_millis(span))


def _check_start_at(value: object) -> datetime:
    if (time := check_time(value)).year >= YEAR_MAX:
        raise expected(f"a time before the year {YEAR_MAX}", value)
    return time


Delay: TypeAlias = Annotated[timedelta | str, Kind(_check_delay, str, format_span)]
TimeLimit: TypeAlias = Annotated[timedelta | str, Kind(_check_limit, str, format_span)]
StartTime: TypeAlias = Annotated[datetime, Kind(_check_start_at, str, datetime.isoformat)]


class PlannedStart(NamedTuple):
    """The times of an existing run, in milliseconds since 1970, with its state.

    ``asked_at`` is when the run was requested. ``starts_at`` is when it will start, or 0 once it has. ``start_date`` is
    the option ``start_at`` that it was given, or 0.
    """

    asked_at: int
    starts_at: int
    start_date: int
    status: str
    cancel_asked: bool

    @property
    def is_stopped(self) -> bool:
        """Whether the run was cancelled or terminated, or is being cancelled."""
        return self.status in ("cancelled", "terminated") or self.is_cancelling

    @property
    def is_cancelling(self) -> bool:
        """Whether the run is live, and was asked to cancel."""
        # These are the statuses of a run that has not ended.
        return self.cancel_asked and self.status in ("running", "paused", "parked")


class StartTimes(NamedTuple):
    """The options in milliseconds, as `StartRun` has them; 0 for one that is not given."""

    delay: Millis = Millis(0)
    start_at: Millis = Millis(0)
    cancel_after: Millis = Millis(0)

    @classmethod
    def of(
        cls, delay: Span | None, start_at: datetime | None, cancel_after: Span | None
    ) -> StartTimes:
        """Check a caller's options. Raises `InvalidInput`."""
        if delay is not None and start_at is not None:
            raise InvalidInput("give `delay` or `start_at`, not both")
        times = cls()
        if delay is not None:
            times = times._replace(delay=_millis(check_argument("delay", _check_delay, delay)))
        if start_at is not None:
            time = check_argument("start_at", _check_start_at, start_at)
            times = times._replace(start_at=Millis(max(0, _millis(time - EPOCH))))
        if cancel_after is not None:
            limit = check_argument("cancel_after", _check_limit, cancel_after)
            times = times._replace(cancel_after=_millis(limit))
        return times

    def check_join(self, run_id: str, existing: PlannedStart, now: int) -> None:
        """Raise `RunConflict` if these times ask for another start than an existing run has.

        A repetition asks for the same time, or for the same distance from its own call, as ``now + 3 days`` does. A
        start without a time joins any run. After a cancellation, the same distance is more likely a new request, so
        only the same ``start_at`` joins.
        """
        if not (self.delay or self.start_at):
            return
        wanted = self.start_at or now + self.delay
        if existing.is_stopped:
            self._check_stopped(run_id, existing, wanted)
            return
        if _has_same_plan(existing, wanted, now) or self._is_past(existing, wanted, now):
            return
        when = (
            f"is set for {instant_of(existing.starts_at).isoformat()}"
            if existing.starts_at
            else "has started already"
        )
        # `quoting("")` marks the message as free of run data, so a caller who may not see values gets it whole.
        raise RunConflict(
            f"run {run_id} {when}, so this start would not happen at {instant_of(wanted).isoformat()}. Use another "
            "id; or, unless the run has completed, cancel it and start it with the policy `retry_failed`"
        ).quoting("")

    def _is_past(self, existing: PlannedStart, wanted: int, now: int) -> bool:
        """Return whether the run has started, and the time that this start asks for has come too."""
        if existing.starts_at:
            return False
        # Suppose that a run was requested at 09:00, and has started. It has forgotten its delay. A repetition at 11:00
        # with a delay of an hour may have the same one, so count that hour from 09:00.
        due = existing.asked_at + self.delay if self.delay and not existing.start_date else wanted
        return due <= now + SAME_TIME_MS

    def _check_stopped(self, run_id: str, existing: PlannedStart, wanted: int) -> None:
        """Raise `RunConflict` for a start of a stopped run, unless it repeats the run's ``start_at``."""
        if self.start_at and self.start_at in (existing.start_date, existing.starts_at):
            return
        state = "is being cancelled" if existing.is_cancelling else f"was {existing.status}"
        wait = "wait for its end, and " if existing.is_cancelling else ""
        raise RunConflict(
            f"run {run_id} {state}, so this start would not happen at {instant_of(wanted).isoformat()}. Use another "
            f"id; or {wait}start it with the policy `retry_failed`"
        ).quoting("")


def _has_same_plan(existing: PlannedStart, wanted: int, now: int) -> bool:
    """Return whether a start asks for the run's planned time, or for the same distance from its own call."""
    planned = existing.starts_at or existing.start_date
    # The run has started, and had no `start_at`, so its plan is no longer known.
    if not planned:
        return False
    wanted_distance, planned_distance = wanted - now, planned - existing.asked_at
    is_same_time = abs(wanted - planned) <= SAME_TIME_MS
    return is_same_time or abs(wanted_distance - planned_distance) <= SAME_TIME_MS
