"""Several processes with one data folder: one is the node, the others ask it and take over."""

from __future__ import annotations

import asyncio
import os
import stat
from shutil import rmtree
from tempfile import mkdtemp
from typing import TYPE_CHECKING

import pytest

from raftoral import AsyncClient, Node, Registry, durable, errors
from raftoral.cli import main
from raftoral.transport import unix
from raftoral.transport.tcp import TcpTransport
from tests.api.members import LISTEN, echo, member
from tests.waiting import until_async

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.long
def test_workers_share_a_node_and_one_takes_over(tmp_path: Path) -> None:
    """A call that is under way when the node ends is answered by the next one, and so is its repetition."""

    async def run() -> None:
        first = await member(tmp_path / "data").start()
        async with member(tmp_path / "data") as second, member(tmp_path / "data") as third:
            assert (first.id, second.id, third.id) == (1, 1, 1)
            run = await second.start_run(echo, ["a"], id="e")
            waiting = asyncio.create_task(run.result())
            seen = third.watch("e")
            assert (await anext(seen)).status == "running"
            await first.stop()
            await third.signal("e", "go", "b", id="s")
            await third.signal("e", "go", "c", id="s")
            assert await waiting == "ab"
            assert [view.status async for view in seen][-1] == "completed"
            assert await second.run(echo, "a", id="e") == await third.run(echo, "a", id="e") == "ab"
            with pytest.raises(errors.RunConflict):
                await second.run(echo, "b", id="e")
        assert not unix.socket_of(tmp_path / "data").exists()
        async with second:
            failed = asyncio.create_task(second.failed())
            assert (await second.show("e")).status == "completed"
            assert not failed.done()
            failed.cancel()

    asyncio.run(run())


def test_two_nodes_in_one_folder_are_a_mistake(tmp_path: Path) -> None:
    """Processes with other settings do not share a node: they are meant to be two."""

    async def run() -> None:
        async with member(tmp_path):
            with pytest.raises(errors.UsageError, match="two nodes need two folders"):
                await member(tmp_path, listen="127.0.0.1:7999").start()
            alone = member(tmp_path)
            alone.shared = False
            with pytest.raises(errors.UsageError, match=f"in use by process {os.getpid()}"):
                await alone.start()

    asyncio.run(run())


@pytest.mark.long
def test_a_successor_tries_until_it_can_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The port of a process that has just ended may be free a little later."""

    async def run() -> None:
        first = await member(tmp_path).start()
        async with member(tmp_path) as second:
            start, tries = TcpTransport.start, iter([True, True])

            async def taken(self: TcpTransport) -> None:
                if next(tries, False):
                    raise errors.UsageError("the port is taken")
                await start(self)

            monkeypatch.setattr(TcpTransport, "start", taken)
            await first.stop()
            assert await second.list() == []
        assert [r.getMessage() for r in caplog.records if "cannot take over" in r.message] == [
            "this process cannot take over the node: the port is taken"
        ]

    asyncio.run(run())


@pytest.mark.long
def test_callers_learn_why_a_successor_cannot_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Calls and streams name the cause, until it has passed."""

    async def taken(_self: TcpTransport) -> None:
        raise errors.UsageError("the port is taken")

    async def run() -> None:
        first = await member(tmp_path).start()
        async with member(tmp_path) as second:
            holder = second._holder
            with monkeypatch.context() as patch:
                patch.setattr(TcpTransport, "start", taken)
                patch.setattr(holder._http, "patience", 0.0)
                await first.stop()
                await until_async(lambda: holder.takeover_error)
                for call in (second.list, lambda: anext(second.backup())):
                    with pytest.raises(
                        errors.Unavailable, match="over the node: the port is taken"
                    ):
                        await call()
            await until_async(lambda: not holder.takeover_error)
            assert await second.list() == []

    asyncio.run(run())


def test_a_newer_worker_is_told_which_process_lacks_its_workflows(tmp_path: Path) -> None:
    """A mistake of the caller does not blame that process."""
    newer = durable("echo", version=2, since=2)(echo.function)
    added = durable("added")(echo.function)
    registry = Registry(workflows=[echo, newer, added])
    blame = f"but process {os.getpid()} is the node"

    async def run() -> None:
        async with (
            member(tmp_path),
            member(tmp_path) as same,
            Node(registry, data=tmp_path, listen=LISTEN) as worker,
        ):
            with pytest.raises(errors.UnknownDefinition, match=f"echo version 2, {blame}"):
                await worker.start(newer.at(2), "a")
            with pytest.raises(errors.UnknownDefinition, match=f"added version 1, {blame}"):
                await worker.start("added", "a")
            for node, name, version in ((worker, "typo", None), (same, "echo", 2)):
                with pytest.raises(errors.UnknownDefinition) as raised:
                    await node.start(name, "a", version=version)
                assert blame not in str(raised.value)

    asyncio.run(run())


@pytest.mark.long
def test_the_socket_is_private_wherever_it_has_to_be(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A data folder may have a longer path than a socket; nobody else can listen in its place."""
    short = mkdtemp(prefix="r")  # That of the test may be too long itself.
    monkeypatch.setattr("tempfile.tempdir", short)
    data = tmp_path / ("long-" * 30)
    data.mkdir()

    async def run() -> None:
        async with member(data) as node:
            path = unix.socket_of(data)
            assert node.url == f"unix:{path}"
            assert [stat.S_IMODE(each.stat().st_mode) for each in (path, path.parent)] == [
                0o600,
                0o700,
            ]
            async with AsyncClient(node.url) as client, member(data) as second:
                assert await client.list() == await second.list() == []

    asyncio.run(run())
    unix.socket_of(data).parent.chmod(0o770)
    with pytest.raises(errors.UsageError, match="other users can write to"):
        unix.socket_of(data)
    rmtree(short)


@pytest.mark.long
def test_a_command_finds_the_node_of_its_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Without an address, also when the node has no port for HTTP. Of two nodes it takes none."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTORAL_NODE", raising=False)

    async def run() -> None:
        async with member(tmp_path / "one") as node:
            await node.start_run(echo, ["a"], id="e-1")
            assert await asyncio.to_thread(main, ["list"]) == 0
            assert "e-1" in capsys.readouterr().out
            monkeypatch.chdir("one")
            assert await asyncio.to_thread(main, ["show", "e-1"]) == 0
            monkeypatch.chdir("..")
            async with member(tmp_path / "two"):
                assert len(unix.nodes_in(tmp_path)) == 2
                assert await asyncio.to_thread(main, ["list", "--node", "http://127.0.0.1:1"]) == 5

    asyncio.run(run())
