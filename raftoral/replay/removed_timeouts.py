"""What a replay does if a time limit has expired, and the code no longer has that limit."""

from __future__ import annotations

from raftoral.replay.errors.failures import as_error
from raftoral.replay.history import ActivityEnded, CallbackEnded


def reason_to_park(path: str) -> str:
    """Return why a recorded timeout does not replay."""
    return (
        f"the wait `{path}` has timed out, and this code has no timeout there, so it would continue as if the signal "
        "had come; restore the timeout, or terminate the run"
    )


def unexpected_expiry(event: ActivityEnded | CallbackEnded) -> str:
    """Return why the failure of a step does not replay on code that lacks the step's time limit, or ""."""
    is_callback = isinstance(event, CallbackEnded)
    error, limit = ("Timeout", "timeout") if is_callback else ("DeadlineExceeded", "deadline")
    if event.ok or as_error(event.value).name != error:
        return ""
    return (
        f"the {limit} of `{event.path}` has expired, and this code has none there; restore the {limit}, or "
        "terminate the run"
    )
