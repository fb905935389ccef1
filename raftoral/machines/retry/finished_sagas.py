"""Find the compensated steps that a retry does not repeat, because their compensation is unrelated to the run's end.

A cut is one position for all branches, so it also drops the sagas that other branches finished meanwhile. Such a step
keeps its result only together with its compensation. The branch must therefore reach that compensation as it did
before: nothing that leads to it may run again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines.retry.lanes import Lane, following, preceding
from raftoral.machines.retry.steps import is_cancellation, is_failure, path_of
from raftoral.machines.retry.truncation import is_code_failure
from raftoral.replay.attempt_outcomes import has_whole_result
from raftoral.replay.effects.sagas import BY_REQUEST, REUSED, UNDO
from raftoral.replay.history import ActivityEnded, AskDetached, AskEnded

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event


def keep(events: Sequence[Event], lanes: Sequence[Lane], work: Collection[int], cut: Cut) -> Cut:
    """Return a cut that reuses these steps and their compensations. ``work`` holds the positions of lasting work."""
    if not cut.undone:
        return cut
    lanes = [*lanes]
    finished, trailing = _find_finished(events, lanes, work, cut)
    if is_code_failure(events, cut) and finished.keys() == {*cut.undone}:
        # Nothing else could change the end, so the code may have compensated in order to fail.
        finished = {path: at for path, at in finished.items() if path not in trailing}
    return _narrow(events, lanes, cut, finished)


def _narrow(events: Sequence[Event], lanes: list[Lane], cut: Cut, finished: dict[str, int]) -> Cut:
    """Return a cut that keeps those ``finished`` steps whose compensation follows nothing that runs again."""
    # A step that is given up runs again itself, which may affect further compensations.
    while finished:
        losers = _losers(events, lanes, finished.values())
        narrow = cut._replace(undone={*cut.undone} - finished.keys())
        repeated = {
            at for at in cut.dropped if _runs_again(events[at], narrow, has_lost=at in losers)
        }
        affected = following(lanes, {*cut.causes, *repeated})
        if affected.isdisjoint(finished.values()):
            leading = preceding(lanes, {*finished.values()})
            steps = (at for at in leading if lanes[at])
            return narrow._replace(
                handled={*cut.handled, *(UNDO + path for path in finished)},
                ordinary={*cut.ordinary, *steps},
            )
        finished = {path: at for path, at in finished.items() if at not in affected}
    return cut


def _find_finished(
    events: Sequence[Event], lanes: list[Lane], work: Collection[int], cut: Cut
) -> tuple[dict[str, int], set[str]]:
    """Return the position of each compensation after which its branch has continued, by its step.

    The second result has those of these steps after which their branch may have failed at once. In ``lanes``, each
    successful compensation is moved to the lane of its saga.
    """
    ends = {
        end.path: (at, end) for at in cut.dropped if isinstance(end := events[at], ActivityEnded)
    }
    last_work = {lanes[at][:n]: at for at in sorted(work) for n in range(2, len(lanes[at]) + 1, 2)}
    finished: dict[str, int] = {}
    trailing: set[str] = set()
    for path in {*cut.undone} - {*cut.cleanup}:
        if path not in ends or UNDO + path not in ends:
            continue
        (done_at, step), (at, undo) = ends[path], ends[UNDO + path]
        if not (undo.trigger and undo.ok and has_whole_result(step)):
            continue
        lanes[at] = lanes[done_at][: 2 * undo.depth]
        worked_at = last_work.get(lanes[at], 0)
        must_work_after = done_at if undo.trigger == BY_REQUEST else at
        if undo.trigger != REUSED and worked_at <= must_work_after:
            continue
        finished[path] = at
        if worked_at < at:
            trailing.add(path)
    return finished, trailing


def _losers(
    events: Sequence[Event], lanes: Sequence[Lane], compensations: Collection[int]
) -> set[int]:
    """Return the positions of the steps that an inner group cancelled before their branch's ``compensations``.

    That branch had not been cancelled, so the group decided by itself. They lose again, unless its winner runs again.
    """
    last = {lanes[at]: at for at in sorted(compensations)}
    return {
        at
        for at, lane in enumerate(lanes)
        if is_cancellation(events[at])
        and not isinstance(events[at], AskEnded | AskDetached)
        and any(last.get(lane[:n], 0) > at for n in range(2, len(lane), 2))
    }


def _runs_again(event: Event, cut: Cut, *, has_lost: bool) -> bool:
    path = path_of(event)
    if path in cut.undone or path in cut.cleanup:
        return True
    if has_lost or path in cut.handled or path.startswith(UNDO):
        return False
    if isinstance(event, ActivityEnded):
        return not has_whole_result(event)
    return is_failure(event) or is_cancellation(event)
