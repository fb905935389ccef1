"""Stores in group 0, the Raft group with the cluster's metadata, which outboxes some process delivers.

An *outbox* is a table in the application's database, from which a *relay* delivers signals. A signal is written there
at 11:59, while the workers that run the relay are being deployed. At 12:00 the run's timer is due, and must not win. So
the run's *owner*, the node that executes it, has to know that the outbox exists, even while no relay is running. This
module keeps that list, and `raftoral.runtime.transactions.remote_outboxes` does the waiting.

The key ``relays`` has pairs: an outbox's name, and whether a worker has ever delivered it. An outbox that only nodes
have delivered is forgotten once no node has it. All pairs share one key, since an owner reads them for each timer that
fires.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.codec import pack_record, unpack_record

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import NoteRelay

KEY: Final = b"relays"
NAME_PREFIX: Final = "outbox:"
NAME_LENGTH_MAX: Final = 200


def is_name(name: str) -> bool:
    """Return whether a name is that of an outbox."""
    return name.startswith(NAME_PREFIX) and len(name) <= NAME_LENGTH_MAX


def outbox_of(name: str) -> str:
    """Return the part of a name that identifies the outbox, without the address by which a relay reaches it.

    A whole name is ``outbox:DATABASE.TABLE@SERVER/ADDRESS``. ``SERVER`` is a digest that identifies the database
    server, and ``ADDRESS`` one of its address. Two relays may reach the same server by different addresses.
    """
    return name.partition("/")[0]


def named(names: Iterable[str], name: str) -> list[str]:
    """Return those of the ``names`` that ``name`` matches. It may omit ``/ADDRESS``, or ``@SERVER/ADDRESS``."""
    return [each for each in names if name in (each, outbox_of(each), each.partition("@")[0])]


def replaced_by(names: Iterable[str], name: str) -> set[str]:
    """Return the outboxes among ``names`` that have the table and the address of ``name``, but another server.

    The server at that address has then been replaced, and no relay will deliver the old one's outbox again.
    """
    table, _, _ = name.partition("@")
    _, _, address = name.partition("/")
    same = (each for each in named(names, table) if each.endswith(f"/{address}"))
    return {*map(outbox_of, same)} - {outbox_of(name)}


def read(reader: Reader) -> dict[str, bool]:
    """Return whether a worker has delivered each outbox, by name."""
    data = reader.get(KEY)
    return {} if data is None else dict(unpack_record(data))


def add(txn: Transaction, command: NoteRelay) -> None:
    """Record an outbox. Once a worker has delivered it, that stays recorded."""
    known = read(txn)
    _put(txn, known | {command.name: command.by_worker or known.get(command.name, False)})


def forget(txn: Transaction, name: str) -> None:
    """Delete the records of the outboxes that ``name`` matches; see `named`."""
    known = read(txn)
    if meant := named(known, name):
        _put(txn, {each: by_worker for each, by_worker in known.items() if each not in meant})


def _put(txn: Transaction, known: dict[str, bool]) -> None:
    txn.put(KEY, pack_record([[*each] for each in sorted(known.items())]))
