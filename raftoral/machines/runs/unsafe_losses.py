"""Records the losses of an owner after which a step must wait for an operator, and not simply be repeated.

A *loss* is the crash or takeover of the node (the *member*) that executes a run. The member that goes on with the run
is its *successor*. An attempt in flight has left no event, so the successor normally repeats it under the same
idempotency key. In two cases it *holds* the step instead, which makes it wait for an operator:

- An *edit*. A node crashes during a charge, and is restarted on a release that has renamed that step. The new code
  would charge again under another key. So each member publishes a digest of the code of each workflow, and a loss is
  recorded if the successor's digest differs.
- An *unwitnessed* loss. All nodes are stopped in turn. The last one finishes a charge, but has no majority left to
  commit the result, or the fact that it is stopping. The others start again, and take it for crashed. They would repeat
  a finished charge, whose result is on the stopped node's disk. So its return is *awaited* for five minutes. If it
  comes back and names the runs that had attempts, the loss no longer concerns any other run.

Times are stored as *log time*, the timestamp of a log entry. `raftoral.machines.runs.owners` calls the functions that
write, and `raftoral.owner.losses` reads with `of_run`.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.ids import Millis
from raftoral.machines import keyspace

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.ids import NodeId
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import Publish
    from raftoral.machines.records.runs import Run

KEPT: Final = 256
"""How many of the newest losses are kept. They share one stored value, whose size this bounds."""

AWAITED_MS: Final = 300_000
"""How long a step waits for a stopped member to come back and say whether it had an attempt, before it is held."""


class _Loss(NamedTuple):
    """The stored record of one loss of the member ``node``, at the log time ``at``."""

    at: int
    node: int
    is_unwitnessed: bool
    edits: list[Any]
    """``[successor, versions]`` for each successor that has other code, such as ``[2, ["order/3"]]``."""
    is_awaited: bool = False
    """The member may have stopped, and has not been back since."""
    interrupted: list[str] | None = None
    """The only runs that had attempts, if the member has recorded that."""
    last_stamp: int = 0
    """The lost process has applied no log entry with a timestamp after this one; 0 if that is unknown.

    A node starts a retry only once it has applied the log to within a second of the retry's due time. So if this is
    10:00:00, the process cannot have started a retry that was due at 10:00:05, and that step need not be held.
    """


class UnsafeLoss(NamedTuple):
    """A loss that concerns a run."""

    is_edit: bool
    awaited_until: Millis
    """Until then, the lost member may return and say that it had no attempt of this run; 0 if it is not awaited."""
    last_stamp: float
    """The member has applied no entry with a later timestamp."""


def of_run(reader: Reader, run: Run) -> dict[Millis, UnsafeLoss]:
    """Return the losses that concern a run under its current owner, by their time.

    Subtracting `Run.clock_offset` converts a log time to the time that the run's history uses.
    """
    version, found = f"{run.name}/{run.version}", {}
    for loss in _losses(reader):
        # The code differs for this run if its current owner is a successor with another digest for its version.
        is_edit = version in dict(loss.edits).get(run.owner, ())
        # Without a list from the lost member, any run may have had an attempt.
        may_have_run = loss.interrupted is None or run.id in loss.interrupted
        if may_have_run and (loss.is_unwitnessed or is_edit):
            at = Millis(loss.at - run.clock_offset)
            awaited_until = Millis(at + AWAITED_MS if loss.is_awaited else 0)
            # An unknown timestamp becomes infinity, which rules no attempt out.
            last_stamp = loss.last_stamp - run.clock_offset if loss.last_stamp else math.inf
            found[at] = UnsafeLoss(is_edit, awaited_until, last_stamp)
    return found


def publish_code(txn: Transaction, command: Publish, lost_at: int | None) -> None:
    """Store the digests of a member's code when it has started.

    ``lost_at`` is the time at which its former process counts as lost, or None if that stopped in order. The member is
    its own successor then, so the loss is recorded if its code has changed.
    """
    # ``digests`` has an entry "NAME/VERSION DIGEST" for each version of a workflow.
    node, digests = command.node, command.code
    if lost_at is not None:
        edits = _edits(txn, node, {node: digests})
        _add(
            txn,
            _Loss(lost_at, node, is_unwitnessed=False, edits=edits, last_stamp=command.last_stamp),
        )
    if digests:
        txn.put(keyspace.code_key(node), pack_record(digests))
    elif txn.get(keyspace.code_key(node)) is not None:
        txn.delete(keyspace.code_key(node))


def note_return(txn: Transaction, node: NodeId, interrupted: list[str] | None) -> None:
    """Limit a member's awaited losses to the runs that it has ``interrupted``; None if it has no such record."""
    losses = _losses(txn)
    decided = [
        each._replace(is_awaited=False, interrupted=interrupted)
        if each.is_awaited and each.node == node
        else each
        for each in losses
    ]
    if decided != losses:
        _store(txn, decided)


def note_takeover(
    txn: Transaction,
    lost: NodeId,
    successors: Iterable[NodeId],
    at: int,
    *,
    is_unwitnessed: bool,
    was_stopping: bool,
) -> None:
    """Record a takeover if it is unwitnessed, or if one of the ``successors`` has other code."""
    digests = {node: _read(txn, keyspace.code_key(node)) for node in successors}
    edits = _edits(txn, lost, digests)
    # With ``was_stopping``, the member had announced a stop, but was taken over before it had handed over its runs.
    # Like an unwitnessed one, it may return with a list of its attempts. That matters if a successor has other code.
    _add(txn, _Loss(at, lost, is_unwitnessed, edits, is_awaited=is_unwitnessed or was_stopping))


def _edits(reader: Reader, lost: NodeId, digests: dict[NodeId, list[str]]) -> list[Any]:
    """Return `_Loss.edits`: the versions in which each successor's code differs from that of the member ``lost``."""
    old = _read(reader, keyspace.code_key(lost))
    return [
        [node, versions]
        for node, new in digests.items()
        if (versions := _changed_versions(old, new))
    ]


def _changed_versions(old: list[str], new: list[str]) -> list[str]:
    """Return the versions of workflows that both lists have, with different digests."""
    # An entry is "NAME/VERSION DIGEST".
    old_versions = {entry.rpartition(" ")[0] for entry in old}
    new_or_changed = {entry.rpartition(" ")[0] for entry in {*new} - {*old}}
    return sorted(old_versions & new_or_changed)


def _add(txn: Transaction, loss: _Loss) -> None:
    """Store a loss if it is unsafe. After any other, a step is simply repeated."""
    if loss.is_unwitnessed or loss.edits:
        _store(txn, [*_losses(txn), loss][-KEPT:])


def _store(txn: Transaction, losses: list[_Loss]) -> None:
    txn.put(keyspace.UNSAFE_LOSSES, pack_record([[*each] for each in losses]))


def _losses(reader: Reader) -> list[_Loss]:
    return [_Loss(*each) for each in _read(reader, keyspace.UNSAFE_LOSSES)]


def _read(reader: Reader, key: bytes) -> list[Any]:
    data = reader.get(key)
    return [] if data is None else unpack_record(data)
