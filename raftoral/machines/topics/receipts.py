"""Finds the events that no run has received, for a topic that is declared with ``must_read``.

A *topic* delivers events to runs by a business key. The event for a payment arrives after its order has expired, or
during the order's last step. Its publisher gets a success, the event expires, and the buyer is never refunded.

Each key of a topic has a built-in run, its *hub*, which keeps the events and forwards them to the subscribers
(`raftoral.machines.topics.hubs`). That it has forwarded an event proves nothing, so a subscriber sends a *receipt* when
its code receives one. The hub *marks* each event until then. If a marked event leaves the hub, `raftoral attention`
lists the hub for an operator, until the receipts come or the hub is deleted.

A hub learns of ``must_read`` only from the first step of its own code, but forwards events before that step. So it asks
for a receipt for each of those in any case. Such a receipt may even arrive before that step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.ids import RunId
from raftoral.machines import keyspace
from raftoral.machines.records import counters, runs

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.kv import Reader, Transaction

SECTION: Final = b"Y/"
"""Precedes an event's id in the key of its mark. A key without an id exists if the topic has ``must_read``."""

_KEPT, _EXPIRED, _READ_EARLY = b"k", b"x", b"r"
"""The marks. `_KEPT`: the event awaits its receipt. `_EXPIRED`: it has left the hub without one. `_READ_EARLY`: its
receipt has come before the hub's first step."""


def _key(hub_id: str, event_id: str = "") -> bytes:
    return keyspace.run_prefix(hub_id) + SECTION + event_id.encode()


def must_read(reader: Reader, hub_id: str) -> bool:
    """Return whether a hub's code has stated that its events must be read."""
    return reader.get(_key(hub_id)) is not None


def start(txn: Transaction, hub_id: str, event_ids: Iterable[str]) -> None:
    """Record that a hub's topic has ``must_read``, and mark the unread ones among the events forwarded so far."""
    txn.put(_key(hub_id), _KEPT)
    for each in event_ids:
        if txn.get(_key(hub_id, each)) == _READ_EARLY:
            txn.delete(_key(hub_id, each))
        else:
            mark(txn, hub_id, each)


def stop(txn: Transaction, hub_id: str) -> None:
    """Forget the marks of a hub whose topic no longer has ``must_read``."""
    keyspace.clear(txn, _key(hub_id))
    counters.remove_unread(txn, RunId(hub_id))


def mark(txn: Transaction, hub_id: str, event_id: str) -> None:
    """Note that an event awaits its receipt."""
    txn.put(_key(hub_id, event_id), _KEPT)


def on_dropped(txn: Transaction, hub_id: str, event_id: str) -> None:
    """Have `attention` list a hub if an event leaves it unread."""
    if txn.get(key := _key(hub_id, event_id)) == _KEPT and (hub := runs.find(txn, RunId(hub_id))):
        txn.put(key, _EXPIRED)
        counters.add_unread(txn, hub)


def on_read(txn: Transaction, hub_id: str, event_id: str, *, is_early: bool) -> None:
    """Apply the receipt for an event. It ``is_early`` if the hub's code has not taken its first step."""
    key = _key(hub_id, event_id)
    if is_early:
        txn.put(key, _READ_EARLY)
    elif (old := txn.get(key)) is not None:
        txn.delete(key)
        # Take the hub off the operator's list if this was the last of its events that had expired unread.
        if old == _EXPIRED and all(each != _EXPIRED for _, each in txn.scan(_key(hub_id))):
            counters.remove_unread(txn, RunId(hub_id))
