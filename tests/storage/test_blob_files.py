"""The blob files in which earlier releases had RocksDB keep large values."""

import os
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest

from raftoral.errors import CorruptionError, StorageFailed
from raftoral.storage.opening import open_disk
from tests.runtime.cluster.releases import EARLIER, release_environment
from tests.storage.disks import ALL, killed, write

pytestmark = [pytest.mark.rocksdb, pytest.mark.long]


def documents(numbers):
    """Return values that do not compress, so that a search of the files finds them."""
    return {b"%03d" % each: Random(each).randbytes(200_000) for each in numbers}


def store(disk, numbers):
    """Store documents with the options of release 2.0."""
    blobs = {
        "min_blob_size": str(128 * 1024),
        "blob_file_size": "1",
        "blob_compression_type": "kLZ4Compression",
    }
    disk.inner._db.set_options({"enable_blob_files": "true", **blobs})
    write(disk, documents(numbers), sync=True)
    disk.inner._db.flush()
    disk.inner._db.set_options({"enable_blob_files": "false"})


def found_in_files(folder, numbers):
    """Return the numbers of the documents that a file contains, even a deleted one that is still open."""
    contents = []
    for file in (*folder.glob("db/*"), *Path("/proc/self/fd").glob("*")):
        with suppress(FileNotFoundError):
            if file.resolve().parent == folder.resolve() / "db":
                contents.append(file.read_bytes())
    return [n for n in numbers if any(Random(n).randbytes(64) in each for each in contents)]


@pytest.mark.parametrize("keys", [None, (b"001", b"009")])
def test_a_compaction_erases_deleted_and_replaced_values(in_memory, keys):
    """It does so while the store stays open."""
    with closing(open_disk(str(in_memory))) as disk:
        store(disk, range(10))
        assert len([*in_memory.glob("db/*.blob")]) == 10
        view = disk.view()
        batch = disk.batch()
        batch.delete_range(b"001", b"005")
        disk.write(batch, sync=False)
        write(disk, {b"006": None, b"008": b"small"})
        assert 800_000 < disk.compact(keys) < 900_000
        assert dict(view.scan(*ALL)) == documents(range(10))
        view.close()
        kept = [0, 5, 7, 9]
        for _ in range(200):  # The engine deletes files in the background.
            if found_in_files(in_memory, range(10)) != kept:
                time.sleep(0.05)
            else:
                break
        assert found_in_files(in_memory, range(10)) == kept
        assert dict(disk.scan(*ALL)) == {**documents(kept), b"008": b"small"}


def test_no_new_ones_are_written(in_memory, blob):
    with closing(open_disk(str(in_memory))) as disk:
        write(disk, documents(range(3, 6)))
        disk.compact()
        assert len([*in_memory.glob("db/*.blob")]) == 3
        assert dict(disk.scan(*ALL)) == documents(range(6))


def test_a_kill_loses_nothing(in_memory):
    with closing(open_disk(str(in_memory / "data"))) as disk:
        for end in range(15, 61, 15):
            write(disk, documents(range(end - 15, end)), sync=True)
            with closing(open_disk(str(killed(in_memory / "data", in_memory / "copy")))) as copy:
                assert dict(copy.scan(*ALL)) == documents(range(end))


@pytest.fixture
def blob(in_memory):
    """The file of the second of three documents in a closed store."""
    with closing(open_disk(str(in_memory))) as disk:
        store(disk, range(3))
    return sorted(in_memory.glob("db/*.blob"))[1]


@pytest.mark.parametrize("is_missing", [True, False])
def test_a_missing_or_short_file_is_refused_until_it_is_back(in_memory, blob, is_missing):
    whole = blob.read_bytes()
    blob.unlink() if is_missing else blob.write_bytes(whole[:-1])
    with pytest.raises(CorruptionError):
        open_disk(str(in_memory))
    blob.write_bytes(whole)
    with closing(open_disk(str(in_memory))) as disk:
        assert dict(disk.scan(*ALL)) == documents(range(3))


def test_no_read_returns_or_skips_a_damaged_value(in_memory, blob):
    whole = blob.read_bytes()
    blob.write_bytes(whole[:9000] + bytes([whole[9000] ^ 4]) + whole[9001:])
    with closing(open_disk(str(in_memory))) as disk:
        for reader in disk, disk.view():
            with pytest.raises(CorruptionError):
                reader.get(b"001")
            for reverse in False, True:
                with pytest.raises(CorruptionError):
                    list(reader.scan(*ALL, reverse=reverse))


def test_a_disk_that_fills_during_a_flush_loses_nothing(tmp_path):
    mount = ["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", tmp_path]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("needs the right to mount a small disk")
    try:
        count = 0
        with suppress(StorageFailed), closing(open_disk(str(tmp_path / "data"))) as disk:
            while count < 200:
                write(disk, documents([count]), sync=True)
                count += 1
        assert 20 < count < 200
        subprocess.run(["mount", "-o", "remount,size=96m", tmp_path], check=True)
        with closing(open_disk(str(tmp_path / "data"))) as disk:
            assert dict(disk.scan(b"", b"%03d" % count)) == documents(range(count))
    finally:
        subprocess.run(["umount", "--lazy", tmp_path], check=True)


ROLLED_BACK = """
import sys, raftoral
from raftoral.storage.opening import open_disk
assert raftoral.__version__ == "0.8.0"
disk = open_disk(sys.argv[1])
batch = disk.batch()
batch.put(b"copy", disk.get(b"002"))
batch.delete(b"001")
disk.write(batch, sync=True)
disk.compact()
disk.close()
"""


@pytest.mark.processes
def test_release_0_8_reads_and_erases_them(in_memory, blob, tmp_path):
    environment = {**os.environ, **release_environment(EARLIER[7], tmp_path / "release")}
    subprocess.run([sys.executable, "-c", ROLLED_BACK, in_memory], env=environment, check=True)
    assert found_in_files(in_memory, range(3)) == [0, 2]
    kept = documents([0, 2])
    with closing(open_disk(str(in_memory))) as disk:
        assert dict(disk.scan(*ALL)) == {**kept, b"copy": kept[b"002"]}
