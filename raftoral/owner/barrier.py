"""Keeps whatever would win a race from overtaking a message that was acknowledged earlier.

A run races the signal ``withdrawn`` against a manager's approval. At 9:00 the customer withdraws the claim. The
application writes that signal to its *outbox*, a table whose rows are delivered a little later. At 9:01 the manager
approves. The decision reaches the run first, but it must not win.

A *contender* is what would end a pending step: a timer, a signal, an update, a topic's event, a callback's result or a
decision. Its time is when it was due, or was acknowledged. An earlier message for a *rival*, another branch of the
race, can be in three places:

- In an outbox, or on its way from a topic. These *sources* are asked, in that order since an outbox feeds topics, until
  they have delivered all that they had at the contender's time.
- In the mailbox of a step that is waiting for it. The run takes the oldest message first (`raftoral.owner.mailboxes`).
- In the mailbox of a step that a busy branch has yet to reach (`raftoral.replay.rivalry`). The contender waits for that
  branch's steps, unless it is a timer, whose purpose is to limit them.

A run without such a rival asks nothing, and neither does a message for a branch that never ends, such as a listener.
`raftoral.owner.advancing` delays the contenders.

An `Inlet` is a way by which a message reaches a branch, such as "the signal ``withdrawn``". An `Arrival` is a message's
place in the order of all messages of its run.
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
    STEP = auto()


class Barrier(NamedTuple):
    """How a node asks the sources what they have delivered to a run.

    ``clear_until`` asks the outbox, and ``delivered_until`` the topics. Each gets a time, and returns until when the
    run has all messages of that source. If that is earlier than the given time, the node processes the run again once
    it has changed, or once the outbox ``is_overdue``; see `raftoral.owner.outbox_timers`.
    """

    has_outbox: Callable[[], bool] = lambda: False
    clear_until: Callable[[Run, int], int] = lambda _run, at: at
    delivered_until: Callable[[Run, int], int] = lambda _run, at: at
    is_overdue: Callable[[], bool] = lambda: False

    def sources(self, reader: Reader, run: Run, inlets: Iterable[Inlet]) -> Sources:
        """Return the sources that may have a message for one of these inlets."""
        found, has_outbox = Sources.NONE, self.has_outbox()
        # `run.subscribes` says that the run subscribes to topics, and `inlet.outbox` that an outbox can send this
        # signal.
        for inlet in inlets if has_outbox or run.subscribes else ():
            if inlet.outbox and has_outbox:
                found |= Sources.OUTBOX
            may_be_event = inlet.kind == SIGNAL and run.subscribes
            # A topic's event is delivered as a signal. If only parts of the name are known (`is_pattern`), it may be
            # any topic's.
            if may_be_event and (
                inlet.is_pattern or subscriptions.has_topic(reader, run.id, inlet.name)
            ):
                found |= Sources.TOPICS
        return found

    def passed(self, run: Run, sources: Sources, times: Collection[int]) -> list[int]:
        """Return those ``times`` up to which the ``sources`` have delivered everything to the run."""
        passed = [*times]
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
        # `rivals.open` are the inlets at which the rivals wait now, and `rivals.ahead` those that they have yet to
        # reach.
        if earlier_at(reader, run, replay, rivals.ahead, arrival):
            return Behind.STEP
        # A rival is still subscribing to a topic, which may then deliver an earlier event.
        if rivals.is_subscribing:
            return Behind.DELIVERY
        sources = self.sources(reader, run, rivals.open | rivals.ahead)
        # A message that an early release has stored has no time (`at` is 0), so no source can be asked about it.
        if sources and arrival.at and not self.passed(run, sources, [time_before(run, arrival)]):
            return Behind.DELIVERY
        return None


def time_before(run: Run, arrival: Arrival) -> int:
    """Return the run's time just before a message. Its own time would not do, since an outbox may still list it."""
    # `clock_offset` converts from the time of the Raft log to the run's own clock.
    return arrival.at - run.clock_offset - 1


def earlier_at(
    reader: Reader, run: Run, replay: Replay, inlets: Iterable[Inlet], arrival: Arrival
) -> Inlet | None:
    """Return one of the ``inlets`` that has a message from before ``arrival``, or None.

    A branch that waits for several messages in parallel cannot end by one of them. So an inlet counts only if those
    ``beside`` it have an earlier message too.
    """

    def is_earlier(inlet: Inlet) -> bool:
        end = replay.callbacks.ended.get(inlet.name) if inlet.kind == CALLBACK else None
        if end is not None:
            # The callback's result is in the history already, and counts until the code has read it.
            return end.ok and inlet.name not in replay.callbacks.read
        oldest = mailboxes.arrival_at(reader, run.id, inlet)
        return oldest is not None and oldest < arrival

    for inlet in sorted(inlets, key=lambda each: each.name):
        if is_earlier(inlet) and all(any(map(is_earlier, each)) for each in inlet.beside):
            return inlet
    return None
