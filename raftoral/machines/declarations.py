"""Decide whether what code declares for a queue or a schedule takes effect, or an operator's edit stays.

During an incident an operator lowers a queue's limit, or moves a schedule. Then a node restarts, and its unchanged code
declares the old settings again. That must not undo the edit, but a release with other settings must.

Every process repeats its declarations, in any order. If two workflows declare the limits 5 and 10 for one queue, each
declaration differs from the one before, although no code has changed. So each queue and schedule remembers the settings
that it has accepted, as text, and only unknown settings count as a change.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction

REGISTRY: Final = "registry"
CALLER: Final = "caller"
"""Two sources of a declaration: the registry in which an application lists its code, and a call of the API.

The third kind of source is a workflow, written as ``name@version``.
"""
OPERATOR: Final = "operator"
"""The source of an edit of a schedule."""

KNOWN_MAX: Final = 64
"""How many accepted settings a record remembers."""


class Record(NamedTuple):
    """What has been declared for one queue or schedule.

    - ``source``: who made the last accepted declaration.
    - ``is_overridden``: an operator's edit is in force, and not that declaration.
    - ``known``: the settings that were accepted, newest last.
    - ``registered``: the settings that a `REGISTRY` has declared last.
    """

    source: str
    is_overridden: bool
    known: list[str]
    registered: str = ""


def accept(txn: Transaction, key: bytes, record: Record, source: str, settings: str) -> bool:
    """Add a declaration to the ``record`` at ``key``, and return whether its settings are in force."""
    is_change = settings not in record.known
    # A registry is the exception: its settings are compared only with those that a registry has declared last. If a
    # release raises a limit from 5 to 10 and is rolled back, 5 then counts as a change, although it is known.
    if source == REGISTRY:
        is_change = settings != record.registered if record.registered else is_change
        record = record._replace(registered=settings)
    # A change ends the operator's edit.
    is_overridden = record.is_overridden and not is_change
    known = [*(each for each in record.known if each != settings), settings][-KNOWN_MAX:]
    store(txn, key, Record(source, is_overridden, known, record.registered))
    return not is_overridden


def find(reader: Reader, key: bytes) -> Record | None:
    """Return a record, or None. What an older release has declared may lack one."""
    data = reader.get(key)
    return None if data is None else Record(*unpack_record(data))


def store(txn: Transaction, key: bytes, record: Record) -> None:
    """Store a record."""
    txn.put(key, pack_record([*record]))
