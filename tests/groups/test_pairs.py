"""The pieces of a command are proposed in pairs, whatever happens to either of them."""

import asyncio

import pytest

from raftoral.errors import NoMajority, NotLeader, ProposalUnknown
from raftoral.groups.large_commands import PIECE_BYTES, LargeCommand, LargeCommands
from raftoral.groups.pacing import Pacer
from raftoral.kv import Overlay
from raftoral.machines import commands
from raftoral.machines.base import STAGED
from raftoral.machines.records import pieces
from raftoral.storage.memory import MemoryDisk, MemoryNodeStore
from tests import virtual

REFUSED = ["refused", "proposal_dropped", "gone"]


class Upload:
    """Applies pieces after a delay. ``faults`` has, for a piece's first proposal, another delay or an error."""

    def __init__(self, count, faults):
        self.data = b"".join(bytes([number]) * PIECE_BYTES for number in range(count))
        self.faults, self.applied, self.times = faults, [], []
        self.txn = Overlay(MemoryNodeStore(MemoryDisk()).group(1).machine)

    async def propose(self, _gid, data, _timeout):
        """Apply a piece as the machine does."""
        piece = commands.decode(data)
        self.times.append(asyncio.get_running_loop().time())
        fault = self.faults.pop(piece.number, 1)
        await asyncio.sleep(fault if type(fault) is int else 1)
        if isinstance(fault, Exception):
            raise fault
        if not piece.is_last:
            return [*STAGED] if pieces.add(self.txn, piece, 0) else REFUSED
        if (whole := pieces.take(self.txn, piece)) is None:
            return REFUSED
        self.applied.append(whole)
        return ["ok"]

    def run(self):
        """Return the command's result."""

        async def main():
            pacer = Pacer(lambda: False, asyncio.get_running_loop().time)
            large = LargeCommands(1, pacer, self.propose, lambda _: 0, lambda _: False)
            results.append(await large.propose(1, LargeCommand.of(self.data), 5))

        results = []
        virtual.run(main())
        return results[0]


@pytest.mark.parametrize(("count", "rounds"), [(3, 2), (4, 2), (5, 3)])
def test_two_pieces_share_a_round_trip(count, rounds):
    """An odd piece goes alone."""
    upload = Upload(count, {})
    assert (upload.run(), upload.applied) == (["ok"], [upload.data])
    assert (len(upload.times), len({round(each) for each in upload.times})) == (count, rounds)


@pytest.mark.parametrize("number", range(3))
@pytest.mark.parametrize("fault", [3, ProposalUnknown("the leader changed")], ids=["late", "lost"])
def test_a_late_or_lost_piece_repeats_at_most_its_pair(number, fault):
    """The command is applied once, and whole."""
    upload = Upload(4, {number: fault})
    assert (upload.run(), upload.applied) == (["ok"], [upload.data])
    assert len(upload.times) <= 6


@pytest.mark.parametrize("number", range(4))
@pytest.mark.parametrize("error", [NotLeader(None), NoMajority("two nodes are down")])
def test_the_error_of_either_piece_reaches_the_caller(number, error):
    """It is not hidden by the refusal of the piece after it."""
    upload = Upload(4, {number: error})
    with pytest.raises(type(error)):
        upload.run()
    assert upload.applied == []
