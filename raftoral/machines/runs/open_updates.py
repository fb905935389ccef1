"""Tracks the updates that a run accepts first and responds to later. In between, an update is *open*.

A customer sends the update `change_address`. The workflow accepts it, calls the carrier in a step, and only then
responds. If the run fails in between, the sender must not hear "not received", since the carrier may have the new
address. So an accepted update is always in one of three states:

    open          `accept`: the code is working on it
    responded     `respond`: it has a response or a refusal, which never changes
    unanswered    `abandon`, `close_all`: its branch or its run has ended. It may still get a response, since a
                  retry of the run opens it again (`reopen`).

The state is in the record of the update's id (`raftoral.machines.runs.mail`), whose field ``accepted`` holds the path
of the accepting step. An event concerns an update only if both its id and that path match. That matters for a *fork*, a
new run that starts with a copy of another's events. Its code may respond to a copied update. That response must go
nowhere, even if the fork was sent another update with the same id.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines import keyspace
from raftoral.machines.events import Answered
from raftoral.machines.runs import mail, update_mail
from raftoral.replay.history import UpdateAbandoned, UpdateAccepted

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.ids import RunId
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.replay.history import Event, UpdateResponded

CONTINUED: Final = "continued"
"""Stands in for a final status if the run has ended its history to continue as new."""

_AFTER_RETRY: Final = "; after `raftoral retry`, send the update again with the same id"
_REASONS: Final = {
    CONTINUED: "the run continued as new",
    "completed": "the run completed",
    "failed": f"the run failed{_AFTER_RETRY}",
    "cancelled": f"the run was cancelled{_AFTER_RETRY}",
    "terminated": f"the run was terminated{_AFTER_RETRY}",
}


def accept(context: CommandContext, run: Run, event: UpdateAccepted) -> None:
    """Take an update from its mailbox and open it, unless it got its response before a retry."""
    # Here and below, ``seen`` is the record of the update's id, and `mail.UPDATE` the table of those records. A record
    # has the ``response``, or in ``unanswered`` the reason why there is none.
    seen = update_mail.receive_update(context, run, event)
    mail.UPDATE.put(context.txn, run.id, event.update_id, seen._replace(accepted=event.path))
    _open(context.txn, run.id, event.update_id, event.path)
    # This wakes a sender that waits only until the update is accepted.
    context.events.append(Answered(run.id, event.update_id))


def _open(txn: Transaction, run_id: RunId, update_id: str, path: str) -> None:
    """List an update as open, if the step at ``path`` has accepted it and it has no response yet."""
    seen = mail.UPDATE.find(txn, run_id, update_id)
    if seen is not None and seen.accepted == path and seen.response is None:
        txn.put(keyspace.open_update_key(run_id, update_id), b"")
        # The run's end had left the update unanswered, and a retry now continues it.
        if seen.unanswered:
            mail.UPDATE.put(txn, run_id, update_id, seen._replace(unanswered=""))


def respond(context: CommandContext, run: Run, event: UpdateResponded) -> Run:
    """Store the response to an accepted update."""
    seen = mail.UPDATE.find(context.txn, run.id, event.update_id)
    # Both ``accepted`` fields are the path of the accepting step.
    if seen is not None and seen.accepted and seen.accepted == event.accepted:
        update_mail.store_response(context, run, event.update_id, seen, event.ok, event.value)
    return run


def abandon(context: CommandContext, run: Run, event: UpdateAbandoned) -> Run:
    """Leave an update unanswered, because its branch is gone."""
    seen = mail.UPDATE.find(context.txn, run.id, event.update_id)
    if seen is not None and seen.accepted == event.path and seen.response is None:
        seen = seen._replace(unanswered="the branch that held it lost or failed")
        update_mail.conclude_update(context, run, event.update_id, seen)
    return run


def close_all(context: CommandContext, run: Run, end: str) -> None:
    """Leave a run's open updates unanswered when its history ends. ``end`` is its final status, or `CONTINUED`."""
    for update_id in _open_ids(context.txn, run.id):
        seen = mail.UPDATE.find(context.txn, run.id, update_id)
        assert seen is not None, "an open update has a record"
        # A retry may have returned an open update to its mailbox. A run that continues as new can still receive it from
        # there.
        if not (end == CONTINUED and update_mail.is_unread_update(context.txn, run.id, seen)):
            update_mail.conclude_update(
                context, run, update_id, seen._replace(unanswered=_REASONS[end])
            )


def reopen(txn: Transaction, run_id: RunId, kept: Iterable[Event]) -> None:
    """Open the unanswered updates again when a retry or a restart gives a run a new history.

    These are the updates that the ``kept`` events of the old history have accepted, and the accepted ones that are back
    in their mailboxes.
    """
    accepted = {}
    for event in kept:
        if isinstance(event, UpdateAccepted):
            accepted[event.path] = event.update_id
        elif isinstance(event, UpdateAbandoned):
            accepted.pop(event.path, None)
    for path, update_id in accepted.items():
        _open(txn, run_id, update_id, path)
    for update_id, seen in [*mail.UPDATE.pending(txn, run_id)]:
        if seen.accepted:
            _open(txn, run_id, update_id, seen.accepted)


def describe(reader: Reader, run_id: RunId) -> list[str]:
    """Describe the open updates on which a run's code is working, oldest first."""
    found = [
        (seen.log_index, f"{seen.name} ({update_id})")
        for update_id in _open_ids(reader, run_id)
        if (seen := mail.UPDATE.find(reader, run_id, update_id))
        and not update_mail.is_unread_update(reader, run_id, seen)
    ]
    return [text for _, text in sorted(found)]


def _open_ids(reader: Reader, run_id: RunId) -> list[str]:
    prefix = keyspace.open_update_key(run_id, "")
    return [key[len(prefix) :].decode() for key, _ in reader.scan(prefix)]
