"""A client only uses the node of its data folder."""

import asyncio

import pytest

from raftoral import Flow, Node, ReceiveSignal, Registry, Unavailable, UsageError, durable
from raftoral.api import workers
from raftoral.storage.folder import Claim


@durable
def echo() -> Flow[str]:
    """Return the payload of a signal."""
    return (yield from ReceiveSignal("go", str))


def member(data, **options):
    """Return the node of one process."""
    return Node(Registry(workflows=[echo]), data=data, listen="127.0.0.1:0", groups=1, **options)


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(workers, "SERVER_WAIT_S", 0.0)
    monkeypatch.setattr(workers, "POLL_INTERVAL_S", 0.01)


@pytest.mark.long
def test_a_client_never_claims_the_folder(tmp_path):
    """It fails without a server, leaves the folder free when the server stops, and finds the next one."""
    data = tmp_path / "data"

    async def run():
        client = member(data, role="client")
        with pytest.raises(Unavailable, match="no server is running"):
            await client.start()
        assert not data.exists()
        server = await member(data).start()
        async with client:
            await client.start(echo, id="e")
            await server.stop()
            await asyncio.sleep(0.1)  # Ten chances to take over.
            Claim(str(data)).close()
            async with member(data):
                await client.signal("e", "go", "done")
                assert await client.run(echo, id="e") == "done"

    asyncio.run(run())


def test_a_client_needs_a_folder_and_a_known_role():
    """Both mistakes are named."""
    with pytest.raises(UsageError, match="through the data folder"):
        asyncio.run(member(None, role="client").start())
    with pytest.raises(UsageError, match="not 'worker'"):
        member(None, role="worker")
