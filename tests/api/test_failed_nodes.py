"""An embedded node that fails says why, releases its folder, and continues if it can."""

import asyncio
from contextlib import closing, suppress

import httpx
import pytest

from raftoral import AsyncClient, Node, Registry, errors
from raftoral.api import workers
from raftoral.runtime import node as member_module
from raftoral.storage.folder import Claim
from raftoral.storage.opening import open_disk
from tests.api.members import echo, member
from tests.cli.processes import free_address
from tests.waiting import until_async


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(workers, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(workers, "REOPEN_AFTER_S", 0.02)


@pytest.fixture
def broken(monkeypatch, tmp_path_factory):
    """A set that makes every write fail while it is not empty."""
    with closing(open_disk(str(tmp_path_factory.mktemp("engine")))) as disk:
        broken, write = set(), type(disk).write

    def failing(self, *arguments, **options):
        if broken:
            raise errors.StorageFailed("too many open files")
        return write(self, *arguments, **options)

    monkeypatch.setattr(type(disk), "write", failing)
    return broken


async def probes(url):
    """Return the responses to both probes."""
    async with httpx.AsyncClient(trust_env=False) as http:
        return [await http.get(url + path) for path in ("/livez", "/readyz")]


async def fail(node, error):
    """Fail a node as its host does, and wait until it has closed its engine."""
    node._loop.call_soon_threadsafe(node._engine.host._fail, error)
    assert await node.failed() is error
    await until_async(lambda: node._engine is None and not node._closing.locked())


async def until_it_serves(node):
    """Return the runs of a node, as soon as it can list them."""
    async with asyncio.timeout(30):
        while True:
            with suppress(errors.Unavailable):
                return await node.list()
            await asyncio.sleep(0.02)


@pytest.mark.long
def test_a_node_opens_again_after_a_storage_error(tmp_path, broken):
    """Until then both probes fail, and calls in flight and new ones name the cause. No run is lost."""

    async def main():
        async with member(tmp_path, http="127.0.0.1:0", trust="all") as node:
            run = await node.start(echo, "a", id="e")
            waiting = asyncio.create_task(run.result())
            await node.show("e")
            broken.add(True)
            for call in (node.start(echo, "b"), waiting, node.list()):
                with pytest.raises(errors.NodeStopped, match="has failed: too many open files"):
                    await call
            for response in await probes(node.url):
                assert response.status_code == 503
                assert "too many open files" in response.text
            broken.clear()
            await until_it_serves(node)
            assert [each.status_code for each in await probes(node.url)] == [200, 200]
            await run.signal("go", "b")
            assert await run.result() == "ab"

    asyncio.run(main())


@pytest.mark.long
@pytest.mark.parametrize(
    ("error", "text"),
    [
        (errors.CorruptionError("a checksum is wrong"), "a checksum is wrong"),
        (AssertionError("card 4111"), "AssertionError; its log has the traceback"),
    ],
)
def test_a_node_stays_failed_after_other_errors(tmp_path, error, text):
    """It releases the folder, and tells clients the cause, but not the text of an unexpected exception."""

    async def main():
        async with member(tmp_path, http="127.0.0.1:0") as node:
            await fail(node, error)
            assert [each.status_code for each in await probes(node.url)] == [503, 503]
            async with AsyncClient(f"unix:{tmp_path}/node.sock", patience=0) as client:
                with pytest.raises(errors.NodeStopped, match=f"^this node has failed: {text}$"):
                    await client.status()
            assert await node.failed() is error
            Claim(str(tmp_path)).close()

    asyncio.run(main())


@pytest.mark.long
@pytest.mark.parametrize("is_waiting", [True, False], ids=["a worker", "a new process"])
def test_another_process_takes_over_from_a_failed_node(tmp_path, is_waiting):
    """It gets the folder and the HTTP port, and the failed process becomes its worker."""

    async def main():
        http = free_address()
        other = member(tmp_path, http=http)
        async with member(tmp_path, http=http) as first:
            await first.start(echo, "a", id="e")
            if is_waiting:
                await other.start()
            await fail(first, AssertionError())
            async with asyncio.timeout(30):
                if not is_waiting:
                    await other.start()
                try:
                    assert [each.id for each in await until_it_serves(first)] == ["e"]
                    assert first._forwards
                    assert [each.status_code for each in await probes(f"http://{http}")] == [
                        200,
                        200,
                    ]
                finally:
                    await first.stop()
                    await other.stop()

    asyncio.run(main())


def test_a_folder_that_has_vanished_does_not_become_a_new_cluster(tmp_path, monkeypatch):
    """Its disk may only be unmounted, so the node waits for it."""
    looks, has_data = [], workers.has_data
    monkeypatch.setattr(workers, "has_data", lambda path: looks.append(path) or has_data(path))

    async def main():
        async with member(tmp_path / "data") as node:
            await node.start(echo, "a", id="e")
            (tmp_path / "data").rename(tmp_path / "away")
            await fail(node, errors.StorageFailed("the disk is gone"))
            await until_async(lambda: len(looks) > 2)
            assert not (tmp_path / "data").exists()
            (tmp_path / "away").rename(tmp_path / "data")
            assert [each.id for each in await until_it_serves(node)] == ["e"]

    asyncio.run(main())


@pytest.mark.long
def test_a_blocked_node_fails_both_probes(monkeypatch):
    """Its process must be restarted, although the application's loop still responds."""

    async def main():
        async with Node(
            Registry(), data=":memory:", listen="127.0.0.1:0", http="127.0.0.1:0", groups=1
        ) as node:
            monkeypatch.setattr(member_module, "BLOCKED_AFTER_S", 0.0)
            for response in await probes(node.url):
                assert response.status_code == 503
                assert "thread has been blocked" in response.text

    asyncio.run(main())


def test_the_work_on_databases_ends_with_a_failed_engine(tmp_path):
    """So a node that has opened again delivers its outbox once, and not at all after it has stopped."""
    serving = []

    class Database:
        async def serve(self, node):
            serving.append(node)
            try:
                await asyncio.Future()
            finally:
                serving.remove(node)

    async def main():
        async with Node(
            Registry(databases=[Database()]), data=tmp_path, listen="127.0.0.1:0", groups=1
        ) as node:
            await until_async(lambda: serving)
            (first,) = serving
            await fail(node, errors.StorageFailed("the disk is gone"))
            await until_async(lambda: serving and serving[-1] is not first)
            assert len(serving) == 1
        assert serving == []

    asyncio.run(main())
