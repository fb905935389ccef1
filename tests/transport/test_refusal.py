"""A port that refuses is told apart from a peer that is only silent, over real sockets."""

import asyncio
import sys
from functools import partial

import pytest

from raftoral.errors import Unavailable
from raftoral.ids import NodeId
from raftoral.transport import tcp
from raftoral.transport.base import Local
from tests.harness.bench.processes import free_port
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


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a socket connect to itself")
def test_a_dial_that_reaches_itself_is_refused_and_leaves_the_port_free(monkeypatch):
    """The system may give a dial the very port that it dials, while that port's node is down."""

    async def story():
        loop, port = asyncio.get_running_loop(), free_port()
        connect = loop.create_connection
        monkeypatch.setattr(
            loop, "create_connection", partial(connect, local_addr=("127.0.0.1", port))
        )
        here = tcp_transport(Local("c", NodeId(2), "n2"))
        await here.start()
        with pytest.raises(Unavailable, match="Connection refused"):
            await here._connect(f"127.0.0.1:{port}", Local("c", NodeId(2), "n2"), 10, NodeId(1))
        assert here.is_refused(1)
        await here.close()
        (await asyncio.start_server(lambda *_: None, "127.0.0.1", port)).close()

    asyncio.run(story())
