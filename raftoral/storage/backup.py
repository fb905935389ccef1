"""The backup file format: a consistent copy of the states of all groups of a cluster.

This module only encodes and decodes bytes. The reader detects any damage or truncation, but possibly only at the
end of the file, so callers must not use the contents before they have read all of it.

A cluster's data is divided among Raft *groups*, each with its own log and its own key-value state.

A file starts with a line that names the format, followed by parts. Each part is a letter (1 byte), a length (4
bytes) and a body:

- ``H``, once: [cluster, time in ms, node].
- ``G``, for each group: [group, index, term], followed by its key-value pairs in ``C`` chunks. This module does not
  look into a chunk; `raftoral.storage.snapshots` encodes them.
- ``Z``, last: the SHA-256 of everything before it.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass
from hashlib import sha256
from struct import Struct
from typing import TYPE_CHECKING, Final, Protocol

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import CorruptionError, UsageError
from raftoral.ids import GroupId, Index, Millis, NodeId, Term
from raftoral.storage.snapshots import CHUNK_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

FIRST_LINES: Final = (b"raftoral backup 1\n", b"raftoral backup 2\n", b"raftoral backup 3\n")
"""The lines with which a backup may start.

The parts are laid out alike in all. Each later line exists so that an earlier release refuses the backups whose
workflow runs it would misread: release 1.2 knows only the first line, and release 2.0 the first two.
"""

_PART: Final = Struct(">cI")
"""The start of a part: its letter, and the length of its body."""
_HEAD, _GROUP, _CHUNK, _END = b"H", b"G", b"C", b"Z"
END_BYTES: Final = _PART.size + sha256().digest_size
"""The size of the closing ``Z`` part."""


def is_end(tail: bytes) -> bool:
    """Return whether the last `END_BYTES` of a download are the closing part of a backup."""
    return len(tail) == END_BYTES and tail.startswith(_PART.pack(_END, END_BYTES - _PART.size))


@dataclass(frozen=True, slots=True)
class Head:
    """The header of a backup: its cluster, when it was taken (ms since 1970), and the node that took it."""

    cluster: str
    at: Millis
    node: NodeId


@dataclass(frozen=True, slots=True)
class GroupHeader:
    """A group, and the last log entry that its state includes."""

    group: GroupId
    index: Index
    term: Term


class Source(Protocol):
    """A file to read from."""

    def read(self, size: int, /) -> bytes:
        """Return the next ``size`` bytes, fewer at the end."""
        ...


class BackupWriter:
    """Encodes a backup. Each method returns the next bytes of the file."""

    def __init__(self) -> None:
        self._hash = sha256()

    def head(self, head: Head, *, is_upgraded: bool = True) -> bytes:
        """Return the format line and the header. Unless the cluster ``is_upgraded``, release 2.0 can restore it."""
        line = FIRST_LINES[-1 if is_upgraded else -2]
        self._hash.update(line)
        return line + self._encode_part(_HEAD, pack_record(astuple(head)))

    def group(self, header: GroupHeader) -> bytes:
        """Return the part that starts a group."""
        return self._encode_part(_GROUP, pack_record(astuple(header)))

    def chunk(self, data: bytes) -> bytes:
        """Return a chunk of the current group's state."""
        return self._encode_part(_CHUNK, data)

    def end(self) -> bytes:
        """Return the final part, with the checksum."""
        return self._encode_part(_END, self._hash.digest())

    def _encode_part(self, kind: bytes, body: bytes) -> bytes:
        part = _PART.pack(kind, len(body)) + body
        self._hash.update(part)
        return part


class BackupReader:
    """Decodes a backup. Read `head`, then iterate over `groups` to the end."""

    def __init__(self, source: Source, name: str) -> None:
        """Read the header. ``name`` identifies the file in error messages.

        Raises `UsageError` if the file is not a backup, and `CorruptionError` if it is damaged.
        """
        self._source = source
        self._name = name
        self._hash = sha256()
        if self._read_exactly(len(FIRST_LINES[0])) not in FIRST_LINES:
            raise UsageError(f"{name} is not a backup that this release of Raftoral can read")
        kind, body = self._read_part()
        if kind != _HEAD:
            raise self._corruption_error()
        cluster, at, node = self._decode_record(body, str, int, int)
        self.head = Head(cluster, Millis(at), NodeId(node))

    def groups(self) -> Iterator[tuple[GroupHeader, Iterator[bytes]]]:
        """Yield each group with an iterator over its chunks, which must be exhausted before the next group.

        Raises `CorruptionError` if the file is damaged or incomplete, at the latest when it reaches the end.
        """
        kind, body = self._read_part()
        while kind == _GROUP:
            group, index, term = self._decode_record(body, int, int, int)
            # A group ends only where another kind of part is read. `_chunks` hands that part back through this list.
            next_part: list[tuple[bytes, bytes]] = []
            yield GroupHeader(GroupId(group), Index(index), Term(term)), self._chunks(next_part)
            ((kind, body),) = next_part
        # The closing part must come next, and nothing may follow it.
        if kind != _END or self._source.read(1):
            raise self._corruption_error()

    def _chunks(self, next_part: list[tuple[bytes, bytes]]) -> Iterator[bytes]:
        """Yield the chunks of one group, then append the part that follows them to ``next_part``."""
        kind, body = self._read_part()
        while kind == _CHUNK:
            yield body
            kind, body = self._read_part()
        next_part.append((kind, body))

    def _read_part(self) -> tuple[bytes, bytes]:
        """Return the kind and body of the next part. The final part's checksum is verified."""
        # Take the digest before reading, since the closing part's checksum does not cover that part itself.
        expected = self._hash.digest()
        kind, length = _PART.unpack(self._read_exactly(_PART.size))
        # No part is larger than a chunk. A damaged length must not make this read gigabytes.
        if length > CHUNK_BYTES_MAX:
            raise self._corruption_error()
        body = self._read_exactly(length)
        if kind == _END and body != expected:
            raise self._corruption_error()
        return kind, body

    def _read_exactly(self, size: int) -> bytes:
        data = self._source.read(size)
        if len(data) != size:
            raise CorruptionError(f"the backup {self._name} is incomplete; use another one")
        self._hash.update(data)
        return data

    def _decode_record(self, body: bytes, *kinds: type) -> list[Any]:
        """Decode a part's body. Raises `CorruptionError` unless its fields have exactly the types ``kinds``."""
        try:
            record = unpack_record(body)
        except CorruptionError:
            raise self._corruption_error() from None
        if [type(each) for each in record] != list(kinds):
            raise self._corruption_error()
        return record

    def _corruption_error(self) -> CorruptionError:
        return CorruptionError(f"the backup {self._name} is damaged; use another one")
