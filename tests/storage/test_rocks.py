"""What only a real disk can show: damage, locks, full disks, killed processes."""

from __future__ import annotations

import os
import resource
import signal
import stat
import subprocess
import sys
from contextlib import closing, suppress
from functools import partial
from random import Random
from shutil import copy2, copytree, which
from typing import TYPE_CHECKING

import pytest

from raftoral.errors import CorruptionError, RaftoralError, StorageFailed, UsageError
from raftoral.ids import GroupId, Index, NodeId, Term
from raftoral.raft.messages import Entry, EntryKind, HardState
from raftoral.runtime.cluster.joining import _write_file
from raftoral.storage import wal
from raftoral.storage.base import Identity
from raftoral.storage.folder import Folder
from raftoral.storage.opening import FolderStore, open_disk
from tests.storage.disks import killed

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

G = GroupId(1)
PRELUDE = """
import os, resource, signal, sys
from raftoral.errors import StorageFailed
from raftoral.storage.opening import FolderStore
from raftoral.raft.messages import Entry, EntryKind, HardState
store = FolderStore(sys.argv[1])
group = store.group(1)
"""


def advance(store: FolderStore, to: int, *, sync: bool) -> None:
    """Append entry ``to`` and apply it, in one flush."""
    group = store.group(G)
    group.append([Entry(Term(1), Index(to), EntryKind.NORMAL, b"entry %d" % to)])
    group.set_hard_state(HardState(Term(1), NodeId(1), Index(to)))
    group.machine.put(b"sum", b"%d" % to)
    group.set_applied(Index(to))
    group.stage()
    store.flush(sync=sync)


def state(path: Path) -> int:
    """Open the store, check that it is consistent in itself, and return its last index."""
    store = FolderStore(path)
    try:
        group = store.group(G)
        last = group.last_index()
        stored = group.entries(Index(1), Index(last + 1), 2**30)
        assert [entry.data for entry in stored] == [b"entry %d" % n for n in range(1, last + 1)]
        assert group.applied == last
        assert group.machine.get(b"sum") == (b"%d" % last if last else None)
        assert group.initial_state()[0].commit == last
        return int(last)
    finally:
        store.close()


def newest_wal(path: Path) -> Path:
    """Return the write-ahead log that is written now; older ones may vanish at any moment."""
    return max([*path.glob("db/*.log"), *path.glob("db/*-wal")], key=lambda file: file.name)


