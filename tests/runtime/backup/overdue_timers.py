"""The helpers of `test_overdue_timers.py` that other tests use too."""

from raftoral.replay.history import TimerStarted, is_kind


def has_started_timer(view):
    """Return whether a history has the start of a timer."""
    return any(is_kind(data, TimerStarted) for data in view.events)
