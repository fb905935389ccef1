"""Applies an operator's *verdict* on a step: attempt it again, count it as done, or fail it.

A charge times out, and may have gone through. The step is *held*: it waits for an operator, and the Raft group lists it
as a `Hold`. The operator finds the payment at the provider, and runs `raftoral resolve` with its result. The group runs
no workflow code, so it only appends `StepResolved`. The run's *owner*, the node that executes it, carries that out.

A verdict must take effect once, and only on the state that the operator saw. So the command has a request id, and may
name the time since which the step is held (``held_since``).

The group cannot judge two kinds of verdict without the code: "done", whose result must have the step's type, and any
verdict on a step that is not held. The owner checks those first, and ``checked`` says in which state the run was then.

A step can also have *ended* while it was *in doubt*: it may have done its work, as when its run was cancelled during
the attempt. It is listed too, but cannot be attempted again. A verdict then removes it from the list (`_close`), and is
remembered for a retry of the run.

``context.supports(feature)`` is false for a log entry from before the cluster had that feature. Such an entry must have
the effect that it had then, or replicas would differ.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, get_args

from raftoral.errors import UsageError
from raftoral.machines import deduplication, keyspace
from raftoral.machines.base import is_refused, ok_result, refusal_code, refusal_message
from raftoral.machines.context import Refused, check_size_for, get_run, unpack_canonical
from raftoral.machines.events import Parked
from raftoral.machines.records import held_steps, runs
from raftoral.machines.retry import not_done, undone_by_hand
from raftoral.machines.runs import held_runs, lifecycle, restored_runs
from raftoral.machines.runs.appends import append_arrival, capacity_for_parts
from raftoral.replay import history
from raftoral.replay.effects.sagas import OUTCOME, UNDO
from raftoral.replay.keys import VERDICT

if TYPE_CHECKING:
    from raftoral.machines.base import Result
    from raftoral.machines.commands import ResolveStep
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run


def resolve(context: CommandContext, command: ResolveStep) -> Result:
    """Record a verdict, at most once per request id."""
    run = get_run(context, command.run_id)
    if command.verdict not in get_args(history.Verdict):
        raise UsageError("a verdict is again, done or fail")
    lifecycle.check_reason(command.reason)
    result = deduplication.apply_once(
        context,
        keyspace.requests_key(run.id),
        command,
        deduplication.arguments_of(command),
        lambda: _resolve(context, run, command),
    )
    # Raising discards all writes, including the stored refusal. So the same request id can be tried again.
    if is_refused(result):
        raise Refused(refusal_code(result), refusal_message(result))
    return result


def _resolve(context: CommandContext, run: Run, command: ResolveStep) -> Result:
    """Check that a verdict fits the step's present state, and append its `StepResolved`."""
    step, hold = command.step, held_steps.find(context.txn, run, command.step)
    _check_same_hold(run, hold, command)
    if hold is not None and hold.has_ended:
        return _close(context, run, hold, command)
    lifecycle.check_live(run)
    if hold is None or command.verdict == "done":
        _require_owners_check(context, run, hold, command)
    value = unpack_canonical(command.result, "a result") if command.result else None
    check_size_for(context.txn, run, command.result, "a result")
    in_doubt = hold is not None and hold.in_doubt
    event = history.StepResolved(
        step, command.verdict, value, context.time_of(run), in_doubt, command.by, command.reason
    )
    # While a run waits only for an operator, it gives up its place in its queue or schedule. It now requests that place
    # again.
    run = held_runs.lift(context, run)
    resolved = _unblocked(context, run, hold, command)
    # An activity can save partial results in the history, and its step may be held because those have filled it.
    # Another attempt then needs a higher `capacity`, the factor of the history's size limits.
    may_grow = command.verdict == "again" and context.supports("event:resolve.capacity")
    if may_grow and (capacity := capacity_for_parts(context.txn, run)) > run.capacity:
        event, resolved = event._replace(capacity=capacity), resolved._replace(capacity=capacity)
    # This appends the event, and stores the record `resolved` in place of `run`.
    append_arrival(context, run, resolved, event)
    return ok_result("resolved")


def _check_same_hold(run: Run, hold: held_steps.Hold | None, command: ResolveStep) -> None:
    """Refuse a verdict that is about an earlier hold of its step.

    Suppose that the operator saw the step held since 10:00, and that it has since been attempted and held again. The
    verdict is about the first hold, and must not apply to the second.
    """
    is_same_hold = hold is not None and hold.since == command.held_since and not hold.has_ended
    if command.held_since and not is_same_hold:
        raise UsageError(
            f"step `{command.step:.200}` of run {run.id} has changed since you saw it; see `raftoral show`"
        )


def _require_owners_check(
    context: CommandContext, run: Run, hold: held_steps.Hold | None, command: ResolveStep
) -> None:
    """Refuse a verdict unless the run's owner has checked it, and the step has not moved on since."""
    step = command.step
    if hold is None and not command.checked:
        raise _not_held(context, run, step)
    # "unavailable" tells the caller to try again.
    if not _is_as_checked(context, run, command):
        raise Refused("unavailable", f"step `{step}` of run {run.id} has just changed; try again")


