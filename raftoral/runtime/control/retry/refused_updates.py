"""Stops a retry that could do the work of an update whose sender has got a refusal. A pure function of events.

A stored refusal never changes, and the sender may have acted on it. The retried code holds the update again, without
the failure or the cancellation for which it had refused it.
"""

from __future__ import annotations

from shlex import quote
from typing import TYPE_CHECKING

from raftoral.machines.retry.lanes import following, lanes_of
from raftoral.machines.retry.steps import is_failure
from raftoral.replay.history import UpdateAccepted, UpdateResponded

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event


def explain(run_id: str, events: Sequence[Event], cut: Cut) -> str:
    """Return why a retry with this cut needs the operator's consent; "" if it removes the reason of no refusal."""
    refusals = {
        at: event
        for at in cut.dropped
        if isinstance(event := events[at], UpdateResponded) and not event.ok
    }
    if not refusals:
        return ""
    accepted = {each.path: at for at, each in enumerate(events) if isinstance(each, UpdateAccepted)}
    repeated = {
        *cut.causes,
        *(
            at
            for at in cut.dropped
            if is_failure(end := events[at]) and end.path not in cut.handled
        ),
    }
    after_repeated, last_repeated = following(lanes_of(events), repeated), 0
    for at in cut.dropped:
        if at in repeated:
            last_repeated = at
        elif (refusal := refusals.get(at)) and (
            (refusal.cleanup and at not in cut.ordinary)
            or (at in after_repeated and accepted[refusal.accepted] < last_repeated)
        ):
            return (
                f"it has refused the update of step `{refusal.accepted}` ({refusal.update_id}), and a retry could do "
                "that work although the sender keeps the refusal. Check the senders of its refused updates; "
                f"`raftoral retry {quote(run_id)} --new-key` then retries it anyway, with new idempotency keys"
            )
    return ""
