"""Stores the pieces of a command that exceeds one log entry, until its last piece arrives.

A step returns several megabytes. That is more than one entry of a Raft group's log may hold. So the node proposes the
command as an *upload* of numbered `Piece` commands. `add` stores each, and the last one makes `take` return the whole
command, which is then applied:

    U/<node>            when the upload expires, its random id, and the number of its pieces; eight bytes each
    V/<node><number>    the data of one piece

A node sends one upload at a time, so its first piece replaces whatever that node has left in the group. If the node
dies halfway, its pieces expire. That time is in the group's *age*, its total uptime.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines import keyspace

if TYPE_CHECKING:
    from raftoral.ids import Millis
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import Piece

KEEP_MS: Final = 600_000
"""How long an upload is kept after its latest piece."""
PIECES_MAX: Final = 160
"""The most pieces that one upload may store."""


def _key(node: int, number: int) -> bytes:
    return keyspace.PIECES + keyspace.u64(node) + keyspace.u64(number)


def _head_key(node: int) -> bytes:
    return keyspace.UPLOADS + keyspace.u64(node)


def _head(txn: Reader, node: int) -> tuple[int, int]:
    """Return the id of a node's upload, and the number of its stored pieces."""
    data = txn.get(_head_key(node)) or b""
    # The first eight bytes are the expiry.
    return keyspace.number_of(data[8:16]), keyspace.number_of(data[16:])


def add(txn: Transaction, piece: Piece, age: Millis) -> bool:
    """Store a piece. Return False if an earlier one is missing, or there are too many. ``age`` is the group's."""
    upload, count = _head(txn, piece.node)
    if upload == piece.upload and piece.number < count:
        return True  # It is a duplicate.
    if piece.number == 0:
        _drop(txn, piece.node)
    elif (upload, count) != (piece.upload, piece.number) or count >= PIECES_MAX:
        return False
    head = age + KEEP_MS, piece.upload, piece.number + 1
    txn.put(_head_key(piece.node), b"".join(map(keyspace.u64, head)))
    txn.put(_key(piece.node, piece.number), piece.data)
    return True


def take(txn: Transaction, last: Piece) -> bytes | None:
    """Delete the pieces before ``last``, and return the whole command. Return None unless all of them are there."""
    if _head(txn, last.node) != (last.upload, last.number):
        return None
    earlier = [txn.get(_key(last.node, number)) or b"" for number in range(last.number)]
    _drop(txn, last.node)
    return b"".join((*earlier, last.data))


def _drop(txn: Transaction, node: int) -> int:
    """Delete a node's upload, and return the number of its pieces."""
    _, count = _head(txn, node)
    for number in range(count):
        txn.delete(_key(node, number))
    txn.delete(_head_key(node))
    return count


def unfinished(reader: Reader) -> dict[int, tuple[int, int]]:
    """Return, for each node whose upload holds any data, the upload's id and the number of its stored pieces."""
    nodes = [
        keyspace.number_of(key[len(keyspace.UPLOADS) :]) for key, _ in reader.scan(keyspace.UPLOADS)
    ]
    # To free the space of an abandoned upload, a node replaces it by one with an empty first piece. Skip those.
    return {node: _head(reader, node) for node in nodes if reader.get(_key(node, 0))}


def drop_expired(txn: Transaction, age: Millis) -> int:
    """Delete the pieces of abandoned commands, and return their number."""
    heads = [*txn.scan(keyspace.UPLOADS)]
    # A value starts with the expiry.
    expired = [key for key, data in heads if keyspace.number_of(data[:8]) <= age]
    return sum(_drop(txn, keyspace.number_of(key[len(keyspace.UPLOADS) :])) for key in expired)
