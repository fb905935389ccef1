"""Which digests large calls and events get."""

from hashlib import blake2b, sha256
from random import Random

import pytest
from blake3 import blake3

from raftoral import Compute
from raftoral.codec import pack, unpack
from raftoral.replay import history
from raftoral.replay.calls.packing import call_bytes
from raftoral.replay.rules import CURRENT, RELEASE_2_0
from raftoral.values import digests, portable_blake3

LARGE = Random(0).randbytes(70_000)


@pytest.mark.parametrize("size", [0, 1, 64, 65, 1023, 1024, 1025, 2048, 2049, 3073, 5000, 8193])
def test_pyodide_computes_the_same_digest(size):
    """The sizes surround those of a block, a chunk, and trees of chunks."""
    assert portable_blake3.digest(LARGE[:size]) == digests.blake3_digest(LARGE[:size])


@pytest.mark.parametrize("rules", [CURRENT, RELEASE_2_0], ids=lambda each: each.number)
def test_a_large_call_has_one_digest_under_all_rules(rules):
    """Otherwise a run that is started again after a restore would not recognize a committed step's row."""
    packed = pack(["scan", [LARGE[:70_000]], {}])
    recorded = unpack(call_bytes(Compute("step", "scan", LARGE[:70_000]), rules))
    assert recorded == ["scan", sha256(packed).hexdigest(), len(packed)]


@pytest.mark.parametrize("rules", [CURRENT, RELEASE_2_0], ids=lambda each: each.number)
def test_a_history_has_the_digest_of_its_rules(rules):
    """It is the same whether the events come together or one by one."""
    started = history.encode(history.RunStarted("w", 1, "", None, 0, "", 0, rules.number))
    result = history.encode(history.ActivityEnded("step", b"", True, LARGE, 1))
    mark = b"\xc1" if rules is CURRENT else b""
    first = blake2b(started, digest_size=16).digest() + mark
    covered = mark + blake3(result).digest() if mark else result
    expected = blake2b(first + covered, digest_size=16).digest() + mark
    assert history.extend_chain(b"", [started, result]) == expected
    assert history.extend_chain(first, [result]) == expected
