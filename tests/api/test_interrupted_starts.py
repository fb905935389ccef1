"""A start that is stopped or cancelled at any point ends, and leaves its ports and its folder free."""

import asyncio
import gc
import socket

import pytest

from raftoral import Node, Registry
from raftoral.errors import NodeStopped
from raftoral.storage.folder import Claim
from raftoral.transport.base import Local
from raftoral.transport.tcp import TcpTransport
from tests.ports import next_port


def assert_is_free(port):
    """Raise `OSError` if something listens on the port."""
    with socket.create_server(("127.0.0.1", port)):
        pass


async def after_iterations(count, work):
    """Return a task for ``work`` that has had ``count`` iterations of the loop."""
    task = asyncio.create_task(work)
    for _ in range(count):
        await asyncio.sleep(0)
    return task


def test_a_cancelled_start_of_the_transport_frees_its_port():
    """In whichever iteration of the loop it is cancelled."""
    port = next_port()

    async def run():
        count, was_in_flight = 0, True
        while was_in_flight:
            count += 1
            transport = TcpTransport(
                Local("", 1, "n"), f"127.0.0.1:{port}", wall=lambda: 0, random_below=lambda _: 0
            )
            starting = await after_iterations(count, transport.start())
            was_in_flight = starting.cancel()
            await asyncio.wait([starting])
            await transport.close()
            assert_is_free(port)
        return count

    assert asyncio.run(run()) > 1


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("server", ["http", "grpc"])
@pytest.mark.parametrize("how", ["stop", "cancel"])
def test_an_interrupted_start_frees_the_ports_and_the_folder(tmp_path, server, how):
    """The interruption comes later each time, until a start has finished before it."""
    peers, api = next_port(), next_port()
    options = {"listen": f"127.0.0.1:{peers}", server: f"127.0.0.1:{api}"}
    node = Node(Registry(), data=tmp_path, groups=1, **options)

    async def interrupt(starting):
        if how == "stop":
            await node.stop()
            with pytest.raises(NodeStopped, match="stopped during startup"):
                await starting
        else:
            starting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await starting

    async def run():
        count = 1
        while not (starting := await after_iterations(count, node.start())).done():
            if node._entering.done():
                break
            await interrupt(starting)
            assert_is_free(peers)
            assert_is_free(api)
            Claim(str(tmp_path)).close()
            count += 1 + count // 2
        await starting
        await node.status()
        await node.stop()
        return count

    assert asyncio.run(run()) > 1
    gc.collect()  # A socket that was left open warns here, and not in a later test.
