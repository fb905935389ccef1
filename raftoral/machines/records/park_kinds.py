"""The kinds of reason why a run is *parked*: blocked until code or a person changes something.

A parked run has a sentence for its operator, such as "a step computes for ...". Code must act on the cause too. For
example, a replay of that run could hold up a node, while one that waits after a restore is harmless. But an encrypted
run may not store its sentence as plain text. So code decides by a `Kind`, which is stored beside the text from cluster
format 8 on. `raftoral.owner.obstacles` says how each is handled.

Older records have only the sentence, from which `of_sentence` derives the kind. ``tests/golden/test_reasons.py`` pins
those sentences.

Most runs park in one of two ways. Its *owner*, the node that executes it, reports a *fault*, such as a bug. Or every
member has *refused* the run, for example for lack of its code, and it has no owner.
"""

from __future__ import annotations

import re
from enum import StrEnum, auto
from typing import Final

from raftoral.errors import UsageError
from raftoral.machines.reasons import is_unregistered
from raftoral.machines.records.runs import NOBODY_YET, Run


class Kind(StrEnum):
    """Why a run cannot continue. The values are stored, and a new one needs a new format."""

    BUG = auto()
    BUG_AFTER_CLEANUP = auto()
    SLOW_CODE = auto()
    CRASHING_CODE = auto()
    INTERRUPTED_STEP = auto()
    STALLED = auto()
    TARGET_VERSION = auto()
    LOST_FIELD = auto()
    UNREAD_OUTBOX = auto()
    RESTORED = auto()
    RESTORED_STEP = auto()
    RESTORED_REPEAT = auto()
    RESTORED_TIMER = auto()
    RESTORED_SIGNAL = auto()
    CLOSED = auto()
    # A run has the following kinds only while it has no owner.
    UNASSIGNED = auto()
    UNREGISTERED_WORKFLOW = auto()
    DIFFERENT_CODE = auto()
    INCOMPLETE_CODE = auto()
    FAILED_REPLAY = auto()
    CORRUPTED_REPLAY = auto()
    UNREADABLE_MESSAGE = auto()
    MISSING_FIELD = auto()
    MISSING_ACTIVITY = auto()
    MISSING_COMPENSATION = auto()
    REFUSED_START = auto()


HARMFUL_TO_REPLAY: Final = frozenset({Kind.SLOW_CODE, Kind.CRASHING_CODE})
AWAITING_RESUME: Final = frozenset({Kind.RESTORED_TIMER, Kind.RESTORED_SIGNAL, Kind.CLOSED})
"""The run is parked only before a timer, a signal or a step, and is otherwise healthy."""
BEFORE_RESTORED_STEP: Final = frozenset({Kind.RESTORED_STEP, Kind.RESTORED_REPEAT})
"""The original cluster may have done the step after the backup. It is ``at_most_once``, or just not idempotent."""
AFTER_RESTORE: Final = AWAITING_RESUME | BEFORE_RESTORED_STEP | {Kind.RESTORED}

UNREAD_OUTBOX: Final = "a timer is due, but an outbox is not being delivered: "
_RESTORED: Final = "the cluster was restored, and "
_BY_PREFIX: Final = {
    NOBODY_YET: Kind.UNASSIGNED,
    f"{_RESTORED}this at_most_once step may have been done already: ": Kind.RESTORED_STEP,
    f"{_RESTORED}this step is not idempotent, and may have been done already: ": Kind.RESTORED_REPEAT,
    f"{_RESTORED}a timer is due that a lost message or change of version": Kind.RESTORED_TIMER,
    f"{_RESTORED}an outbox has delivered a signal again that was sent at ": Kind.RESTORED_SIGNAL,
    f"{_RESTORED}it is still closed, ": Kind.CLOSED,
    _RESTORED: Kind.RESTORED,
    "the target of a message is on a version that refuses it: ": Kind.TARGET_VERSION,
    "its next generation would lose the stored field ": Kind.LOST_FIELD,
    "a step computes for ": Kind.SLOW_CODE,
    "its workflow code may be what ends the nodes' processes: ": Kind.CRASHING_CODE,
    "it cannot start: ": Kind.REFUSED_START,
    "it has stalled: ": Kind.STALLED,
    UNREAD_OUTBOX: Kind.UNREAD_OUTBOX,
}
"""The first prefix that matches applies."""
_REFUSED_STEP: Final = re.compile(r"activity .+? \(step `(?!undo/)")
_INTERRUPTED_STEP: Final = re.compile(
    r"[^:]+ \(.+\) (was interrupted \d+ times|lost \d+ owners) in a row"
)


def checked(kind: str) -> str:
    """Return the kind in a command, which may be empty. Raises `UsageError` for an unknown one."""
    if kind and kind not in [*Kind]:
        raise UsageError(f"{kind!r:.60} is no kind of reason")
    return kind


def of_sentence(reason: str, *, is_refused: bool) -> Kind:
    """Return the kind of a reason that was stored without one. ``is_refused`` means that the run has no owner."""
    for prefix, kind in _BY_PREFIX.items():
        if reason.startswith(prefix):
            return kind
    if is_refused:
        if is_unregistered(reason):
            return Kind.UNREGISTERED_WORKFLOW
        return Kind.MISSING_ACTIVITY if _REFUSED_STEP.match(reason) else Kind.FAILED_REPLAY
    if reason.endswith("; its clean-up has already run"):
        return Kind.BUG_AFTER_CLEANUP
    return Kind.INTERRUPTED_STEP if _INTERRUPTED_STEP.match(reason) else Kind.BUG


def of_fault(run: Run) -> Kind | None:
    """Return the kind of `Run.fault`, or None if the run has none."""
    if not run.fault:
        return None
    return Kind(run.fault_kind) if run.fault_kind else of_sentence(run.fault, is_refused=False)


def of_reason(run: Run) -> Kind | None:
    """Return the kind of a live run's `Run.reason`, or None if the run is not parked."""
    if run.owner or run.reason == run.fault:
        return of_fault(run)
    if run.refusal_kind and run.reason != NOBODY_YET:
        return Kind(run.refusal_kind)
    return of_sentence(run.reason, is_refused=True)
