"""Plays the holder of a callback's token in a test: sends its heartbeats, and completes it.

A *callback* is a step that gives a token to an outside system, and waits until that system completes it. With
``callbacks={"payment": Takes("2h", "paid")}``, the test completes the callback ``payment`` two hours after it has
opened, on the virtual clock of its `World`. An *approval* is a callback that a person decides.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from raftoral.errors import CallbackOver, UsageError
from raftoral.ids import Millis
from raftoral.machines.runs.callbacks import overdue
from raftoral.replay.effects import as_span
from raftoral.replay.errors.failures import failure_of
from raftoral.replay.history import CallbackOpened, CellSet
from raftoral.replay.keys import DECISION, REQUEST
from raftoral.testing.mocks import Takes, as_takes
from raftoral.values import millis_of

if TYPE_CHECKING:
    from raftoral.replay.history import Event
    from raftoral.testing.world import World


class Openings:
    """Finds the event after which a test may complete a callback.

    That is usually its `CallbackOpened`. An approval stores its request next, as a checkpoint (`CellSet`), and is open
    only then.
    """

    def __init__(self) -> None:
        self._approvals: dict[tuple[str, str], CallbackOpened] = {}
        """The approvals that have yet to store their request, by run id and the path of that checkpoint."""

    def completed_by(self, run_id: str, event: Event) -> CallbackOpened | None:
        """Return the callback that is fully open with this committed event, or None."""
        if isinstance(event, CallbackOpened):
            if not event.approval:
                return event
            # A step's *path* is its unique name. That of an approval's callback ends with `DECISION`, and that of its
            # checkpoint has `REQUEST` there.
            self._approvals[run_id, event.path.removesuffix(DECISION) + REQUEST] = event
        elif isinstance(event, CellSet):
            return self._approvals.pop((run_id, event.path), None)
        return None


def schedule_callback(world: World, opened: CallbackOpened, outcome: Any) -> None:
    """Schedule the heartbeats and the ``outcome`` of a callback that has just opened, until it times out."""
    # A plain outcome comes at once, and a `Takes` after its own duration. `beats` are the times of its
    # heartbeats. All times are milliseconds from now.
    takes = as_takes(Takes("0s", outcome))
    span = millis_of(as_span(takes.span))
    beats = sorted(millis_of(as_span(each)) for each in takes.beats)
    actions = [(at, partial(_beat, world, opened.token)) for at in beats if at < span]
    end = (
        partial(_decide, world, opened.approval)
        if opened.approval
        else partial(_complete, world, opened.token)
    )
    actions.append((span, partial(end, takes.result)))
    last = 0
    for after, action in actions:
        # `opened.beat` is the heartbeat timeout, and `opened.due` the callback's deadline. 0 means none.
        heartbeat_due = world.clock + last + opened.beat if opened.beat else None
        # The callback times out before this action, so the rest would come too late.
        if overdue(opened.due or None, heartbeat_due, Millis(world.clock + after)):
            return
        world.at(timedelta(milliseconds=after), action)
        last = after


def _beat(world: World, token: str) -> None:
    # A heartbeat is refused if the callback is over. Ignore that, since `_complete` decides whether it is a test error.
    with suppress(UsageError):
        world.beat(token)


def _decide(world: World, approval_id: str, decision: Any) -> None:
    # The workflow may have withdrawn the approval, which is not a test error.
    with suppress(CallbackOver):
        world.decide(approval_id, decision)


def _complete(world: World, token: str, value: Any) -> None:
    """Complete a callback with ``value``, or fail it if ``value`` is an exception."""
    if world.is_abandoned(token):
        return  # Its branch has lost a race, was cancelled or has failed. That is not a test error.
    if isinstance(value, BaseException):
        # The stored form of an error is `[name, message, details]`.
        failure: Any = failure_of(value)
        world.fail(token, *failure)
    else:
        world.complete(token, value)
