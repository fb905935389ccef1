"""Finds the failures, the cancellations and the clean-up in a history, for a retry. Pure functions of events.

To *retry* a failed run is to drop the end of its history, so that the run executes those steps again.

*Clean-up* is a step that code requests while an exception propagates, as in a `finally` block; its event says so. It
needs special care when a retry drops it:

    try:
        yield lock_and_import()    # Fails the run, and is attempted again.
    finally:
        yield unlock()             # Has succeeded, but must run again: the new attempt takes the lock again.

`final_cleanup` and `cleanup_after_repeated` find such steps.

A *path* is a step's name in its run, and a *compensation* is a step that undoes another. A *group* is a set of
concurrent branches. A step's *lane* lists the groups and branches around it, outermost first: it is ``()`` in the main
code, ``(group, branch)`` inside one branch, and two items longer for each further level.

This release refuses a retry that would drop a step with an effect, such as `unlock`. But earlier releases accepted it,
and their retries may still be in the Raft log, which every replica must apply alike. So a change to the results of
these functions requires a new cluster format (`raftoral.formats`).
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
    # A failure is stored as a list that starts with the error's name.
    return event.value[0] if failed and isinstance(event.value, list) else None  # type: ignore[union-attr]


def is_cancellation(event: Event) -> bool:
    """Return whether an event ends a step because its branch was cancelled."""
    # An *ask* is a step that calls another run, such as an update. That run can itself answer with the error
    # "Cancelled", so the name proves nothing, and a flag is used. `AskEnded` is a subclass of `ActivityEnded`, and so
    # must be tested first.
    if isinstance(event, AskEnded):
        return event.is_stopped
    # The same holds for a child.
    if isinstance(event, ChildEnded):
        return event.stopped
    # `ChildAbandoned` and `AskDetached` say that the code has stopped waiting for a child or for an ask.
    return isinstance(event, ChildAbandoned | AskDetached) or (
        isinstance(event, ActivityEnded) and failure_name(event) == "Cancelled"
    )


def is_failure(event: Event) -> TypeGuard[StepEnd]:
    """Return whether an event is the failure of an ordinary step.

    That excludes a compensation, whose path starts with `UNDO`, and a cancellation. It also excludes the step of an AI
    agent that has stopped to wait for a person, which is stored as a failure with the name `WAITS`.
    """
    failed = isinstance(event, StepEnd) and not event.ok and not event.path.startswith(UNDO)
    return failed and not is_cancellation(event) and failure_name(event) != WAITS


def cleanup_steps(events: Sequence[Event]) -> set[str]:
    """Return the steps that are marked as clean-up after an exception. Runs of early releases have no such marks."""
    return {
        each.path
        for each in events
        if isinstance(each, ActivityEnded | ChildRequested) and each.cleanup
    }


def final_cleanup(events: Sequence[Event], since: int) -> set[str]:
    """Return the clean-up steps that belong to the run's end, which started at position ``since``.

    These are the ones from that position on, and the earlier ones after which the run took no ordinary step. If the
    code has caught an error after `unlock` and gone on with other steps, that `unlock` is not part of the end.
    """
    marked = cleanup_steps(events)
    # Fast path: the run has no clean-up.
    if not marked:
        return marked
    # The scan runs backwards, so when it reaches `unlock`, `ordinary` has the lanes of the ordinary steps after it.
    # `has_event_after` says whether the code went on to one of them. A step in a concurrent branch does not count.
    lanes, ordinary, final = lanes_of(events), LaterEvents(), set[str]()
    for at, event in reversed([*enumerate(events)]):
        if isinstance(event, ActivityEnded | ChildRequested) and event.cleanup:
            if at >= since or not ordinary.has_event_after(lanes[at]):
                final.add(event.path)
        # An ordinary step: the end of a step, a received message or a fired timer that is no clean-up or compensation.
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
    # The scan runs backwards, so it meets `unlock` before the failure that has led to it. `pending` has, by lane, the
    # clean-up steps whose cause it has yet to reach. `lanes_by_group` has those lanes by their innermost group.
    pending = defaultdict[Lane, set[str]](set)
    lanes_by_group = defaultdict[str, set[Lane]](set)

    def add(lane: Lane, paths: Collection[str]) -> None:
        pending[lane].update(paths)
        if lane:
            group, _branch = lane[-2:]
            lanes_by_group[group].add(lane)

    for at in reversed(range(since, len(events))):
        event, lane, path = events[at], lanes[at], path_of(events[at])
        if path in marked:
            add(lane, [path])
        elif isinstance(event, BranchesOpened):
            # The group at `path` starts here, and the clean-up that is still pending in its branches has no cause
            # inside them. So it moves to the lane around the group, where the search goes on.
            add(lane, [each for inner in lanes_by_group[path] for each in pending.pop(inner, ())])
        elif is_cancellation(event) or (is_failure(event) and path in repeated):
            # This step runs again. So does the clean-up after it, in its own branch and in the enclosing ones. Each
            # level of branches adds two items to a lane.
            for length in range(0, len(lane) + 1, 2):
                found |= pending.pop(lane[:length], set())
        elif isinstance(event, StepEnd) and not path.startswith(UNDO):
            # The clean-up follows a step that is not attempted again.
            pending.pop(lane, None)
    return found
