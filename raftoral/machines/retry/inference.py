"""Guesses why a run ended from the order of its events, as releases up to 0.5 did. Frozen: never correct it.

A retry keeps the start of a failed run's history, and drops the rest so that those steps run again. Where it does so is
the *cut* (`raftoral.machines.retry.truncation`). Today the command of a retry carries its cut. But an upgraded node may
still have to apply a command of release 0.5, which carries none. It must then find exactly the cut that the other
members found, or the replicas would differ. So this module keeps that release's guess, although the guess can repeat
work. `raftoral.machines.retry.causes` has the current rules, and uses `evidence_of` if it has nothing better.

    charge_card     failed: Declined    *handled*: the run made progress after it
    send_invoice    ok                  *progress*
    ship            failed: NoStock     the *cause*: its error equals the run's
    RunEnded        failed: NoStock

A cause is attempted again. A handled failure is not, since that could duplicate the work of its fallback. Progress
counts if it is in the failure's own branch, or after the *group* of concurrent branches that contains the failure.
Whatever follows the failure that ended the run is clean-up, not progress.

``at`` is always a position in the history. ``compensated`` holds the paths of undone steps. An event's *lane* is
``(group, branch, group, branch, ...)`` for the branches that enclose it. The *rules* of a run are flags for the
behaviour of the release that started it. A failed step is *in doubt* if it may have taken effect all the same, as when
a response was lost. The run's error is the code's *own* if no step has failed with it.

Several scans ask whether something has happened after an event, other than in a concurrent branch. They run backwards,
and add the lanes that they pass to a `LaterEvents`, whose ``has_event_after(lane)`` gives the answer.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from functools import cached_property
from typing import TYPE_CHECKING, Final

from raftoral.codec import normalize_packed, pack
from raftoral.machines.retry import truncation
from raftoral.machines.retry.lanes import LaterEvents, are_concurrent, lanes_of
from raftoral.machines.retry.steps import (
    cleanup_steps,
    failure_name,
    is_cancellation,
    is_failure,
    path_of,
)
from raftoral.machines.retry.truncation import Blame, Cut, Options
from raftoral.replay import stored_failures
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.errors.failures import outcome_unknown
from raftoral.replay.history import (
    EVENT_BYTES_MAX,
    ActivityEnded,
    AttemptClaimed,
    BranchesOpened,
    BranchProgress,
    CallbackEnded,
    CallbackOpened,
    ChildEnded,
    ChildRequested,
    RunEnded,
    RunStarted,
    SignalReceived,
    StepEnd,
    TimerFired,
    UpdateAccepted,
    UpdateAnswered,
    UpdateResponded,
    sealed_in,
)
from raftoral.replay.origins import Evidence
from raftoral.replay.rules import rules_of

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from raftoral.replay.history import Event
    from raftoral.values import Value

# For the lane ("race#0", "card"), `lane[_GROUPS]` is ("race#0",), and `lane[_BRANCHES]` is ("card",).
_GROUPS: Final = slice(0, None, 2)
_BRANCHES: Final = slice(1, None, 2)


def find_cut(events: Sequence[Event], options: Options, *, thorough: bool) -> Cut:
    """Return the cut for a command without one. Raises `UsageError` as `truncation.cut_before_causes` does.

    Unless it is ``thorough``, as every retry is since cluster format 3, only the last failure is attempted again.
    """
    last = truncation.end_of(events)
    # If failed compensations have ended the run, only those are attempted again.
    if cut := truncation.cut_for_compensations(events):
        return cut
    if not thorough:
        return _cut_before_last_failure(events, last)
    # The thorough retry. A `Blame` has the positions of the causes, and of the handled failures.
    undone = truncation.compensated_steps(events)

    def blame(stopped_at: int | None) -> Blame:
        # `stopped_at` is the position at which the run was stopped from outside, or None if it has failed.
        if stopped_at is None:
            return blame_failure(events, undone, _equals_end(last))
        return blame_stop(events, undone, stopped_at)

    cut = truncation.cut_before_causes(events, blame, options)
    return cut._replace(ordinary=ordinary_events(events, cut.undone, cut.causes, cut.origin))


def _cut_before_last_failure(events: Sequence[Event], last: RunEnded) -> Cut:
    """Return the cut that repeats only the last step that has failed with the run's error."""
    repeated, cut_at = _failed_step(events, last)
    # If no step has the run's error, the code has raised it. Then cut where the run began to undo its steps.
    is_own_error = cut_at == len(events) - 1 and last.status == "failed"
    if is_own_error:
        cut_at = truncation.start_of_compensations(events)
    # A step that was compensated must be done again, so the cut moves back before such steps.
    cut_at = truncation.move_before_compensated(events, cut_at)
    return truncation.cut_at_position(events, cut_at, {repeated})


