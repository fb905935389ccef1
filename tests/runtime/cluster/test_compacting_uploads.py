"""No piece of an interrupted large result outlives `delete` and `compact`, and other uploads lose no work."""

import asyncio

import pytest

from raftoral import Compute, Registry, activity, durable
from raftoral.groups.large_commands import LargeCommands
from raftoral.machines import keyspace
from raftoral.machines.commands import Piece
from tests.runtime.pods import eventually
from tests.runtime.remote.rig import cluster, in_virtual_time

pytestmark = pytest.mark.long

TEXT = "0123456789" * 150_000
ATTEMPTS = []


@activity("scan")
async def scan() -> str:
    """Return a result of several pieces."""
    ATTEMPTS.append(None)
    return TEXT


@durable
def document(text: str = ""):
    """Return the size of the input, or else of a large result."""
    return len(text or (yield from Compute("scan", scan)))


def three(folder):
    """Return a cluster of three nodes."""
    return cluster(folder, 3, lambda *_: Registry(workflows=[document], activities=[scan]))


@pytest.fixture
def uploads(monkeypatch):
    """Return the ids of the uploads that have reached their third piece. The first waits there for five seconds."""
    propose, seen = LargeCommands._propose_piece, []
    ATTEMPTS.clear()

    async def slowly(self, gid, piece, timeout):
        result = await propose(self, gid, piece, timeout)
        if piece.number == 1:
            seen.append(piece.upload)
            await asyncio.sleep(5 if len(seen) == 1 else 0)
        return result

    monkeypatch.setattr(LargeCommands, "_propose_piece", slowly)
    return seen


def stored_bytes(site):
    """Return the size of the pieces on all nodes, in their states and in their logs."""
    size = 0
    for engine in site.engines.values():
        group = engine.host.groups[1]
        size += sum(len(data) for _, data in group.state.scan(keyspace.PIECES))
        entries = group.store.entries(
            group.store.first_index(), group.store.last_index() + 1, 10**9
        )
        size += sum(len(each.data) for each in entries if b"0123456789" in each.data)
    return size


async def compact(site):
    """Compact all nodes, none of which may report a problem."""
    assert all(each.done and not each.problem for each in await site.client.compact())


@in_virtual_time
async def test_the_upload_of_a_deleted_run_stops_and_is_dropped(tmp_path, uploads):
    """So is one that a lost node has left."""
    async with three(tmp_path) as site:
        await site.client.engine.services.routing.propose(1, Piece(9, 1, 0, b"left").encode())
        await site.client.start(document, id="r")
        await eventually(lambda: uploads)
        await site.client.terminate("r")
        await site.client.delete("r")
        assert stored_bytes(site)
        await compact(site)
        await asyncio.sleep(10)
        assert stored_bytes(site) == 0


@pytest.mark.parametrize("text", ["", TEXT], ids=["result", "input"])
@in_virtual_time
async def test_a_slow_upload_of_another_run_is_sent_again(tmp_path, uploads, text):
    """Its caller sees no error, and its step gets no new attempt."""
    async with three(tmp_path) as site:
        starting = asyncio.create_task(site.client.start(document, text, id="r"))
        await eventually(lambda: uploads)
        await compact(site)
        assert await (await starting).result() == len(TEXT)
        assert (len(uploads), len(ATTEMPTS)) == (2, 0 if text else 1)
