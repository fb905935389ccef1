"""Errors: calls raise only documented errors, the calm has no outage, and nothing leaks to the log or the disk."""

from __future__ import annotations

import logging
import re
from contextlib import contextmanager

from raftoral import Unavailable
from tests.harness.runs.record import NEVER
from tests.harness.runs.services import SECRET

_REDACTED = ("raftoral.executor", "raftoral.activities", "raftoral.dev")
_EXPECTED = re.compile("parked|attempt [0-9]+ of|KeyError")


class _Handler(logging.Handler):
    def __init__(self, report):
        super().__init__(logging.WARNING)
        self._report = report

    def emit(self, record):
        message = record.getMessage()
        # With encryption, only the text of an exception is left. `_EXPECTED` cannot match a redacted message.
        text = None if record.name in _REDACTED else record.exc_text
        error = repr(record.exc_info[1]) if record.exc_info else text
        if record.levelno >= logging.ERROR and error and not _EXPECTED.search(message):
            self._report("errors/an exception is logged", f"{message} {error}")


@contextmanager
def logged(report):
    """Report the unexpected exceptions that the library logs, and print nothing."""
    logger, handler = logging.getLogger("raftoral"), _Handler(report)
    propagate, logger.propagate = logger.propagate, False
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.propagate = propagate


def check_disk(player):
    """An encrypting node stores no payload in plain text."""
    is_judged = player.story.get("encrypted") is True and player.record.tally.judges()
    if is_judged and SECRET.encode() in (stored := player.stage.stored()):
        at = stored.index(SECRET.encode())
        player.report("errors/a payload is stored in plain text", stored[max(at - 99, 0) : at + 99])


def _was_always_busy(record, request):
    """Return whether the services saw a run's attempts overlap for the whole duration of a request."""
    until = request.started
    for call in record.services.calls:
        if call.run == request.run and call.started < until:
            until = max(until, call.ended or NEVER)
    return until >= request.ended - record.slack_ms


def calm_is_available(record):
    """No call is `Unavailable` while nothing is disturbed, unless it waits for something in the run.

    A callback waits for its turn after a retry, and a migration for a moment without an attempt in flight.
    """
    for request in record.requests:
        is_unavailable = isinstance(request.value, Unavailable)
        is_judged = request.started > record.calm_at and record.tally.judges(
            callback_not_reached=is_unavailable
            and "was retried and has not reached callback" in str(request.value),
            always_busy=is_unavailable
            and request.do == "migrate"
            and _was_always_busy(record, request),
        )
        if is_judged and is_unavailable:
            yield f"errors/{request.do} is unavailable in the calm", request.value


LAWS = (calm_is_available,)
