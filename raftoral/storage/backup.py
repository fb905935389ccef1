"""A backup file: the states of all groups of a cluster at one moment, one behind the other.

Owns the format and nothing else: bytes in, bytes out, no disk. The rule it keeps: a reader never takes
a file for whole that is not what was written; but it knows that only at the end, so whoever reads must
not use anything before.

The file is a line that names the format, then parts: 1 letter, length (4), body. ``H`` [cluster, time
in ms, node]; for each group ``G`` [group, index, term] and its machine as ``C`` chunks
(`raftoral.storage.snapshots`); last ``Z``, the sha256 of everything before it.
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

FIRST_LINE: Final = b"raftoral backup 1\n"

_PART: Final = Struct(">cI")
_HEAD, _GROUP, _CHUNK, _END = b"H", b"G", b"C", b"Z"
END_BYTES: Final = _PART.size + sha256().digest_size


def is_end(tail: bytes) -> bool:
    """Return whether the last `END_BYTES` of a download are the closing part of a backup."""
    return len(tail) == END_BYTES and tail.startswith(_PART.pack(_END, END_BYTES - _PART.size))


@dataclass(frozen=True, slots=True)
class Head:
    """Of which cluster a backup is, when it was taken (milliseconds since 1970), and by which node."""

    cluster: str
    at: Millis
    node: NodeId


@dataclass(frozen=True, slots=True)
class Place:
    """A group, and the last entry of its log that its state holds."""

    group: GroupId
    index: Index
    term: Term


class Source(Protocol):
    """A file to read from."""

    def read(self, size: int, /) -> bytes:
        """Return the next ``size`` bytes, fewer at the end."""
        ...


class BackupWriter:
    """Makes the bytes of a backup; each method returns the next ones."""

    def __init__(self) -> None:
        self._hash = sha256()

    def head(self, head: Head) -> bytes:
        """Begin the file."""
        self._hash.update(FIRST_LINE)
        return FIRST_LINE + self._part(_HEAD, pack_record(astuple(head)))

    def group(self, place: Place) -> bytes:
        """Begin a group."""
        return self._part(_GROUP, pack_record(astuple(place)))

    def chunk(self, data: bytes) -> bytes:
        """Go on with the group's machine."""
        return self._part(_CHUNK, data)

    def end(self) -> bytes:
        """End the file."""
        return self._part(_END, self._hash.digest())

    def _part(self, kind: bytes, body: bytes) -> bytes:
        part = _PART.pack(kind, len(body)) + body
        self._hash.update(part)
        return part


class BackupReader:
    """Reads a backup: `head`, then `groups`, to the end."""

    def __init__(self, source: Source, name: str) -> None:
        """Read the head; ``name`` is what errors call the file.

        Raises `UsageError` if this is no backup, `CorruptionError` if it is a damaged one.
        """
        self._source = source
        self._name = name
        self._hash = sha256()
        if self._take(len(FIRST_LINE)) != FIRST_LINE:
            raise UsageError(f"{name} is no backup that this release of Raftoral can read")
        kind, body = self._part()
        if kind != _HEAD:
            raise self._damaged()
        cluster, at, node = self._record(body, str, int, int)
        self.head = Head(cluster, Millis(at), NodeId(node))

    def groups(self) -> Iterator[tuple[Place, Iterator[bytes]]]:
        """Yield each group with the chunks of its machine, which must be read before the next.

        Raises `CorruptionError` if the file is damaged or incomplete, at its end at the latest.
        """
        kind, body = self._part()
        while kind == _GROUP:
            group, index, term = self._record(body, int, int, int)
            behind: list[tuple[bytes, bytes]] = []
            yield Place(GroupId(group), Index(index), Term(term)), self._chunks(behind)
            ((kind, body),) = behind
        if kind != _END or self._source.read(1):
            raise self._damaged()

    def _chunks(self, behind: list[tuple[bytes, bytes]]) -> Iterator[bytes]:
        """Yield the chunks of one group, and leave the part that follows them in ``behind``."""
        while (part := self._part())[0] == _CHUNK:
            yield part[1]
        behind.append(part)

    def _part(self) -> tuple[bytes, bytes]:
        """Return kind and body of the next part; the last one is checked."""
        expected = self._hash.digest()
        kind, length = _PART.unpack(self._take(_PART.size))
        if length > CHUNK_BYTES_MAX:
            raise self._damaged()
        body = self._take(length)
        if kind == _END and body != expected:
            raise self._damaged()
        return kind, body

    def _take(self, size: int) -> bytes:
        data = self._source.read(size)
        if len(data) != size:
            raise CorruptionError(f"the backup {self._name} is incomplete; use another one")
        self._hash.update(data)
        return data

    def _record(self, body: bytes, *kinds: type) -> list[Any]:
        try:
            record = unpack_record(body)
        except CorruptionError:
            raise self._damaged() from None
        if [type(each) for each in record] != list(kinds):
            raise self._damaged()
        return record

    def _damaged(self) -> CorruptionError:
        return CorruptionError(f"the backup {self._name} is damaged; use another one")
