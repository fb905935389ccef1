"""Which engine a data folder gets, and its conversion to the other one."""

import asyncio
import logging
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from random import Random

import pytest

from raftoral import BlockingNode, Node, UsageError
from raftoral.cli import main
from raftoral.errors import StorageFailed
from raftoral.runtime.environment import open_folder
from raftoral.storage import conversion
from raftoral.storage.disk_space import DiskSpace
from raftoral.storage.engine import stored_engine
from raftoral.storage.opening import open_disk
from tests.golden import folders
from tests.golden.releases import RELEASES
from tests.golden.whole_folders import open_whole
from tests.harness.bench.processes import free_port
from tests.storage.disks import ALL, files, killed, write
from tests.waiting import until

PAIRS = {b"%d" % number: Random(number).randbytes(3000) for number in range(50)}
each_direction = pytest.mark.parametrize(
    ("old", "new"), [("rocksdb", "sqlite"), ("sqlite", "rocksdb")]
)


@pytest.fixture(autouse=True)
def _no_setting(monkeypatch):
    monkeypatch.delenv("RAFTORAL_STORAGE", raising=False)


def start(folder, storage=None, report=lambda _: None):
    """Open and close a folder as a node does, and return its engine."""
    with closing(asyncio.run(open_folder(str(folder), None, report, storage))) as store:
        return store.engine


def filled(folder, engine):
    """Return a folder with `PAIRS`."""
    with closing(open_disk(str(folder), engine=engine)) as disk:
        write(disk, PAIRS, sync=True)
    return folder


def check_whole(folder):
    """It has all pairs, and no second copy."""
    assert {each.name for each in folder.iterdir()} == {"db", "lock", "synced"}
    with closing(open_disk(str(folder))) as disk:
        assert dict(disk.scan(*ALL)) == PAIRS


@pytest.mark.rocksdb
def test_the_files_decide_and_a_new_folder_gets_what_is_installed(tmp_path, monkeypatch):
    """A refused folder is unchanged, and the error names the conversion."""
    assert start(tmp_path / "a") == "rocksdb"
    before = files(tmp_path / "a/db")
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "rocksdict", None)
        assert start(tmp_path / "b") == "sqlite"
        for storage in (None, "sqlite"):
            with pytest.raises(UsageError, match=r"3\.14 with RAFTORAL_STORAGE=sqlite"):
                start(tmp_path / "a", storage)
        with pytest.raises(UsageError, match=r"needs the package rocksdict.*remove --storage"):
            start(tmp_path / "b", "rocksdb")
    assert files(tmp_path / "a/db") == before
    assert start(tmp_path / "b") == "sqlite"


def test_an_unusable_engine_is_named_and_not_replaced(tmp_path, monkeypatch):
    """A rocksdict that fails to load, and an SQLite that is too old."""
    (tmp_path / "rocksdict.py").write_text("raise ImportError('no libstdc++')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "rocksdict", raising=False)
    with pytest.raises(UsageError, match="rocksdict, which fails to load: no libstdc"):
        start(tmp_path / "data")
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 7, 17))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.7.17")
    with pytest.raises(UsageError, match=r"has SQLite 3\.7\.17.*3\.26\.0 or later"):
        start(tmp_path / "data", "sqlite")
    assert stored_engine(tmp_path / "data") is None


def test_the_argument_overrides_the_variable_and_both_are_checked(tmp_path, monkeypatch):
    """An unknown name is refused before the start."""
    monkeypatch.setenv("RAFTORAL_STORAGE", "lmdb")
    with pytest.raises(UsageError, match="RAFTORAL_STORAGE must be rocksdb or sqlite, not 'lmdb'"):
        Node(data=tmp_path)
    with pytest.raises(UsageError, match="--storage must be"):
        Node(data=tmp_path, storage="rocks")
    assert start(tmp_path, "sqlite") == "sqlite"


