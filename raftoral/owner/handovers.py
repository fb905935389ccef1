"""Passes a run to another node if this process cannot run one of its steps.

This is a layer of `raftoral.owner.core.RunOwner`, the state machine of the node that executes, or *owns*, a run. A
*handover* moves the run to another member of its Raft group.

Node 1 owns a run with two branches. One polls a service in a loop, and the other reaches ``render``, an activity that
only node 2 has. That step is *unrunnable* here. A handover at once would cut off a running poll, so the run moves once
it is idle. But the loop would never let it become idle. So after an attempt has ended here, the owner leaves the loop's
next step unstarted (``_left_waiting``), and hands the run over.

A handover that names no next owner counts as this node's *refusal*, and once all members have refused a run, it
is *parked*: stopped until code is deployed. If this node has left a step waiting, it names a member instead, since the
run may have to come back for that step.

An `Obstacle` is a reason why this node cannot go on with a run, with a text and a kind. If it concerns the whole run,
`_hand_over` gives the run up at once, or `_hand_over_settled` after a last *settlement*: the Raft proposal that appends
the run's new events to its history.

The methods return a `Ready`, the actions that the node then performs. They use these fields of `raftoral.owner.state`,
most of which are keyed by a step's *path*, its unique name in the run:

    replay.waits     the pending steps
    _attempts        the steps whose activity is running
    _permits         the steps that wait in a queue (False), or that it has admitted (True)
    _claimed         the steps whose start is being recorded, so that they are about to run
    _answers         the events of finished steps that are not committed yet; `_unsent` are not even proposed
    _in_flight       the proposed events. `yielded` counts those that the workflow's code has produced
    leaving          whether the handover is proposed, after which this node does nothing more for the run
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines.records import runs
from raftoral.machines.records.park_kinds import Kind
from raftoral.owner.attempts import Attempts
from raftoral.owner.obstacles import Handling, Obstacle
from raftoral.owner.protocol import (
    NOTHING,
    Ready,
)
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.waits import (
    ComputeWait,
)

if TYPE_CHECKING:
    from raftoral.ids import NodeId
    from raftoral.replay.interpreter import Replay
    from raftoral.replay.waits import Wait


class Handovers(Attempts):
    """The layer of `RunOwner` that gives a run up."""

    __slots__ = ()

    def _hand_over(self, why: Obstacle) -> Ready:
        """Stop acting for the run, and return the action that passes it to another node."""
        # Remember the reason, unless an earlier one already calls for a handover (`refuses_run`). The handover is then
        # proposed again if this proposal is lost or has to wait.
        if not self.obstacles.refuses_run:
            self.obstacles[Handling.HAND_OVER] = why
        if self._in_flight.is_paced:
            # A large event is proposed with a delay. The handover would overtake it, and the event would be lost.
            return NOTHING
        self.leaving = True
        return Ready(hand_over=why.text, kind=why.kind)

    def _hand_over_settled(self, replay: Replay, why: Obstacle) -> Ready:
        """Commit the results of the attempts in flight, start nothing, and then hand the run over.

        Suppose that the history has an ``Order`` with a ``coupon``, and this node's code was rolled back to a class
        without that field. It must not go on with such values. But the results of running activities are worth keeping.
        """
        # A settlement includes all events that the code has yielded, and a new one might lack the field. So results are
        # committed only if every yielded event has already been proposed. Otherwise the run is handed over without
        # them.
        has_proposed_all = replay.yielded == self._in_flight.yielded
        if has_proposed_all:
            if self._unsent and (settle := self._build_settlement(replay)):
                return Ready(settle, self._in_flight.round)
            is_stopping = any(wait.cancelling or wait.due for wait in self._attempts.values())
            # Wait for uncommitted results and for running attempts. But some attempts need this owner to act, which it
            # no longer does. One may be blocked after saving an intermediate result (`_parts`), or may have to be
            # stopped, because it is cancelled or has a deadline (`due`).
            attempts_need_owner = self._parts or is_stopping
            if self._answers or (self._attempts and not attempts_need_owner):
                return NOTHING
        # As in `_hand_over`, do not overtake a large event.
        if self._in_flight.is_paced:
            return NOTHING
        self.leaving = True
        return Ready(hand_over=why.text, kind=why.kind)

    def _drop_ended_unrunnable(self, replay: Replay) -> None:
        """Forget the unrunnable steps that have ended. If none remains, continue the steps that waited for them."""
        self._unrunnable = {
            path: why for path, why in self._unrunnable.items() if path in replay.waits
        }
        if not self._unrunnable:
            # `_mark` makes the owner look at these steps again.
            self._mark(self._left_waiting)
            self._left_waiting.clear()

    def _hand_over_unrunnable(self, ready: Ready) -> Ready:
        """Add a handover to the actions ``ready`` once the run is idle, since one of its steps cannot run here."""
        # `held` is set while this node is leaving or stopping, when it gives up all its runs anyway.
        if self.held or not self.idle():
            return ready
        # Steps that wait in a queue do not count for `idle`, so look at each.
        for path, is_admitted in self._permits.items():
            wait = self.replay.waits.get(path) if self.replay else None
            # A step that its queue has admitted, or has yet to admit, runs before the handover. The exception is one
            # that is not admitted and also needs room on a worker or in a crowded pool. That may take long, and it can
            # wait at the next owner just as well.
            may_wait_elsewhere = (
                not is_admitted and isinstance(wait, ComputeWait) and self._needs_slot_permit(wait)
            )
            if not may_wait_elsewhere:
                return ready
        self.leaving = True
        # The first unrunnable step gives the reason. `unplaced` is that step's wait, from which the node may choose a
        # next owner that can run it. It is None if the step was refused only after this node had tried to start it.
        path, (why, unplaced) = next(iter(self._unrunnable.items()))
        # A path that starts with `UNDO` belongs to a compensation, a step that undoes an earlier one.
        kind = Kind.MISSING_COMPENSATION if path.startswith(UNDO) else Kind.MISSING_ACTIVITY
        return ready._replace(hand_over=why, kind=kind, unplaced=unplaced)

    def _is_left_to_next_owner(self, wait: Wait) -> bool:
        """Return whether this process cannot run a step, or must first let another node run one that it cannot.

        Checked before the step is started or queued. A step that can run here is left only if the handover can follow
        at once, and never if it has a deadline, which might pass meanwhile.
        """
        assert isinstance(wait, ComputeWait)
        # `_refusal` says why this process cannot run a step, for example that it lacks the activity.
        if wait.path not in self._unrunnable and (why := self._refusal(wait)):
            self._unrunnable[wait.path] = why, wait
        if not self._unrunnable:
            return False
        if wait.path in self._unrunnable:
            return True
        # This step can run here. Start it if no attempt has ended on this node yet, so that each owner makes progress.
        if not self._has_attempted:
            return False
        # Other steps delay the handover anyway, so nothing is gained by leaving this one.
        if self._attempts or self._permits or self._claimed:
            return False
        # Its deadline might pass during the handover, or no other member is up to take the run.
        if wait.effect.options.deadline is not None or not self._other_members():
            return False
        self._left_waiting[wait.path] = None
        return True

    def _other_members(self) -> list[NodeId]:
        return [node for node in runs.members_up(self._env.reader) if node != self._me]

    def next_in_turn(self) -> NodeId | None:
        """Return a random other member if this node hands over a run that it could continue, else None.

        Naming the next owner keeps this node off the list of refusals, so the run returns instead of parking.
        """
        if not self._left_waiting:
            return None
        members = self._other_members() or [self._me]
        return members[self.random_below(len(members))]

    def is_unrunnable(self, path: str) -> bool:
        """Return whether a step is due, but waits for a handover because this process cannot run it."""
        return path in self._unrunnable
