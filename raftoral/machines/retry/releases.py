"""Find the *releases* in a history: steps that made the call of an earlier step's compensation, before the saga did.

The code has declared that this call undoes the earlier step. So a retry that repeats the step must repeat its release,
or the run would keep what it has acquired again. This applies only if one of the two is a step on another run: between
activities, release 0.5 guarantees that a completed step is not repeated.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from raftoral.codec import normalize_packed
from raftoral.machines.retry.lanes import Lane, are_concurrent
from raftoral.replay.attempt_outcomes import recorded_outcome
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.history import ActivityEnded, AskEnded, RunAsked

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event


def find(events: Sequence[Event], lanes: Sequence[Lane], cut: Cut) -> set[str]:
    """Return the first release of each step that a cut repeats because it was compensated."""
    last = {
        event.path: (at, event)
        for at in (cut.dropped if cut.undone else ())
        if isinstance(event := events[at], ActivityEnded | RunAsked)
    }
    undo_calls = {
        path: normalize_packed(last[UNDO + path][1].call)
        for path in cut.undone
        if path in last
        and UNDO + path in last
        and any(isinstance(last[each][1], AskEnded | RunAsked) for each in (path, UNDO + path))
    }
    # The steps that nothing has undone yet, by the call of their compensation.
    held = defaultdict[bytes, dict[str, Lane]](dict)
    found = set[str]()
    for at, event in sorted(last.values()) if undo_calls else ():
        path, holders = event.path, held[normalize_packed(event.call)]
        if path.startswith(UNDO):
            holders.pop(path.removeprefix(UNDO), None)
        elif isinstance(event, RunAsked) or recorded_outcome(event).may_have_effect:
            earlier = (step for step in holders if not are_concurrent(holders[step], lanes[at]))
            if path not in cut.handled and (step := next(earlier, None)):
                del holders[step]
                found.add(path)
        if path in undo_calls:
            held[undo_calls[path]][path] = lanes[at]
    return found
