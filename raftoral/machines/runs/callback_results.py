"""The results of callbacks that were accepted, and that their runs have yet to read.

A *callback* is a step that an outside system completes. A loan application races a callback, the credit check, against
the signal `withdraw`. The signal arrives at 9:00, and waits in its mailbox because the run is busy. At 9:01 the credit
check reports its result. If that entered the history at once, it would pass the signal and win the race. So it waits
here, as the only message of a mailbox of its own, until a branch awaits it and no earlier message competes with it
(`raftoral.owner.barrier`).

A result that loses its race stays here. `raftoral show` lists it, and a retry of the run can still read it.

`callback_holders` accepts a result. It is removed from here when it enters the history.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack, pack_record, unpack_record
from raftoral.machines import keyspace

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run

SECTION: Final = b"mc/"
"""Precedes a callback's path in the key of its record, below the prefix of its run."""
MAILBOX: Final = SECTION.decode()
"""Precedes a callback's path in the name of its mailbox."""
ASIDE: Final = "~callback:"
"""Starts the id of a result among the signals that were set aside."""


class Accepted(NamedTuple):
    """An unread result.

    ``at`` and ``log_index`` are the timestamp and the index of the log entry that brought it, and order it among the
    run's messages. ``token`` is the SHA-256 of the callback's token, and ``outcome`` a digest of the result.
    """

    at: int
    log_index: int
    token: bytes
    outcome: bytes


def _key(run_id: str, path: str) -> bytes:
    return keyspace.run_prefix(run_id) + SECTION + path.encode()


def _event_key(run_id: str, path: str) -> bytes:
    """Return the key of the event. It is apart from the record, which is read far more often."""
    return keyspace.run_prefix(run_id) + b"me/" + path.encode()


def find(reader: Reader, run_id: str, path: str) -> Accepted | None:
    """Return the record of a callback's unread result, or None."""
    data = reader.get(_key(run_id, path))
    return None if data is None else Accepted(*unpack_record(data))


def event_of(reader: Reader, run_id: str, path: str) -> bytes | None:
    """Return the encoded `CallbackEnded` of an unread result, or None."""
    return reader.get(_event_key(run_id, path))


def of_run(reader: Reader, run_id: str) -> dict[str, Accepted]:
    """Return the unread results of a run by path, oldest first."""
    prefix = _key(run_id, "")
    found = [(Accepted(*unpack_record(data)), key) for key, data in reader.scan(prefix)]
    return {key[len(prefix) :].decode(): record for record, key in sorted(found)}


def add(txn: Transaction, run_id: str, path: str, record: Accepted, event: bytes) -> None:
    """Store a result until its run reads it."""
    txn.put(_key(run_id, path), pack_record(record))
    txn.put(_event_key(run_id, path), event)


def remove(txn: Transaction, run_id: str, path: str) -> None:
    """Delete a result that has entered the history."""
    txn.delete(_key(run_id, path))
    txn.delete(_event_key(run_id, path))


def set_aside(context: CommandContext, run: Run, path: str) -> None:
    """Replace a result that no code can read any more by a note for `show`."""
    remove(context.txn, run.id, path)
    reason = "its result was accepted, but the run went on without it"
    # The note is stored like a signal that was set aside (`mail.Aside`): its name, payload, reason and time.
    key = keyspace.run_prefix(run.id) + f"x/{ASIDE}{path}".encode()
    context.txn.put(key, pack_record([path, pack(None), reason, context.now]))
