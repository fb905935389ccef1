"""Decide where a retry cuts a history, and find the open steps of a prefix. Pure functions of events.

The events that are kept must form a history that the code could have produced, so that it replays.

A step is *open* if it has started and not ended. A *compensation* undoes a step of a saga. A history's *capacity* is
the factor by which retries have raised its size limits.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftoral.codec import normalize_packed, pack
from raftoral.errors import UsageError
from raftoral.machines.retry import carriers, causes
from raftoral.replay.effects.sagas import OUTCOME, UNDO, UNKNOWN
from raftoral.replay.history import (
    CAPACITY_MAX,
    EVENT_BYTES_MAX,
    HISTORY_TOO_LONG,
    ActivityEnded,
    AttemptState,
    CallbackEnded,
    CallbackOpened,
    CancelRequested,
    ChildRequested,
    ExternalClosed,
    ExternalOpened,
    ExternalResult,
    ForwardProgress,
    HistoryFull,
    Remembered,
    RunEnded,
    RunStarted,
    StepEnd,
    StepSkipped,
    TimerCleared,
    TimerStarted,
    capacity_of,
    sealed_in,
)
from raftoral.replay.rules import rules_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from raftoral.replay.history import Event
    from raftoral.values import Value


class Cut(NamedTuple):
    """The positions in a history that a retry keeps, and those that it drops.

    - ``undone``: the steps that were compensated.
    - ``retries_compensations``: the retry only repeats failed compensations, and keeps every event.

    Only a thorough retry (see `find_cut`) sets the other fields:

    - ``causes``: the positions of the events that caused the run's end.
    - ``handled``: the steps whose failures the code handled. They are not attempted again.
    - ``cleanup``: the steps that ran only because the run was ending, or that cleaned up after a step which is
      attempted again. They are executed again.
    - ``origin``: the position at which the run's end started. The cut is earlier if steps were compensated.
    """

    kept: list[int]
    dropped: list[int]
    undone: Collection[str] = ()
    retries_compensations: bool = False
    causes: Collection[int] = ()
    handled: Collection[str] = ()
    cleanup: Collection[str] = ()
    origin: int = 0


def open_steps(events: Iterable[Event]) -> dict[str, ExternalOpened]:
    """Return the events that opened the awaited children and pending callbacks, by path."""
    waiting: dict[str, ExternalOpened] = {}
    for event in events:
        if isinstance(event, ExternalOpened):
            if not (isinstance(event, ChildRequested) and event.detached):
                waiting[event.path] = event
        elif isinstance(event, ExternalClosed):
            waiting.pop(event.path, None)
    return waiting


def compensation_results(events: Iterable[Event]) -> dict[str, bool]:
    """Map the path of each step whose compensation has ended to whether it succeeded or was skipped."""
    ended: dict[str, bool] = {}
    for event in events:
        match event:
            case ActivityEnded(path, ok=ok) if path.startswith(UNDO) and not path.endswith(OUTCOME):
                ended[path.removeprefix(UNDO)] = ok
            case StepSkipped(path):
                ended[path.removeprefix(UNDO)] = True
            case _:
                pass
    return ended


def has_open_timer(events: Iterable[Event]) -> bool:
    """Return whether any step with a timer is still open."""
    waiting: set[str] = set()
    for event in events:
        if isinstance(event, TimerStarted):
            waiting.add(event.path)
        elif isinstance(event, TimerCleared):
            waiting.discard(event.path)
    return bool(waiting)


def find_cut(
    events: Sequence[Event],
    *,
    thorough: bool = False,
    on_other_code: bool = False,
    keeps_cancel: bool = False,
    reopens: bool = False,
) -> Cut:
    """Return the cut for retrying a run that ended without completing.

    - If a step's failure ended the run, the cut drops that failure, everything after it, and the step's earlier
      attempts.
    - If the run was cancelled, it drops everything from the cancellation request on, unless it ``keeps_cancel``.
      With ``reopens``, that also holds if the run failed after the request.
    - If a full history ended the run, it drops everything from `HistoryFull` on; see `next_capacity`.
    - If steps were compensated as a result, it drops everything from the first of those steps on.
    - Results that arrived from outside for steps that remain open are kept.
    - Failed compensations are retried before anything else.

    The messages of the refusals may be stored in a parent's history, so they must not change;
    `raftoral.runtime.control.refusals` has the ones that callers see.

    A ``thorough`` retry (every retry since cluster format 3) cuts at the earliest failure that led to the end
    (`raftoral.machines.retry.causes`). Raises `UsageError` if a retry could not change how the run ends. A thorough
    retry ``on_other_code`` can, even if the code failed the run long after a compensation.
    """
    last = events[-1]
    assert isinstance(last, RunEnded), "the history of an ended run lacks RunEnded"
    end = len(events) - 1
    if _failure_name(last) == "CompensationFailed":
        if not all(compensation_results(events).values()):
            return Cut([*range(end)], [], retries_compensations=True)
        if has_unknown_outcome(last.value):
            raise UsageError(
                "this run has a step of which nobody knows whether it was done; its failure says which. "
                "See to it, then start the run again with the policy `retry_failed`"
            )
    if thorough:
        return _cut_before_causes(
            events, last, on_other_code=on_other_code, keeps_cancel=keeps_cancel, reopens=reopens
        )
    repeated, cut_at = _failed_step(events, last)
    if cut_at == end and last.status == "failed":
        cut_at = _start_of_compensations(events)
    cut_at = _move_before_compensated(events, cut_at)
    return _cut_at(events, cut_at, {repeated})


def is_code_failure(events: Sequence[Event], cut: Cut) -> bool:
    """Return whether the workflow's own code failed a run, rather than a step. ``cut`` must be thorough."""
    last = events[-1]
    return (
        isinstance(last, RunEnded)
        and _failure_name(last) not in (None, HISTORY_TOO_LONG)
        and not (cut.causes or cut.retries_compensations)
    )


