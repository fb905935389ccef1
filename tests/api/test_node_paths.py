"""A node's paths: relative ones while the working directory changes, and names that are not UTF-8."""

import asyncio
import os
import sys
from dataclasses import astuple
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from raftoral import AsyncClient, Compute, Node, Registry, durable, errors
from raftoral.registry.apps import load_file
from raftoral.runtime.config import NodeConfig
from raftoral.security.keys import KeyRing, create_ring, rotate_ring
from raftoral.security.tls import TlsFiles
from raftoral.storage import folder
from tests.api.members import LISTEN, echo, member

LATIN_1 = os.fsdecode(b"J\xf6rg")
only_linux = pytest.mark.skipif(sys.platform != "linux", reason="macOS has only UTF-8 names")


@pytest.fixture
def folders(monkeypatch):
    """Yield the working directory and an empty folder. Their paths are short enough for sockets."""
    with TemporaryDirectory() as here, TemporaryDirectory() as there:
        monkeypatch.chdir(here)
        yield Path.cwd(), Path(there).resolve()


def test_every_path_of_a_configuration_is_anchored_once(folders):
    """Empty and absolute paths stay as they are."""
    here, there = folders
    files = dict.fromkeys(("data", "https_cert", "https_key", "encryption", "deploy_key"), "./x")
    config = NodeConfig(tls=TlsFiles("", "x", "/key"), **files).anchored()
    assert {getattr(config, name) for name in files} == {str(here / "x")}
    assert astuple(config.tls) == ("", str(here / "x"), "/key")
    os.chdir(there)
    assert config.anchored() == config
    assert NodeConfig().anchored() == NodeConfig(working_folder=str(there))


@pytest.mark.long
def test_a_node_a_worker_and_a_client_keep_their_paths(folders):
    """The takeover and the restart happen after the change of directory."""
    here, there = folders
    create_ring(Path("keys"))
    settings = {"http": "unix:api.sock", "encryption": "keys", "trust": "all"}

    async def main():
        first = member(Path("data"), **settings)
        async with (
            first,
            member(Path("data"), **settings) as second,
            AsyncClient("unix:api.sock") as client,
        ):
            os.chdir(there)
            await client.start_run("echo", ["a"], id="e")
            await first.stop()
            await second.signal("e", "go", "b")
            assert await client.run("echo", "a", id="e") == "ab"
        async with first:
            assert await first.run(echo, "a", id="e") == "ab"

    asyncio.run(main())
    assert [*there.iterdir()] == []
    assert sorted(each.name for each in here.iterdir()) == ["data", "keys"]


def test_a_key_ring_reloads_its_own_file(folders):
    """The new directory has other keys under the same name."""
    here, there = folders
    create_ring(here / "keys")
    create_ring(there / "keys")
    ring = KeyRing("keys")
    os.chdir(there)
    rotate_ring(here / "keys")
    assert ring.ids() == KeyRing(here / "keys").ids()


@durable
def elsewhere():
    """Call an activity that runs in a worker process."""
    return (yield from Compute("count", "paths.count"))


@pytest.mark.long
def test_a_worker_process_imports_from_the_first_directory(folders, monkeypatch):
    """The process starts after the change, and `sys.path` has a relative entry."""
    here, there = folders
    (here / "lib").mkdir()
    (file := here / "lib" / "anchored_app.py").write_text(
        "from raftoral import activity\n\n"
        "@activity('paths.count', process=True)\ndef count() -> int:\n    return 42\n"
    )
    paths = [*sys.path]
    monkeypatch.setattr(sys, "path", [*paths])
    monkeypatch.setitem(sys.modules, "anchored_app", None)
    registry = Registry(workflows=[elsewhere], activities=[load_file(file).count])
    sys.path[:] = ["lib", *paths]

    async def main():
        async with Node(registry, data=":memory:", listen=LISTEN, groups=1) as node:
            os.chdir(there)
            assert await node.run(elsewhere) == 42

    asyncio.run(main())


@pytest.mark.long
@only_linux
def test_a_data_folder_may_have_any_name(folders):
    """A worker reaches the node and takes over, and no other folder appears."""
    here, _ = folders
    (here / LATIN_1).mkdir()
    os.chdir(LATIN_1)

    async def main():
        async with member(Path("data")) as first, member(here / LATIN_1 / "data") as second:
            await second.start_run(echo, ["a"], id="e")
            assert (await second.status()).data == f"{here}/J\\udcf6rg/data"
            await first.stop()
            await second.signal("e", "go", "b")
            assert await second.run(echo, "a", id="e") == "ab"

    asyncio.run(main())
    assert [each.name for each in here.iterdir()] == [LATIN_1]


@only_linux
@pytest.mark.rocksdb
def test_without_proc_such_a_name_is_refused_with_a_remedy(folders, monkeypatch):
    """The remedy works."""
    here, there = folders
    monkeypatch.setattr(folder, "OPEN_FILES", there / "missing")

    async def main():
        with pytest.raises(errors.UsageError, match=r"is not UTF-8.*symbolic link"):
            await member(here / LATIN_1).start()
        (here / "link").symlink_to(LATIN_1)
        async with member(here / "link") as node:
            assert await node.list() == []

    asyncio.run(main())
