"""Words why a run cannot replay if a time limit has expired, and the edited code no longer has that limit.

A run waits with ``ReceiveSignal("approve").timeout("2d")``, and the two days pass. Then a release removes the timeout,
and the code after the wait assumes an approval. A replay would resume that code from the recorded timeout, as if the
signal had come.

So `raftoral.replay.interpreter` treats this as a mismatch between the code and the history, and gives one of this
module's reasons. The run is then *parked*: it is blocked until the code is corrected. The same applies to an activity's
deadline and a callback's timeout.
"""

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
    """Return why the end of a step does not replay, if its time limit has caused it; otherwise "".

    The caller has found that the code lacks the limit which the history has started for this step.
    """
    is_callback = isinstance(event, CallbackEnded)
    error, limit = ("Timeout", "timeout") if is_callback else ("DeadlineExceeded", "deadline")
    if event.ok or as_error(event.value).name != error:
        return ""
    return (
        f"the {limit} of `{event.path}` has expired, and this code has none there; restore the {limit}, or "
        "terminate the run"
    )
