"""Stores which names of classes and enum members the application's releases have had side by side.

A run has stored ``Plan.PRO``, whose value is 2. In the current code, 2 is ``Plan.TEAM``. If the member was only
renamed, the run may read it. If another plan has taken its number, the run would silently get the wrong plan. The
current code cannot tell the two apart. But if any release has had both names at once, they are different things.

So each release records its *name sets*: the members of one enum, or the classes of one union. They are kept in Raft
group 0, which is on every node, and are never deleted:

    names/group/<digest>     one name set, a name on each line; stored keys and commands call it a group
    names/enums/<workflow>   the members of each enum with which a node has last started that workflow

`raftoral.registry.declared_names` finds the names of a release, and `record` stores them, as a command that each node
applies. When a value is read, `raftoral.convert.names` uses them to tell a rename from a mix-up. The ``enums`` serve
the check of edited code against live runs: they say which member a number meant that was stored without its name.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftoral.convert.names import Members
    from raftoral.kv import Reader, Transaction

PREFIX: Final = b"names/"
_SETS: Final = PREFIX + b"group/"
_ENUMS: Final = PREFIX + b"enums/"


class Names(NamedTuple):
    """What one release has to record.

    Each of the ``name_sets`` is a text with one name on each line, such as ``Plan.PRO`` and ``Plan.TEAM``. ``enums``
    has the result of `pack_enums` for each workflow.
    """

    name_sets: list[str]
    enums: dict[str, bytes]


def record(txn: Transaction, name_sets: Iterable[str], enums: Mapping[str, bytes]) -> None:
    """Add name sets, and replace the enums of some workflows."""
    for name_set in name_sets:
        txn.put(_key_of(name_set), name_set.encode())
    for workflow, data in enums.items():
        txn.put(_ENUMS + workflow.encode(), data)


def unrecorded(reader: Reader, names: Names) -> Names:
    """Return the part of ``names`` that `record` would change."""
    return Names(
        [name_set for name_set in names.name_sets if reader.get(_key_of(name_set)) is None],
        {name: data for name, data in names.enums.items() if packed_enums(reader, name) != data},
    )


def name_sets(reader: Reader) -> list[list[str]]:
    """Return the name sets of all releases."""
    return [data.decode().split("\n") for _, data in reader.scan(_SETS)]


def packed_enums(reader: Reader, workflow: str) -> bytes:
    """Return the enums with which a node has last started a workflow; empty if none are recorded."""
    return reader.get(_ENUMS + workflow.encode()) or b""


def unpack_enums(data: bytes) -> Mapping[str, Members]:
    """Reverse `pack_enums`. For each enum, that gives its names by the ``repr`` of their values: ``{"2": "PRO"}``."""
    rows: Any = unpack_record(data) if data else ()
    return {name: dict(members) for name, members in rows}


def pack_enums(enums: Mapping[str, Members]) -> bytes:
    """Return the stored form of the members of some enums."""
    return pack_record([[name, [*members.items()]] for name, members in sorted(enums.items())])


def _key_of(name_set: str) -> bytes:
    return _SETS + sha256(name_set.encode()).digest()[:16]
