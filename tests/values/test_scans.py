"""The C module's scans of packed bytes agree with Python."""

from random import Random

import msgpack
import pytest

from raftoral import codec
from raftoral.convert.fast import native
from raftoral.values import wire

pytestmark = pytest.mark.skipif(not native.is_on, reason=f"the C module is {native.status}")

SIZES = (0, 1, 2, 3, 4, 8, 15, 16, 31, 32, 255, 256, 65_536)
SCALARS = [
    *(None, True, False, 1.5),
    *(sign * 2**bits for sign in (1, -1) for bits in (0, 5, 7, 8, 15, 16, 31, 32, 62)),
    *("x" * size for size in SIZES),
    *(b"\xc6" * size for size in SIZES),
    *(msgpack.ExtType(1, b"\xdb" * size) for size in SIZES),
]


@pytest.mark.parametrize("single", [False, True])
def test_each_kind_of_object_counts_once(single):
    """A wrong size would make the count lose its place in the objects that follow."""
    for scalar in SCALARS:
        data = msgpack.packb([scalar, 0, 0], use_single_float=single)
        assert native.module.count(data) == 4, data[:8]
    for size in SIZES:
        assert native.module.count(msgpack.packb([0] * size)) == 1 + size
        assert native.module.count(msgpack.packb(dict.fromkeys(range(size)))) == 1 + 2 * size


def test_a_count_ends_with_the_bytes():
    """A length may be cut short, or point far past the end."""
    random = Random(0)
    for head in range(256):
        for size in range(6):
            assert 1 <= native.module.count(bytes([head]) + b"\xff" * size) <= 1 + size
        assert native.module.count(random.randbytes(head)) <= head


@pytest.mark.parametrize("counts_tags", [False, True])
def test_the_limit_of_items_is_the_same_without_the_module(monkeypatch, counts_tags):
    """Nodes with and without it must accept the same values."""
    values = [[0] * 20, [[[]]] * 10, [{"a": 1, "b": [2]}] * 5, [0.5] * 200, "text"]

    def answers(scans):
        monkeypatch.setattr(wire, "scans", scans)
        return [
            codec._has_more_items(wire.pack(value), limit, counts_tags=counts_tags)
            for value in values
            for limit in range(40)
        ]

    assert answers(native.module) == answers(None)
    assert {*answers(None)} == {False, True}


def test_a_word_is_found_at_every_position(monkeypatch):
    """It may span two blocks, or end the data."""
    monkeypatch.setattr(wire, "scans", native.module)
    for size in (1024, 1026, 1027, 1028):
        for at in range(size - 3):
            before, after = b"r" * at, b"9" * (size - at - 4)
            assert wire.contains(before + b"rcb9" + after, b"rcb9")
            assert not wire.contains(before + b"rcb8" + after, b"rcb9")
    with pytest.raises(ValueError, match="four bytes"):
        native.module.contains(b"", b"rcb")