def failed_attempts(events: Sequence[Event]) -> int:
    """Return the attempts of the activity whose failure ended a run; 0 if anything else ended it.

    Of concurrent steps with the same failure, the one with the most attempts counts: it has cancelled the others.
    """
    last = events[-1]
    if not isinstance(last, RunEnded) or last.status != "failed":
        return 0
    failure = _comparable_bytes(last.value)

    def is_end(value: Value) -> bool:
        return _comparable_bytes(value) == failure

    undone = {path for path, ok in compensation_results(events).items() if ok}
    steps = (events[at] for at in causes.blame_failure(events, undone, is_end).causes)
    return max(
        (each.attempts for each in steps if isinstance(each, ActivityEnded) and is_end(each.value)),
        default=0,
    )


def next_capacity(events: Sequence[Event]) -> int:
    """Return the capacity of an ended run's history after a retry: doubled if the full history ended the run."""
    return capacity_of(events) * (1 if _history_full_position(events) is None else 2)


def _history_full_position(events: Sequence[Event]) -> int | None:
    """Return the position of the `HistoryFull` that ended a run, if a retry may raise its limits; else None."""
    match events[0], events[-1]:
        case RunStarted(rules=rules), RunEnded("failed" | "terminated", [name, *_]) if (
            name == HISTORY_TOO_LONG
            and rules_of(rules).extends_full_history
            and capacity_of(events) < CAPACITY_MAX
        ):
            full = (at for at, event in enumerate(events) if isinstance(event, HistoryFull))
            return next(full, None)
        case _:
            return None


