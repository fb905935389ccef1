"""Stops a retry that could do the work of an update whose sender has got a refusal.

An *update* is a message whose sender waits for a response. A *retry* is an operator's command that continues a failed
run: it drops the end of the history, and attempts the failed steps again.

A customer sends the update `withdraw`. The workflow accepts it, its step `pay_out` fails, the customer gets a refusal,
and the run fails. The customer then withdraws the money by another way. A retry attempts `pay_out` again, and this time
it works. But a stored refusal never changes, so the customer is paid twice and never hears of it.

So such a retry is refused until the operator has checked the senders, and passes ``--new-key``. The `Cut` lists the
positions of the events that the retry drops (`raftoral.machines.retry.truncation`).

Usually `raftoral.machines.retry.effectless` has refused such a cut already, since it drops a response. This is a second
guard, for a cut that is allowed to drop completed work.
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
    """Return why a retry with this cut needs the operator's consent; "" if it could overturn no refusal."""
    # The refusals that the retry drops, by position.
    refusals = {
        at: event
        for at in cut.dropped
        if isinstance(event := events[at], UpdateResponded) and not event.ok
    }
    if not refusals:
        return ""
    # The position at which each update was accepted, by the path of its step. A refusal has that path in `accepted`.
    accepted = {each.path: at for at, each in enumerate(events) if isinstance(each, UpdateAccepted)}
    # The positions of the failures that the retry attempts again, such as that of `pay_out`. They are those that ended
    # the run (`causes`), and the other dropped ones, unless the code has caught them and gone on (`handled`).
    repeated = {
        *cut.causes,
        *(
            at
            for at in cut.dropped
            if is_failure(end := events[at]) and end.path not in cut.handled
        ),
    }
    # `after_repeated` has the positions that follow such a failure, except those in a branch that ran concurrently with
    # it. `last_repeated` is the latest such failure that the loop has passed.
    after_repeated, last_repeated = following(lanes_of(events), repeated), 0
    for at in cut.dropped:
        if at in repeated:
            last_repeated = at
            continue
        if not (refusal := refusals.get(at)):
            continue
        # The retry removes the reason for a refusal in two cases. In the first, clean-up code, such as a `finally`
        # block, has refused the update because the run was failing. After a retry, it may not fail. But a refusal in
        # `cut.ordinary` would have been given even if the run had gone on.
        is_due_to_end = refusal.cleanup and at not in cut.ordinary
        # The second is the module's example, with its events in this order:
        #
        #   accepted[...]    `withdraw` is accepted
        #   last_repeated    `pay_out` fails
        #   at               the update is refused
        if is_due_to_end or (at in after_repeated and accepted[refusal.accepted] < last_repeated):
            return (
                f"it has refused the update of step `{refusal.accepted}` ({refusal.update_id}), and a retry could do "
                "that work although the sender keeps the refusal. Check the senders of its refused updates; "
                f"`raftoral retry {quote(run_id)} --new-key` then retries it anyway, with new idempotency keys"
            )
    return ""
