"""The options ``delay``, ``start_at`` and ``cancel_after`` of a start, which every path checks here."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple, TypeAlias

from raftoral.errors import InvalidInput
from raftoral.ids import Millis
from raftoral.interface.operations.arguments import Kind, check_argument, check_time, expected
from raftoral.replay.effects import as_span
from raftoral.values import EPOCH, format_span, span_of

if TYPE_CHECKING:
    from raftoral.replay.effects import Span

SPAN_MAX: Final = timedelta(days=36_500)
YEAR_MAX: Final = 2_200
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
