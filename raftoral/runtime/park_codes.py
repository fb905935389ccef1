"""Derives the public code that says why a run is parked; see `RunView.park_code`.

A run stores its reason as a sentence, which may quote values and is therefore redacted. So tools decide by the code.
The starts of those sentences are a stored format, which ``tests/golden/test_reasons.py`` pins.
"""

from __future__ import annotations

import re
from typing import Final

from raftoral.machines.asks import asks
from raftoral.machines.records import runs
from raftoral.machines.runs import restored_runs
from raftoral.owner import stalls
from raftoral.replay.display.text import CLEANUP_HAS_RUN

_BY_PREFIX: Final = {
    runs.NOBODY_YET: "unassigned",
    restored_runs.REASON: "restored_step",
    restored_runs.TIMER_REASON: "restored_timer",
    restored_runs.SIGNAL_REASON: "restored_signal",
    restored_runs.ANY_REASON: "restored",
    asks.PARK_REASON: "target_version",
    stalls.LOST_FIELD_REASON: "lost_field",
    stalls.SLOW_REASON: "slow_code",
    stalls.CRASH_REASON: "crashing_code",
    stalls.REASON: "stalled",
}
"""The first prefix that matches applies."""

_REFUSED_STEP: Final = re.compile(r"activity .+? \(step `(?!undo/)")
"""Matches the start of `raftoral.registry.calls.refusal`, unless the step is a compensation."""

_INTERRUPTED_STEP: Final = re.compile(
    r"[^:]+ \(.+\) (was interrupted \d+ times|lost \d+ owners) in a row"
)


def park_code(reason: str, *, is_refused: bool) -> str:
    """Return the code of a parked run's reason. ``is_refused`` means that no member has accepted the run."""
    for prefix, code in _BY_PREFIX.items():
        if reason.startswith(prefix):
            return code
    if is_refused:
        return "missing_activity" if _REFUSED_STEP.match(reason) else "missing_code"
    if reason.endswith(CLEANUP_HAS_RUN):
        return "bug_after_cleanup"
    return "interrupted_step" if _INTERRUPTED_STEP.match(reason) else "bug"