def _unblocked(
    context: CommandContext, run: Run, hold: held_steps.Hold | None, command: ResolveStep
) -> Run:
    """End the run's wait for this verdict, and return its new record."""
    if hold is None:
        # After a restore from a backup, a run may stop before a step that it could have done since that backup. The
        # step is not held, but the verdict ends that stop.
        return lifecycle.without_fault(context, run) if restored_runs.is_parked(run) else run
    run = held_steps.remove(context.txn, run, hold)
    # Before a run undoes a `charge` that is in doubt, it finds out whether the charge was made, in a step named
    # `undo/charge#outcome`. If that is the step to be attempted again, record that `charge` is being checked.
    if command.verdict == "again" and context.supports("rechecked_steps"):
        return held_steps.on_checked_again(context.txn, run, hold)
    return run


def _close(
    context: CommandContext, run: Run, hold: held_steps.Hold, command: ResolveStep
) -> Result:
    """Apply a verdict on a step that has ended, and remove the step from the list."""
    if command.verdict == "again":
        raise UsageError(
            f"step `{hold.name(run)}` of run {run.id} has ended, and cannot be attempted again. Check the other "
            "system, and close the entry with `--result null` if the work was done, or else with `--fail`"
        )
    # If the run is retried later, the retry must know what became of this step's work. "done" says that it was done,
    # and perhaps undone by hand.
    if command.verdict != "fail":
        undone_by_hand.record(context, run, hold, command)
    # "fail" says that the work was not done. That can be true of a step in doubt, and of a failed compensation, whose
    # path starts with `UNDO`. Any other listed step has its result, so the verdict only removes it from the list.
    elif hold.in_doubt or hold.path.startswith(UNDO):
        not_done.record(context, run, hold)
    # A run that has continued as new may have another step `charge`, which this verdict is not about. Its
    # `key_generation` then differs from `hold.keys`, the value that it had when the listed step ran.
    is_in_current_history = hold.keys == run.key_generation
    may_be_awaited = run.live and hold.in_doubt and is_in_current_history
    # Only a run with the flag `keeps_doubt` waits for such a verdict. Those from before release 3.0 lack it.
    if may_be_awaited and runs.rules_of(context.txn, run).keeps_doubt:
        _tell_waiting_run(context, run, hold, command)
        return ok_result("closed")
    closed = held_steps.remove(context.txn, run, hold)
    runs.put(context.txn, closed, run)
    # Despite its name, `Parked` here only tells the node that the run's record has changed.
    context.events.append(Parked(closed))
    return ok_result("closed")


def _tell_waiting_run(
    context: CommandContext, run: Run, hold: held_steps.Hold, command: ResolveStep
) -> None:
    """Remove an ended step from the list, and append the verdict to the history of its live run.

    The run may be waiting to learn whether `charge` was done, before it falls back on another payment or refunds it. It
    then waits at the path `charge#verdict`.
    """
    run, at = held_runs.lift(context, run), context.time_of(run)
    event = history.StepResolved(
        hold.path + VERDICT,
        command.verdict,
        value=None,
        at=at,
        in_doubt=True,
        by=command.by,
        reason=command.reason,
    )
    append_arrival(context, run, held_steps.remove(context.txn, run, hold), event)


def _is_as_checked(context: CommandContext, run: Run, command: ResolveStep) -> bool:
    """Return whether a step has had no event but failed attempts since the run's owner checked the command."""
    # `checked` has the run's `epoch`, `generation` and `length` at that check. The epoch changes with the run's owner,
    # and the generation when the run starts a new history. It is empty if there was no check.
    if len(command.checked) != 3:
        return False
    epoch, generation, length = command.checked
    if epoch != run.epoch or generation != run.generation:
        return False
    # If the step is a saga's check, such as `undo/charge#outcome`, the events of `undo/charge` count too.
    paths = command.step, command.step.removesuffix(OUTCOME)
    later = map(history.decode, runs.history(context.txn, run.id, length))
    return not any(
        getattr(each, "path", "") in paths and not isinstance(each, history.AttemptFailed)
        for each in later
    )


def _not_held(context: CommandContext, run: Run, step: str) -> UsageError:
    """Return the error for a verdict on a step that is not held. It names up to five steps that are."""
    names = [f"`{each.name(run)}`" for each in islice(held_steps.of_run(context.txn, run), 5)]
    advice = "`raftoral show` says what the run waits for"
    if names:
        advice = f"it has {', '.join(names)}"
    # No step of the run itself is listed, so it waits for a descendant with a held step.
    elif run.held:
        descendant_id = run.held[0]
        advice = f"it waits for the held run {descendant_id}, so resolve the step of that run"
    return UsageError(f"run {run.id} has no held step `{step:.200}`; {advice}")
