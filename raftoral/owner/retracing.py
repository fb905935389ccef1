"""Ends the pending steps of a retried run as they ended before the retry, and in the same order.

A retry cuts a failed run's history back, and the code runs again from there. Suppose that the part which is cut off had
a race, in which a timer won against the signal ``approved``, and that the signal has arrived since. Left alone, the
signal would win this time. The code would take another path, although the steps after the timeout are done.

So the retry stores an `Outcome` for each *wait* that it cuts off. A wait is a step that the code is blocked on, and its
*path* names it within the run. If the wait had ended, its outcome has a *rank*, its place in the order of those ends:

    wait                  before the retry    rank    after the retry
    the timer             fired               12      goes first, and wins again
    signal ``approved``   lost                none    is *deferred* while any open wait has a rank

Of the open waits, the one with the lowest rank goes first, and the others are deferred. So the same branches win, and
each message reaches the same wait. Three refinements keep this from blocking a run:

1. Only open waits are compared. If the code takes another path this time, the waits that it never reaches defer
   nothing.
2. An activity that must be executed again does not wait for all lower ranks, since parallel steps would then run one
   by one. It waits only for its *rivals*: the other branches of a *contest* that it is in. A contest is a race, or a
   group of branches that ends once enough of them have succeeded.
3. An *ask* is a request to another run, such as an update, or a wait for its result. If it is sent again, its response
   may never come, or may depend on a parallel branch. So it defers only its rivals, and not even a rival that is
   merely its time limit.

A *callback* is a wait that an outside party ends, with a *token* that an activity has handed out. The run's Raft group
normally appends the end of a callback or of a child as soon as it arrives, which could overtake a ranked wait. So after
a retry the group *withholds* such ends. This module appends the recorded end in its turn, or else tells the group that
the code awaits it (`MarkCallback`).

The node that executes the run calls `Retracing.update` when waits have changed, and `Retracing.decide` for each wait.
Throughout, ``core`` is the run's state on that node, and ``replay.waits`` has the open waits.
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
"""Two timers count as the same if their lengths differ by at most this. A history shows a length only roughly."""


class _Rank(NamedTuple):
    """An open wait that has a rank.

    - ``order``: the rank, such as ``(-1, 12, ...)`` for a wait that ended at position 12 of history number 1.
      Each retry starts a new history. Its number is negated, so that the waits of the latest one go first.
    - ``is_attempted``: the step is executed again, and does not reuse its earlier result.
    - ``contests``: for each contest around the wait, the contest's path and the index of the wait's branch.
    - ``carries``: the paths of the callbacks whose tokens the step hands out.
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
        """The paths of the children and asks that must be decided again after the run's next commit."""
        self._ranks: dict[str, _Rank] = {}
        """The open waits that have a rank, by path."""
        self._first = ""
        """The path of the wait with the lowest rank."""
        self._asks: dict[str, _Rank] = {}
        """The asks of refinement 3, by path. They are kept out of ``_ranks``, where they would defer every wait."""
        self._ask_leaders: dict[str, dict[int, tuple[int, ...]]] = {}
        """The lowest ranks of ``_asks`` in each contest; see `_leaders_of`."""
        self._leaders: dict[str, dict[int, tuple[int, ...]]] = {}
        """The lowest ranks of ``_ranks`` in each contest; see `_leaders_of`."""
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
        # Find the lowest rank that still applies. A wait loses its rank if, for example, another wait has taken its
        # message. `_refresh` then removes it, and the loop tries the next one.
        while self._ranks:
            self._first = min(self._ranks, key=lambda path: self._ranks[path].order)
            if self._refresh(core, reader, replay, self._first):
                break
        self._leaders, self._ask_leaders = _leaders_of(self._ranks), _leaders_of(self._asks)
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
        # A `WorkWait` is an activity's step or an ask. `reused_answer` is its result from before the retry, if that
        # still applies.
        is_attempted = isinstance(wait, WorkWait) and core.reused_answer(path, wait.call) is None
        # Refinement 3: such an ask is ranked apart, so that it defers only its rivals.
        if is_attempted and isinstance(wait, AskWait) and wait.effect.verb in ("update", "result"):
            self._ranks.pop(path, None)
            self._asks[path] = _Rank(tuple(order), True, replay.contests(path), outcome.carries)
            return False
        if is_attempted and isinstance(wait, WorkWait) and wait.cancelling:
            # The step is cancelled, so it will not start. If it was undone by a compensation before the retry, its
            # group of branches had ended only after that. So the step takes the rank of the compensation.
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
            # A compensation undoes an earlier step, and its path starts with `UNDO`.
            is_ending = wait.cancelling or wait.cleanup or wait.path.startswith(UNDO)
            # It is too late to defer a step that has started. And a step that only winds work down (it is cancelled,
            # cleans up or compensates) waits just to keep its own place in the order. Without a rank it has no such
            # place, and once the run is cancelled, it goes ahead regardless.
            if core.has_started(wait) or (is_ending and (rank is None or core.run.cancel_asked)):
                return False
        # No branch waits for this callback, so its end cannot change the code's path.
        if rank is None and isinstance(wait, CallbackWait) and wait.abandoned:
            return False
        if self._ask_leaders and core.replay and self._follows_ask(core.replay, wait, rank):
            return True
        if not self._ranks or wait.path == self._first:
            return False
        if rank is None:
            return True
        # A wait that only repeats its earlier end is deferred by every lower rank. A step that is executed again is
        # deferred only by a rival's lower rank (refinement 2).
        return not rank.is_attempted or any(
            rival != index and order < rank.order
            for group, index in rank.contests
            for rival, order in self._leaders.get(group, {}).items()
        )

    def _follows_ask(self, replay: Replay, wait: Wait, rank: _Rank | None) -> bool:
        """Return whether a rival branch repeats an ask with a lower rank, and the wait is not its time limit."""
        has_earlier_rival = any(
            rival != index and (rank is None or order < rank.order)
            for group, index in replay.contests(wait.path)
            for rival, order in self._ask_leaders.get(group, {}).items()
        )
        if not has_earlier_rival:
            return False
        # Suppose that the ask had beaten a one-hour timer, which therefore has no rank. This time the response may
        # never come, so that timer must be able to fire.
        is_time_limit = (
            rank is None and isinstance(wait, TimerWait) and any(replay.time_limits([wait]))
        )
        return not is_time_limit

    def decide(self, core: OwnerState, reader: Reader, wait: Wait) -> decisions.Decision | None:
        """Return the next action for a wait, or None to treat it as in a run that was never retried.

        The action `Later` leaves the wait open, and `Settle` appends an event for it.
        """
        path = wait.path
        if self._must_wait(core, wait):
            self.deferred[path] = None
            if path in self._requested and _is_withheld(wait, _outcome_of(core, reader, wait)):
                # Let the group accept the callback's result before its turn. The step that hands out the token may
                # itself wait until the token's holder has sent that result.
                return decisions.MarkCallback(abandoned=False)
            return decisions.Later()
        self.deferred.pop(path, None)
        if isinstance(wait, AskWait) and core.replay is not None and core.replay.yielded:
            # The code has yielded events that are not committed yet. One of them may start the ask's target, a child,
            # anew. So send the ask only after their commit.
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
                # The timer has yet to be started. A time limit that had not fired gets its full length again, and a
                # `SleepUntil` has its date from the code. Any other timer keeps the due time that it had.
                is_limit = not outcome.rank and any(core.replay.time_limits([wait]))
                if is_limit or isinstance(wait.effect, SleepUntil):
                    return None
                return decisions.Settle(TimerStarted(path, Millis(outcome.due)))
            case TokenWait():
                # The callback is opened with its earlier token, which the outside party may still have. For an
                # encrypted run, `core.decrypted` supplies the plaintext.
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
            # The child has no recorded end, as after losing a race. The group starts it again only once it is told that
            # the code awaits it.
            case ChildWait():
                self.unstarted[path] = None
                return decisions.MarkCallback(abandoned=False)
            case _ if _is_withheld(wait, outcome):
                return decisions.MarkCallback(abandoned=False)
            case _:
                return None

    def is_repeating(self, path: str) -> bool:
        """Return whether the wait at ``path`` ends as it did before, whatever has arrived since."""
        return path in self._ranks


