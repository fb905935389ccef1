"""Find the failures, the cancellations and the clean-up in a history. Pure functions of events.

`apply` uses these functions, so changing their results requires a new cluster format.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, TypeGuard

from raftoral.machines.retry.lanes import Lane, LaterEvents, lanes_of
from raftoral.replay.activity.questions import WAITS
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.history import (
    ActivityEnded,
    AskDetached,
    AskEnded,
    BranchesOpened,
    BranchProgress,
    ChildAbandoned,
    ChildEnded,
    ChildRequested,
    StepEnd,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftoral.replay.history import Event
    from raftoral.values import Value


def path_of(event: Event) -> str:
    """Return the path of an event's step; empty for an event of the whole run."""
    return getattr(event, "path", "")


def failure_name(event: Event) -> Value:
    """Return the name of the error with which an event ends a step; None for any other event."""
    failed = isinstance(event, StepEnd) and not event.ok
    return event.value[0] if failed and isinstance(event.value, list) else None  # type: ignore[union-attr]


def is_cancellation(event: Event) -> bool:
    """Return whether an event ends a step because its branch was cancelled."""
    if isinstance(event, AskEnded):
        return event.is_stopped
    if isinstance(event, ChildEnded):
        return event.stopped
    return isinstance(event, ChildAbandoned | AskDetached) or (
        isinstance(event, ActivityEnded) and failure_name(event) == "Cancelled"
    )


def is_failure(event: Event) -> TypeGuard[StepEnd]:
    """Return whether an event is a step's own failure: not a compensation's, a cancellation or an agent's wait."""
    failed = isinstance(event, StepEnd) and not event.ok and not event.path.startswith(UNDO)
    return failed and not is_cancellation(event) and failure_name(event) != WAITS


def cleanup_steps(events: Sequence[Event]) -> set[str]:
    """Return the steps that are marked as clean-up after an exception. There are none before format 4."""
    return {
        each.path
        for each in events
        if isinstance(each, ActivityEnded | ChildRequested) and each.cleanup
    }


def final_cleanup(events: Sequence[Event], since: int) -> set[str]:
    """Return the clean-up steps that belong to the run's end, which started at position ``since``.

    These are the ones after that position, and the earlier ones after which the run took no ordinary step.
    """
    marked = cleanup_steps(events)
    if not marked:
        return marked
    lanes, ordinary, final = lanes_of(events), LaterEvents(), set[str]()
    for at, event in reversed([*enumerate(events)]):
        if isinstance(event, ActivityEnded | ChildRequested) and event.cleanup:
            if at >= since or not ordinary.has_event_after(lanes[at]):
                final.add(event.path)
        elif isinstance(event, BranchProgress) and not (
            event.path in marked or event.path.startswith(UNDO)
        ):
            ordinary.add(lanes[at])
    return final


def cleanup_after_repeated(
    events: Sequence[Event], since: int, repeated: Collection[str]
) -> set[str]:
    """Return the clean-up steps that follow a step which a retry from position ``since`` attempts again.

    Such a step was cancelled, as in a branch that lost a race, or its failure is in ``repeated``. Its new attempt
    may acquire again what the clean-up has released.
    """
    marked = cleanup_steps(events)
    if not marked:
        return marked
    lanes, found = lanes_of(events), set[str]()
    # The clean-up whose cause the backward scan has yet to reach, by lane, and these lanes by group.
    pending = defaultdict[Lane, set[str]](set)
    branches = defaultdict[str, set[Lane]](set)

    def add(lane: Lane, paths: Collection[str]) -> None:
        pending[lane].update(paths)
        if lane:
            branches[lane[-2]].add(lane)

    for at in reversed(range(since, len(events))):
        event, lane, path = events[at], lanes[at], getattr(events[at], "path", "")
        if path in marked:
            add(lane, [path])
        elif isinstance(event, BranchesOpened):
            add(lane, [each for inner in branches[path] for each in pending.pop(inner, ())])
        elif is_cancellation(event) or (is_failure(event) and path in repeated):
            for length in range(0, len(lane) + 1, 2):
                found |= pending.pop(lane[:length], set())
        elif isinstance(event, StepEnd) and not path.startswith(UNDO):
            pending.pop(lane, None)
    return found
