"""The payload of a repeated signal is ignored, even if it is invalid."""

import pytest

from raftoral import Flow, ReceiveSignal, Registry, durable
from raftoral.errors import InvalidInput
from tests import virtual
from tests.runtime.virtual_node import virtual_node


@durable
def pair() -> Flow[list[int]]:
    """Return two signals."""
    return [(yield from ReceiveSignal("scan", int)), (yield from ReceiveSignal("scan", int))]


@pytest.mark.parametrize("options", [{}, {"start": "pair"}])
def test_only_a_new_signal_needs_a_valid_payload(options):
    """While the run is live, and after its end."""

    async def main():
        async with virtual_node(Registry(workflows=[pair])) as node:
            await node.start("pair", id="p")
            for number in (1, 2):
                with pytest.raises(InvalidInput, match="Expected `int`"):
                    await node.signal("p", "scan", None, id=f"e{number}", **options)
                await node.signal("p", "scan", number, id=f"e{number}", **options)
                await node.signal("p", "scan", None, id=f"e{number}", **options)
            await node.reaches("p", "completed")
            await node.signal("p", "scan", {"kg": 2.5}, id="e1", **options)
            view = await node.show("p")
            assert (view.result, view.unread, view.set_aside) == ([1, 2], [], [])

    virtual.run(main())
