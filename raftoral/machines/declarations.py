"""Decide whether what code declares for a queue or a schedule takes effect, or an operator's edit stays.

During an incident an operator lowers a queue's limit, or moves a schedule. Then a node restarts, and its unchanged code
declares the old settings again. That must not undo the edit, but a release with other settings must.

Every process repeats its declarations, in any order. So a declaration that differs from the last one need not be a
change of code, and each queue and schedule keeps a record of those that it has accepted. Settings are compared as text.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction

REGISTRY: Final = "registry"
CALLER: Final = "caller"
"""The sources of a declaration other than a workflow's ``name@version``."""
OPERATOR: Final = "operator"
"""The source of an edit of a schedule."""

KNOWN_MAX: Final = 64


class Record(NamedTuple):
    """``source`` made the last accepted declaration. With ``is_overridden``, an operator's settings are in force.

    ``known`` are the settings that were accepted, newest last, and ``registered`` those that a registry last declared.
    """

    source: str
    is_overridden: bool
    known: list[str]
    registered: str = ""


def accept(txn: Transaction, key: bytes, record: Record, source: str, settings: str) -> bool:
    """Add a declaration to the ``record`` at ``key``, and return whether its settings are in force."""
    is_change = settings not in record.known
    # A node's registry is compared with what a registry has declared last. So a rollback to earlier settings counts as
    # a change, although they are known.
    if source == REGISTRY:
        is_change = settings != record.registered if record.registered else is_change
        record = record._replace(registered=settings)
    is_overridden = record.is_overridden and not is_change
    known = [*(each for each in record.known if each != settings), settings][-KNOWN_MAX:]
    store(txn, key, Record(source, is_overridden, known, record.registered))
    return not is_overridden


def find(reader: Reader, key: bytes) -> Record | None:
    """Return a record. A queue has none before format 4, and a schedule none before format 10."""
    data = reader.get(key)
    return None if data is None else Record(*unpack_record(data))


def store(txn: Transaction, key: bytes, record: Record) -> None:
    """Store a record."""
    txn.put(key, pack_record([*record]))