def _leaders_of(ranks: dict[str, _Rank]) -> dict[str, dict[int, tuple[int, ...]]]:
    """Return ``{contest: {index of a branch: its lowest rank}}``, for the two branches with the lowest ranks.

    A wait needs only the lowest rank outside its own branch, and that is always one of these two.
    """
    found: dict[str, dict[int, tuple[int, ...]]] = {}
    for order, _, contests, _ in sorted(ranks.values()):
        for group, index in contests:
            if len(leaders := found.setdefault(group, {})) < 2:
                leaders.setdefault(index, order)
    return found


def _is_withheld(wait: Wait, outcome: Outcome | None) -> bool:
    """Return whether a wait is a callback that the code wants, but for which the group still refuses results."""
    is_wanted = isinstance(wait, CallbackWait) and not wait.abandoned
    return is_wanted and outcome is not None and outcome.is_withheld


def _last_rank(core: OwnerState, reader: Reader, path: str, rank: Sequence[int]) -> Sequence[int]:
    """Return the rank of the end of a step's compensation, or else the step's own ``rank``."""
    # The paths of the compensation, and of the step by which a saga finds out whether it must compensate.
    for each in f"{UNDO}{path}", f"{UNDO}{path}{OUTCOME}":
        compensation = outcomes.find(reader, core.run, each, outcomes.ACTIVITY)
        # The first number of a rank names the history. A compensation from another history does not count.
        if compensation and compensation.rank[:1] == rank[:1]:
            return compensation.rank
    return rank


def _outcome_of(core: OwnerState, reader: Reader, wait: Wait) -> Outcome | None:
    """Return the `Outcome` at a wait's path, if it still applies.

    Changed code may have another kind of step at that path, and a message that the wait had received may be gone.
    """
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
        # An update's wait can repeat only the receipt of a message, which is the case above. A wait for an operator's
        # verdict on a step repeats nothing.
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

    If the code is unchanged, the timer must have about the same length as before. If the code was edited, the recorded
    timer applies whatever its length, as it does when a live run is moved to new code.
    """
    now = core.now()
    due = timer_due(wait.effect, now, runs.clock_ahead(reader, core.run))
    if due is None:
        return False
    # A sleep until a date can repeat its earlier end only if that date has passed.
    if isinstance(wait.effect, SleepUntil):
        return (due if wait.due is None else wait.due) <= now
    if wait.due is not None:
        return wait.due == timer.due
    # Python code can be edited under a run, so its replay has the current hash. Other code has the run's stored hash.
    code = (core.replay and core.replay.code_hash) or core.run.meaning_hash
    is_edited = timer.code != code
    return is_edited or abs(due - now - timer.span) <= SPAN_TOLERANCE_MS
