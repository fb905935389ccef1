"""Small records that outlive the deleted runs that they are about, and then expire.

A user deletes order-7 with its two children, and the response is lost. The repeated request should report three runs
again, but nothing of them is left. A *note* keeps that number. `raftoral.machines.runs.deletion` has the whole
protocol, and `receipt`, `lock` and `deleted_generations` below name the three kinds of note.

A note is stored under a digest of its kind and its names, so it does not reveal the id of a deleted run. It expires by
the Raft group's *age*, its total uptime, which a jump of the clock does not change.
"""

from __future__ import annotations

from hashlib import blake2b
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record
from raftoral.machines import keyspace

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction

_DIGEST_BYTES: Final = 16


class Note(NamedTuple):
    """A ``number``, kept until the group's age reaches ``until``."""

    number: int
    until: int


def receipt(run_id: str, request: str) -> bytes:
    """Return the name of the note with the number of runs that a request has deleted."""
    return _name("receipt", run_id, request)


def lock(run_id: str) -> bytes:
    """Return the name of the note that keeps a run's descendants from being retried while they are being deleted."""
    return _name("lock", run_id)


def deleted_generations(run_id: str) -> bytes:
    """Return the name of the note with the log index of a run's deletion.

    It is for a run that had earlier histories (*generations*), from before a retry or a continue-as-new.
    """
    return _name("generations", run_id)


def _name(*parts: str) -> bytes:
    return blake2b(pack_record(parts), digest_size=_DIGEST_BYTES).digest()


def find(reader: Reader, name: bytes) -> Note | None:
    """Return a note, or None."""
    data = reader.get(keyspace.NOTES + name)
    if data is None:
        return None
    # The value is the number and ``until``, in eight bytes each.
    return Note(keyspace.number_of(data[:8]), keyspace.number_of(data[8:]))


def put(txn: Transaction, name: bytes, number: int, until: int) -> None:
    """Store a note. If it replaces one, it is kept for at least as long as that."""
    if (old := drop(txn, name)) is not None:
        until = max(until, old.until)
    txn.put(keyspace.NOTES + name, keyspace.u64(number) + keyspace.u64(until))
    txn.put(keyspace.EXPIRING_NOTES + keyspace.u64(until) + name, b"")


def drop(txn: Transaction, name: bytes) -> Note | None:
    """Delete a note and return it; None if there was none."""
    if (note := find(txn, name)) is not None:
        txn.delete(keyspace.NOTES + name)
        txn.delete(keyspace.EXPIRING_NOTES + keyspace.u64(note.until) + name)
    return note


def drop_expired(txn: Transaction, age: int, limit: int) -> int:
    """Delete at most ``limit`` expired notes; return the number deleted."""
    # The index is sorted by ``until``, so all keys below ``end`` have expired. Each ends with its note's name.
    end = keyspace.EXPIRING_NOTES + keyspace.u64(age + 1)
    keys = (key for key, _ in islice(txn.scan(keyspace.EXPIRING_NOTES), limit))
    names = [key[-_DIGEST_BYTES:] for key in takewhile(end.__gt__, keys)]
    for name in names:
        drop(txn, name)
    return len(names)