def test_the_image_of_a_kill_is_of_one_moment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file that goes, comes or grows while the folder is copied makes the copy begin anew."""
    source = tmp_path / "data"
    source.mkdir()
    for name in ("a", "b", "c"):
        (source / name).write_bytes(b"1")
    happens: list[Callable[[], object]] = [
        (source / "c").unlink,
        lambda: (source / "d").write_bytes(b"1"),
        lambda: (source / "a").write_bytes(b"12"),
    ]

    def meanwhile(one: str, other: str) -> object:
        if one.endswith("b") and happens:
            happens.pop(0)()
        return copy2(one, other)

    monkeypatch.setattr("tests.storage.disks.copytree", partial(copytree, copy_function=meanwhile))
    image = killed(source, tmp_path / "image")
    assert not happens
    assert {file.name: file.read_bytes() for file in image.iterdir()} == {
        "a": b"12",
        "b": b"1",
        "d": b"1",
    }


# ------------------------------------------------------------------ damage
@pytest.mark.release
@pytest.mark.rocksdb
def test_no_flipped_bit_in_the_log_passes_unnoticed(in_memory: Path) -> None:
    """A bit flipped in any other byte of the write-ahead log costs at most what was never synced.

    Five flushes, the third being the last synced one: a flip in the fourth or fifth may cut
    those off; any other is a `CorruptionError`, be it in a length, a checksum or a payload.
    """
    store = FolderStore(in_memory / "data")
    sizes = []
    for index in range(1, 6):
        advance(store, index, sync=index == 3)
        sizes.append(newest_wal(in_memory / "data").stat().st_size)
    image = killed(in_memory / "data", in_memory / "image")
    store.close()
    data = newest_wal(image).read_bytes()
    name = newest_wal(image).name
    assert sizes[-1] == len(data)
    flips = [(at, at % 8) for at in range(0, len(data), 2)]
    flips += [(start + 6, bit) for start in (0, *sizes[:-1]) for bit in range(8)]  # record types
    for at, bit in flips:
        copy = killed(image, in_memory / "copy")
        flipped = bytearray(data)
        flipped[at] ^= 1 << bit
        (copy / "db" / name).write_bytes(flipped)
        if at < sizes[2]:
            with pytest.raises(CorruptionError, match=f"{copy} is damaged.*join the cluster again"):
                state(copy)
        else:
            assert state(copy) in (3, 4), f"bit {bit} of byte {at}"


@pytest.mark.long
@pytest.mark.parametrize("tail", ["cut", "zeros", "garbage", "recycled", "more"])
@pytest.mark.usefixtures("each_engine")
def test_a_torn_tail_is_accepted(tmp_path: Path, tail: str) -> None:
    """Whatever a crash leaves of the writes after the last sync, the store opens without them."""
    store = FolderStore(tmp_path / "data")
    advance(store, 1, sync=True)
    advance(store, 2, sync=True)
    kept = newest_wal(tmp_path / "data").stat().st_size
    advance(store, 3, sync=False)
    image = killed(tmp_path / "data", tmp_path / "image")
    store.close()
    wal = newest_wal(image)
    data = wal.read_bytes()
    torn = {
        "cut": data[: kept + 20],
        "zeros": data[: kept + 20] + bytes(len(data) - kept - 20),
        "garbage": data[:kept] + b"\xa5" * (len(data) - kept),
        "recycled": data[:kept]
        + bytes(n % 256 for n in range(1, 1 + len(data) - kept)),  # byte 6 is a type
        "more": data + b"\xa5" * 700,
    }[tail]
    wal.write_bytes(torn)
    assert state(image) == (3 if tail == "more" else 2)
    store = FolderStore(image)
    advance(store, store.group(G).last_index() + 1, sync=True)
    store.close()
    assert state(image) == (4 if tail == "more" else 3)


@pytest.mark.sampled
@pytest.mark.parametrize("lost", ["cut", "empty", "gone"])
@pytest.mark.usefixtures("each_engine")
def test_a_lost_synced_tail_is_refused_every_time(tmp_path: Path, lost: str) -> None:
    """A log that lost a synced record is refused, at the second attempt as at the first."""
    store = FolderStore(tmp_path / "data")
    for index in range(1, 4):
        advance(store, index, sync=True)
    image = killed(tmp_path / "data", tmp_path / "image")
    store.close()
    wal = newest_wal(image)
    match lost:
        case "cut":
            wal.write_bytes(wal.read_bytes()[:-1])
        case "empty":
            wal.write_bytes(b"")
        case _:
            wal.unlink()
    for _ in range(2):
        with pytest.raises(CorruptionError, match="were synced"):
            FolderStore(image)


@pytest.mark.long
@pytest.mark.rocksdb
def test_a_sound_log_is_not_cut(tmp_path: Path) -> None:
    """Whatever the sizes of records are, a log ends where RocksDB stopped writing, room or not."""
    chance = Random(4)
    store = FolderStore(tmp_path / "data")
    group = store.group(G)
    end = 0
    for index in range(1, 400):
        size = chance.choice((0, 1, 50, 5_000, 32_000, 33_000, 90_000))
        data = chance.randbytes(chance.randint(size // 2, size))
        group.append([Entry(Term(1), Index(index), EntryKind.NORMAL, data)])
        store.flush(sync=False)
        if index % 20 == 0:
            log = newest_wal(tmp_path / "data").read_bytes()
            end = wal.recoverable_length(log)
            written = len(log.rstrip(b"\0"))
            assert written <= end <= written + 8  # a record's own zeros, or the rest of a block
            assert wal.recoverable_length(log + bytes(100_000)) in range(end, end + 7)
    store.close()


@pytest.mark.long
@pytest.mark.rocksdb
def test_a_log_gets_room_and_keeps_what_it_holds(tmp_path: Path) -> None:
    """The log that is written is made longer once, each later one too, and nothing is lost by it."""
    store = FolderStore(tmp_path / "data")
    logs = set()
    for index in range(1, 121):
        group = store.group(G)
        group.append([Entry(Term(1), Index(index), EntryKind.NORMAL, bytes(100_000))])
        store.flush(sync=True)
        log = newest_wal(tmp_path / "data")
        assert log.stat().st_size == wal.PREALLOCATED_BYTES
        logs.add(log)
    assert len(logs) > 1
    image = killed(tmp_path / "data", tmp_path / "image")
    store.close()
    for path in (image, tmp_path / "data"):
        again = FolderStore(path)
        assert again.group(G).last_index() == 120
        again.close()


@pytest.mark.rocksdb
def test_nothing_behind_a_hole_comes_back(tmp_path: Path) -> None:
    """If a crash keeps a later block of unsynced writes and not an earlier one, both are gone.

    RocksDB itself takes the hole for room and would go on behind it.
    """
    path = tmp_path / "data"
    disk = open_disk(str(path))
    block = 32 * 1024

    def write(number: int, size: int) -> None:
        batch = disk.batch()
        batch.put(b"%d" % number, bytes([number]) * size)
        disk.write(batch, sync=number == 0)

    write(0, 10)
    fill = block - newest_wal(path).stat().st_size - 7 - 12 - 6  # headers, and a key's lengths
    write(1, fill)
    assert newest_wal(path).stat().st_size == block, "the first record ends with its block"
    for number in (2, 3):
        write(number, block - 25)
    assert newest_wal(path).stat().st_size >= 3 * block
    image = killed(path, tmp_path / "image")
    disk.close()
    log = newest_wal(image)
    data = bytearray(log.read_bytes())
    data[block : 2 * block] = bytes(block)
    log.write_bytes(data)
    disk = open_disk(str(image))
    assert [disk.get(b"%d" % number) is not None for number in range(4)] == [
        True,
        True,
        False,
        False,
    ]
    disk.close()


@pytest.mark.long
@pytest.mark.rocksdb
def test_a_damaged_table_is_refused(tmp_path: Path) -> None:
    """A flipped bit in a table file is found by opening or by reading, never passed on."""
    path = tmp_path / "data"
    store = FolderStore(path)
    for index in range(1, 50):
        advance(store, index, sync=False)
    store.close()
    (table,) = (path / "db").glob("*.sst")
    data = table.read_bytes()
    for at in range(0, len(data), 97):
        copy = killed(path, tmp_path / "copy")
        flipped = bytearray(data)
        flipped[at] ^= 0x10
        (copy / "db" / table.name).write_bytes(flipped)
        # A bit in a part that is never read does no harm.
        with suppress(CorruptionError):
            assert state(copy) == 49


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["CURRENT", "MANIFEST", "*.sst"])
@pytest.mark.rocksdb
def test_a_missing_file_is_refused(tmp_path: Path, name: str) -> None:
    """A database that lost a file is never taken for a new one."""
    path = tmp_path / "data"
    store = FolderStore(path)
    advance(store, 1, sync=True)
    store.close()
    for file in (path / "db").glob(name if "*" in name else f"{name}*"):
        file.unlink()
    with pytest.raises(CorruptionError, match="raftoral restore"):
        state(path)


@pytest.mark.usefixtures("each_engine")
@pytest.mark.parametrize("stray", ["", "LOCK"])
def test_a_missing_database_is_blamed_on_neither_engine(tmp_path: Path, stray: str) -> None:
    """The error names the files of both, and no file is created."""
    path = tmp_path / "data"
    with closing(FolderStore(path)) as store:
        advance(store, 1, sync=True)
    for file in (path / "db").iterdir():
        file.unlink()
    (path / "db" / stray).touch()
    with pytest.raises(CorruptionError, match=r"neither SQLite's db/store\.sqlite nor RocksDB's"):
        state(path)
    assert {each.name for each in (path / "db").iterdir()} <= {stray}


@pytest.mark.usefixtures("each_engine")
def test_a_missing_or_damaged_mark_is_refused(tmp_path: Path) -> None:
    """Without the mark nobody can tell what was synced, so the store says it is damaged."""
    path = tmp_path / "data"
    store = FolderStore(path)
    advance(store, 1, sync=True)
    store.close()
    mark = path / "synced"
    good = mark.read_bytes()
    mark.write_bytes(bytes([good[0] ^ 1]) + good[1:])
    assert state(path) == 1  # one place is enough
    mark.write_bytes(b"\xff" * len(good))
    with pytest.raises(CorruptionError, match="`synced` is corrupt"):
        FolderStore(path)
    mark.unlink()
    with pytest.raises(CorruptionError, match="`synced` is missing"):
        FolderStore(path)


@pytest.mark.usefixtures("each_engine")
def test_a_mark_that_was_half_made_is_made_again(tmp_path: Path) -> None:
    """A crash in the very first opening leaves nothing behind that looks like damage."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / ".new-left").write_bytes(bytes(5))
    FolderStore(tmp_path / "data").close()
    assert {file.name for file in (tmp_path / "data").iterdir()} >= {"db", "lock", "synced"}
    assert state(tmp_path / "data") == 0


