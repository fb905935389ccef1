"""Ends the pending steps of a retried run as they ended before the retry, and in the same order.

A retry cuts a failed run's history back, and the code runs again from there. Suppose that the part which is cut off had
a race, in which a timer won against the signal ``approved``, and that the signal has arrived since. Left alone, the
signal would win this time. The code would take another path, although the steps after the timeout are done.

So `raftoral.machines.retry.outcomes` has recorded a *rank* for each *wait* (a step that the code is blocked on) that
had ended: its place in the order of those ends. Of the open waits, the one with the lowest rank goes first, and the
others are *deferred*. A wait without a rank had lost, was still open, or is new; it is deferred until no open wait has
a rank. So the same branches win, and each message reaches the same wait.

Three refinements keep this from blocking a run:

- Only open waits are compared. If a repeated step leads the code elsewhere, the ranks of waits that it never reaches
  defer nothing.
- A step that is executed again is deferred only by lower ranks in other branches of a *contest*: a race, or a group
  that ends once ``enough`` branches have succeeded. So parallel steps stay parallel.
- An *ask* (an update to another run, or a wait for its result) that is sent again may wait forever, or for a parallel
  branch to release something. So it defers only the other branches of its contests, and not their time limits.

The ends of children and callbacks are normally appended by the run's group, and would come out of order. So after a
retry the group *withholds* them, until this module appends them or releases them with `MarkCallback`.

A wait is identified by its *path*, and ``replay.waits`` has the open ones. ``core`` is the run's state on its node. An
`Outcome` is the record of how a wait had ended, with its rank. A `WorkWait` is an activity's step or an ask. The
decision `Later` leaves a wait open, and `Settle` appends an event for it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, assert_never

from raftoral.ids import Millis
from raftoral.machines.children import children
from raftoral.machines.records import runs
from raftoral.machines.retry import outcomes
from raftoral.owner import decisions, mailboxes
from raftoral.replay.effects import SleepUntil
from raftoral.replay.effects.sagas import OUTCOME, UNDO
from raftoral.replay.history import CallbackOpened, TimerFired, TimerStarted, decode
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
    WorkWait,
    timer_due,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftoral.kv import Reader
    from raftoral.machines.retry.outcomes import Outcome
    from raftoral.owner.state import OwnerState
    from raftoral.replay.interpreter import Replay
    from raftoral.replay.waits import Wait

SPAN_TOLERANCE_MS: Final = 10_000
"""A history has a timer's end, but only roughly its start. Timers whose lengths differ by more are different ones."""


class _Rank(NamedTuple):
    """The rank of an open wait, which is ``order``.

    ``is_attempted`` means that the step is executed again, and does not reuse its earlier result. ``contests`` has the
    path of each contest around it, with the index of its branch. ``carries`` has the callbacks whose tokens the step
    hands out.
    """

    order: tuple[int, ...]
    is_attempted: bool
    contests: list[tuple[str, int]]
    carries: Sequence[str]


