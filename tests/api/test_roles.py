"""A client only uses the node of its data folder, and a command takes over only from its own kind."""

import asyncio

import pytest

from raftoral import Flow, Node, ReceiveSignal, Registry, Unavailable, UsageError, durable
from raftoral.api import workers
from raftoral.storage.folder import Claim, last_command


@durable
def echo() -> Flow[str]:
    """Return the payload of a signal."""
    return (yield from ReceiveSignal("go", str))


def member(data, command="", **options):
    """Return the node of one process."""
    node = Node(Registry(workflows=[echo]), data=data, listen="127.0.0.1:0", groups=1, **options)
    node.command = command
    return node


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


@pytest.mark.long
def test_a_command_takes_over_only_from_the_same_command(tmp_path, caplog):
    """A shell that outlives the server leaves its runs alone; a second worker replaces the first."""
    data = tmp_path / "data"

    async def run():
        server = await member(data).start()
        async with member(data, "shell") as shell:
            await server.stop()
            await asyncio.sleep(0.1)  # Ten chances to take over.
            first = await member(data, "work").start()
            assert last_command(str(data)) == "work"
            async with member(data, "work"):
                await first.stop()
                assert (await shell.start(echo, id="e")).id == "e"
                assert last_command(str(data)) == "work"

    asyncio.run(run())
    assert caplog.text.count("the command `work` becomes the node") == 2
    assert "`shell`" not in caplog.text