def _cut_before_causes(
    events: Sequence[Event],
    last: RunEnded,
    *,
    on_other_code: bool,
    keeps_cancel: bool,
    reopens: bool,
) -> Cut:
    """Return the cut before all the causes of the run's end."""
    end = len(events) - 1
    undone = {path for path, ok in compensation_results(events).items() if ok}
    if (full_at := _history_full_position(events)) is not None:
        cut_at = full_at
        blame = causes.blame_stop(events, undone, cut_at)
    elif last.status == "failed":
        failure = _comparable_bytes(last.value)
        blame = causes.blame_failure(
            events,
            undone,
            lambda value: (
                _comparable_bytes(value) == failure or _matches_encrypted(value, last.value)
            ),
        )
        requests = (at for at, event in enumerate(events) if isinstance(event, CancelRequested))
        closed_at = next(requests, None) if reopens else None
        cut_at = (
            min(blame.causes)
            if blame.causes
            else _start_of_compensations(events, or_end=on_other_code or closed_at is not None)
        )
        if closed_at is not None and closed_at < cut_at:
            cut_at = closed_at
            blame = causes.blame_stop(events, undone, cut_at)
    else:
        cut_at = end if keeps_cancel else _failed_step(events, last)[1]
        blame = causes.blame_stop(events, undone, cut_at)
    origin, cleanup = cut_at, causes.final_cleanup(events, cut_at)
    opened = {
        each.path: position
        for position, each in enumerate(events)
        if isinstance(each, CallbackOpened)
    }
    early_results = carriers.early_results(events) if _keeps_outcomes(events[0]) else {}
    repeated: set[str] = set()
    handled: set[str] = set()
    # Scan backwards over the dropped events. Dropping a compensation or a failed callback moves the cut further
    # back, which drops more events, so repeat until the cut stays in place.
    position, previous_cut = end, -1
    while previous_cut != cut_at:
        previous_cut = cut_at = _move_before_compensated(events, cut_at)
        while position > cut_at:
            position -= 1
            if not causes.is_failure(event := events[position]):
                continue
            if position in blame.handled:
                handled.add(event.path)
            else:
                repeated.add(event.path)
                cut_at = min(cut_at, opened.get(event.path, cut_at))  # A callback must reopen.
        if early_results:
            undone_now = {path for path, ok in compensation_results(events[cut_at:]).items() if ok}
            # A result must not outlive the compensated request to which it responds.
            stale = [
                opened[path] for path, by in early_results.items() if undone_now.issuperset(by)
            ]
            cut_at = min([cut_at, *stale])
    cleanup &= causes.cleanup_steps(events[cut_at:])
    cleanup |= causes.cleanup_after_repeated(events, cut_at, repeated)
    failed = {getattr(events[position], "path", "") for position in blame.causes}
    if failed <= causes.cleanup_steps(events) and not any(
        compensation_results(events[cut_at:]).values()
    ):
        cleanup -= failed  # Only the clean-up itself is attempted again, so it keeps its keys.
    cut = _cut_at(events, cut_at, repeated | cleanup)
    return cut._replace(
        causes=blame.causes, handled=handled - cleanup, cleanup=cleanup, origin=origin
    )


def _keeps_outcomes(first: Event) -> bool:
    return isinstance(first, RunStarted) and rules_of(first.rules).retries_keep_outcomes


def _cut_at(events: Sequence[Event], position: int, repeated: set[str]) -> Cut:
    """Return the cut at ``position``. The steps in ``repeated`` restart from their first attempt."""
    end = len(events) - 1
    undone = {path for path, ok in compensation_results(events[position:end]).items() if ok}
    restarted = repeated | undone
    kept = [
        at
        for at, event in enumerate(events[:position])
        if not (isinstance(event, AttemptState) and event.path in restarted)
        and not isinstance(event, Remembered)  # `reuse.store_parts` stores those that are needed.
    ]
    waiting = open_steps(events[at] for at in kept).keys() - repeated
    for at, event in enumerate(events[position:end], position):
        if isinstance(event, ExternalResult) and event.path in waiting:
            kept.append(at)
    return Cut(kept, sorted({*range(position, end)} - {*kept}), undone)