def evidence_of(events: Sequence[Event]) -> Evidence:
    """Infer, without a replay, the causes and timeouts of a run that has recorded none.

    A failure is a cause only if it is the single one that equals the run's error.
    """
    is_end = _equals_end(truncation.end_of(events))
    if matching := [each.path for each in events if is_failure(each) and is_end(each.value)]:
        return Evidence(causes=matching if len(matching) == 1 else ())
    history = _History(events, compensated=())
    timeouts = [path_of(each) for at, each in enumerate(events) if history.is_timeout(at)]
    return Evidence(timeouts=timeouts)


def failed_steps(events: Sequence[Event]) -> list[str]:
    """Return the steps that seem to have ended a failed run with their own failure."""
    is_end = _equals_end(truncation.end_of(events))
    causes = blame_failure(events, truncation.compensated_steps(events), is_end).causes
    return [each.path for at in causes if is_failure(each := events[at]) and is_end(each.value)]


def _equals_end(last: RunEnded) -> Callable[[Value], bool]:
    """Return a test of whether a step's failure is the error with which the run has ended."""
    failure = _comparable_bytes(last.value)
    return lambda value: (
        _comparable_bytes(value) == failure or _matches_encrypted(value, last.value)
    )


def blame_failure(
    events: Sequence[Event], compensated: Collection[str], is_end: Callable[[Value], bool]
) -> Blame:
    """Return the blame for a failed run. ``is_end`` tests whether a failure is the one that the run ended with."""
    history = _History(events, compensated)
    matching = [at for at, each in enumerate(events) if is_failure(each) and is_end(each.value)]
    # If no step has the run's error, the code has raised its own. Blame the last thing that went wrong.
    is_own_error = not matching
    last = history.last_failure_or_timeout() if is_own_error else history.deciding_failure(matching)
    # Nothing went wrong that could be a cause. The failures must still be classified as handled or not.
    if last is None:
        return history.blame(
            until=len(events), last=None, matching=(), is_related=lambda _at: False
        )

    def is_related(at: int) -> bool:
        """Return whether an event may be a further cause, concurrent with ``last`` or before it."""
        if are_concurrent(history.lanes[at], history.lanes[last]):
            # Any failure in a concurrent branch counts. A timeout counts only if the run's error is the code's own.
            return is_failure(events[at]) or (is_own_error and history.is_timeout(at))
        # An earlier failure counts if it has the same name as `last`, or if the run's error is the code's own.
        may_be_cause = is_own_error or failure_name(events[at]) == failure_name(events[last])
        return at < last and is_failure(events[at]) and may_be_cause

    return history.blame(len(events), last, {*matching}, is_related)


def blame_stop(events: Sequence[Event], compensated: Collection[str], stopped_at: int) -> Blame:
    """Return the blame for a run that was cancelled or terminated at ``stopped_at``. No step is a cause."""
    history = _History(events, compensated)
    return history.blame(until=stopped_at, last=None, matching=(), is_related=lambda _at: False)


