"""Decides where a retry cuts the history of an ended run. Pure functions of events.

An order has reserved its goods, and has failed because its card was declined. Starting it again would reserve the goods
twice. So a retry gives the run a new history, its next *generation*, which is a prefix of the old one. A replay of that
prefix arrives at the step that failed, and attempts it again:

    generation 0:  RunStarted  reserve: ok | charge: Declined  RunEnded failed
    generation 1:  RunStarted  reserve: ok | charge: ok        ship: ok  ...
                                        the *cut*

The kept events must form a history that the code could have produced, or they would not replay. That can move the cut
further back. If a saga has undone `reserve` because of the failure, a cut after `reserve` would continue with a
reservation that no longer exists. So the cut goes before every step whose *compensation*, the step that undoes it, is
dropped.

This module only places the cut. Its caller passes in which failures are to blame: `raftoral.machines.retry.causes`, or
`raftoral.machines.retry.inference` for a command of release 0.5 or earlier. `raftoral.machines.retry.effectless` then
refuses a cut that drops work, such as that compensation.

*Clean-up* is what the code does while an exception propagates, as in a `finally` block.

Steps are named by their paths, and the compensation of ``reserve`` has the path ``undo/reserve``. A step is *open* if
it has started and not ended.

Replicas still use these functions to apply the commands of release 0.5, and must all get the same result. So changing a
result requires a new cluster *format*, the version of what nodes may write. That includes the messages of refusals,
which a parent's history may store; `raftoral.runtime.control.retry.refusals` rewords them for users.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from raftoral.errors import UsageError
from raftoral.machines.retry import carriers, steps
from raftoral.replay.effects.sagas import OUTCOME, UNDO, UNKNOWN
from raftoral.replay.history import (
    CAPACITY_MAX,
    HISTORY_TOO_LONG,
    ActivityEnded,
    AttemptState,
    CallbackOpened,
    CancelRequested,
    ChildAbandoned,
    ChildRequested,
    ExternalOpened,
    ExternalResult,
    ForwardProgress,
    HistoryFull,
    Remembered,
    RunEnded,
    RunStarted,
    StepSkipped,
    TimerCleared,
    TimerStarted,
    capacity_of,
    closes_step,
    has_all_bytes,
)
from raftoral.replay.rules import rules_of

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from raftoral.replay.history import Event
    from raftoral.values import Value


class Blame(NamedTuple):
    """Positions in a history: the ``causes`` of its end, and the ``handled`` failures, which must not be retried."""

    causes: frozenset[int]
    handled: frozenset[int]


FindBlame: TypeAlias = "Callable[[int | None], Blame]"
"""Returns the `Blame`, given the position at which the run was stopped from outside, or None if the run has failed."""


class Options(NamedTuple):
    """How a run is retried.

    - ``on_other_code``: the run continues on another version of its workflow. So the retry is worth making even if the
      workflow's own code has raised the error, which the same code would only raise again.
    - ``keeps_cancel``: it was cancelled, and then terminated during a compensation. The retry keeps the cancellation,
      so that the compensation finishes.
    - ``reopens``: it is a child that its parent's end has cancelled. The retry drops that cancellation, even if the
      child has failed afterwards.
    """

    on_other_code: bool = False
    keeps_cancel: bool = False
    reopens: bool = False


class Cut(NamedTuple):
    """The positions in a history that a retry keeps, and those that it drops.

    In the module's example, ``kept`` is [0, 1], ``dropped`` is [2], ``causes`` is {2}, and ``origin`` is 2.

    - ``undone``: the steps that were compensated, and are repeated.
    - ``retries_compensations``: the retry only repeats failed compensations, and keeps every event. A real cut would
      also repeat the compensations that succeeded after them.

    A retry before cluster format 3 sets none of the other fields:

    - ``causes``: the positions of the events that caused the run's end.
    - ``handled``: the steps whose failures the code handled, and the compensations that stay. None runs again.
    - ``cleanup``: the steps that ran only because the run was ending, or that cleaned up after a step which is
      attempted again, such as the release of a lock. They are executed again.
    - ``origin``: the position at which the run's end started. The cut is earlier if steps were compensated.
    - ``ordinary``: the positions of the events that would have happened without that end, such as a timer that fired in
      another branch. If they are dropped, they must happen again as they did (`raftoral.machines.retry.outcomes`).
    - ``pinned``: the steps that must end as they did, in later retries too, even if the code changes their arguments.
      From format 5 on.
    """

    kept: list[int]
    dropped: list[int]
    undone: Collection[str] = ()
    retries_compensations: bool = False
    causes: Collection[int] = ()
    handled: Collection[str] = ()
    cleanup: Collection[str] = ()
    origin: int = 0
    ordinary: Collection[int] = ()
    pinned: Collection[str] = ()


def open_steps(events: Iterable[Event]) -> dict[str, ExternalOpened]:
    """Return the events that opened the awaited children and pending callbacks, by path."""
    waiting: dict[str, ExternalOpened] = {}
    for event in events:
        # `ExternalOpened` is the request of a child or the opening of a callback, and `closes_step` finds their ends.
        if isinstance(event, ExternalOpened):
            # The run does not wait for a detached child.
            if not (isinstance(event, ChildRequested) and event.detached):
                waiting[event.path] = event
        elif closes_step(event):
            waiting.pop(event.path, None)
    return waiting


def compensation_results(events: Iterable[Event]) -> dict[str, bool]:
    """Map the path of each step whose compensation has ended to whether it succeeded or was skipped."""
    ended: dict[str, bool] = {}
    for event in events:
        match event:
            # A path with the suffix `OUTCOME` is no compensation. There a saga finds out whether a step took effect.
            case ActivityEnded(path, ok=ok) if path.startswith(UNDO) and not path.endswith(OUTCOME):
                ended[path.removeprefix(UNDO)] = ok
            case StepSkipped(path):
                ended[path.removeprefix(UNDO)] = True
            case _:
                pass
    return ended


def compensated_steps(events: Iterable[Event]) -> set[str]:
    """Return the steps whose compensation succeeded or was skipped."""
    return {path for path, ok in compensation_results(events).items() if ok}


def failed_compensations(events: Iterable[Event]) -> set[str]:
    """Return the paths of the compensations whose last end is a failure."""
    return {UNDO + path for path, ok in compensation_results(events).items() if not ok}


def has_open_timer(events: Iterable[Event]) -> bool:
    """Return whether any step with a timer is still open."""
    waiting: set[str] = set()
    for event in events:
        if isinstance(event, TimerStarted):
            waiting.add(event.path)
        # The timer has fired, or its step has ended otherwise.
        elif isinstance(event, TimerCleared):
            waiting.discard(event.path)
    return bool(waiting)


def end_of(events: Sequence[Event]) -> RunEnded:
    """Return the last event of an ended run."""
    last = events[-1]
    assert isinstance(last, RunEnded), "the history of an ended run lacks RunEnded"
    return last


def stop_position(events: Sequence[Event]) -> int:
    """Return the position of a run's first cancellation request, or else of its end."""
    requests = (at for at, event in enumerate(events) if isinstance(event, CancelRequested))
    return next(requests, len(events) - 1)


