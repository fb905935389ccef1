"""Decide whether limits that code declares for a queue take effect, when several places declare different ones.

Every process repeats its declarations, in any order. So a declaration that differs from the last one need not be a
change of code, and the queue keeps a record of those that it has accepted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record

if TYPE_CHECKING:
    from raftoral.kv import Transaction
    from raftoral.machines.commands import PutQueue
    from raftoral.replay.effects.queues import Limits

REGISTRY: Final = "registry"
CALLER: Final = "caller"
"""The values of `PutQueue.source` other than a workflow's ``name@version``."""

KNOWN_MAX: Final = 64


class _Record(NamedTuple):
    """``source`` made the last accepted declaration. With ``is_overridden``, an operator's limits are in force.

    ``known`` are the limits that were accepted, newest last, and ``registered`` those that a registry last declared.
    """

    source: str
    is_overridden: bool
    known: list[str]
    registered: str = ""


def accept(
    txn: Transaction,
    command: PutQueue,
    new: Limits,
    declared: Limits | None,
    current: Limits | None,
) -> bool:
    """Record a declaration of ``new``, and return whether it replaces the ``current`` limits.

    ``declared`` are the limits of the last declaration that did.
    """
    text = str(new)
    record = _find(txn, command.queue) or _Record(
        "", current != declared, [] if declared is None else [str(declared)]
    )
    if command.defers and declared is not None and record.source != command.source:
        return False
    is_change = text not in record.known
    if command.source == REGISTRY:
        is_change = text != record.registered if record.registered else is_change
        record = record._replace(registered=text)
    is_overridden = record.is_overridden and not is_change
    known = [*(each for each in record.known if each != text), text][-KNOWN_MAX:]
    _store(txn, command.queue, _Record(command.source, is_overridden, known, record.registered))
    return not is_overridden and (current, declared) != (new, new)


def note_override(txn: Transaction, queue: str, *, is_overridden: bool) -> None:
    """Note whether an operator's limits are in force. A queue has no record before format 4."""
    if (record := _find(txn, queue)) is not None:
        _store(txn, queue, record._replace(is_overridden=is_overridden))


def _find(txn: Transaction, queue: str) -> _Record | None:
    data = txn.get(_key(queue))
    return None if data is None else _Record(*unpack_record(data))


def _store(txn: Transaction, queue: str, record: _Record) -> None:
    txn.put(_key(queue), pack_record([*record]))


def _key(queue: str) -> bytes:
    return b"q/d/" + queue.encode()
