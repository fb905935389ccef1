"""Cuts a large value into a *recipe*: short runs of bytes, and between them the files that have the rest.

A workflow's step returns 1 MB. That result is stored twice: in a Raft log entry, with some framing around it, and later
in the state, with other framing. The megabyte should be written only once. So the entry's file leaves out both ends of
the entry, and can then be a part of both values. Equal bytes alone decide that: this module knows nothing of commands,
and a value that shares nothing only gets a file of its own.

    the log entry      [ framing, and the result's start ][ file 17 ][ the result's end, and framing ]
    the state    [ other framing, and the result's start ][ file 17 ][ the result's end, and other framing ]

A result may also be spread over several entries, its *pieces*; the state's value then names the file of each. The
*offered* files are those of the newest entries, which `raftoral.storage.large.disk` keeps in memory.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

LARGE_BYTES: Final = 128 * 1024
"""The size from which a value, or the rest of one, gets a file."""
EDGE_BYTES: Final = 1024
"""So much of each end of a value, its *edge*, stays in its recipe. An entry's framing is shorter."""

_SEARCHED_BYTES: Final = 32
"""A file is found in a value by this many of its first bytes, and is then compared in full."""


class File(NamedTuple):
    """A file's name, and the digest of its content."""

    number: int
    digest: bytes


Recipe = list[bytes | File]


def cut(
    value: bytes, offered: Mapping[File, memoryview], new_file: Callable[[memoryview], File]
) -> Recipe:
    """Return a recipe with the ``offered`` files that ``value`` contains in that order, and at most one new file."""
    recipe: Recipe = []
    # The bytes before `done` are in the recipe already.
    done = 0
    for file, content in offered.items():
        # Search only where the next file can start. Two edges lie between the files of consecutive pieces, and the
        # state adds framing before the first, so four edges are enough.
        at = value.find(content[:_SEARCHED_BYTES], done, done + 4 * EDGE_BYTES)
        if at >= 0 and value.startswith(content, at):
            recipe += value[done:at], file
            done = at + len(content)
    # If much is left that no offered file has, put it into a new file, without its edges.
    if len(value) - done >= LARGE_BYTES:
        start, end = done + EDGE_BYTES, len(value) - EDGE_BYTES
        recipe += value[done:start], new_file(memoryview(value)[start:end])
        done = end
    return [*recipe, value[done:]]


def encode(recipe: Recipe) -> bytes:
    """Encode a recipe. The engine's checksums protect it."""
    return pack_record([[*each] if isinstance(each, File) else each for each in recipe])


def decode(data: bytes) -> Recipe:
    """Reverse `encode`."""
    return [each if isinstance(each, bytes) else File(*each) for each in unpack_record(data)]
