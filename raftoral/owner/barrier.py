"""Makes a race fair: nothing may win it ahead of a message that was acknowledged earlier.

A run races the signal ``withdrawn`` against a manager's approval:

    9:00  The customer withdraws. The application writes the signal to its *outbox*, a table that is delivered later.
    9:01  The manager approves. That decision reaches the run first, but it must not win.

The approval is a *contender*: something that would end a pending step. So is a timer that is due, or any other message.
The other branches of its race are its *rivals*. The contender must wait while a rival may have an earlier message,
which can be in four places:

1. In a *source*: the outbox, or a topic (a publish-subscribe channel). The contender waits until each source has
   delivered all that it had at the contender's time. The outbox is asked first, since it also feeds topics.
2. In the run's mailbox, while a rival is waiting for it. That needs nothing here, since the run takes the oldest
   message first (`raftoral.owner.mailboxes`).
3. In the mailbox, while the rival is still busy with the steps before its wait (`raftoral.replay.rivalry`). The
   contender waits for those steps. A timer does not, since its purpose is to limit how long they take. When it is due,
   the busy rival has lost, and a message that has waited for that rival goes ahead of the timer.
4. Already read by a rival that has not ended yet. Suppose that the rival is itself a race, which the message has won,
   and is still cancelling its losers. The contender waits until they have stopped.

This module only answers whether a contender must wait; `raftoral.owner.advancing` delays it.

An `Inlet` is a way by which a message reaches a branch, such as "the signal ``withdrawn``". An `Arrival` is a message's
place in the order of all messages of its run, with its time in ``at``. A message is a signal, an update (which gets a
response), or the result of a *callback*, a step that someone outside completes.
"""

from __future__ import annotations

from enum import Enum, Flag, auto
from typing import TYPE_CHECKING, NamedTuple

from raftoral.machines.topics import subscriptions
from raftoral.owner import mailboxes
from raftoral.replay.inlets import CALLBACK, SIGNAL

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from raftoral.kv import Reader
    from raftoral.machines.records.runs import Run
    from raftoral.machines.runs.mail import Arrival
    from raftoral.replay.inlets import Inlet
    from raftoral.replay.interpreter import Replay
    from raftoral.replay.rivalry import Rivals


class Sources(Flag):
    """The places that acknowledge a message before it is in its mailbox."""

    NONE = 0
    OUTBOX = auto()
    TOPICS = auto()


class Behind(Enum):
    """What a message has to wait for."""

    DELIVERY = auto()
    """A source may still deliver an earlier message."""
    STEP = auto()
    """A rival has an earlier message in the mailbox, and must finish its steps before it can take that."""


