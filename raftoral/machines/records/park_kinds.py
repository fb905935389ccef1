"""The kinds of reason why a run is *parked*: blocked until code or a person changes something.

A parked run has a sentence for its operator, such as "a step computes for ...". Code must act on the cause too. For
example, a replay of that run could hold up a node, while one that waits after a restore is harmless. But an encrypted
run may not store its sentence as plain text. So code decides by a `Kind`, which is stored beside the text from cluster
format 8 on. `raftoral.owner.obstacles` says how each is handled.

Older records have only the sentence, from which `of_sentence` derives the kind. ``tests/golden/test_reasons.py`` pins
those sentences.

Most runs park in one of two ways. Its *owner*, the node that executes it, reports a *fault*, such as a bug. Or every
member has *refused* the run, for example for lack of its code, and it has no owner. A `Run` stores the first as
``fault`` and ``fault_kind``, and the second as ``reason`` and ``refusal_kind``.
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
    """The workflow's code has raised an exception that it does not declare."""
    BUG_AFTER_CLEANUP = auto()
    """The same, and its clean-up code has already run."""
    SLOW_CODE = auto()
    """The code computes for too long between two steps."""
    CRASHING_CODE = auto()
    """The code may be what ends the nodes' processes."""
    INTERRUPTED_STEP = auto()
    """A step has lost its process or its owner too often in a row."""
    STALLED = auto()
    """The run makes no progress, although it waits for nothing external."""
    TARGET_VERSION = auto()
    """The code of another run has refused a message from this one, or a subscription was refused."""
    LOST_FIELD = auto()
    """Continuing as new would lose a stored field."""
    UNREAD_OUTBOX = auto()
    """A timer is due, but an earlier signal may still be in the application's outbox table."""
    RESTORED = auto()
    """After a restore from a backup, the run has reached work that conflicts with the original cluster's."""
    RESTORED_STEP = auto()
    """After a restore, it has reached an ``at_most_once`` step that may have been done."""
    RESTORED_REPEAT = auto()
    """Likewise for a step that is not idempotent."""
    RESTORED_TIMER = auto()
    """After a restore, a timer is due that a lost message might have beaten."""
    RESTORED_SIGNAL = auto()
    """After a restore, an outbox has delivered a signal again."""
    CLOSED = auto()
    """After a restore, it has reached a step, and no operator has reopened the cluster yet."""

    # A run has the following kinds only while it has no owner.
    UNASSIGNED = auto()
    """No member of its group is up."""
    UNREGISTERED_WORKFLOW = auto()
    """The node's application lacks the workflow."""
    DIFFERENT_CODE = auto()
    """The node has the workflow, but not the run's code."""
    INCOMPLETE_CODE = auto()
    """The node lacks something that the version needs, such as an activity."""
    FAILED_REPLAY = auto()
    """The history cannot be replayed on the node."""
    CORRUPTED_REPLAY = auto()
    """The handler of an update has spoilt the state of the replay."""
    UNREADABLE_MESSAGE = auto()
    """The node's code cannot read a message, which stays in its mailbox for other code."""
    MISSING_FIELD = auto()
    """A class in the node's code lacks a field that the run has stored."""
    MISSING_ACTIVITY = auto()
    """No node or worker can make the call of the next step."""
    MISSING_COMPENSATION = auto()
    """Likewise for a step that undoes an earlier one."""
    REFUSED_START = auto()
    """It is a child or a scheduled run that no deployed version accepts."""


HARMFUL_TO_REPLAY: Final = frozenset({Kind.SLOW_CODE, Kind.CRASHING_CODE})
"""A replay of such a run could hold up a node, or end its process."""
AWAITING_RESUME: Final = frozenset({Kind.RESTORED_TIMER, Kind.RESTORED_SIGNAL, Kind.CLOSED})
"""The run is parked only before a timer, a signal or a step, and is otherwise healthy."""
BEFORE_RESTORED_STEP: Final = frozenset({Kind.RESTORED_STEP, Kind.RESTORED_REPEAT})
"""The original cluster may have done the step after the backup. It is ``at_most_once``, or just not idempotent."""
AFTER_RESTORE: Final = AWAITING_RESUME | BEFORE_RESTORED_STEP | {Kind.RESTORED}

UNREAD_OUTBOX: Final = "a timer is due, but an outbox is not being delivered: "
"""How the sentences of `Kind.UNREAD_OUTBOX` begin. `raftoral.owner.outbox_timers` completes them."""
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
"""Matches a sentence about the activity of a step, unless that step undoes another."""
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
    # No prefix matches. A refusal is then taken for a failed replay, and a fault for a bug, unless it shows more.
    if is_refused:
        if is_unregistered(reason):
            return Kind.UNREGISTERED_WORKFLOW
        return Kind.MISSING_ACTIVITY if _REFUSED_STEP.match(reason) else Kind.FAILED_REPLAY
    if reason.endswith("; its clean-up has already run"):
        return Kind.BUG_AFTER_CLEANUP
    return Kind.INTERRUPTED_STEP if _INTERRUPTED_STEP.match(reason) else Kind.BUG


def of_fault(run: Run) -> Kind | None:
    """Return the kind of the fault that a run's owner has reported, or None if the run has none."""
    if not run.fault:
        return None
    return Kind(run.fault_kind) if run.fault_kind else of_sentence(run.fault, is_refused=False)


def of_reason(run: Run) -> Kind | None:
    """Return the kind of a live run's `Run.reason`, or None if the run is not parked."""
    # A run that has lost its owner may still show the fault that this owner had reported.
    if run.owner or run.reason == run.fault:
        return of_fault(run)
    # `NOBODY_YET` is the reason while no member is up. The stored kind may be left from an earlier refusal.
    if run.refusal_kind and run.reason != NOBODY_YET:
        return Kind(run.refusal_kind)
    return of_sentence(run.reason, is_refused=True)
