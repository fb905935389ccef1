"""Records the lost owners after which a step is held, where a crash would have it repeated.

A node crashes during a charge, and is restarted on a release that has renamed that step. The attempt has left no event,
so the new code would charge again under another idempotency key. Likewise, a node that has vanished while its peers
were stopped may have been stopped too, with a result in its folder.

So each member publishes a digest of the code of each workflow, and the group keeps the times of such losses.
`raftoral.owner.losses` looks a step's losses up there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.ids import Millis
from raftoral.machines import keyspace

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.ids import NodeId
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.records.runs import Run

KEPT: Final = 256
"""How many losses are kept. One takeover moves up to a thousand runs."""


def of_run(reader: Reader, run: Run) -> dict[Millis, bool]:
    """Return the losses that concern a run, in its time, each with whether its code was edited."""
    code = f"{run.name}/{run.version}"
    return {
        Millis(at - run.clock_offset): code in edited
        for at, is_unwitnessed, edited in _read(reader, keyspace.UNSAFE_LOSSES)
        if is_unwitnessed or code in edited
    }


def publish_code(txn: Transaction, node: NodeId, code: list[str], lost_at: int | None) -> None:
    """Store a member's `Publish.code`. ``lost_at`` is the time at which its former process counts as lost, if any."""
    if lost_at is not None:
        _add(txn, lost_at, False, _edited(_read(txn, keyspace.code_key(node)), code))
    if code:
        txn.put(keyspace.code_key(node), pack_record(code))
    elif txn.get(keyspace.code_key(node)) is not None:
        txn.delete(keyspace.code_key(node))


def note_takeover(
    txn: Transaction, lost: NodeId, successors: Iterable[NodeId], at: int, *, is_unwitnessed: bool
) -> None:
    """Record a takeover if it is unwitnessed, or if one of the ``successors`` has other code."""
    codes = [entry for node in successors for entry in _read(txn, keyspace.code_key(node))]
    _add(txn, at, is_unwitnessed, _edited(_read(txn, keyspace.code_key(lost)), codes))


def _edited(old: list[str], new: list[str]) -> list[str]:
    """Return the versions that both have, with different digests."""
    names = {entry.rpartition(" ")[0] for entry in old}
    return sorted(names.intersection(entry.rpartition(" ")[0] for entry in {*new} - {*old}))


def _add(txn: Transaction, at: int, is_unwitnessed: bool, edited: list[str]) -> None:
    if is_unwitnessed or edited:
        losses = [*_read(txn, keyspace.UNSAFE_LOSSES), [at, is_unwitnessed, edited]]
        txn.put(keyspace.UNSAFE_LOSSES, pack_record(losses[-KEPT:]))


def _read(reader: Reader, key: bytes) -> list[Any]:
    data = reader.get(key)
    return [] if data is None else unpack_record(data)
