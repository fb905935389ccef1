"""Applies a start, and first retries the existing child if the start comes from a retried parent.

An order has failed because its child `pay` has. An operator retries the order, and its code calls `pay` again. Joining
the child would return the old failure, and starting it afresh would repeat its finished steps. So the child is retried
too (`raftoral.machines.starts.retries`).

The child may be in another Raft group, so the parent's own command cannot do that. Instead, the retried parent sends
the child a `StartRun`, which `start` applies. Its *policy* says what to do with the existing child:

- `RESUME`: the parent's code calls the child again. Retry the child if it has ended without completing.
- `RESUME_ANEW`: the same, with new idempotency keys.
- `REVIVE`: the child is *detached*, so the parent does not await it. Retry it if the parent's end has *closed* it, that
  is cancelled or terminated it.

A *live* run has not ended, and an ``unstarted`` one is only the record of a start that no code has accepted.

An ordinary start goes on to `starting.start`. `check_slot` refuses an id that belongs to another Raft group. With
``fenced``, it also refuses a new id that this group has passed on to a group that was added later.

A log may hold the commands of earlier releases, and applying them must have the effect that it had then.
``context.supports``, ``command.thorough`` and a run's *rules* are tested for that reason.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines import commands, results
from raftoral.machines.base import ok_result, value_of
from raftoral.machines.children import children, earlier_children
from raftoral.machines.commands import RESUME, RESUME_ANEW, REVIVE
from raftoral.machines.context import Refused, check_slot
from raftoral.machines.records import runs
from raftoral.machines.records.runs import COMPLETED, Run
from raftoral.machines.retry import (
    deferred,
)
from raftoral.machines.schedules import scheduled_runs
from raftoral.machines.starts import (
    id_conflicts,
    starting,
    superseded_children,
)
from raftoral.machines.starts.id_conflicts import has_same_input
from raftoral.machines.starts.retries import Request, retry_ended

if TYPE_CHECKING:
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext


def start(context: CommandContext, command: commands.StartRun) -> Result:
    """Start or join a run. If a retried parent requests a failed child again, that child is retried first."""
    existing = runs.find(context.txn, command.run_id)
    if command.policy == REVIVE and command.parent:
        check_slot(context.txn, command.run_id, fenced=True)
        return _revive(context, existing, command)
    # `must_exist` means that the parent made this very call before its retry, so the child has run before. If it is
    # missing, it has expired and was deleted. Starting it from the beginning would repeat its steps.
    if command.must_exist and (existing is None or existing.only_records_refusal):
        check_slot(context.txn, command.run_id, fenced=True)
        raise Refused("result_expired", earlier_children.expired_message(command.run_id))
    if (
        existing is not None
        and (response := _prepare_child(context, existing, command)) is not None
    ):
        return response
    # If the child was just retried, this joins it.
    result = starting.start(context, command)
    if (
        # The start has replaced an ended run. If that run is a schedule's, the schedule must count it as live again.
        command.thorough
        and existing is not None
        and not existing.live
        and value_of(result) == "started"
    ):
        scheduled_runs.notify_live(context, existing)
    return result


def _prepare_child(
    context: CommandContext, child: Run, command: commands.StartRun
) -> Result | None:
    """Retry or cancel a child that a retried parent requests again. Return None if the ordinary start is to follow."""
    if _repeats_detached_start(context, child, command):
        check_slot(context.txn, command.run_id)
        return _revive(context, child, command)
    # The child is still live, but the retried parent calls it with another input, so it is cancelled first.
    if context.supports("earlier_children") and superseded_children.is_superseded(
        context, child, command
    ):
        check_slot(context.txn, command.run_id)
        return superseded_children.cancel(context, child)
    if _repeats_call(context, child, command):
        return _resume(context, child, command)
    return None


def _repeats_detached_start(
    context: CommandContext, child: Run, command: commands.StartRun
) -> bool:
    """Return whether a retried parent starts a detached child for the second time.

    The retry has dropped the first start from the parent's history, and the parent's code has reached it again. Had the
    retry kept that start, the child would have got `REVIVE`, so it is treated the same way.
    """
    return (
        command.must_exist
        and not child.unstarted
        # No run awaits the child, so it is detached.
        and children.awaiting_run(command.parent) is None
        and runs.rules_of(context.txn, child).retries_keep_outcomes
    )


def _repeats_call(context: CommandContext, child: Run, command: commands.StartRun) -> bool:
    """Return whether a retried parent makes the call again that has started ``child``."""
    return (
        command.policy in (RESUME, RESUME_ANEW)
        # `parent` identifies one request. If it were equal, this command would only be a duplicate of the first.
        and child.parent != command.parent
        and has_same_input(context, child, command)
        # A deleted order-7 may have left its child behind, which is not the child of a new order-7.
        and not id_conflicts.is_of_earlier_run(child, command)
    )


def _resume(context: CommandContext, child: Run, command: commands.StartRun) -> Result | None:
    """Retry a child that has ended without completing. Return a response only if the start has to wait."""
    # The child can be retried only once it has ended. The parent's group resends this start until then.
    if child.live and child.cancel_asked:
        reason = f"run {child.id} was asked to stop, and has not ended yet"
        return deferred.defer(context, child, command.parent, reason)
    has_failed = not (child.live or child.unstarted) and child.status != COMPLETED
    # If a user has cancelled or terminated the child since the parent's retry, the child stays stopped.
    if has_failed and not deferred.is_overruled(context.txn, child, command):
        retry_ended(context, child, Request.of_parent(context, command))
    return None


def _revive(context: CommandContext, child: Run | None, command: commands.StartRun) -> Result:
    """Retry a child if its parent's end closed it. One that ended for any other reason stays as it is."""
    if child is not None and child.status != COMPLETED and children.was_closed(context.txn, child):
        if child.live:
            reason = f"run {child.id} is still being cancelled"
            return deferred.defer(context, child, command.parent, reason)
        if not deferred.is_overruled(context.txn, child, command):
            retry_ended(context, child, Request.to_revive(command))
    return ok_result(*results.Started("joined", command.version))