def ordinary_events(
    events: Sequence[Event], compensated: Collection[str], causes: Collection[int], stopped_at: int
) -> set[int]:
    """Return the positions of the events that are neither ``causes`` of the run's end nor its consequences.

    Without causes, those are the events before ``stopped_at``. Otherwise they are the ones that follow no cause in
    their branch, and precede the last cause or some progress of their branch.
    """
    if not causes:
        return {*range(stopped_at)}
    history, last = _History(events, compensated), max(causes)
    # First find the events that follow no cause. This scan runs forwards, so here `has_event_after` finds earlier
    # events.
    earlier_causes, unaffected = LaterEvents(), []
    for at, lane in enumerate(history.lanes):
        if at in causes:
            earlier_causes.add(lane)
        elif not earlier_causes.has_event_after(lane):
            unaffected.append(at)
    # Then, backwards, keep those among them that come before the last cause or before some progress.
    progress, ordinary = LaterEvents(), set[int]()
    for at in reversed(unaffected):
        if history.has_effect(events[at]):
            progress.add(history.lanes[at])
        if at < last or progress.has_event_after(history.lanes[at]):
            ordinary.add(at)
    return ordinary


class _History:
    """The events of a run, each with its lane."""

    def __init__(self, events: Sequence[Event], compensated: Collection[str]) -> None:
        self._events = events
        self._compensated = compensated
        # How many branches each group has.
        self._branch_counts = {
            each.path: each.n for each in events if isinstance(each, BranchesOpened)
        }
        # The number of each step's last attempt that was announced by an event (`AttemptClaimed`) before it started.
        self._started_attempts = {
            each.path: each.attempt for each in events if isinstance(each, AttemptClaimed)
        }
        # The steps that the code took while an exception propagated, as in a `finally` block.
        self._cleanup = cleanup_steps(events)
        self.lanes = lanes_of(events)
        self._races = self._find_races()

    def _find_races(self) -> set[str]:
        """Return the groups that seem to be races: one of their branches was cancelled, or has left no event."""
        # The branches of each group that have left an event.
        active: defaultdict[str, set[str]] = defaultdict(set)
        races: set[str] = set()
        for event, lane in zip(self._events, self.lanes, strict=True):
            if is_cancellation(event):
                races.update(lane[_GROUPS])
            # `BranchProgress` is the end of a step, a received message or a fired timer.
            elif isinstance(event, BranchProgress):
                for group, branch in zip(lane[_GROUPS], lane[_BRANCHES], strict=True):
                    active[group].add(branch)
        return races | {
            group for group, size in self._branch_counts.items() if len(active[group]) < size
        }

    @cached_property
    def _lone_steps(self) -> set[int]:
        """The positions of the events that are alone in their branches; none for a run of release 0.4 or earlier.

        `Race` of a signal and a sleep is how code sets a time limit. If the sleep wins, the loser may leave no trace:
        it has no event if it is cancelled in a sleep or in a wait for a message, and no cancellation if its step
        returns all the same. `_find_races` can then miss the race. So a sleep that is a whole branch counts as a time
        limit too.
        """
        started = self._events[0]
        if not (isinstance(started, RunStarted) and rules_of(started.rules).finds_race_limits):
            return set()
        progress = [at for at, each in enumerate(self._events) if isinstance(each, BranchProgress)]
        # The number of events in each branch, including those of nested branches. Each level adds two items to a lane.
        counts = Counter(
            self.lanes[at][:length]
            for at in progress
            for length in range(2, len(self.lanes[at]) + 1, 2)
        )
        return {at for at in progress if counts[self.lanes[at]] == 1}

    def is_timeout(self, at: int) -> bool:
        """Return whether the event at ``at`` may be a timeout: that of a signal, or a sleep in a race."""
        event = self._events[at]
        if not isinstance(event, TimerFired):
            return False
        # The last part of a sleep's path is like `sleep#0`. Any other timer is the timeout of a step.
        _, _, step_name = event.path.rpartition("/")
        is_sleep = step_name.startswith("sleep#")
        is_in_race = not self._races.isdisjoint(self.lanes[at][_GROUPS])
        return not is_sleep or is_in_race or at in self._lone_steps

    def has_effect(self, event: Event) -> bool:
        """Return whether an event is progress that is visible outside the run and was not compensated."""
        match event:
            # Clean-up, such as the release of a lock in `finally`, is no fallback for a failure.
            case ActivityEnded(path) | ChildEnded(path) | ChildRequested(path) if (
                path in self._cleanup
            ):
                return False
            # A path that starts with `UNDO` is that of a compensation.
            case ActivityEnded(path, ok=True):
                return not path.startswith(UNDO) and path not in self._compensated
            # A child has completed, or the run has exchanged something with the outside. An *update* is a request to a
            # run that gets a response.
            case ChildEnded(ok=True) | CallbackEnded(ok=True) | UpdateAnswered(ok=True):
                return True
            case UpdateAccepted() | UpdateResponded(cleanup=False):
                return True
            case _:
                # Nobody waits for a `detached` child, so its start is what counts.
                return isinstance(event, SignalReceived) or (
                    isinstance(event, ChildRequested) and event.detached
                )

    def _must_not_repeat(self, event: Event) -> bool:
        """Return whether an event is the failure of an ``at_most_once`` step that may have taken effect."""
        # An `at_most_once` step records `AttemptClaimed` before each attempt, so a step without one is not such a step.
        if not (isinstance(event, ActivityEnded) and event.path in self._started_attempts):
            return False
        # A step in a queue records a claim too, but only before its first attempt, and no event says which kind a step
        # is. So guess `at_most_once` if there was only one attempt, if the step failed because its attempt was
        # interrupted, or if its last attempt was claimed too.
        was_at_most_once = (
            event.attempts <= 1
            or failure_name(event) == "Interrupted"
            or self._is_last_attempt_claimed(event)
        )
        return was_at_most_once and _is_in_doubt(event)

    def _is_last_attempt_claimed(self, event: ActivityEnded) -> bool:
        """Return whether a step's last attempt has an `AttemptClaimed`; False for a run of release 0.4 or earlier."""
        started = self._events[0]
        applies = isinstance(started, RunStarted) and rules_of(started.rules).counts_later_claims
        return applies and self._started_attempts[event.path] == event.attempts

    def deciding_failure(self, matching: Sequence[int]) -> int:
        """Return which of several equal failures ended the run: the last one whose branch was not cancelled.

        Suppose that two concurrent branches get `Declined`. One catches it and goes on, and the other fails, which
        cancels the first. So a failure that a cancellation follows in its own branch has not ended the run.
        """
        wanted, cancellations = {*matching}, LaterEvents()
        for at in reversed(range(len(self._events))):
            if at in wanted and not cancellations.has_event_after(self.lanes[at]):
                return at
            if is_cancellation(self._events[at]):
                cancellations.add(self.lanes[at])
        return matching[-1]

    def last_failure_or_timeout(self) -> int | None:
        """Return the position of the last failure or timeout after which nothing took effect, or None."""
        effects = LaterEvents()
        for at in reversed(range(len(self._events))):
            event, lane = self._events[at], self.lanes[at]
            if self.has_effect(event) or self._must_not_repeat(event):
                effects.add(lane)
            elif (is_failure(event) or self.is_timeout(at)) and not effects.has_event_after(lane):
                return at
        return None

    def blame(
        self,
        until: int,
        last: int | None,
        matching: Collection[int],
        is_related: Callable[[int], bool],
    ) -> Blame:
        """Classify failures and timeouts as causes of the end, as handled, or as neither.

        Only progress before position ``until`` counts. ``last`` is the position of the event that ended the run, and
        ``matching`` those of the failures equal to the run's own. ``is_related`` tests whether the event at a
        position may be a further cause.
        """
        causes, handled = set[int](), set[int]()
        progress, in_doubt = LaterEvents(), LaterEvents()
        # The scan runs backwards, so `progress` and `in_doubt` hold the events after `at`.
        for at in reversed(range(len(self._events))):
            event, lane = self._events[at], self.lanes[at]
            if at == last:
                causes.add(at)
            elif is_failure(event):
                # A failure is superseded if a fallback has followed it. That is any later progress. It is also a later
                # step in doubt, which may have done the work, unless this step is in doubt too.
                is_superseded = progress.has_event_after(lane) or (
                    in_doubt.has_event_after(lane) and not _is_in_doubt(event)
                )
                # The run's own error, once more after the failure that ended the run.
                if at in matching and last is not None and at > last:
                    causes.add(at)
                # Another error, which had a fallback or must not be risked again.
                elif at not in matching and (is_superseded or self._must_not_repeat(event)):
                    handled.add(at)
                # A failure without a fallback, which may have led to the end too.
                elif not is_superseded and is_related(at):
                    causes.add(at)
            # A timeout after which the run made no progress in that branch.
            elif (
                isinstance(event, TimerFired)
                and not progress.has_event_after(lane)
                and is_related(at)
            ):
                causes.add(at)
            # The event is classified. The rest decides whether it counts as a fallback for earlier failures.
            if at >= until or self._is_consequence(at, last):
                continue
            is_harmless_timer = isinstance(event, TimerFired) and at not in causes
            if self.has_effect(event) or is_harmless_timer:
                progress.add(lane)
            elif is_failure(event) and _is_in_doubt(event) and event.path not in self._cleanup:
                in_doubt.add(lane)
        return Blame(frozenset(causes), frozenset(handled))

    def _is_consequence(self, at: int, last: int | None) -> bool:
        """Return whether an event follows ``last``, which has ended the run, other than in a concurrent branch."""
        return (
            last is not None and at > last and not are_concurrent(self.lanes[at], self.lanes[last])
        )