class Retracing:
    """The ranks of one retried run's open waits. All of it is derived from stored state and the replay."""

    def __init__(self) -> None:
        self.deferred: dict[str, None] = {}
        """The paths of the waits that must let another go first."""
        self.unstarted: dict[str, None] = {}
        """The paths of the children and asks that wait for a commit, such as that of a child's request."""
        self._ranks: dict[str, _Rank] = {}
        self._first = ""
        """The path of the wait with the lowest rank."""
        self._asks: dict[str, _Rank] = {}
        """The ranks of the asks that wait for another run again. They are not in ``_ranks``."""
        self._asking: dict[str, dict[int, tuple[int, ...]]] = {}
        """Like ``_leaders``, for the ranks in ``_asks``."""
        self._leaders: dict[str, dict[int, tuple[int, ...]]] = {}
        """For each contest, the lowest rank in each of its two leading branches, by the index of the branch."""
        self._requested: set[str] = set()
        """The callbacks whose tokens a repeated step is handing out again."""

    def update(
        self, core: OwnerState, reader: Reader, replay: Replay, changed: Iterable[str]
    ) -> list[str]:
        """Take note of the waits that have ``changed``, and return the deferred ones that may now proceed."""
        for path in changed:
            self.deferred.pop(path, None)
            self.unstarted.pop(path, None)
            self._refresh(core, reader, replay, path)
        while self._ranks:
            self._first = min(self._ranks, key=lambda path: self._ranks[path].order)
            if self._refresh(core, reader, replay, self._first):
                break  # Otherwise another wait has taken its message, or its result was dropped.
        self._leaders, self._asking = _leaders_of(self._ranks), _leaders_of(self._asks)
        ranks = (*self._ranks.values(), *self._asks.values())
        self._requested = {path for each in ranks if each.is_attempted for path in each.carries}
        self.deferred = {path: None for path in self.deferred if path in replay.waits}
        return [
            path
            for path in self.deferred
            if path in self._requested or not self._must_wait(core, replay.waits[path])
        ]

    def _refresh(self, core: OwnerState, reader: Reader, replay: Replay, path: str) -> bool:
        """Look up the rank of a wait, and return whether it has one."""
        self._asks.pop(path, None)
        wait = replay.waits.get(path)
        outcome = None if wait is None else _outcome_of(core, reader, wait)
        # A callback has two ranks: that of its opening (`TokenWait`), and that of its end.
        order = outcome and (outcome.opened if isinstance(wait, TokenWait) else outcome.rank)
        if outcome is None or not order:
            self._ranks.pop(path, None)
            return False
        # `reused_answer` is the step's result from before the retry, if that still applies.
        is_attempted = isinstance(wait, WorkWait) and core.reused_answer(path, wait.call) is None
        # The third refinement: such an ask is ranked apart, so that it defers only its rivals.
        if is_attempted and isinstance(wait, AskWait) and wait.effect.verb in ("update", "result"):
            self._ranks.pop(path, None)
            self._asks[path] = _Rank(tuple(order), True, replay.contests(path), outcome.carries)
            return False
        if is_attempted and isinstance(wait, WorkWait) and wait.cancelling:
            # The step is cancelled, so it will not start. Before the retry, its group of branches had stayed open until
            # the step was compensated. So the step takes the rank of that compensation.
            order, is_attempted = _last_rank(core, reader, path, order), False
        contests = replay.contests(path)
        self._ranks[path] = _Rank(tuple(order), is_attempted, contests, outcome.carries)
        return True

    def _must_wait(self, core: OwnerState, wait: Wait) -> bool:
        """Return whether a wait must be deferred."""
        if not (self._ranks or self._asks):
            return False
        rank = self._ranks.get(wait.path) or self._asks.get(wait.path)
        if isinstance(wait, WorkWait):
            # The path of a compensation starts with `UNDO`.
            is_ending = wait.cancelling or wait.cleanup or wait.path.startswith(UNDO)
            # A step that has started cannot be deferred any more. Nor is a cancelled step or clean-up, unless it has a
            # rank and the run is not cancelled.
            if core.has_started(wait) or (is_ending and (rank is None or core.run.cancel_asked)):
                return False
        # No branch waits for this callback, so its end cannot change the code's path.
        if rank is None and isinstance(wait, CallbackWait) and wait.abandoned:
            return False
        if self._asking and core.replay and self._follows_ask(core.replay, wait, rank):
            return True
        if not self._ranks or wait.path == self._first:
            return False
        if rank is None:
            return True
        # An end that is only repeated waits for every lower rank. A step that is executed again waits only for a lower
        # rank in another branch of one of its contests.
        return not rank.is_attempted or any(
            rival != index and order < rank.order
            for group, index in rank.contests
            for rival, order in self._leaders.get(group, {}).items()
        )

    def _follows_ask(self, replay: Replay, wait: Wait, rank: _Rank | None) -> bool:
        """Return whether a rival branch repeats an ask with a lower rank, and the wait is not its time limit."""
        return any(
            rival != index and (rank is None or order < rank.order)
            for group, index in replay.contests(wait.path)
            for rival, order in self._asking.get(group, {}).items()
        ) and not (rank is None and isinstance(wait, TimerWait) and any(replay.time_limits([wait])))

    def decide(self, core: OwnerState, reader: Reader, wait: Wait) -> decisions.Decision | None:
        """Return the next action for a wait, or None if the usual rule decides it."""
        path = wait.path
        if self._must_wait(core, wait):
            self.deferred[path] = None
            if path in self._requested and _is_withheld(wait, _outcome_of(core, reader, wait)):
                # Release the callback early: the step that hands out its token may wait for the token's holder.
                return decisions.MarkCallback(abandoned=False)
            return decisions.Later()
        self.deferred.pop(path, None)
        if isinstance(wait, AskWait) and core.replay is not None and core.replay.yielded:
            # The code has `yielded` events that are not committed yet. They may replace a child that is the target.
            self.unstarted[path] = None
            return decisions.Later()
        outcome = None if isinstance(wait, WorkWait) else _outcome_of(core, reader, wait)
        if outcome is None:
            return None
        match wait:
            case TimerWait() | SignalWait() if outcome.kind == outcomes.TIMER:
                assert core.replay is not None
                if wait.due is not None:
                    # The timer has started again. If it had fired before the retry, it fires without another wait.
                    return decisions.Settle(TimerFired(path)) if outcome.rank else None
                # A time limit that had not fired starts again, and a `SleepUntil` has its date from the code. Any other
                # timer keeps its due time.
                is_limit = not outcome.rank and any(core.replay.time_limits([wait]))
                if is_limit or isinstance(wait.effect, SleepUntil):
                    return None
                return decisions.Settle(TimerStarted(path, Millis(outcome.due)))
            case TokenWait():
                # The callback gets its earlier token, which its holder may still have.
                fresh = decisions.decide(wait, core)
                assert isinstance(fresh, decisions.Settle)
                assert isinstance(fresh.event, CallbackOpened)
                token = core.decrypted.token(outcome.token) if core.decrypted else outcome.token
                return decisions.Settle(decisions.with_token(wait, fresh.event, token, core))
            # The request that starts the child is not committed yet.
            case ChildWait() if children.find(reader, core.run.id, path) is None:
                self.unstarted[path] = None
                return decisions.Later()
            # Append the end that the group has withheld.
            case CallbackWait() | ChildWait() if outcome.event:
                data = core.decrypted.event(outcome.event) if core.decrypted else outcome.event
                return decisions.Settle(decode(data))
            case ChildWait():
                self.unstarted[path] = None
                return decisions.MarkCallback(abandoned=False)  # It has not lost this time.
            case _ if _is_withheld(wait, outcome):
                return decisions.MarkCallback(abandoned=False)
            case _:
                return None

    def is_repeating(self, path: str) -> bool:
        """Return whether the wait at ``path`` ends as it did before, whatever has arrived since."""
        return path in self._ranks


