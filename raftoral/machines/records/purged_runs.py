"""Tombstones of purged runs, which keep an id reserved after the run's history and result are deleted.

An application uses the id order-7 so that an order is charged only once. The run completes, and is *purged* (deleted)
after its retention. Then a late webhook starts order-7 again. Without a trace of the first run, that would charge
again.

So a purged run leaves a small *tombstone*, with digests of the id, the workflow and the input, and the run's final
status. It guarantees that an id names one run for the whole ``id_retention`` that the run started with. The digests
tell a repeated start, whose result has expired, from a conflicting one.

Children, whose ids have a slash, leave no tombstones: only a message from the parent can start a child, and
`raftoral.machines.send_queue` drops late duplicates of those.

A tombstone has two keys. The second is an index by the time at which the id becomes free:

    REMOVED_IDS + digest of the id             the `Tombstone`
    FREE_IDS + free_at + digest of the id      empty
"""

from __future__ import annotations

from hashlib import blake2b
from itertools import islice, takewhile
from typing import TYPE_CHECKING, NamedTuple

from raftoral.codec import pack_record, trim_defaults, unpack_record
from raftoral.ids import Millis, RunId
from raftoral.machines import keyspace
from raftoral.machines.records import runs

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.records.runs import Run


class Tombstone(NamedTuple):
    """The tombstone of a purged run.

    - ``work``: the `work_digest` of its workflow and input.
    - ``request``: the digest of the id of the request that started it.
    - ``generation``: the number of its last history. A retry or a continue-as-new starts a new one.
    - ``free_at``: the id is released when the group's *age*, its total uptime, reaches this.
    - ``deleted``: it did not expire; a user deleted it.
    - ``sent``: like ``work``, but for the input before validation (`sent_digest`). Older releases stored none.
    """

    work: bytes
    request: bytes
    status: str
    generation: int
    free_at: Millis
    deleted: bool = False
    sent: bytes = b""


def digest(text: str) -> bytes:
    """Return an eight-byte digest of a string, or empty bytes for an empty string."""
    return blake2b(text.encode(), digest_size=8).digest() if text else b""


def work_digest(name: str, input_hash: bytes) -> bytes:
    """Return an eight-byte digest of a run's workflow and input."""
    return blake2b(pack_record([name, input_hash]), digest_size=8).digest()


def sent_digest(name: str, sent: str) -> bytes:
    """Return the `work_digest` for the input as its caller has sent it, before validation; empty if that is unknown.

    ``sent`` is `StartRun.sent`, whose second half is the digest of that input.
    """
    return work_digest(name, sent[runs.START_DIGEST_LENGTH // 2 :].encode()) if sent else b""


def _id_digest(run_id: RunId) -> bytes:
    return blake2b(run_id.encode(), digest_size=16).digest()


def add_tombstone(
    txn: Transaction, run: Run, *, deleted: bool = False, keeps_sent: bool = False
) -> None:
    """Store a tombstone for a run that is being purged, if its id stays reserved for longer than its history.

    The id of a ``deleted`` run stays reserved for as long as it would have been without the deletion. ``keeps_sent`` is
    false while some node may not know the field ``sent``.
    """
    # An ``unstarted`` run only records that a start was refused. Nothing was done under its id.
    if "/" in run.id or run.unstarted or (run.id_retention <= run.retention and not deleted):
        return
    # The field holds the id of the start's request, and then the digests of its options and input.
    request_id, sent = runs.split_start(run.request)
    work, request = work_digest(run.name, run.input_hash), digest(request_id)
    # ``ended_age`` is the group's age when the run ended.
    free_at = Millis(run.ended_age + run.id_retention)
    # The history may have been due to stay for longer than the id.
    if deleted:
        free_at = max(free_at, runs.expiry(run, run.ended_age))
    # `trim_defaults` below omits the last fields if they have their defaults, so an empty ``sent`` is not stored.
    as_sent = sent_digest(run.name, sent) if keeps_sent else b""
    tombstone = Tombstone(work, request, run.status, run.generation, free_at, deleted, as_sent)
    txn.put(keyspace.REMOVED_IDS + _id_digest(run.id), pack_record(trim_defaults(tombstone)))
    txn.put(keyspace.FREE_IDS + keyspace.u64(free_at) + _id_digest(run.id), b"")


def find(reader: Reader, run_id: RunId) -> Tombstone | None:
    """Return the tombstone of a purged run, or None."""
    data = reader.get(keyspace.REMOVED_IDS + _id_digest(run_id))
    return None if data is None else Tombstone(*unpack_record(data))


def release(txn: Transaction, run_id: RunId, tombstone: Tombstone) -> None:
    """Delete a tombstone, which releases its id."""
    _delete(txn, keyspace.u64(tombstone.free_at) + _id_digest(run_id))


def release_shared(txn: Transaction, other: Reader) -> None:
    """Delete the tombstones of the ids that the group ``other`` reserves too, as it may after a recovery."""
    # A recovery rebuilds a cluster from data folders, whose groups may be from different times. ``other`` is the group
    # with the later claim to these ids.
    for key, _ in other.scan(keyspace.REMOVED_IDS):
        if (data := txn.get(key)) is not None:
            free_at = Tombstone(*unpack_record(data)).free_at
            _delete(txn, keyspace.u64(free_at) + key.removeprefix(keyspace.REMOVED_IDS))


def release_expired(txn: Transaction, age: Millis, limit: int) -> int:
    """Delete at most ``limit`` expired tombstones; return the number deleted."""
    # Each key of the index is ``free_at`` in eight bytes and the id's digest, so the oldest come first.
    keys = (key[len(keyspace.FREE_IDS) :] for key, _ in txn.scan(keyspace.FREE_IDS))
    expired = list(takewhile(lambda key: keyspace.number_of(key[:8]) <= age, islice(keys, limit)))
    for key in expired:
        _delete(txn, key)
    return len(expired)


def _delete(txn: Transaction, key: bytes) -> None:
    """Delete a tombstone and its index entry. ``key`` is its ``free_at`` in eight bytes, and the digest of its id."""
    txn.delete(keyspace.FREE_IDS + key)
    txn.delete(keyspace.REMOVED_IDS + key[8:])


def missing_run_error(reader: Reader, run_id: RunId) -> tuple[str, str]:
    """Return the error code and message for a run that has no record."""
    tombstone = find(reader, run_id)
    if tombstone is None:
        return (
            "unknown_run",
            f"run {run_id!r} not found; finished runs are deleted after their retention time",
        )
    return purged_run_error(run_id, tombstone)


def purged_run_error(run_id: RunId, tombstone: Tombstone) -> tuple[str, str]:
    """Return the error code and message for a purged run."""
    about = f"run {run_id} has ended ({tombstone.status})"
    when = "on request" if tombstone.deleted else "after their retention time"
    return "result_expired", f"{about}; its history and result were deleted {when}"
