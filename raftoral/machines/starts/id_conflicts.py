"""Decides what a start does if a run already has its id.

A client starts order-7, times out, and sends the start again. A second run would charge the customer twice. So an id
names one run, and a second start does one of three things (`should_replace`):

    the start                                                 result
    is a duplicate, or has the same workflow and input        it *joins* the run: the caller gets that run
    has `retry_failed`, and the run ended without completing  it *replaces* the run
    has another workflow or input, or the policy `reject`     it is refused

A child's id is made of its parent's id, step and *generation*, the number of the parent's history. ``command.parent``
is an encoded `Parent` with the log index of the request, so equal values mean a duplicate. A `Parent` without a step
(`path`) is a schedule. A parent that was retried may send three more policies. With `RESUME` and `RESUME_ANEW`, it
continues the child that it had. With `RESTART`, it replaces an ended child, even a completed one.

A child can outlive the *purge*, the deletion, of its parent, and a new run with the parent's id may then request the
same child id. So a run has a *lineage*, which tells it from others with its id: the start time of its top-level
ancestor, for example.

`raftoral.machines.starts.starting` calls these functions, and creates the run that replaces another.
``context.supports(feature)`` is false for a log entry from before the cluster had that feature.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING

from raftoral.codec import (
    normalize_packed,
)
from raftoral.machines import deduplication, results, send_queue
from raftoral.machines.base import ok_result
from raftoral.machines.children import children, lineage, waiting_children
from raftoral.machines.children.children import parent_of
from raftoral.machines.commands import (
    JOIN,
    REJECT,
    RESTART,
    RESUME,
    RESUME_ANEW,
    RETRY_FAILED,
)
from raftoral.machines.context import Refused
from raftoral.machines.records import runs
from raftoral.machines.records.runs import COMPLETED, Run
from raftoral.machines.runs import (
    held_runs,
)
from raftoral.replay import history
from raftoral.replay.history import RunEnded

if TYPE_CHECKING:
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.children.children import Parent
    from raftoral.machines.context import CommandContext


def input_hash(command: commands.StartRun) -> bytes:
    """Return the `Run.input_hash` of a start."""
    return sha256(normalize_packed(command.input)).digest()


def should_replace(context: CommandContext, existing: Run, command: commands.StartRun) -> bool:
    """Return True to replace an existing run and False to join it; raise `Refused` on a conflict."""
    if existing.unstarted and not existing.live:
        # No deployed code has ever accepted `existing`. If it only records that refusal, it does not reserve the id.
        # Otherwise it was stopped while it waited for such code. Another request may replace it, but a duplicate of its
        # own request must not start it after all.
        return existing.only_records_refusal or existing.parent != command.parent
    request, _ = runs.split_start(existing.request)
    # The same request id: a duplicate, whatever its policy.
    if command.request and command.request == request:
        # A start with a parent is not checked, as in earlier releases. Its join can change the state, so replicas of
        # two releases would differ if one of them refused instead.
        if not command.parent:
            _check_same_start(context, existing, command)
        return False
    if command.policy == REJECT:
        raise Refused(
            "run_conflict", f"run {existing.id} exists, it is {existing.status}; use another id"
        )
    # A duplicate of a parent's or a schedule's request.
    if command.parent and existing.parent == command.parent:
        return False
    # The child that has this id is left over from a purged run, so it is not the one that this parent means.
    if is_of_earlier_run(existing, command):
        if not existing.live:
            return True
        raise Refused(
            "run_conflict",
            f"run {existing.id} is still live as the child of an earlier run with its parent's id. End "
            "it, then retry the parent or start the work again",
        )
    if not existing.live:
        if command.policy in (RESUME, RESUME_ANEW):
            # The steps that a retried parent has repeated may give its child another input. That replaces the child.
            return not has_same_input(context, existing, command)
        if command.policy == RESTART or is_of_old_parent(existing, command):
            return True
        if command.policy == RETRY_FAILED and existing.status != COMPLETED:
            return True
    if has_same_input(context, existing, command):
        return False
    other = "another input" if existing.name == command.name else f"workflow {existing.name}"
    raise Refused(
        "run_conflict",
        f"run {command.run_id} exists with {other}; an id names one run. Use another id, or the "
        "same workflow and input to join it",
    )


def _check_same_start(context: CommandContext, existing: Run, command: commands.StartRun) -> None:
    """Raise `Refused` if the caller has reused the request id that started ``existing`` for a different start."""
    request, sent = runs.split_start(existing.request)
    same_input = has_same_input(context, existing, command)
    if existing.name != command.name or not deduplication.is_same_start(
        sent, command.sent, same_input=same_input
    ):
        raise Refused(
            "run_conflict",
            f"run {existing.id} exists: {deduplication.reused_id_message(request)}",
        )


def has_same_input(context: CommandContext, existing: Run, command: commands.StartRun) -> bool:
    """Return whether a run has the workflow and the input of ``command``, either as validated or as sent.

    Validation adds the defaults of today's code, which may not be those that the run started with.
    """
    if existing.name != command.name:
        return False
    if existing.input_hash == input_hash(command):
        return True
    if not context.supports("inputs_as_sent"):
        return False
    _, sent = runs.split_start(existing.request)
    # `sent` is a digest of the start as its caller sent it.
    if sent:
        return deduplication.input_digest(sent) == deduplication.input_digest(command.sent)
    # A child that an early release has started has no digest. Rely on its parent, which knows if its call is the same.
    return command.is_unchanged


def is_of_earlier_run(existing: Run, command: commands.StartRun) -> bool:
    """Return whether the child ``existing`` descends from an earlier run with the id of today's top-level run.

    order-7 is purged while its child ``order-7/0/pay`` still exists, and a new order-7 requests a child with that very
    id. The lineages tell the two apart. Normally the new order-7 gets a higher generation, and so other ids for its
    children. But runs that early releases have started leave no record of their generation.
    """
    if not command.lineage or "/" not in existing.id:
        return False
    top_level = lineage.of_top_level(command.lineage)
    # The child has a lineage, so the two can be compared.
    if lineage.is_inherited(existing):
        return lineage.of_top_level(lineage.of_run(existing)) != top_level
    # The child has no lineage, so an old release has started it. Two other signs can show that it is a leftover.
    # First, the new parent's Raft group was added to the cluster after that release (`from_heir`).
    if command.from_heir:
        return True
    # Second, the child has started before the top-level run, and so cannot descend from it.
    is_older = _is_start_time(top_level) and existing.started_at < int(top_level)
    return is_older and command.policy == JOIN and is_of_old_parent(existing, command)


def _is_start_time(top_level_lineage: str) -> bool:
    """Return whether a lineage is the time at which a caller has started the run."""
    # A start may instead come from a row in the application's database. The id of that row has 20 digits or more.
    return top_level_lineage.isdecimal() and len(top_level_lineage) < 20


def is_of_old_parent(existing: Run, command: commands.StartRun) -> bool:
    """Return whether ``existing`` is the child of an earlier, purged run that had the same id as the new parent."""
    if command.lineage and command.lineage == lineage.of_run(existing):
        return False  # It is the same parent, whose group lost its first request in a recovery.
    old, new = parent_of(existing.parent), parent_of(command.parent)
    # `asked` is the log index of a parent's request.
    return old is not None and new is not None and new.path != "" and old.asked < new.asked


def join(
    context: CommandContext, existing: Run, command: commands.StartRun, parent: Parent | None
) -> Result:
    """Join an existing run. A parent that awaits it is sent its end, even if that was sent before."""
    # If a message from another group has brought this start, the run is not purged while a duplicate may still arrive.
    run = send_queue.with_origin(context, existing)
    if parent is not None and parent.awaited:
        run = _report_again(
            context,
            run._replace(parent=command.parent),
            is_duplicate=command.parent == existing.parent,
        )
    if run != existing:
        runs.put(context.txn, run, existing)
    # Report "started" for a schedule's resent start too, so that the schedule counts the run as fired.
    is_own_start = parent is not None and not parent.path and existing.parent == command.parent
    return ok_result(*results.Started("started" if is_own_start else "joined", existing.version))


def _report_again(context: CommandContext, child: Run, *, is_duplicate: bool) -> Run:
    """Tell a parent that joins its child what the child has reported to an earlier request. Return the child's record.

    ``is_duplicate`` means that the parent has only sent that earlier request again.
    """
    # The child waits for an operator (`held`), or for the parent's consent to continue after that (`awaited_grant`).
    if child.held or child.awaited_grant:
        held_runs.report(context, child)
    # An ancestor's time limit is suspended while this child waits for an operator, so repeat the report for that too.
    if child.reports_waits and child.live:
        waiting_children.check_again(context, child.id)
    is_end_on_its_way = child.end_message and is_duplicate
    if child.live or is_end_on_its_way:
        return child
    last = history.decode(runs.last_event(context.txn, child))
    assert isinstance(last, RunEnded), "the history of an ended run lacks RunEnded"
    return children.report_end(context, child, last)