@pytest.mark.release
@pytest.mark.rocksdb
@each_direction
def test_a_kill_at_any_point_of_a_conversion_leaves_one_whole_store(
    in_memory, monkeypatch, old, new
):
    """The next start removes the other copy, or converts again if it has the setting."""
    data, images, is_copying = filled(in_memory / "data", old), [], []

    def after_image(function):
        def call(*arguments, **options):
            if not is_copying:
                is_copying.append(True)
                images.append(killed(data, in_memory / str(len(images))))
                is_copying.clear()
            return function(*arguments, **options)

        return call

    monkeypatch.setattr(conversion, "BATCH_BYTES", 60_000)
    phases = []
    with monkeypatch.context() as patch:
        for name in ("replace", "rename", "unlink", "rmdir", "fsync"):
            patch.setattr(os, name, after_image(getattr(os, name)))
        assert start(data, new, after_image(phases.append)) == new
    assert f"converting its data folder to {new}: verified" in phases[-1]
    engines = set()
    for image in (data, *images):
        again = killed(image, in_memory / "again")
        assert start(again, new) == new
        check_whole(again)
        engines.add(start(image))
        check_whole(image)
    assert engines == {old, new}


@pytest.mark.rocksdb
@each_direction
def test_a_conversion_checks_the_free_space_first(tmp_path, monkeypatch, old, new):
    """The folder keeps its engine."""
    monkeypatch.setattr(conversion, "disk_space_of", lambda _: DiskSpace(5_000_000, 10**9))
    with pytest.raises(StorageFailed, match=r"needs 1\d MB of disk space, and only 5 MB are free"):
        start(filled(tmp_path, old), new)
    check_whole(tmp_path)
    assert start(tmp_path) == old


@pytest.mark.long
@pytest.mark.rocksdb
@each_direction
@pytest.mark.parametrize(
    "damage",
    [{b"25": b"other"}, {max(PAIRS): None}, {b"99": b"more"}],
    ids=["changed", "last lost", "added"],
)
def test_a_copy_that_differs_never_replaces_the_original(in_memory, monkeypatch, old, new, damage):
    """The folder keeps its engine and its pairs, and the next conversion succeeds."""
    data, opened = filled(in_memory / "data", old), []

    def damage_at_second_opening(path, *arguments, **options):
        disk = open_disk(path, *arguments, **options)
        if path in opened:
            write(disk, damage, sync=True)
        opened.append(path)
        return disk

    with monkeypatch.context() as patch:
        patch.setattr(conversion, "open_disk", damage_at_second_opening)
        with pytest.raises(StorageFailed, match=r"differs from the original\. No data is lost"):
            start(data, new)
    assert stored_engine(data) == old
    check_whole(data)
    assert start(data, new) == new
    check_whole(data)


@pytest.mark.long
@pytest.mark.rocksdb
@pytest.mark.processes
@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_the_folder_of_each_release_converts_and_opens_whole(release, tmp_path):
    """The original that a migration keeps for a downgrade stays in RocksDB."""
    data = folders.unpacked(release / "data.tar.xz", tmp_path)
    for engine in ("sqlite", "rocksdb", "sqlite"):
        assert start(data, engine) == engine
    asyncio.run(open_whole(release, data))
    assert stored_engine(data) == "sqlite"
    assert stored_engine(data / "before-migration") != "sqlite"


@pytest.mark.long
@pytest.mark.rocksdb
def test_the_log_status_and_doctor_name_the_engines_of_a_mixed_cluster(tmp_path, caplog, capsys):
    """Each node reports its own to the others."""
    caplog.set_level(logging.INFO)
    first, second = (f"127.0.0.1:{free_port()}" for _ in range(2))
    with (
        BlockingNode(data=tmp_path / "1", listen=first, groups=1) as node,
        BlockingNode(data=tmp_path / "2", listen=second, join=[first], storage="sqlite"),
    ):
        until(lambda: [each.storage for each in node.nodes()] == ["rocksdb", "sqlite"])
        assert "2 uses the storage engine sqlite" in caplog.text
        for command in ("status", "doctor"):
            main([command, "--node", str(tmp_path / "1")])
            assert {"rocksdb", "sqlite"} <= {*capsys.readouterr().out.split()}


WITHOUT_ROCKSDICT = """
import sys
sys.modules["rocksdict"] = None
from raftoral import BlockingNode

for data in (":memory:", sys.argv[1]):
    with BlockingNode(data=data, listen="127.0.0.1:0", groups=1) as node:
        print(len(node.definitions()))
"""


@pytest.mark.long
def test_a_node_in_memory_and_a_worker_need_no_engine(tmp_path):
    """The worker sees the workflow of the process that holds the folder."""
    with BlockingNode(data=tmp_path, listen="127.0.0.1:0", groups=1) as node:
        node.deploy("workflow nap version 1 () { sleep 1s }")
        output = subprocess.check_output([sys.executable, "-c", WITHOUT_ROCKSDICT, tmp_path])
    assert output.split() == [b"0", b"1"]
