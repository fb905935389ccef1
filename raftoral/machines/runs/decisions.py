"""Applies a person's decision on an approval.

A workflow waits for a manager to approve a refund. That wait is a callback (`raftoral.machines.runs.callbacks`) with a
record in the inbox of approvals. The manager's decision first goes to the node that executes the run, which checks it
against the code (`raftoral.runtime.control.approvals`), and then arrives here as `Decide`.

The run may have changed in between: it was cancelled, or the approval has lost a race. The manager must not then see a
success for a decision that no code will read. So the command says what that node saw, and is refused for now if the run
has changed since. Of two managers, the first one wins, and the second learns who that was.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines.base import ok_result
from raftoral.machines.context import Refused, get_run
from raftoral.machines.records import approvals
from raftoral.machines.runs import callback_holders, callbacks

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.kv import Reader
    from raftoral.machines.base import Result
    from raftoral.machines.commands import Decide
    from raftoral.machines.context import CommandContext


def decide(context: CommandContext, command: Decide) -> Result:
    """End an approval with its decision. A duplicate changes nothing."""
    run = get_run(context, command.run_id)
    known = approvals.find(context.txn, run.id, command.approval)
    # `digests` identifies the decision in three forms: as it was sent, as it is stored, and as raw data without its
    # classes. The class may be all that distinguishes an acceptance from a rejection, so only the first two forms prove
    # that this command is a duplicate.
    if known is not None and not {*known.digests}.isdisjoint(command.digests[:2]):
        return ok_result("seen")
    record = find_open(context.txn, run.id, command.approval)
    # `saw_cancel` and `saw_length` are what the checking node saw: whether the run was being cancelled, and the length
    # of its history. If the run was cancelled since, only a new check shows whether the code still waits. If the
    # approval races other steps, any new event may mean that it has lost. Outside a race, `saw_length` is 0.
    has_grown = command.saw_length not in (0, run.length)
    is_outdated = command.saw_cancel != run.cancel_asked or has_grown
    # The command has no `value` if the approval was not open when the node looked, so nothing has checked the decision.
    if not command.value or is_outdated:
        raise Refused("unavailable", f"run {run.id} has just changed; try again")
    callback = callbacks.find(context.txn, run.id, record.path)
    assert callback is not None, "an open approval has its callback"
    # End the callback, with the decision as its result. ``by`` is who has decided.
    callback_holders.complete_step(
        context, run, record.path, callback, command.value, ok=True, by=command.by
    )
    decided = record._replace(state=approvals.DECIDED, by=command.by, digests=command.digests)
    approvals.put(context.txn, run.id, decided)
    return ok_result("decided")


def find_open(reader: Reader, run_id: RunId, tag: str) -> approvals.Record:
    """Return the approval with this ``tag``, its id within the run. If it is not open, raise `Refused` to say why."""
    record, name = approvals.find(reader, run_id, tag), f"approval {approvals.id_of(run_id, tag)}"
    if record is None:
        raise Refused("unknown_callback", f"run {run_id} does not wait for the {name}")
    match record.state:
        case approvals.OPEN:
            return record
        case approvals.DECIDED:
            why = f"was already decided by {record.by}" if record.by else "was already decided"
        case approvals.TIMED_OUT:
            why = "has timed out"
        case _:
            why = "was withdrawn: its run no longer waits for it"
    raise Refused("callback_done", f"{name} {why}")
