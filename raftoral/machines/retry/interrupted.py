"""Lets a retry continue a run that the engine itself has stopped in the middle of its steps.

An import has done 9,000 steps when its history reaches the size limit. The engine cancels the ten steps in flight, and
the run fails. Those ten may have had an effect, and a retry normally refuses to drop such steps
(`raftoral.machines.retry.effectless`). Here that would strand all the finished work, although no step is at fault.

So the retry goes back to the *stop*, the event with which the engine stopped the run, and continues from there:

- An interrupted step that may be repeated is attempted again.
- One that was *held*, that is waiting for an operator's decision (a *verdict*), is held again.
- A child that the run's end has *closed* (cancelled or terminated) is retried with its parent.

There are three such stops: the history is full, the run has reached its time limit, or it is a child that its parent
has closed.

An interrupted payment may have gone through: it is *in doubt*. If it is not safe to repeat either, only an operator can
say what became of it. `need_verdicts` finds such steps.

Only a replay knows which steps were in flight; it reports them as `Evidence`. `raftoral.machines.retry.plans` calls
`reopen` on the `Cut`, which lists the events that the retry keeps and drops.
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
    """Return the position at which the engine stopped an ended run; None if something else stopped it first.

    A cancellation is the engine's if it came from the parent's close (``options.reopens``) or from the time limit
    (``is_overdue``).
    """
    for at, event in enumerate(events):
        if isinstance(event, h.HistoryFull):
            # `is_extended` says whether a retry may give this history more room. Without that, it would be full again
            # at once.
            return at if truncation.is_extended(events) else None
        if isinstance(event, h.CancelRequested):
            return at if options.reopens or is_overdue else None
    return None


def closed_children(events: Sequence[h.Event], stop: int) -> list[h.ChildRequested]:
    """Return the requests of the children that the run has cancelled or terminated from position ``stop`` on."""
    # Leave out the children whose steps had ended before the stop (`closes_step`), and those that ended later without
    # being stopped. A child with the close policy `abandon` is never stopped by its parent.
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
    # ``interrupted`` has the steps that were in flight at the stop, and ``repeatable`` those that may be attempted
    # again.
    return in_doubt.intersection(evidence.interrupted).difference(evidence.repeatable)


def reopen(events: Sequence[h.Event], cut: Cut, evidence: Evidence) -> tuple[Cut, set[str]]:
    """Return the cut with the interrupted steps left open, and the steps that the retry can safely continue.

    The given ``cut`` drops the events from the stop on. The steps are returned as paths. They may have had an effect,
    but the retry must not be refused because of them.
    """
    # The paths of the steps that were in flight at the stop, and of those that may safely be attempted again.
    interrupted, repeatable = {*evidence.interrupted}, {*evidence.repeatable}
    ends = [e for e in events if isinstance(e, h.ActivityEnded) and e.path in interrupted]
    held = _held(events, need_verdicts(events, evidence))
    kept = {*cut.kept, *_yielded_before_stop(events, cut, evidence)}
    # Keep the events about a held step's attempts, even after the stop. Replaying them holds the step again.
    kept.update(
        at for at, e in enumerate(events) if isinstance(e, h.AttemptState) and e.path in held
    )
    # A child whose request is kept is no reason to refuse, since its own retry checks what it has done.
    children = {path_of(events[at]) for at in kept if isinstance(events[at], h.ChildRequested)}
    # A retry normally lets a step fail again without an attempt if the code has caught its failure (`handled`), or if
    # an earlier retry has decided so (`pinned`). But an interrupted step has only failed because of the stop, so take
    # it out of both.
    cut = cut._replace(
        kept=sorted(kept),
        dropped=[at for at in cut.dropped if at not in kept],
        handled={*cut.handled} - interrupted,
        pinned={*cut.pinned} - interrupted,
    )
    # These steps have returned a result despite the stop, or have saved intermediate results. The retry reuses what
    # they have stored.
    stored = {each.path for each in ends if has_whole_result(each) or has_only_parts(each)}
    return cut, repeatable | held | children | stored


def _yielded_before_stop(events: Sequence[h.Event], cut: Cut, evidence: Evidence) -> list[int]:
    """Return the positions of the events that the code yielded before the stop, but that were recorded after it.

    The code goes on without waiting for the commit of some kinds of event (`LEAD_TO_STEPS`). Suppose that it opens two
    branches, a step starts in one, the stop is recorded, and only then is the opening. The step has run inside that
    branch, so the retry must keep the opening.
    """
    candidates = [at for at in cut.dropped if isinstance(events[at], LEAD_TO_STEPS)]
    # The replay reports one item in `unrecorded` for each such event. Any further candidates were yielded later.
    return candidates[: len(evidence.unrecorded)]


def _held(events: Sequence[h.Event], paths: Collection[str]) -> set[str]:
    """Return those of ``paths`` that were held when they ended."""
    # Of the events of one path, the last one wins: a failed attempt can hold a step, and a verdict releases it.
    is_held = {
        each.path: isinstance(each, h.AttemptFailed) and bool(each.held)
        for each in events
        if isinstance(each, h.AttemptFailed | h.StepResolved) and each.path in paths
    }
    return {path for path in is_held if is_held[path]}
