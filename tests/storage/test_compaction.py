"""Compacting the database on request."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from random import Random

import pytest

from raftoral.errors import StorageFailed
from raftoral.storage.opening import open_disk


def fill(disk):
    """Store 100 values of 100 KB, and return them by key."""
    random = Random(1)
    pairs = {b"%03d" % number: random.randbytes(100_000) for number in range(100)}
    for key, value in pairs.items():
        batch = disk.batch()
        batch.put(key, value)
        disk.write(batch, sync=False)
    return pairs


@pytest.mark.long
@pytest.mark.rocksdb
def test_it_frees_deleted_keys_and_ranges_in_every_file(tmp_path):
    """Small files make it take many ranges."""
    with closing(open_disk(str(tmp_path))) as disk:
        assert disk.compact() == 0
        disk.inner._db.set_options({"target_file_size_base": "1000000"})
        pairs = fill(disk)
        assert disk.compact() > 10_000_000
        assert len(disk.inner._db.live_files()) > 5
        batch = disk.batch()
        batch.delete_range(b"010", b"080")
        for key in [*pairs][1::2]:
            batch.delete(key)
        disk.write(batch, sync=True)
        kept = {key: pairs[key] for key in [*pairs][::2] if not b"010" <= key < b"080"}
        assert disk.compact() < 100_000 * (len(kept) + 1)
        assert dict(disk.scan(b"", b"z")) == kept


@pytest.mark.rocksdb
def test_a_compaction_that_rewrites_nothing_is_reported(tmp_path):
    """The engine does not report one that lacked disk space."""

    class Silent:
        def __init__(self, database):
            self.__dict__ = {name: getattr(database, name) for name in ("flush", "live_files")}

        def compact_range(self, *_range):
            pass

    with closing(open_disk(str(tmp_path))) as disk, pytest.MonkeyPatch.context() as patch:
        batch = disk.batch()
        batch.put(b"key", b"value")
        disk.write(batch, sync=True)
        patch.setattr(disk.inner, "_db", Silent(disk.inner._db))
        with pytest.raises(StorageFailed, match="needs room"):
            disk.compact()


@pytest.mark.long
@pytest.mark.usefixtures("each_engine")
def test_closing_during_a_compaction_loses_nothing(tmp_path):
    """The compaction either finishes first or fails, and the folder opens again."""
    disk = open_disk(str(tmp_path))
    pairs = fill(disk)
    with ThreadPoolExecutor(1) as pool:
        compaction = pool.submit(disk.compact)
        while not (disk.inner._compacting.locked() or compaction.done()):
            pass
        disk.close()
        with suppress(StorageFailed):
            compaction.result()
    with pytest.raises(StorageFailed, match="closed"):
        disk.compact()
    with closing(open_disk(str(tmp_path))) as disk:
        assert dict(disk.scan(b"", b"z")) == pairs