def _is_in_doubt(event: StepEnd) -> bool:
    """Return whether a step failed in a way that leaves open whether it took effect."""
    return not event.ok and outcome_unknown(event.value)


def _failed_step(events: Sequence[Event], last: RunEnded) -> tuple[str, int]:
    """Return the last step that has failed with the run's error, and the position to cut at to repeat it.

    Without such a step the path is empty. The position is then where the run was stopped, or else its last event.
    """
    end = len(events) - 1
    if last.status != "failed":
        return "", truncation.stop_position(events)
    is_end = _equals_end(last)
    for position in reversed(range(end)):
        event = events[position]
        if not isinstance(event, StepEnd) or event.ok or not is_end(event.value):
            continue
        if isinstance(event, CallbackEnded):
            # A callback is a step that an outside system ends, with a token that it got when the step was opened. That
            # token is used up and the deadline may have passed, so cut before the opening.
            opened = (
                position
                for position, other in enumerate(events)
                if isinstance(other, CallbackOpened) and other.path == event.path
            )
            return event.path, next(opened, position)
        return event.path, position
    return "", end


def _matches_encrypted(failure: Value, end: Value) -> bool:
    """Return whether a plain ``failure`` has the same name as the encrypted error ``end``.

    In an encrypted run, the node that executes it encrypts each failure. But a failure that the replicated state
    machine writes itself is plain, so its bytes cannot equal those of the run's error. A stored failure is a list, and
    `sealed_in` finds the ciphertext in it.
    """
    if not (isinstance(failure, list) and isinstance(end, list)):
        return False
    if not sealed_in(end) or sealed_in(failure):
        return False
    return stored_failures.failure_name(failure) == stored_failures.failure_name(end)


def _comparable_bytes(value: Value) -> bytes:
    """Return a value as bytes that are equal for equal values, even for two encryptions of one value."""
    return normalize_packed(pack(value, floats=True, bytes_max=EVENT_BYTES_MAX))
