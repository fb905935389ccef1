"""Export and import a group's state machine as a stream of chunks.

A member of a Raft group that is too far behind gets a copy of the group's whole key-value state, its *state machine*.
That may have gigabytes, so neither side may hold it in memory, and a broken transfer must not harm the receiver.

An export is a consistent view, regardless of later writes. A group has two key ranges, of which one is active, and an
import writes each chunk to the other, *spare* one as it arrives. The group itself changes in a single batch, and only
after the whole stream has been parsed and has matched its digest. ``meta`` names the last log entry that the state
includes, and the members at that entry.

The stream is one format byte followed by the pairs in key order, each as key length (4 bytes), value length (4
bytes), key and value. Chunk boundaries ignore pair boundaries, so equal states produce equal chunks.

Source: Raft paper, section 7.
"""

from __future__ import annotations

from hashlib import sha256
from struct import Struct
from typing import TYPE_CHECKING, Final, Protocol

from raftoral.errors import LimitExceeded, PeerError, UsageError
from raftoral.storage.records import tag_end

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftoral.raft.messages import SnapshotMeta
    from raftoral.storage.disk import Batch, Disk, View

CHUNK_BYTES_MAX: Final = 256 * 1024
PAIR_BYTES_MAX: Final = 64 * 1024 * 1024
"""The largest key-value pair that an import accepts. This bounds its memory use."""

_FORMAT: Final = 1
_LENGTHS: Final = Struct(">II")


class Writer(Protocol):
    """A function that writes a batch to the node's disk, such as `NodeStore.write`."""

    def __call__(self, batch: Batch, *, sync: bool) -> None:
        """Write ``batch``."""
        ...


class SnapshotExport:
    """A group's state machine as of ``meta``, in chunks. Close it when done, because it pins disk space."""

    def __init__(self, view: View, machine: bytes, meta: SnapshotMeta) -> None:
        """``machine`` is the key prefix of the state machine in ``view``."""
        self.meta = meta
        self._view: View | None = view
        self._machine = machine
        self._hash = sha256()

    def __iter__(self) -> Iterator[bytes]:
        """Yield non-empty chunks of up to 256 KiB. Iterating again restarts from the beginning."""
        assert self._view is not None, "the export is closed"
        self._hash = sha256()
        pairs = self._view.scan(self._machine, tag_end(self._machine))
        # Strip the 5-byte prefix of each key: the group id and the range's tag.
        for chunk in encode_chunks(pairs, skip=5):
            self._hash.update(chunk)
            yield chunk

    @property
    def digest(self) -> bytes:
        """The SHA-256 of the chunks yielded so far. After the last chunk, it is the snapshot's digest."""
        return self._hash.digest()

    def close(self) -> None:
        """Release the view. Safe to call more than once."""
        if self._view is not None:
            self._view.close()
            self._view = None


