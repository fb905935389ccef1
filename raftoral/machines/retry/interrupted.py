"""A retry continues what the engine itself has stopped: by a full history, a time limit or a close.

Such a stop interrupts the steps in flight. Refusing the retry for their sake would strand all finished work, so a step
that may not be repeated is held again instead, and a closed child is retried with its parent. After a time limit,
such a step of the run itself still refuses the retry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines.retry import truncation
from raftoral.machines.retry.effectless import has_only_parts
from raftoral.machines.retry.steps import path_of
from raftoral.replay import history as h
from raftoral.replay.attempt_outcomes import has_whole_result, is_in_doubt
from raftoral.replay.origins import LEAD_TO_STEPS

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftoral.machines.retry.truncation import Cut, Options
    from raftoral.replay.origins import Evidence


def stop_of(events: Sequence[h.Event], options: Options, *, is_overdue: bool = False) -> int | None:
    """Return the position at which the engine stopped an ended run; None if something else stopped it first."""
    for at, event in enumerate(events):
        if isinstance(event, h.HistoryFull):
            return at if truncation.is_extended(events) else None
        if isinstance(event, h.CancelRequested):
            return at if options.reopens or is_overdue else None
    return None


def closed_children(events: Sequence[h.Event], stop: int) -> list[h.ChildRequested]:
    """Return the children that were cancelled or terminated by their policy, from position ``stop`` on."""
    ended = {each.path for each in events[:stop] if h.closes_step(each)}
    ended |= {each.path for each in events if isinstance(each, h.ChildEnded) and not each.stopped}
    return [
        each
        for each in events
        if isinstance(each, h.ChildRequested) and each.close != "abandon" and each.path not in ended
    ]


def need_verdicts(events: Sequence[h.Event], evidence: Evidence) -> set[str]:
    """Return the interrupted steps that are in doubt, and may not be repeated."""
    in_doubt = {
        each.path for each in events if isinstance(each, h.ActivityEnded) and is_in_doubt(each)
    }
    return in_doubt.intersection(evidence.interrupted).difference(evidence.repeatable)


def reopen(events: Sequence[h.Event], cut: Cut, evidence: Evidence) -> tuple[Cut, set[str]]:
    """Return a cut at the stop that leaves the interrupted steps open, and the steps that can safely continue."""
    interrupted, repeatable = {*evidence.interrupted}, {*evidence.repeatable}
    ends = [e for e in events if isinstance(e, h.ActivityEnded) and e.path in interrupted]
    held = _held(events, need_verdicts(events, evidence))
    yielded = [at for at in cut.dropped if isinstance(events[at], LEAD_TO_STEPS)]
    kept = {*cut.kept, *yielded[: len(evidence.unrecorded)]}
    kept.update(
        at for at, e in enumerate(events) if isinstance(e, h.AttemptState) and e.path in held
    )
    children = {path_of(events[at]) for at in kept if isinstance(events[at], h.ChildRequested)}
    cut = cut._replace(
        kept=sorted(kept),
        dropped=[at for at in cut.dropped if at not in kept],
        handled={*cut.handled} - interrupted,
        pinned={*cut.pinned} - interrupted,
    )
    stored = {each.path for each in ends if has_whole_result(each) or has_only_parts(each)}
    return cut, repeatable | held | children | stored


def _held(events: Sequence[h.Event], paths: Collection[str]) -> set[str]:
    """Return those of ``paths`` that were held when they ended."""
    is_held = {
        each.path: isinstance(each, h.AttemptFailed) and bool(each.held)
        for each in events
        if isinstance(each, h.AttemptFailed | h.StepResolved) and each.path in paths
    }
    return {path for path in is_held if is_held[path]}
