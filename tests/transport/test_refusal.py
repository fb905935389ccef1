"""A port that refuses is told apart from a peer that is only silent, over real sockets."""

import asyncio

import pytest

from raftoral.ids import NodeId
from raftoral.transport import tcp
from raftoral.transport.base import Local
from tests.transport.sockets import tcp_transport
from tests.waiting import until_async


@pytest.mark.sampled
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
@pytest.mark.parametrize(("stays", "ends"), [(1, 2), (2, 1)])
def test_either_end_learns_that_the_other_has_ended(monkeypatch, host, stays, ends):
    """Whichever id is higher, and also by a name with several addresses."""
    monkeypatch.setattr(tcp, "PATIENCE_S", 3_600)  # After a loss, the lower id does not wait.

    async def story():
        both = {n: tcp_transport(Local("c", NodeId(n), f"n{n}")) for n in (1, 2)}
        for each in both.values():
            await each.start()
        peers = {n: each.address.replace("127.0.0.1", host) for n, each in both.items()}
        for each in both.values():
            each.set_peers(peers)
        here = both[stays]
        await until_async(lambda: all(each.connected() for each in both.values()))
        here.hang_up(ends)
        assert not here.is_refused(ends), "a closed connection proves nothing"
        await until_async(here.connected)
        await both[ends].close()
        await until_async(lambda: here.is_refused(ends))
        again = tcp_transport(Local("c", NodeId(ends), f"n{ends}"))
        again._listen = f"127.0.0.1:{peers[ends].rpartition(':')[2]}"
        await again.start()
        await until_async(here.connected)
        assert not here.is_refused(ends)
        await again.close()
        await here.close()

    asyncio.run(story())
