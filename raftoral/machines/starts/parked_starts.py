"""Handles a *parked start*: a child that no deployed version accepts yet.

A new release of `order` calls the child `invoice`, whose code is deployed ten minutes later. If that call failed, the
order would undo its steps because of a mere mismatch between deploys. If the start waited in the parent's queue of
outgoing messages, no operator would see it.

So the child is created all the same, as a *parked* (blocked) run that is marked ``unstarted``: it has no code, and no
node executes it. It can be shown and cancelled, and collects messages like any run. The same happens if the child's
workflow exists, but refuses the input. The original request is kept in `start_requests`.

The wait ends in one of three ways:

- A version that accepts it is deployed. The leader of the child's Raft group notices that
  (`raftoral.runtime.control.sweeps.parked_starts`), and `start` gives the child that version.
- A release corrects the parent's call (`raftoral.machines.runs.refused_calls`), and `correct` passes that on.
- It is cancelled or terminated. It then ends at once, and a parent that awaits it gets the refusal.

A scheduled run whose input is refused waits in the same way. Its schedule treats it like any parked run.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftoral.errors import InvalidInput, UnknownDefinition, UsageError
from raftoral.ids import Index, Version
from raftoral.machines import commands
from raftoral.machines.base import ok_result
from raftoral.machines.children import children
from raftoral.machines.context import check_sealed, unpack_value
from raftoral.machines.events import AlarmSet, RunCreated
from raftoral.machines.queues import queued_runs
from raftoral.machines.records import runs, search, start_requests
from raftoral.machines.runs import owners
from raftoral.machines.starts import id_conflicts, starting, transitions
from raftoral.replay import history
from raftoral.replay.errors.failures import failure_of
from raftoral.replay.stored_failures import failure_message

if TYPE_CHECKING:
    from raftoral.errors import RaftoralError
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.machines.send_queue import Begin
    from raftoral.replay.rules import Rules
    from raftoral.values import Value

MESSAGE_LENGTH_MAX: Final = 1_800


def refusal_of(error: InvalidInput | UnknownDefinition) -> list[str]:
    """Return ``[name, message]`` of an error, as `StartRun.refusal` carries it."""
    kind = InvalidInput if isinstance(error, InvalidInput) else UnknownDefinition
    return [kind.__name__, failure_message(failure_of(error))[:MESSAGE_LENGTH_MAX]]


def command_for(begin: Begin, error: RaftoralError, rules: Rules) -> commands.StartRun | None:
    """Return the command that creates a parked start. ``begin``, the message that starts a run, has met ``error``.

    Return None if the run should not wait, as for an error that other code would not cure.
    ``rules`` are the flags for this release's behaviour, which every new run records.
    """
    if not isinstance(error, InvalidInput | UnknownDefinition):
        return None
    # A child's id has a slash, as in `order-7/0/invoice`, so an id without one is that of a scheduled run. Such a run
    # waits if its input is refused, but not if its workflow is unknown.
    if "/" not in begin.run_id and isinstance(error, UnknownDefinition):
        return None
    refusal = refusal_of(error)
    error_name, _message = refusal
    # If the parent's code has declared that it expects this error (`raises`), it gets the error at once. And a retried
    # parent sends the policy `REVIVE` only to retry an existing child, so that must not create one.
    if error_name in begin.raises.split() or begin.policy == commands.REVIVE:
        return None
    # The run has no code yet, so the two fields that identify its code, a hash and an index in the catalog, are empty.
    return commands.StartRun(
        begin.run_id,
        begin.name,
        Version(begin.version),
        meaning_hash="",
        input=begin.input,
        catalog_index=Index(0),
        policy=begin.policy,
        parent=begin.parent,
        rules=rules.number,
        # The policy says what to do if the id is in use. An ordinary start joins that run (`JOIN`), whereas a retried
        # parent may ask to retry it. With `thorough`, that retry repeats every failure that led to the run's end.
        thorough=begin.policy != commands.JOIN,
        refusal=refusal,
        # The names of the child's parameters, if the parent has passed its arguments by position.
        parameters=begin.parameters,
    )


def correct(context: CommandContext, command: commands.CorrectStart) -> Result:
    """Give a parked start the call that its parent has now. One that was stopped meanwhile reports its end again."""
    old = runs.find(context.txn, command.run_id)
    new_call = children.parent_of(command.parent)
    old_call = None if old is None else children.parent_of(old.parent)
    # There is nothing to correct if the child is gone, has got its code meanwhile, or has no parent.
    if old is None or not old.unstarted or new_call is None or old_call is None:
        return ok_result("dropped")
    # Each call names the parent run, its step, and `asked`, the log index at which the step asked for the child. Accept
    # only a newer call that is the same in everything else.
    is_newer = new_call.asked > old_call.asked
    if not is_newer or replace(old_call, asked=new_call.asked) != new_call:
        return ok_result("dropped")
    run = old._replace(parent=command.parent)
    events = runs.history(context.txn, old.id)
    if old.live:
        run = _with_new_call(context, run, command, events)
    # The child was cancelled or terminated, and has reported its end for the old request. The parent waits for the new
    # request and ignores that report, so send it again.
    elif isinstance(end := history.decode(events[-1]), history.RunEnded):
        run = children.report_end(context, run, end)
    runs.put(context.txn, run, old)
    return ok_result("corrected")


def _with_new_call(
    context: CommandContext, run: Run, command: commands.CorrectStart, events: list[bytes]
) -> Run:
    """Put the corrected name and input into the first event of a child that still waits, and into its request."""
    first, *others = events
    given, started = unpack_value(command.input), history.decode(first)
    run = _with_encryption(context, run, given)
    assert isinstance(started, history.RunStarted), "every history starts with RunStarted"
    first = history.encode(started._replace(name=command.name, input=given), floats=True)
    request = replace(
        start_requests.get(context.txn, run.id),
        name=command.name,
        version=Version(command.version),
        input=command.input,
        parent=command.parent,
    )
    run = run._replace(name=command.name, input_hash=id_conflicts.input_hash(request))
    # Store the corrected request. The run stays parked until the leader finds a version that accepts it.
    run = start_requests.park(context.txn, run, request)
    times = runs.event_times(context.txn, run.id)
    run = runs.put_history(context.txn, run, [first, *others], times)
    context.events.append(RunCreated(run, first))
    return run


def _with_encryption(context: CommandContext, run: Run, given: Value) -> Run:
    """Return a parked start that takes the input ``given``. It has no code yet, so it can still become encrypted."""
    # `sealed_in` finds the ciphertext of an encrypted value. `check_sealed` refuses a value that does not fit the run,
    # such as a plain one for a run that was encrypted from its start.
    is_encrypted = history.sealed_in(given) is not None
    run = run._replace(**transitions.encryption_fields(context, run, encrypts=is_encrypted))
    check_sealed(run, given)
    return run


def start(context: CommandContext, command: commands.StartParked) -> Result:
    """Give a parked start its version and its validated input, or store the new reason for which it waits."""
    # The leader has tried the stored request on the deployed code, and sends the resulting `StartRun`.
    accepted = commands.decode(command.start)
    if not isinstance(accepted, commands.StartRun):
        raise UsageError("a parked start is completed by a start")
    old = runs.find(context.txn, accepted.run_id)
    is_waiting = old is not None and old.live and old.unstarted and old.paused is None
    # The run has been stopped, paused or started since the leader looked at it. Or it has been replaced: `generation`
    # numbers the successive histories under one run id.
    if old is None or not is_waiting or old.generation != command.generation:
        return ok_result("dropped")
    # The parent has corrected its call since. A log entry from before the cluster had that feature skips this test,
    # because it must keep the effect that it had then.
    if accepted.parent != old.parent and context.supports("corrected_calls"):
        return ok_result("dropped")
    request = start_requests.get(context.txn, old.id)
    # The deployed code still refuses it, perhaps for another reason.
    if accepted.refusal:
        parked = start_requests.park(context.txn, old, replace(request, refusal=accepted.refusal))
        runs.put(context.txn, parked, old)
        return ok_result("parked")

    given = unpack_value(accepted.input)
    run = _with_encryption(context, old, given)
    search.check_names(accepted.search)
    start_requests.remove(context.txn, old.id)
    run = run._replace(
        version=accepted.version,
        meaning_hash=accepted.meaning_hash,
        input_hash=id_conflicts.input_hash(accepted),
        catalog_index=accepted.catalog_index,
        search=tuple(accepted.search),
        # `retention` is how long the run is kept after its end. Earlier histories under this id may still be stored,
        # and the run must outlive them. So it must not shrink if there were any.
        retention=max(accepted.retention, old.retention) if old.generation else accepted.retention,
        id_retention=accepted.id_retention,
        unstarted=False,
        refusal_kind="",
        # Choose the node that executes the run.
        **owners.owner_fields(context, owners.choose_owner(context.txn, accepted)),
    )
    first = starting.first_event(context, run, given, starting.check_rules(accepted.rules))
    events = [history.encode(first, floats=True)]
    # The parent's call named a queue that limits how many runs start. The child enters that queue only now, and is
    # paused until its turn comes.
    if request.queue:
        # With `ordered`, runs that enter in the same millisecond keep their order.
        run = starting.enqueue(
            context, run, request.queue, request.key, request.priority, ordered=True
        )
        events.append(history.encode(history.Paused(queued_runs.reason_of(run))))
    # The first event names the version and has the validated input, so the history is written afresh.
    runs.clear_history(context.txn, old)
    run = runs.put_history(context.txn, run, events, [context.time_of(run)] * len(events))
    runs.put(context.txn, run, old)
    # The run has a time limit, or reports to a parent with one, so the group's leader must watch it.
    if run.alarm:
        context.events.append(AlarmSet())
    context.events.append(RunCreated(run, events[0]))
    return ok_result("started")
