"""Records the runs to which each event of a topic was posted, its *addressees*.

A topic delivers events by a business key, and each key has a built-in run, its *hub*, which keeps them for a while
(`raftoral.machines.topics.hubs`). Suppose that a payment for ``pay_2007`` is published to ``pay_2070`` by mistake. A
minute later, that key keeps one event and has no subscriber. So does every healthy key whose run has received its event
and completed. Only this record lets an operator tell them apart.

The record names the first few runs, and is stored under the event's number at its hub. Those runs' own mailboxes show
whether they have received the event, so the hub needs no message from them. An event from before release 3.0 has no
record.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.machines import keyspace

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.kv import Reader, Transaction

SECTION: Final = b"Ea/"
NAMED_MAX: Final = 3


class Addressees(NamedTuple):
    """The ``first`` runs to which an event was posted, and whether there were others."""

    first: Sequence[str] = ()
    has_more: bool = False


def _key(hub_id: str, number: int) -> bytes:
    return keyspace.run_prefix(hub_id) + SECTION + keyspace.u64(number)


def _pack(run_ids: Sequence[str]) -> bytes:
    """Return the stored form of the `Addressees` for these runs."""
    return pack_record([[*run_ids[:NAMED_MAX]], len(run_ids) > NAMED_MAX])


def find(reader: Reader, hub_id: str, number: int) -> Addressees | None:
    """Return the record of a kept event, if it has one."""
    data = reader.get(_key(hub_id, number))
    return None if data is None else Addressees(*unpack_record(data))


def start(txn: Transaction, hub_id: str, number: int, run_ids: Sequence[str]) -> None:
    """Give a new event its record."""
    txn.put(_key(hub_id, number), _pack(run_ids))


def add(txn: Transaction, hub_id: str, number: int, run_id: str) -> None:
    """Record that a kept event was posted to a later subscriber."""
    old = find(txn, hub_id, number)
    # An old event without a record gets none, since its earlier addressees are unknown. With `has_more`, one more
    # addressee changes nothing.
    if old is None or old.has_more:
        return
    if run_id in old.first:
        # The id is listed already, so it may have been reused: an earlier run had it, and that run's mailbox is gone.
        # Nobody can tell any more whether that run has received the event, so count it among the unnamed others.
        has_more = True
        txn.put(_key(hub_id, number), pack_record([[*old.first], has_more]))
    else:
        txn.put(_key(hub_id, number), _pack([*old.first, run_id]))


def remove(txn: Transaction, hub_id: str, number: int) -> None:
    """Delete the record of an event that leaves its hub."""
    if txn.get(key := _key(hub_id, number)) is not None:
        txn.delete(key)
