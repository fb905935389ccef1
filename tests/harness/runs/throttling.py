"""Makes the small results of a story reach the throttle, which otherwise takes megabytes and a slow disk."""

from __future__ import annotations

from contextlib import contextmanager
from unittest.mock import patch

from raftoral.runtime.execution.activities import throttle
from raftoral.runtime.execution.activities.throttle import Throttle
from raftoral.runtime.execution.driver import driver

WRITE_MS = 300
"""How long the throttle takes a result for pending, at least. A virtual disk stores it at once."""


@contextmanager
def throttling(record, now):
    """In a ``throttled`` story, let each result fill the throttle, and count the attempts that it has delayed."""
    if "throttled" not in record.story:
        yield
        return
    add_result, end_wait = Throttle.add_result, Throttle._end_wait

    def add_slow_result(self, attempt, result):
        stored_at = now() + WRITE_MS
        slow = result._replace(is_pending=lambda: now() < stored_at or result.is_pending())
        add_result(self, attempt, slow)

    def count_and_end_wait(*arguments):
        record.delayed_attempts += 1
        end_wait(*arguments)

    with (
        patch.object(driver, "PACED_BYTES", 0),
        patch.object(throttle, "PENDING_BYTES_MAX", 1),
        patch.object(Throttle, "add_result", add_slow_result),
        patch.object(Throttle, "_end_wait", count_and_end_wait),
    ):
        yield