def cut_for_compensations(events: Sequence[Event]) -> Cut | None:
    """Return the cut that only retries failed compensations; None unless those have ended the run.

    Callers try this before any other cut. Raises `UsageError` if a step could not be compensated because its outcome is
    unknown.
    """
    last = end_of(events)
    if error_name(last) == "CompensationFailed":
        if not all(compensation_results(events).values()):
            return Cut(kept=[*range(len(events) - 1)], dropped=[], retries_compensations=True)
        if has_unknown_outcome(last.value):
            raise UsageError(
                "this run has a step of which nobody knows whether it was done; its failure says which. "
                "See to it, then start the run again with the policy `retry_failed`"
            )
    return None


def is_code_failure(events: Sequence[Event], cut: Cut) -> bool:
    """Return whether the workflow's own code failed a run, rather than a step. ``cut`` must have its ``causes`` set."""
    last = events[-1]
    return (
        isinstance(last, RunEnded)
        and error_name(last) not in (None, HISTORY_TOO_LONG)
        and not (cut.causes or cut.retries_compensations)
    )


def next_capacity(events: Sequence[Event]) -> int:
    """Return the capacity of an ended run's history after a retry: doubled if the full history ended the run.

    The *capacity* is the factor by which the size limits of a history are multiplied. It starts at 1.
    """
    return capacity_of(events) * (1 if _history_full_position(events) is None else 2)


