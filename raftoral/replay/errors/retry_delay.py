"""The delay that an exception requests before the next attempt, with its attribute ``retry_after``.

A service responds with HTTP 429 and ``Retry-After: 30``, and the activity raises an error whose ``retry_after`` is 30.
The delay travels in the details of the attempt's failure to the node that schedules the next attempt. It is an
attribute and not a class of ours, so the error keeps its name, and libraries that already set it need no adapter.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Final

from raftoral.values import parse_span

if TYPE_CHECKING:
    from collections.abc import Sequence

RETRY_AFTER: Final = "raftoral.retry_after"
"""The key in a failure's details for the requested delay in milliseconds."""

DELAY_MAX_S: Final = 86_400


def requested_delay(error: BaseException) -> int:
    """Return the milliseconds that an exception requests as delay, at most a day; 0 if it states no duration.

    ``retry_after`` is a number of seconds, also as text, or a `timedelta`, or a span such as ``"5m"``. Libraries use
    the name for other things too, so any other value is no request. Never raises.
    """
    # The attribute is missing, its property raises, or it is no duration.
    with suppress(Exception):
        delay = error.retry_after  # type: ignore[attr-defined]
        if isinstance(delay, str):
            # A span ends with its unit, as "5m" does.
            delay = parse_span(delay) if delay[-1].isalpha() else float(delay)
        if isinstance(delay, timedelta):
            delay = delay.total_seconds()
        if isinstance(delay, int | float | Decimal) and not isinstance(delay, bool) and delay > 0:
            return round(min(delay, DELAY_MAX_S) * 1000)
    return 0


def delay_in(failure: Sequence[object]) -> int:
    """Return the `requested_delay` in the stored form of an attempt's failure."""
    # A stored failure is `[name, message, details, ...]`.
    details = failure[2]
    delay = details.get(RETRY_AFTER, 0) if isinstance(details, dict) else 0
    return delay if isinstance(delay, int) else 0
