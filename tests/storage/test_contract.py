"""Both engines keep the contract of `Disk`."""

import re
import shutil
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random

import pytest

from raftoral.errors import CorruptionError, StorageFailed, UsageError
from raftoral.formats import NEWEST
from raftoral.storage.large import recipes
from raftoral.storage.memory import MemoryDisk
from raftoral.storage.opening import open_disk
from tests.storage.contract import random_key, write_randomly
from tests.storage.disks import ALL, killed, open_newest, shrink_limits, write
from tests.storage.searching import contents

pytestmark = pytest.mark.usefixtures("each_engine")
needs_strace = pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")


def compare_with_memory(folder, seed, steps):
    """Do the same at random to a real disk and to one in memory."""
    random, model, disk = Random(seed), MemoryDisk(), open_disk(str(folder / "0"))
    views, scans = [], []
    for step in range(1, steps):
        if step > steps // 3:
            disk.use_format(NEWEST)
        write_randomly(random, model, disk, sync=random.random() < 0.2)
        disk.sweep()
        low, high = sorted((random_key(random), random_key(random)))
        assert disk.get(low) == model.get(low)
        if random.random() < 0.3:
            scans.append([each.scan(low, high, reverse=step % 2 == 0) for each in (model, disk)])
            assert next(scans[-1][0], None) == next(scans[-1][1], None)
        if random.random() < 0.2:
            views.append((model.view(), disk.view()))
        while scans and (random.random() < 0.1 or step % 25 == 0):
            expected, found = scans.pop(random.randrange(len(scans)))
            assert [*found] == [*expected]
        while views and (random.random() < 0.1 or step % 25 == 0):
            expected, found = views.pop(random.randrange(len(views)))
            assert found.get(high) == expected.get(high)
            assert [*found.scan(*ALL)] == [*expected.scan(*ALL)]
            found.close()
        if step % 25 == 0:
            if random.random() < 0.3 and low < high:
                disk.compact(random.choice((None, (low, high))))
            if random.random() < 0.5:
                image = killed(folder / disk.path, folder / str(step))
                disk.close()
                disk = open_disk(random.choice((str(image), disk.path)))
            assert [*disk.scan(*ALL)] == [*model.scan(*ALL)]
    disk.close()


@pytest.mark.long
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.release) for n in range(1, 4))]
)
def test_it_agrees_with_memory(in_memory, monkeypatch, seed):
    """With views, suspended scans, range deletions, compactions, restarts, kills, and files of large values."""
    monkeypatch.setattr(recipes, "LARGE_BYTES", 300)
    monkeypatch.setattr(recipes, "EDGE_BYTES", 16)
    shrink_limits(monkeypatch.setattr)
    compare_with_memory(in_memory, seed, 600 if seed else 200)


@pytest.mark.in_ci(1)
@pytest.mark.long
def test_writes_beside_compactions_are_kept(in_memory, monkeypatch):
    """A compaction runs in another thread."""
    shrink_limits(monkeypatch.setattr)
    monkeypatch.setattr(recipes, "LARGE_BYTES", 300)
    monkeypatch.setattr(recipes, "EDGE_BYTES", 16)
    random, model = Random(1), MemoryDisk()
    with closing(open_newest(in_memory)) as disk, ThreadPoolExecutor(1) as pool:
        for _ in range(5):
            compaction = pool.submit(disk.compact)
            for _ in range(100):
                write_randomly(random, model, disk)
                assert [*disk.scan(b"a", b"b")] == [*model.scan(b"a", b"b")]
            compaction.result()
    with closing(open_disk(str(in_memory))) as disk:
        assert [*disk.scan(*ALL)] == [*model.scan(*ALL)]


