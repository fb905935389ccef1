"""BLAKE3 in Python, for Pyodide, where the library has no wheel. It takes seconds for 1 MB.

Pyodide is Python in a browser. Without this module, Raftoral's playground there could neither run a step with large
arguments nor replay a history that has one.

The input is cut into chunks of 1,024 bytes, which are the leaves of a binary tree. Each node of the tree gives a
*chaining value* of eight 32-bit words, and that of the root is the digest.

Source: O'Connor et al., "BLAKE3: one function, fast everywhere", section 2.
"""

from __future__ import annotations

from struct import Struct
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

_IV: Final = (
    *(0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A),
    *(0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19),
)
_PERMUTATION: Final = (2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8)
_COLUMNS_AND_DIAGONALS: Final = (
    *((0, 4, 8, 12), (1, 5, 9, 13), (2, 6, 10, 14), (3, 7, 11, 15)),
    *((0, 5, 10, 15), (1, 6, 11, 12), (2, 7, 8, 13), (3, 4, 9, 14)),
)
_CHUNK_START, _CHUNK_END, _PARENT, _ROOT = 1, 2, 4, 8
_CHUNK_BYTES: Final = 1024
_BLOCK: Final = Struct("<16I")
_MASK: Final = 0xFFFFFFFF


def digest(data: bytes | memoryview) -> bytes:
    """Return the 32 bytes of BLAKE3."""
    return Struct("<8I").pack(*_subtree(memoryview(data), first_chunk=0, root=_ROOT))


def _subtree(data: memoryview, first_chunk: int, root: int) -> Sequence[int]:
    """Return the chaining value of the chunks from number ``first_chunk`` on. ``root`` is the flag `_ROOT`, or 0."""
    if len(data) <= _CHUNK_BYTES:
        return _chunk(data, first_chunk, root)
    # The left subtree has the largest power of two of chunks that leaves at least one byte for the right.
    chunks = 1 << ((len(data) - 1) // _CHUNK_BYTES).bit_length() - 1
    left = _subtree(data[: chunks * _CHUNK_BYTES], first_chunk, root=0)
    right = _subtree(data[chunks * _CHUNK_BYTES :], first_chunk + chunks, root=0)
    return _compress(_IV, [*left, *right], counter=0, length=_BLOCK.size, flags=_PARENT | root)


def _chunk(data: memoryview, number: int, root: int) -> Sequence[int]:
    """Return the chaining value of one chunk, by compressing its blocks of 64 bytes in turn."""
    value: Sequence[int] = _IV
    # An empty input has one empty block.
    for at in range(0, len(data) or 1, _BLOCK.size):
        block = bytes(data[at : at + _BLOCK.size])
        flags = 0 if at else _CHUNK_START
        if at + _BLOCK.size >= len(data):
            flags |= _CHUNK_END | root
        words = _BLOCK.unpack(block.ljust(_BLOCK.size, b"\0"))
        value = _compress(value, words, number, len(block), flags)
    return value


def _compress(
    value: Sequence[int], words: Sequence[int], counter: int, length: int, flags: int
) -> list[int]:
    """Return the chaining value that follows ``value`` after a block of 16 ``words`` and ``length`` real bytes."""
    state = [*value, *_IV[:4], counter & _MASK, counter >> 32, length, flags]
    # Seven rounds. Each mixes the columns and then the diagonals of the state, a matrix of 4 by 4 words.
    for _ in range(7):
        message = iter(words)
        for i, j, k, m in _COLUMNS_AND_DIAGONALS:
            a, b, c, d = state[i], state[j], state[k], state[m]
            # The two halves of the mixing function G, each with its two rotations.
            for first, second in (16, 12), (8, 7):
                a = (a + b + next(message)) & _MASK
                d ^= a
                d = (d >> first | d << 32 - first) & _MASK
                c = (c + d) & _MASK
                b ^= c
                b = (b >> second | b << 32 - second) & _MASK
            state[i], state[j], state[k], state[m] = a, b, c, d
        words = [words[each] for each in _PERMUTATION]
    return [state[each] ^ state[each + 8] for each in range(8)]
