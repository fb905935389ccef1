"""A decoder reads a kind of command faster once it has seen one, and must then judge exactly as before."""

from dataclasses import astuple

import msgpack
import pytest

from raftoral.errors import RaftoralError
from raftoral.machines.command_codec import Decoder
from raftoral.machines.commands import Many, Settle, TakeOver

ODD = [
    0, -1, 2**32, 2**63 - 1, 2**63, True, None, 1.0, "YQ==", b"a", {}, msgpack.ExtType(1, b"a"),
    [], [1], [-1], [2**32], [True], ["a"], [b"a"], [[]], [b""] * 100_001,
]  # fmt: skip


def outcome(decoder, data):
    """Return the command or the error, as text: `True` and 1 are equal, and do not read the same."""
    try:
        return repr(decoder.decode(data))
    except RaftoralError as error:
        return repr(error)


@pytest.mark.parametrize(
    "command", [Settle("r", 1, 2, b"chain", [b"event"], True), TakeOver(1, [2], 3), Many([b"a"])]
)
def test_a_decoder_that_has_seen_a_kind_accepts_and_refuses_the_same(command):
    """Else a node that has just started would apply a log otherwise than the others."""
    warm, good = Decoder([type(command)]), command.encode()
    assert astuple(warm.decode(good)) == astuple(warm.decode(good)) == astuple(command)
    record = msgpack.unpackb(good)
    cases = [good + b"\0", good[:-1], b"", good[:1]]
    for place in range(len(record)):
        cases += [msgpack.packb([*record[:place], odd, *record[place + 1 :]]) for odd in ODD]
    for data in cases:
        assert outcome(warm, data) == outcome(Decoder([type(command)]), data)