def test_the_mark_itself_is_synced_once_a_second(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Marking costs a sync only when a second has passed since the last one."""
    synced: list[int] = []
    monkeypatch.setattr(os, "fdatasync", synced.append)
    now = [0.0]
    folder = Folder(str(tmp_path / "data"), clock=lambda: now[0])
    for tenth in range(31):
        now[0] = tenth / 10
        folder.mark(tenth)
    folder.close()
    assert len(synced) == 3
    reopened = Folder(str(tmp_path / "data"))
    assert reopened.synced == 30
    reopened.close()


# ------------------------------------------------------------------ memory
@pytest.mark.long
@pytest.mark.rocksdb
def test_what_is_on_the_disk_takes_no_memory(tmp_path: Path) -> None:
    """A node keeps millions of runs that have ended."""
    disk = open_disk(str(tmp_path / "data"))
    chance = Random(1)
    for _ in range(200):
        batch = disk.batch()
        for _ in range(1_000):
            batch.put(chance.randbytes(40), b"")
        disk.write(batch, sync=False)
    disk.inner._db.flush()
    assert (disk.inner._db.property_int_value("rocksdb.estimate-table-readers-mem") or 0) < 100_000
    disk.close()


# ------------------------------------------------------------------ the folder
@pytest.mark.long
@pytest.mark.usefixtures("each_engine")
def test_a_folder_in_use_is_refused_with_its_pid(tmp_path: Path) -> None:
    """A second process, and a second store of the same process, learn who uses the folder."""
    path = tmp_path / "data"
    store = FolderStore(path)
    with pytest.raises(UsageError, match=rf"{path} is in use by process {os.getpid()}"):
        FolderStore(path)
    other = run(PRELUDE, path)
    assert f"in use by process {os.getpid()}" in other.stderr
    store.close()
    assert run(PRELUDE, path).returncode == 0


FORK = """
import os, sys
from raftoral.storage.folder import Claim, FolderInUse

claim = Claim(sys.argv[1])
is_there, said = os.pipe()
end, parent = os.pipe()
if os.fork() == 0:
    os.close(parent)
    os.write(said, b"!")
    os.read(end, 1)
    os._exit(0)
os.read(is_there, 1)
try:
    Claim(sys.argv[1])
except FolderInUse as error:
    assert error.process == str(os.getpid())
else:
    sys.exit("the child has unlocked the folder of its parent")
claim.close()
Claim(sys.argv[1]).close()
"""


@pytest.mark.long
def test_a_forked_process_neither_keeps_nor_unlocks_the_folder_of_its_parent(
    tmp_path: Path,
) -> None:
    """A fork has the same lock: its parent has the folder as long as it wants, and no longer."""
    done = run(FORK, tmp_path / "data")
    assert done.returncode == 0, done.stderr


def test_a_new_folder_is_for_its_owner_alone(tmp_path: Path) -> None:
    """Other users of the machine do not read the inputs and results of runs, whatever the umask."""
    before = os.umask(0o022)
    try:
        FolderStore(tmp_path / "data").close()
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "data").stat().st_mode) == 0o700


@pytest.mark.usefixtures("each_engine")
def test_no_other_user_reads_an_existing_folder(tmp_path: Path) -> None:
    """All that is written into a folder that anybody may read is private, and what was not becomes so."""
    before = os.umask(0o022)
    try:
        FolderStore(tmp_path).close()
        (tmp_path / "db").chmod(0o755)  # as older releases made it
        store = FolderStore(tmp_path)
        store.set_identity(Identity("c", NodeId(1), "n1"))
        advance(store, 1, sync=True)
        store.close()
        _write_file(str(tmp_path), "promise", "127.0.0.1:1")
    finally:
        os.umask(before)
    assert len(list(tmp_path.iterdir())) >= 4
    for path in tmp_path.iterdir():
        assert path.stat().st_mode & 0o077 == 0, path


def test_too_many_open_files_do_not_stop_the_making_of_room(tmp_path: Path) -> None:
    """A log without room is only slower, and the next look may succeed."""
    room = wal.Preallocator(tmp_path)
    (tmp_path / "000001.log").touch()
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest = os.open(os.devnull, os.O_RDONLY)
    os.close(lowest)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest, limits[1]))
    try:
        room.record_write(wal.CHECK_INTERVAL_BYTES)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert (tmp_path / "000001.log").stat().st_size == 0
    room.record_write(wal.CHECK_INTERVAL_BYTES)
    assert (tmp_path / "000001.log").stat().st_size == wal.PREALLOCATED_BYTES


@pytest.mark.usefixtures("each_engine")
def test_a_folder_that_cannot_be_used_is_a_usage_error(tmp_path: Path) -> None:
    """A missing parent and a file in the place of the folder are named."""
    file = tmp_path / "file"
    file.write_text("not a folder")
    for path in (tmp_path / "missing" / "data", file, file / "data"):
        with pytest.raises(UsageError, match=f"cannot keep data in {path}"):
            FolderStore(path)


@pytest.mark.skipif(os.geteuid() == 0, reason="nothing is forbidden to root")
def test_a_folder_without_permission_is_a_usage_error(tmp_path: Path) -> None:
    """A folder that this process may not write to is named."""
    tmp_path.chmod(0o500)
    with pytest.raises(UsageError, match="Permission denied"):
        FolderStore(tmp_path / "data")


@pytest.mark.usefixtures("each_engine")
def test_a_failed_opening_lets_go_of_the_folder(tmp_path: Path) -> None:
    """After an error at the opening the folder can be opened again at once."""
    path = tmp_path / "data"
    store = FolderStore(path)
    store.set_identity(Identity("blue", NodeId(1), "alpha", format=99))
    store.close()
    for _ in range(2):
        with pytest.raises(UsageError, match="format 99"):
            FolderStore(path)


@pytest.mark.usefixtures("each_engine")
def test_an_open_export_does_not_keep_the_folder(tmp_path: Path) -> None:
    """Closing the store ends an export under way with an error and frees the database."""
    path = tmp_path / "data"
    store = FolderStore(path)
    advance(store, 1, sync=True)
    group = store.group(G)
    for number in range(2000):
        group.machine.put(b"key%d" % number, b"v" * 1000)
    group.stage()
    stream = iter(group.export())
    next(stream)
    store.close()
    with pytest.raises(StorageFailed, match="closed while it was read"):
        list(stream)
    FolderStore(path).close()


# ------------------------------------------------------------------ processes
def run(script: str, path: Path) -> subprocess.CompletedProcess[str]:
    """Run ``script`` on the folder ``path`` in a process of its own."""
    return subprocess.run(
        [sys.executable, "-c", script, str(path)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


WRITER = (
    PRELUDE
    + """
for n in range(group.last_index() + 1, 1_000_000):
    group.append([Entry(1, n, EntryKind.NORMAL, b"entry %d" % n)])
    group.set_hard_state(HardState(1, 1, n))
    group.machine.put(b"sum", b"%d" % n)
    group.set_applied(n)
    group.stage()
    store.flush(sync=True)
    print(n, flush=True)
"""
)


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("each_engine")
def test_what_a_killed_process_acknowledged_is_there(tmp_path: Path) -> None:
    """Killed in the middle of writing, five times over, a store loses nothing it had synced."""
    path = tmp_path / "data"
    last = 0
    for acknowledged in (1, 40, 7, 150, 3):
        writer = subprocess.Popen(
            [sys.executable, "-c", WRITER, str(path)], stdout=subprocess.PIPE, text=True
        )
        assert writer.stdout is not None
        for _ in range(acknowledged):
            last = int(writer.stdout.readline())
        writer.send_signal(signal.SIGKILL)
        last = max([last, *map(int, writer.stdout.read().split("\n")[:-1])])
        writer.stdout.close()
        writer.wait()
        assert state(path) >= last


FILLER = (
    PRELUDE
    + """
if len(sys.argv) > 2:
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (300_000, 300_000))
n = group.last_index()
try:
    while True:
        n += 1
        group.append([Entry(1, n, EntryKind.NORMAL, os.urandom(5000))])
        store.flush(sync=True)
        print(n, flush=True)