def is_extended(events: Sequence[Event]) -> bool:
    """Return whether a retry continues an ended run from where its history became full."""
    return _history_full_position(events) is not None


def _history_full_position(events: Sequence[Event]) -> int | None:
    """Return the position of the `HistoryFull` that ended a run, if a retry may raise its limits; else None."""
    match events[0], events[-1]:
        # The run has ended because its history was too long; a failure is a list that starts with the error's name. The
        # release that started the run must support extending it, which its `rules` say, and the capacity must still be
        # able to grow.
        case RunStarted(rules=rules), RunEnded("failed" | "terminated", [name, *_]) if (
            name == HISTORY_TOO_LONG
            and rules_of(rules).extends_full_history
            and capacity_of(events) < CAPACITY_MAX
        ):
            full = (at for at, event in enumerate(events) if isinstance(event, HistoryFull))
            at, capacity = next(full, None), capacity_of(events)
            # A run with `large_values` reaches its highest limit of bytes before `CAPACITY_MAX`. If its history has hit
            # that limit, and not the limit of events, a higher capacity would not help.
            is_final = rules_of(rules).large_values and has_all_bytes(at or 0, capacity)
            return None if is_final else at
        case _:
            return None


def _start_of_end(
    events: Sequence[Event], find_blame: FindBlame, options: Options
) -> tuple[int, Blame]:
    """Return the position at which a run's end started, and the blame for that end."""
    end, stopped_at = len(events) - 1, stop_position(events)
    if (full_at := _history_full_position(events)) is not None:
        return full_at, find_blame(full_at)
    # The run was cancelled or terminated.
    if end_of(events).status != "failed":
        # To keep the cancellation, only the termination at the very end counts as the stop.
        stopped_at = end if options.keeps_cancel else stopped_at
        return stopped_at, find_blame(stopped_at)
    # The run has failed. Its end started at the first step that is to blame. If no step is, the code has raised an
    # error of its own, and the end started with the compensations and the clean-up that followed.
    blame = find_blame(None)
    was_cancelled = stopped_at < end
    reopens = options.reopens and was_cancelled
    # The same code would raise the same error again, so `start_of_compensations` may refuse the retry. Other code, or a
    # dropped cancellation, can change the outcome, so `or_end` lifts that refusal.
    failed_at = (
        min(blame.causes)
        if blame.causes
        else start_of_compensations(events, or_end=options.on_other_code or reopens)
    )
    # The child failed only after its parent had cancelled it, so the cancellation is where its end started.
    if reopens and stopped_at < failed_at:
        return stopped_at, find_blame(stopped_at)
    return failed_at, blame


def cut_before_causes(events: Sequence[Event], find_blame: FindBlame, options: Options) -> Cut:
    """Return the cut for retrying a run that ended without completing.

    - If steps caused its failure, the cut drops the first cause, everything after it, and the earlier attempts.
    - If the run was cancelled, it drops everything from the cancellation request on.
    - If a full history ended the run, it drops everything from `HistoryFull` on; see `next_capacity`.
    - If steps were compensated as a result, it drops everything from the first of those steps on.
    - Results that arrived from outside for steps that remain open are kept.

    Raises `UsageError` if the code failed the run long after a compensation, so that a retry would change nothing.
    """
    origin, blame = _start_of_end(events, find_blame, options)
    cut_at, repeated, handled = _move_back(events, origin, blame)
    cleanup = _cleanup_to_repeat(events, origin, cut_at, repeated, blame)
    cut = cut_at_position(events, cut_at, repeated | cleanup)
    return cut._replace(
        causes=blame.causes, handled=handled - cleanup, cleanup=cleanup, origin=origin
    )