def _leaders_of(ranks: dict[str, _Rank]) -> dict[str, dict[int, tuple[int, ...]]]:
    """Return `Retracing._leaders`. Two branches are enough, since one of them is a rival of any given branch."""
    found: dict[str, dict[int, tuple[int, ...]]] = {}
    for order, _, contests, _ in sorted(ranks.values()):
        for group, index in contests:
            if len(leaders := found.setdefault(group, {})) < 2:
                leaders.setdefault(index, order)
    return found


def _is_withheld(wait: Wait, outcome: Outcome | None) -> bool:
    """Return whether a wait is a callback whose result the code could read, but the group would refuse."""
    is_wanted = isinstance(wait, CallbackWait) and not wait.abandoned
    return is_wanted and outcome is not None and outcome.is_withheld


def _last_rank(core: OwnerState, reader: Reader, path: str, rank: Sequence[int]) -> Sequence[int]:
    """Return the rank of the end of a step's compensation, or else the step's own ``rank``."""
    # The paths of the compensation, and of the step by which a saga finds out whether it must compensate.
    for each in f"{UNDO}{path}", f"{UNDO}{path}{OUTCOME}":
        compensation = outcomes.find(reader, core.run, each, outcomes.ACTIVITY)
        if compensation and compensation.rank[:1] == rank[:1]:  # In the same generation.
            return compensation.rank
    return rank


def _outcome_of(core: OwnerState, reader: Reader, wait: Wait) -> Outcome | None:
    """Return the record at a wait's path, if it is about the same wait and can happen again."""
    outcome = outcomes.find(reader, core.run, wait.path)
    if outcome is None:
        return None
    match wait:
        case ComputeWait() | AskWait():
            is_stopped = outcome.kind == outcomes.STOPPED and wait.cancelling
            applies = is_stopped or outcome.kind == outcomes.ACTIVITY
        case ValueWait():
            applies = outcome.kind == outcomes.VALUE
        case SignalWait() | UpdateWait() if outcome.kind == outcomes.MESSAGE:
            applies = mailboxes.arrival(reader, core.run.id, wait) is not None
        case UpdateWait() | VerdictWait():
            applies = False
        case TimerWait() | SignalWait():
            applies = outcome.kind == outcomes.TIMER and _is_same_timer(core, reader, wait, outcome)
        case TokenWait():
            applies = outcome.kind == outcomes.CALLBACK
        case CallbackWait():
            applies = outcome.token == wait.token
        case ChildWait():
            child = children.find(reader, core.run.id, wait.path)
            applies = outcome.kind == outcomes.CHILD and (child is None or child.is_withheld)
        case _:
            assert_never(wait)
    return outcome if applies else None


def _is_same_timer(
    core: OwnerState, reader: Reader, wait: TimerWait | SignalWait, timer: Outcome
) -> bool:
    """Return whether a wait has the recorded timer.

    Under the same code, it must have about the same length. Other code keeps the timer whatever its length, as in a
    migration.
    """
    now = core.now()
    due = timer_due(wait.effect, now, runs.clock_ahead(reader, core.run))
    if due is None:
        return False
    if isinstance(wait.effect, SleepUntil):
        return (due if wait.due is None else wait.due) <= now
    if wait.due is not None:
        return wait.due == timer.due
    code = (core.replay and core.replay.code_hash) or core.run.meaning_hash
    return timer.code != code or abs(due - now - timer.span) <= SPAN_TOLERANCE_MS