except StorageFailed as error:
    print(f"{error}", file=sys.stderr)
try:
    store.flush(sync=True)
except StorageFailed as error:
    print(f"{error}", file=sys.stderr)
os._exit(3)
"""
)


def acknowledged_are_there(done: subprocess.CompletedProcess[str], path: Path) -> None:
    """Check that a filler stopped at its first failure and kept what it had acknowledged."""
    assert done.returncode == 3, done.stderr
    first, second = done.stderr.strip().splitlines()
    assert first.startswith("cannot write to")
    assert "accepts no more writes" in second
    acknowledged = [int(line) for line in done.stdout.split()]
    assert len(acknowledged) > 5
    store = FolderStore(path)
    group = store.group(G)
    assert group.last_index() >= acknowledged[-1]
    store.close()


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("each_engine")
def test_a_file_that_may_not_grow_stops_the_store(tmp_path: Path) -> None:
    """At the limit of a file's size the store stops, and what it acknowledged is there."""
    path = tmp_path / "data"
    FolderStore(path).close()
    done = subprocess.run(
        [sys.executable, "-c", FILLER, str(path), "limit"],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    acknowledged_are_there(done, path)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("each_engine")
def test_a_full_disk_stops_the_store(tmp_path: Path) -> None:
    """On a full disk the store stops; with room again, what it acknowledged is there."""
    disk = tmp_path / "small"
    disk.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=6m", "tmpfs", str(disk)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("needs the right to mount a small disk")
    try:
        done = run(FILLER, disk / "data")
        with pytest.raises(RaftoralError):  # no room, not even to open
            FolderStore(disk / "data").close()
        subprocess.run(["mount", "-o", "remount,size=64m", str(disk)], check=True)
        acknowledged_are_there(done, disk / "data")
    finally:
        subprocess.run(["umount", str(disk)], check=True)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("each_engine")
def test_a_failed_sync_stops_the_store(tmp_path: Path) -> None:
    """One sync that fails is the last, though the kernel would say yes to the next."""
    path = tmp_path / "data"
    FolderStore(path).close()
    inject = ["-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:error=EIO:when=40"]
    strace = which("strace")
    if strace is None:
        pytest.skip("needs strace to let a sync fail")
    done = subprocess.run(
        [strace, "-f", "-o", "/dev/null", *inject, sys.executable, "-c", FILLER, str(path)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    acknowledged_are_there(done, path)


@pytest.mark.rocksdb
def test_the_engine_is_behind_before_it_would_delay_a_write(in_memory: Path) -> None:
    """A compaction ends that."""
    from raftoral.storage import rocks  # It needs rocksdict.

    with closing(rocks.RocksDisk(str(in_memory / "data"))) as disk:
        disk._db.set_options({"disable_auto_compactions": "true"})
        for number in range(rocks.BEHIND_FILES):
            assert not disk.is_behind()
            batch = disk.batch()
            batch.put(b"key", b"%d" % number)
            disk.write(batch, sync=False)
            disk._db.flush()
        assert disk.is_behind()
        assert int(disk._db.property_int_value("rocksdb.actual-delayed-write-rate") or 0) == 0
        disk.compact()
        assert not disk.is_behind()
