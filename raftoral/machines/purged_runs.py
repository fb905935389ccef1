"""The ids of runs that were removed: still taken, though history and result are gone.

Owns a short record of each: digests of its id, of its workflow and input, and how it ended. The rule
it keeps: one id is one run for as long as the run said when it started. The ids of
children are not kept: only a message of their parent begins them, and `raftoral.machines.outbox`
drops late copies of those.
"""

from __future__ import annotations

from hashlib import blake2b
from itertools import islice, takewhile
from typing import TYPE_CHECKING, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.ids import Millis, RunId
from raftoral.machines import keyspace

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.runs import Run


class Removed(NamedTuple):
    """What is known of a run that was removed.

    ``work`` is `work_of` its workflow and input, ``request`` the digest of the request that began it.
    Its id is free once the group's age is ``free_at``.
    """

    work: bytes
    request: bytes
    status: str
    generation: int
    free_at: Millis


def digest(text: str) -> bytes:
    """Return eight bytes for a text, none for an empty one."""
    return blake2b(text.encode(), digest_size=8).digest() if text else b""


def work_of(name: str, input_hash: bytes) -> bytes:
    """Return eight bytes for what a run does: its workflow and its input."""
    return blake2b(pack_record([name, input_hash]), digest_size=8).digest()


def _mark(run_id: RunId) -> bytes:
    return blake2b(run_id.encode(), digest_size=16).digest()


def remember(txn: Transaction, run: Run) -> None:
    """Keep the id of a run whose record is removed, if its time is not over."""
    if "/" in run.id or run.id_retention <= run.retention:
        return
    work, request = work_of(run.name, run.input_hash), digest(run.request)
    free_at = Millis(run.ended_age + run.id_retention)
    known = Removed(work, request, run.status, run.generation, free_at)
    txn.put(keyspace.REMOVED_IDS + _mark(run.id), pack_record(known))
    txn.put(keyspace.FREE_IDS + keyspace.u64(free_at) + _mark(run.id), b"")


def find(reader: Reader, run_id: RunId) -> Removed | None:
    """Return what is known of a run that was removed, or None."""
    data = reader.get(keyspace.REMOVED_IDS + _mark(run_id))
    return None if data is None else Removed(*unpack_record(data))


def free(txn: Transaction, run_id: RunId, known: Removed) -> None:
    """Remove the record of a removed run, so that its id is free again."""
    _free(txn, keyspace.u64(known.free_at) + _mark(run_id))


def free_old(txn: Transaction, age: Millis, limit: int) -> int:
    """Forget at most ``limit`` runs whose time is over; return how many."""
    keys = (key[len(keyspace.FREE_IDS) :] for key, _ in txn.scan(keyspace.FREE_IDS))
    old = list(takewhile(lambda key: keyspace.number_of(key[:8]) <= age, islice(keys, limit)))
    for key in old:
        _free(txn, key)
    return len(old)


def _free(txn: Transaction, key: bytes) -> None:
    txn.delete(keyspace.FREE_IDS + key)
    txn.delete(keyspace.REMOVED_IDS + key[8:])


def absence(reader: Reader, run_id: RunId) -> tuple[str, str]:
    """Return the code and the message of a refusal, for a run that has no record."""
    known = find(reader, run_id)
    if known is None:
        return "unknown_run", f"no run is called {run_id!r} (or it was forgotten after its time)"
    return absence_of(run_id, known)


def absence_of(run_id: RunId, known: Removed) -> tuple[str, str]:
    """Return the same for a run that was removed."""
    about = f"run {run_id} has ended ({known.status})"
    return "result_expired", f"{about}; its history and result were removed after their time"