@pytest.mark.in_ci(1)
@pytest.mark.long
def test_after_damage_each_read_is_right_or_raises(in_memory):
    """No key vanishes and no old value returns, after a flipped bit, a zeroed page, or a short or missing file.

    That also holds for the values that are written after the damage.
    """
    random, seen = Random(1), Counter()
    pairs = {random.randbytes(12): random.randbytes(30) for _ in range(1500)}
    with closing(open_disk(str(in_memory / "data"))) as disk:
        write(disk, dict.fromkeys(pairs, b"old"))
        disk.compact()
        write(disk, pairs)
        disk.compact()
        for key in [*pairs][:10]:
            pairs[key] = b"new"
            write(disk, {key: b"new"}, sync=True)
        image = killed(in_memory / "data", in_memory / "image")

    def read(file, content):
        copy = killed(image, in_memory / "copy")
        (copy / "db" / file.name).unlink()
        if content is not None:
            (copy / "db" / file.name).write_bytes(content)
        try:
            with closing(open_disk(str(copy))) as disk:
                assert {key: disk.get(key) for key in pairs} == pairs == dict(disk.scan(*ALL))
                write(disk, later := dict.fromkeys(pairs, b"later"), sync=True)
                disk.compact()
            with closing(open_disk(str(copy))) as disk:
                assert dict(disk.scan(*ALL)) == later
        except CorruptionError, StorageFailed, UsageError:
            return "refused"
        return "whole"

    for file in (f for name in ("*.sst", "*.log", "store.*") for f in image.glob(f"db/{name}")):
        good = file.read_bytes()
        used = len(good.rstrip(b"\0"))
        assert read(file, good) == "whole"
        damaged = [None, b"", good[: used // 2], good[: used - 1]]
        damaged += [good[:at] + bytes(4096) + good[at + 4096 :] for at in range(0, used, 4096)]
        for at in random.sample(range(used), min(used, 40)):
            damaged.append(good[:at] + bytes([good[at] ^ 1 << at % 8]) + good[at + 1 :])
        seen.update(read(file, each) for each in damaged)
    assert seen["refused"] > 50


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("keys", [None, (b"b", b"c")])
def test_a_compaction_erases_deleted_values(in_memory, each_engine, keys):
    """Also the copies that moving them has left. SQLite erases the keys too, which RocksDB's manifest may keep."""
    random, live = Random(1), {}

    def marker():
        return b"<%b>" % random.randbytes(16)

    with closing(open_newest(in_memory)) as disk:
        for _ in range(60):
            new = [random.choice((b"a", b"b", b"c")) + marker() for _ in range(300)]
            pairs = {
                key: marker() + random.randbytes(random.randrange(600)) + bytes(50) for key in new
            }
            write(disk, pairs)
            live |= pairs
        deleted = {k: live.pop(k) for k in [*live] if k[:1] == b"b" and random.random() < 0.7}
        write(disk, dict.fromkeys(deleted), sync=True)
        disk.compact(keys)
        assert dict(disk.scan(*ALL)) == live
        if each_engine == "sqlite":  # Closing would delete its log.
            content = contents(in_memory)
    if each_engine == "rocksdb":  # It deletes replaced files in the background.
        content = contents(in_memory)
    found = set(re.findall(rb"(?s)(?=(<.{16}>))", content))
    assert len(found & {value[:18] for value in live.values()}) > len(live) // 2
    assert not found & {value[:18] for value in deleted.values()}
    assert each_engine == "rocksdb" or not found & {key[1:] for key in deleted}


FORKS = """
import os, signal, sqlite3, sys, threading
from pathlib import Path
from raftoral.errors import UsageError
from raftoral.storage.opening import open_disk

disk, done = open_disk(sys.argv[1]), threading.Event()

def put(key):
    batch = disk.batch()
    batch.put(key, bytes(5000))
    disk.write(batch, sync=True)

def keep_writing():
    while not done.wait(0.0001):
        put(b"busy")

def in_fork(leave):
    if not (child := os.fork()):
        signal.alarm(60)
        sqlite3.connect(":memory:").execute("CREATE TABLE t(a)")
        try:
            open_disk(sys.argv[1] + "-other")
        except UsageError:
            leave(0)
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0

(writer := threading.Thread(target=keep_writing, daemon=True)).start()
for _ in range(20):
    in_fork(os._exit)
done.set()
writer.join()
for file in Path(sys.argv[1]).glob("db/store.*"):
    file.read_bytes()  # This drops the POSIX locks of the process.
# RocksDB is never finalized in the fork of a node, whose thread keeps a reference to it.
in_fork(sys.exit if disk.engine == "sqlite" else os._exit)
put(b"last")
os._exit(0)
"""


@pytest.mark.long
def test_forks_neither_hang_nor_harm_the_parent(tmp_path):
    """They can use a database of their own, and run their finalizers."""
    subprocess.run([sys.executable, "-c", FORKS, tmp_path / "data"], check=True)
    with closing(open_disk(str(tmp_path / "data"))) as disk:
        assert disk.get(b"last") == bytes(5000)


ACKNOWLEDGES = """
import os, sys
from raftoral.storage.opening import open_disk

disk = open_disk(sys.argv[1])
disk.use_format(10)
for number in range(300):
    batch = disk.batch()
    batch.put(b"%d" % number, os.urandom(12_000 if number % 7 else 140_000))
    disk.write(batch, sync=number % 4 < 2)
    if number % 4 == 3:
        disk.sync()
    if number % 4 != 2:
        os.write(1, b"acknowledged")
"""


@pytest.mark.long
@needs_strace
def test_no_acknowledgement_precedes_its_sync(tmp_path):
    """Before each one, the engine has written to its log, and synced each data file that this thread has written."""
    trace = ["strace", "-y", "-o", tmp_path / "trace", "-e", "trace=write,pwrite64,fsync,fdatasync"]
    command = [*trace, sys.executable, "-c", ACKNOWLEDGES, tmp_path / "data"]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    unsynced, has_written, acknowledged = set(), False, 0
    for line in (tmp_path / "trace").read_text().splitlines():
        if call := re.match(r"(\w+)\(\d+<([^>]*(?:\.log|\.sqlite|-wal|/values/\d+))>", line):
            has_written |= "write" in call[1]
            (unsynced.add if "write" in call[1] else unsynced.discard)(call[2])
        elif '"acknowledged"' in line:
            assert has_written
            assert not unsynced
            has_written, acknowledged = False, acknowledged + 1
    assert acknowledged == 225