class Barrier(NamedTuple):
    """The callbacks with which a node asks the sources what they have delivered to a run.

    ``clear_until`` asks the outbox, and ``delivered_until`` asks the topics. For example, ``clear_until(run, 9:01)``
    returns 8:59 if the outbox is known to have delivered only the messages up to 8:59. The contender then waits, and
    the node processes the run again when the source has caught up.

    ``is_overdue`` says that the outbox has been behind for too long, so that an operator must be told
    (`raftoral.owner.outbox_timers`). The defaults describe a cluster without sources.
    """

    has_outbox: Callable[[], bool] = lambda: False
    clear_until: Callable[[Run, int], int] = lambda _run, at: at
    delivered_until: Callable[[Run, int], int] = lambda _run, at: at
    is_overdue: Callable[[], bool] = lambda: False

    def sources(self, reader: Reader, run: Run, inlets: Iterable[Inlet]) -> Sources:
        """Return the sources that may have a message for one of these inlets."""
        found, has_outbox = Sources.NONE, self.has_outbox()
        # There is no outbox, and the run subscribes to no topic.
        if not (has_outbox or run.subscribes):
            return found
        for inlet in inlets:
            # `inlet.outbox` says that this signal may come through the outbox.
            if inlet.outbox and has_outbox:
                found |= Sources.OUTBOX
            may_be_event = inlet.kind == SIGNAL and run.subscribes
            # A topic's event is delivered as a signal with the topic's name. If the code computes the name, only a
            # pattern such as `withdraw-*` is known, and any topic is assumed to match.
            if may_be_event and (
                inlet.is_pattern or subscriptions.has_topic(reader, run.id, inlet.name)
            ):
                found |= Sources.TOPICS
        return found

    def passed(self, run: Run, sources: Sources, times: Collection[int]) -> list[int]:
        """Return those ``times`` up to which the ``sources`` have delivered everything to the run."""
        passed = [*times]
        # Each source is asked once, about the latest time that is left.
        if passed and Sources.OUTBOX in sources:
            until = self.clear_until(run, max(passed))
            passed = [at for at in passed if at <= until]
        if passed and Sources.TOPICS in sources and run.subscribes:
            until = self.delivered_until(run, max(passed))
            passed = [at for at in passed if at <= until]
        return passed

    def holds(
        self, reader: Reader, run: Run, replay: Replay, rivals: Rivals, arrival: Arrival
    ) -> Behind | None:
        """Return what a message with this ``arrival`` must wait for, or None.

        The caller deals with older messages that rivals are already waiting for.
        """
        # Place 1 of the module's list. `rivals.open` are the inlets at which the rivals already wait, and
        # `rivals.ahead` those that they have yet to reach. The sources are asked first, so that they have responded by
        # the time that a wait for steps ends.
        sources = self.sources(reader, run, rivals.open | rivals.ahead)
        # A message that an early release has stored has no time (`at` is 0), so no source can be asked about it.
        is_undelivered = (
            sources and arrival.at and not self.passed(run, sources, [time_before(run, arrival)])
        )
        # Place 3.
        if earlier_at(reader, run, replay, rivals.ahead, arrival):
            return Behind.STEP
        # Place 4. `rivals.deciding` are the messages that they have read, and can end with.
        if mailboxes.any_before(reader, run, rivals.deciding, arrival.at):
            return Behind.STEP
        # A rival that is still subscribing to a topic has yet to get the events that were published earlier.
        return Behind.DELIVERY if is_undelivered or rivals.is_subscribing else None


def time_before(run: Run, arrival: Arrival) -> int:
    """Return the run's time one millisecond before a message.

    The sources are asked about that time. If they were asked about the message's own time, an outbox that still lists
    this very message would make it wait for itself.
    """
    # A message has the time of the Raft log. The run's own clock is behind that by `clock_offset`.
    return arrival.at - run.clock_offset - 1


def earlier_at(
    reader: Reader, run: Run, replay: Replay, inlets: Iterable[Inlet], arrival: Arrival
) -> Inlet | None:
    """Return one of the ``inlets`` that has a message from before ``arrival``, or None.

    A branch that waits for ``paid`` and ``packed`` in parallel ends only when it has both, so an earlier ``paid`` alone
    would not have won the race. The inlet therefore counts only if each of those waits has an earlier message.
    ``inlet.beside`` has one item for each wait: the inlets of which any one would end it.
    """

    def is_earlier(inlet: Inlet) -> bool:
        end = replay.callbacks.ended.get(inlet.name) if inlet.kind == CALLBACK else None
        if end is not None:
            # This callback's result has gone into the history, and so is in no mailbox. A successful one counts as
            # earlier until the code has read it.
            return end.ok and inlet.name not in replay.callbacks.read
        oldest = mailboxes.arrival_at(reader, run.id, inlet)
        return oldest is not None and oldest < arrival

    # Sort, so that the result does not depend on the order of a set.
    for inlet in sorted(inlets, key=lambda each: each.name):
        if is_earlier(inlet) and all(any(map(is_earlier, wait)) for wait in inlet.beside):
            return inlet
    return None