class SnapshotImport:
    """An incoming snapshot. The group is unchanged until `finish` returns True."""

    def __init__(
        self,
        meta: SnapshotMeta,
        disk: Disk,
        write: Writer,
        spare: bytes,
        install: Callable[[SnapshotMeta], bool],
    ) -> None:
        """Clear the key prefix ``spare``, under which the imported pairs will be written.

        ``install`` makes that range the group's active one, or returns False if the snapshot is not needed.
        """
        self.meta = meta
        self._disk = disk
        self._write = write
        self._spare = spare
        self._install = install
        self._pairs = PairParser()
        self._hash = sha256()
        self._count = 0
        self._open = True
        self._clear()

    @property
    def chunks(self) -> int:
        """The number of chunks added so far, which is also the number of the next chunk."""
        return self._count

    def add(self, chunk: bytes) -> None:
        """Add the next chunk, storing the pairs that it completes.

        Raises `LimitExceeded` above 256 KiB, `PeerError` if the stream is malformed, `UsageError` if the import
        has ended, and `StorageFailed` on a disk error.
        """
        self._check_open()
        if len(chunk) > CHUNK_BYTES_MAX:
            raise LimitExceeded(
                f"a chunk of {len(chunk):,} bytes exceeds the limit of {CHUNK_BYTES_MAX:,}"
            )
        batch = self._disk.batch()
        put, spare = batch.put, self._spare
        for key, value in self._pairs.feed(chunk):
            put(spare + key, value)
        self._write(batch, sync=False)
        self._hash.update(chunk)
        self._count += 1

    def finish(self, digest: bytes) -> bool:
        """Replace the group's state machine, log and configuration with the snapshot, and sync.

        This takes one small write, whatever the size of the state. ``digest`` is the sender's SHA-256 of all chunks.

        Returns False if the group does not need the snapshot, because its log contains the entry that ``meta``
        names or it has applied that far. Raises `PeerError` if the stream is incomplete or does not match the
        digest. In both cases the group is unchanged.
        """
        self._check_open()
        try:
            self._check_stream(digest)
        except PeerError:
            self.abort()
            raise
        self._open = False
        if self._install(self.meta):
            return True
        self._clear()
        return False

    def abort(self) -> None:
        """Discard the imported data. Does nothing if the import has ended."""
        if self._open:
            self._open = False
            self._clear()

    def _check_stream(self, digest: bytes) -> None:
        self._pairs.check_end()
        if self._hash.digest() != digest:
            raise PeerError("the snapshot does not match its digest")

    def _check_open(self) -> None:
        if not self._open:
            raise UsageError(
                "this import has ended or was replaced by a newer one; start a new import"
            )

    def _clear(self) -> None:
        """Delete everything in the spare range, without a sync."""
        batch = self._disk.batch()
        batch.delete_range(self._spare, tag_end(self._spare))
        self._write(batch, sync=False)


def encode_chunks(pairs: Iterable[tuple[bytes, bytes]], skip: int) -> Iterator[bytes]:
    """Encode ``pairs`` as a stream of chunks, omitting the first ``skip`` bytes of each key."""
    buffer = bytearray([_FORMAT])
    for key, value in pairs:
        buffer += _LENGTHS.pack(len(key) - skip, len(value))
        buffer += key[skip:]
        buffer += value
        while len(buffer) >= CHUNK_BYTES_MAX:
            yield bytes(buffer[:CHUNK_BYTES_MAX])
            del buffer[:CHUNK_BYTES_MAX]
    if buffer:
        yield bytes(buffer)


class PairParser:
    """An incremental parser from chunks to key-value pairs. It buffers at most one incomplete pair."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._started = False
        """Whether the format byte has been read."""
        self._previous: bytes | None = None
        """The last key, which the next one must exceed."""

    def feed(self, chunk: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs that ``chunk`` completes. Raises `PeerError` if the stream is malformed."""
        buffer = self._buffer
        buffer += chunk
        offset = 0
        if not self._started and buffer:
            if buffer[0] != _FORMAT:
                raise PeerError(
                    f"the snapshot has format {buffer[0]}, but this release reads format {_FORMAT}"
                )
            self._started = True
            offset = 1
        while len(buffer) - offset >= _LENGTHS.size:
            key_length, value_length = _LENGTHS.unpack_from(buffer, offset)
            if key_length + value_length > PAIR_BYTES_MAX:
                raise PeerError(
                    f"the snapshot has an oversized pair of {key_length + value_length:,} bytes"
                )
            key_start = offset + _LENGTHS.size
            value_start = key_start + key_length
            end = value_start + value_length
            # The pair is incomplete, and stays in the buffer for the next chunk.
            if end > len(buffer):
                break
            key = bytes(buffer[key_start:value_start])
            if self._previous is not None and key <= self._previous:
                raise PeerError("a snapshot's keys are not in order")
            self._previous = key
            yield key, bytes(buffer[value_start:end])
            offset = end
        del buffer[:offset]

    def check_end(self) -> None:
        """Raise `PeerError` unless the stream may end here."""
        if self._buffer or not self._started:
            raise PeerError("the snapshot is truncated")
