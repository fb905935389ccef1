"""What a replay does if a wait for a signal has timed out, and its code no longer has that timeout."""

from __future__ import annotations

import logging
from functools import lru_cache

log = logging.getLogger("raftoral.node")


def reason_to_park(path: str) -> str:
    """Return why a timeout that edition 2 has recorded does not replay."""
    return (
        f"the wait `{path}` has timed out, and this code has no timeout there, so it would continue as if the signal "
        "had come; restore the timeout, or terminate the run"
    )


@lru_cache(256)
def warn(workflow: str, signal: str) -> None:
    """Warn once of a timeout that was recorded without the edition, which replays."""
    log.warning(
        "a run of %s has timed out waiting for the signal %s, and this code has no timeout there. The run continues "
        "as if the signal had come without a payload. In edition 2, such a run parks",
        workflow,
        signal,
    )
