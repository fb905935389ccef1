"""Finds a run's *lasting work*: what may have had an effect outside it, was not compensated, and is not clean-up.

To *compensate* a step is to undo it with another step, such as a refund. *Clean-up* is what the code does while an
exception propagates, as in a `finally` block. A *path* is the name of a step in its run.

`charge_card` fails, and the code falls back on `send_invoice`. If the run is retried later, `charge_card` must not be
attempted again, because the invoice is out. `raftoral.machines.retry.causes` has that rule, and this module finds what
counts as work for it: activities that may have taken effect, children, completed callbacks, received signals and
handled updates.

If the fallback was a child that failed, the parent's history does not show whether it has sent the invoice.
`may_have_worked` then reads the histories of the child and its descendants. They may be in other Raft groups, so it is
a generator: it yields a `Read` for each, and the caller sends the history back. A run has one history for each of its
*generations*; a retry or a continue-as-new starts the next.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftoral.machines.retry.steps import (
    cleanup_steps,
    path_of,
)
from raftoral.machines.retry.truncation import compensated_steps
from raftoral.replay.attempt_outcomes import step_outcomes
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.history import (
    CallbackEnded,
    ChildEnded,
    ChildRequested,
    GenerationEnd,
    RunEnded,
    SignalReceived,
    UpdateAccepted,
    UpdateAnswered,
    UpdateResponded,
    decode,
)

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    from raftoral.replay.history import Event


class Read(NamedTuple):
    """A request for one generation of a run; None means its newest."""

    run_id: str
    generation: int | None = None


class Generation(NamedTuple):
    """The response to a `Read`. It is None instead if that history is gone."""

    number: int
    events: Sequence[bytes]


def lasting_work(events: Sequence[Event]) -> set[int]:
    """Return the positions of the lasting work in a history, except for the `unfinished_children`."""
    # `outcomes` says of each activity, by path, whether it may have had an effect.
    outcomes, unfinished = step_outcomes(events), unfinished_children(events)
    undone_or_cleanup = compensated_steps(events) | cleanup_steps(events)
    last_of_step = {path_of(event): at for at, event in enumerate(events)}

    def is_work(at: int, event: Event) -> bool:
        path = path_of(event)
        # A path that starts with `UNDO` is that of a compensation, which takes work back.
        if path in undone_or_cleanup or path.startswith(UNDO):
            return False
        if path in outcomes:
            # An activity counts once, at its last event.
            return at == last_of_step[path] and outcomes[path].may_have_effect
        # A callback or a child that has failed is no work by this event, and neither is an update that was refused.
        # An update has either one event, `UpdateAnswered`, or two: `UpdateAccepted`, and later `UpdateResponded`.
        if isinstance(event, CallbackEnded | ChildEnded | UpdateAnswered | UpdateAccepted):
            return event.ok
        # The caller has got this response, even if it is an error. It counts unless clean-up code has sent it.
        if isinstance(event, UpdateResponded):
            return not event.cleanup
        # A received signal counts. So does the start of a child, unless the child was awaited and did not complete:
        # only its own history shows what such a child has done.
        return isinstance(event, SignalReceived | ChildRequested) and at not in unfinished

    return {at for at, event in enumerate(events) if is_work(at, event)}


def unfinished_children(events: Sequence[Event]) -> dict[int, str]:
    """Return the ids of the awaited children that did not complete, by the positions of their requests.

    Only their own histories show whether they did lasting work. A ``detached`` child is not awaited, and one that was
    started as ``cleanup`` does no lasting work.
    """
    completed = {each.path for each in events if isinstance(each, ChildEnded) and each.ok}
    return {
        at: event.id
        for at, event in enumerate(events)
        if isinstance(event, ChildRequested)
        and not (event.detached or event.cleanup or event.path in completed)
    }


def may_have_worked(run_id: str) -> Generator[Read, Generation | None, bool]:
    """Return False if a run and its descendants have ended, and none of their generations did lasting work."""
    pending, seen = [Read(run_id)], {run_id}
    while pending:
        request = pending.pop()
        # The history is gone, so assume the worst.
        if (generation := (yield request)) is None:
            return True
        events = [*map(decode, generation.events)]
        # An attempt records nothing until it ends. So a run that is still live, or that was terminated in the middle of
        # an attempt, may have done work that its history does not show.
        last = events[-1]
        is_live = not isinstance(last, GenerationEnd)
        is_terminated = isinstance(last, RunEnded) and last.status == "terminated"
        if is_terminated or is_live or lasting_work(events):
            return True
        # This generation did no lasting work itself, but its failed children may have.
        children = {*unfinished_children(events).values()} - seen
        seen |= children
        pending += map(Read, sorted(children))
        # Read the run's earlier histories too. The first one has the number 0.
        if generation.number:
            pending.append(Read(request.run_id, generation.number - 1))
    return False