def _move_back(
    events: Sequence[Event], origin: int, blame: Blame
) -> tuple[int, set[str], set[str]]:
    """Move a cut back from ``origin``, until it keeps no compensated step and no callback that must be opened again.

    Return its position, and the paths of the failures after it in two sets: the steps that are attempted again, and
    those that stay failed because the code has handled them.
    """
    opened_at = {
        each.path: position
        for position, each in enumerate(events)
        if isinstance(each, CallbackOpened)
    }
    early_results = carriers.early_results(events) if _keeps_outcomes(events[0]) else {}
    repeated: set[str] = set()
    handled: set[str] = set()
    # Each move drops more events, which may call for another move. So repeat until the cut stays in place.
    cut_at, previous_cut = origin, -1
    position = len(events) - 1
    while previous_cut != cut_at:
        previous_cut = cut_at = move_before_compensated(events, cut_at)
        while position > cut_at:
            position -= 1
            if not steps.is_failure(event := events[position]):
                continue
            if position in blame.handled:
                handled.add(event.path)
            else:
                repeated.add(event.path)
                # A failed callback has used up its token or its deadline, so it must be opened again.
                cut_at = min(cut_at, opened_at.get(event.path, cut_at))
        for path in _stale_callbacks(events, cut_at, early_results):
            cut_at = min(cut_at, opened_at[path])
    return cut_at, repeated, handled


def _stale_callbacks(
    events: Sequence[Event], cut_at: int, early_results: dict[str, list[str]]
) -> list[str]:
    """Return the callbacks whose results respond to a request that is taken back after the cut.

    The step `book_courier` sends out a callback's token, and the courier responds while that step is still running. So
    the result precedes the step's end in the history. If the booking is then compensated, a cut before that end would
    keep the response to a booking that no longer exists.

    ``early_results`` maps each callback with such an early result to the steps that may have sent its token.
    """
    if not early_results:
        return []
    undone = compensated_steps(events[cut_at:])
    return [path for path, senders in early_results.items() if undone.issuperset(senders)]


def _cleanup_to_repeat(
    events: Sequence[Event], origin: int, cut_at: int, repeated: set[str], blame: Blame
) -> set[str]:
    """Return the clean-up steps that a retry executes again, under new idempotency keys."""
    # The clean-up that ran because the run was ending, as far as the cut drops it.
    cleanup = steps.final_cleanup(events, origin) & steps.cleanup_steps(events[cut_at:])
    # A step that is attempted again may take a lock again, so the clean-up that followed it must run again too.
    cleanup |= steps.cleanup_after_repeated(events, cut_at, repeated)
    # Suppose that the work has succeeded, and only the release of a lock has failed. Unless the cut drops a successful
    # compensation, that release is an ordinary failed step, whose next attempt must keep its idempotency key.
    failed = {getattr(events[position], "path", "") for position in blame.causes}
    has_only_cleanup_failed = failed <= steps.cleanup_steps(events)
    if has_only_cleanup_failed and not any(compensation_results(events[cut_at:]).values()):
        cleanup -= failed
    return cleanup


def _keeps_outcomes(first: Event) -> bool:
    """Return whether a retry repeats the results of dropped callbacks; False for a run of release 0.4 or earlier."""
    return isinstance(first, RunStarted) and rules_of(first.rules).retries_keep_outcomes


