"""Recognizes runs that make no progress although they wait for nothing external.

Suppose that a bug in Raftoral makes a run's node propose an event that the run's Raft group always refuses. The node
would build the same proposal again every 50 ms, and the run would look as if it were running, forever. Such a run is
*stalled*. It is *parked*, that is stopped with a visible reason, and not repaired, since a silent repair would hide the
bug. There are two checks:

- `Refusals` counts identical refusals while the history does not grow.
- `is_due` finds a *wait*, a step that the workflow is blocked on, for which the node should have acted. It repeats the
  conditions of `raftoral.owner.decisions` on purpose, so that it is independent of the code that it watches.

The *owner* is the node that executes the run, and a *settlement* is its proposal to append events.

The module also has the reasons for parking a run whose own code is too slow, or crashes its node. Other modules detect
those two cases.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, assert_never

from raftoral.machines.asks import asks
from raftoral.machines.records import runs
from raftoral.machines.runs import callback_results, callbacks
from raftoral.replay.waits import (
    AskWait,
    CallbackWait,
    ChildWait,
    ComputeWait,
    SignalWait,
    TimerWait,
    TokenWait,
    UpdateWait,
    ValueWait,
    VerdictWait,
)

if TYPE_CHECKING:
    from raftoral.ids import Millis, RunId
    from raftoral.kv import Reader
    from raftoral.replay.waits import Wait

REASON: Final = "it has stalled: "
"""The prefix of the reason of every stalled run."""


SLOW_REASON: Final = "a step computes for "
"""The prefix of the reason of a run whose workflow code computes for too long."""

CRASH_REASON: Final = "its workflow code may be what ends the nodes' processes: "
"""The prefix of the reason of a run that no node replays; see `raftoral.runtime.execution.replays.replay_crashes`."""

REFUSALS_MIN: Final = 100
REFUSED_FOR_MS: Final = 30_000
"""A run is stalled once the same refusal has been repeated this often, and for this long on the group's clock."""

REFUSAL_GAP_MS: Final = 5_000
"""A refusal this long after the previous one starts a new streak: the owner was not retrying in between."""


class Refusals(NamedTuple):
    """A streak of settlements that were refused for the reason ``why`` while the history had ``length`` events.

    ``since`` and ``last`` are times on the owner's estimate of the group's clock.
    """

    why: str
    length: int
    since: Millis
    last: Millis
    number: int = 1

    def is_stalled(self, applied_at: Millis) -> bool:
        """Return whether the streak counts as a stall. ``applied_at`` is the time of the last applied entry.

        That time is used instead of the estimate, so that an owner whose clock is ahead only waits.
        """
        return self.number >= REFUSALS_MIN and applied_at >= self.since + REFUSED_FOR_MS


def count_refusal(streak: Refusals | None, why: str, length: int, now: Millis) -> Refusals:
    """Return the streak after one more refusal."""
    if (
        streak
        and (streak.why, streak.length) == (why, length)
        and now < streak.last + REFUSAL_GAP_MS
    ):
        return streak._replace(last=now, number=streak.number + 1)
    return Refusals(why, length, now, now)


def is_due(wait: Wait, reader: Reader, run_id: RunId, now: Millis) -> bool:
    """Return whether the owner must act on a wait that has no work in flight. This runs no workflow code."""
    match wait:
        case ComputeWait():
            # An activity's step is due unless it waits for one of two times. `not_before` is that of its next attempt.
            # Until `unsafe_from`, it waits for a former owner to say whether that node has attempted it.
            return max(wait.not_before or 0, wait.unsafe_from or 0) <= now
        case TimerWait():
            # Without `due`, the owner has yet to record the timer's start.
            return wait.due is None or wait.due <= now
        case SignalWait():
            # The signal has arrived in the run's mailbox, or the wait's timeout has passed.
            has_mail = runs.oldest_mail(reader, run_id, wait.effect.name) is not None
            return has_mail or (wait.due is not None and wait.due <= now)
        case UpdateWait():
            # An *update* is a message whose sender awaits the workflow's response. One has arrived.
            return runs.oldest_update(reader, run_id, wait.effect.name) is not None
        case CallbackWait():
            # A *callback* waits for an outside system to report a result. The owner must act if the group has no record
            # of it, if the result has arrived, or if its time is up.
            record = callbacks.find(reader, run_id, wait.path)
            has_result = callback_results.find(reader, run_id, wait.path) is not None
            return record is None or has_result or bool(record.overdue(now))
        # The owner itself makes these: a value such as `Now`, and the token of a callback.
        case ValueWait() | TokenWait():
            return True
        # A step on another run. While the group has a record of it, the step is due once the reply is in `value`. If
        # the history shows it as sent, but the group has no record, the owner must send it again or end it.
        case AskWait():
            ask = asks.find(reader, run_id, wait.path)
            return wait.is_sent if ask is None else bool(ask.value)
        # The group appends the end of a child, and an operator's decision on a step.
        case ChildWait() | VerdictWait():
            return False
        case _:
            assert_never(wait)