def has_unknown_outcome(failure: Value) -> bool:
    """Return whether a `CompensationFailed` names a step whose outcome is unknown."""
    match failure:
        case [_, _, {"steps": dict(steps)}, *_]:
            return any(isinstance(why, list) and why[:1] == [UNKNOWN] for why in steps.values())
        case _:
            return False


def _failure_name(last: RunEnded) -> Value:
    return last.value[0] if last.status == "failed" and isinstance(last.value, list) else None


def _is_end_of(event: Event, steps: Collection[str]) -> bool:
    return isinstance(event, ActivityEnded) and event.path in steps


def _move_before_compensated(events: Sequence[Event], cut_at: int) -> int:
    """Move a cut back from ``cut_at`` until it drops no compensation of a step that it keeps."""
    done = {
        event.path: position
        for position, event in reversed([*enumerate(events)])
        if isinstance(event, ActivityEnded)
    }
    for position in range(len(events) - 1, -1, -1):
        if position < cut_at:
            break
        for path, ok in compensation_results(events[position : position + 1]).items():
            cut_at = min(cut_at, done.get(path, cut_at)) if ok else cut_at
    return cut_at


def _start_of_compensations(events: Sequence[Event], *, or_end: bool = False) -> int:
    """Return the position of the first compensation or clean-up step after the code's own failure, or the end.

    If the run did anything else after its compensations, their cause is unknown. That raises `UsageError`, unless
    ``or_end`` is set.
    """
    end = len(events) - 1
    undone = compensation_results(events)
    cleanup = causes.cleanup_steps(events)
    cut_at = end
    for position in reversed(range(end if undone or cleanup else 0)):
        match events[position]:
            case event if getattr(event, "path", "") in cleanup:
                cut_at = position
            case ActivityEnded(path) | StepSkipped(path) if path.startswith(UNDO):
                cut_at = position
            case ActivityEnded(path, ok=True) if path not in undone:
                break
            case event if isinstance(event, ForwardProgress):
                break
            case _:
                pass
    if undone and cut_at == end and not or_end:
        first = next((at for at, event in enumerate(events) if _is_end_of(event, undone)), 1)
        raise UsageError(
            f"the workflow itself ended this run, some time after it had taken back `{min(undone)}`, and "
            f"would end it so again. `raftoral fork --at {first}` begins another run from before that; "
            "the policy `retry_failed` starts this one anew"
        )
    return cut_at


def _failed_step(events: Sequence[Event], last: RunEnded) -> tuple[str, int]:
    """Return the path of the step to repeat (empty if none), and the position to cut at."""
    end = len(events) - 1
    if last.status != "failed":
        cancellations = (
            position for position, event in enumerate(events) if isinstance(event, CancelRequested)
        )
        return "", next(cancellations, end)
    failure = _comparable_bytes(last.value)
    for position in range(end - 1, -1, -1):
        event = events[position]
        if not isinstance(event, StepEnd) or event.ok:
            continue
        if _comparable_bytes(event.value) != failure and not _matches_encrypted(
            event.value, last.value
        ):
            continue
        if isinstance(event, CallbackEnded):
            # Its token has been used and its deadline may have passed, so it must be opened again.
            opened = (
                position
                for position, other in enumerate(events)
                if isinstance(other, CallbackOpened) and other.path == event.path
            )
            return event.path, next(opened, position)
        return event.path, position
    return "", end


def _matches_encrypted(failure: Value, end: Value) -> bool:
    """Return whether an unencrypted failure, which a group wrote, has the same name as the encrypted ``end``."""
    if not (isinstance(failure, list) and isinstance(end, list)):
        return False
    return bool(sealed_in(end)) and not sealed_in(failure) and failure[0] == end[0]


def _comparable_bytes(value: Value) -> bytes:
    return normalize_packed(pack(value, floats=True, bytes_max=EVENT_BYTES_MAX))