def cut_at_position(events: Sequence[Event], position: int, repeated: set[str]) -> Cut:
    """Return the cut at ``position``. The steps in ``repeated`` restart from their first attempt."""
    end = len(events) - 1
    undone = compensated_steps(events[position:end])
    restarted = repeated | undone
    # Keep the events before the cut, with two exceptions. A step that restarts loses its recorded attempts
    # (`AttemptState`), so that its retry policy starts afresh. The intermediate results of activities (`Remembered`)
    # are kept outside the history instead.
    kept = [
        at
        for at, event in enumerate(events[:position])
        if not (isinstance(event, AttemptState) and event.path in restarted)
        and not isinstance(event, Remembered)
    ]
    # A child or a callback that stays open would not send its result twice, so a result from after the cut is kept.
    waiting = open_steps(events[at] for at in kept).keys() - repeated
    cancelled: set[str] = set()
    for at, event in enumerate(events[position:end], position):
        # Note the children that the run has cancelled after the cut, while still waiting for their end.
        if isinstance(event, ChildAbandoned) and event.awaited:
            cancelled.add(event.path)
        elif isinstance(event, ExternalResult) and event.path in waiting:
            # If the child has ended only because of that cancellation, its end is dropped with it.
            is_withdrawn = event.path in cancelled and steps.is_cancellation(event)
            if not is_withdrawn:
                kept.append(at)
    dropped = sorted({*range(position, end)} - {*kept})
    return Cut(kept, dropped, undone)


def has_unknown_outcome(failure: Value) -> bool:
    """Return whether a `CompensationFailed` names a step whose outcome is unknown."""
    match failure:
        # A failure is `[name, message, details]`. These details have the failure of each step that was not undone.
        case [_, _, {"steps": dict(failures)}, *_]:
            return any(isinstance(why, list) and why[:1] == [UNKNOWN] for why in failures.values())
        case _:
            return False


def error_name(last: RunEnded) -> Value:
    """Return the name of the error of a run that failed; None for any other end."""
    # A failure is a list that starts with the error's name.
    return last.value[0] if last.status == "failed" and isinstance(last.value, list) else None


def _is_end_of(event: Event, paths: Collection[str]) -> bool:
    return isinstance(event, ActivityEnded) and event.path in paths


def move_before_compensated(events: Sequence[Event], cut_at: int) -> int:
    """Move a cut back from ``cut_at`` until it drops no compensation of a step that it keeps."""
    # The position of each activity's first end. The events are reversed, so that an earlier one overwrites a later one.
    first_ends = {
        event.path: position
        for position, event in reversed([*enumerate(events)])
        if isinstance(event, ActivityEnded)
    }
    for position in range(len(events) - 1, -1, -1):
        if position < cut_at:
            break
        # If this event is the end of a compensation, go back to the step that it has undone.
        for path in compensated_steps([events[position]]):
            cut_at = min(cut_at, first_ends.get(path, cut_at))
    return cut_at


def start_of_compensations(events: Sequence[Event], *, or_end: bool = False) -> int:
    """Return where a run that its own code has failed began to compensate or clean up; its end if it did neither.

    If the run made progress after its last compensation, that compensation was not part of the failure, and the same
    code would fail again. That raises `UsageError`, unless ``or_end`` is set.
    """
    end = len(events) - 1
    undone = compensation_results(events)
    cleanup = steps.cleanup_steps(events)
    cut_at = end
    if not (undone or cleanup):
        return end
    # Go back over the compensations and the clean-up at the end, until the run's last real progress.
    for position in reversed(range(end)):
        match events[position]:
            case event if getattr(event, "path", "") in cleanup:
                cut_at = position
            case ActivityEnded(path) | StepSkipped(path) if path.startswith(UNDO):
                cut_at = position
            # A step has succeeded, and no compensation of it has ended.
            case ActivityEnded(path, ok=True) if path not in undone:
                break
            # The result of a child or a callback, a received message, a fired timer or a recorded value.
            case event if isinstance(event, ForwardProgress):
                break
            case _:
                pass
    if undone and cut_at == end and not or_end:
        # For the advice: the first end of a compensated step, or else the position right after the run's start.
        first = next((at for at, event in enumerate(events) if _is_end_of(event, undone)), 1)
        raise UsageError(
            f"the workflow itself ended this run, some time after it had taken back `{min(undone)}`, and "
            f"would end it so again. `raftoral fork RUN --at {first}` begins another run from before that; "
            "the policy `retry_failed` starts this one anew"
        )
    return cut_at
