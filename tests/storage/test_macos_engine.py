"""Where RocksDB's sync does not survive a power failure, a node leaves that engine."""

import asyncio

import pytest

from raftoral.runtime import environment
from raftoral.storage.engine import ROCKSDB, SQLITE, VARIABLE, has_rocksdb
from raftoral.storage.opening import FolderStore


@pytest.mark.skipif(not has_rocksdb(), reason="rocksdict has no wheel for this Python")
@pytest.mark.parametrize(("named", "engine"), [(None, SQLITE), (ROCKSDB, ROCKSDB)])
def test_a_rocksdb_folder_is_converted_unless_storage_names_it(
    tmp_path, monkeypatch, named, engine
):
    """That happens at the start."""
    path = str(tmp_path / "data")
    FolderStore(path, None, ROCKSDB).close()
    monkeypatch.delenv(VARIABLE, raising=False)
    monkeypatch.setattr(environment, "HAS_FDATASYNC", False)
    store = asyncio.run(environment.open_folder(path, None, lambda _: None, named))
    store.close()
    assert store.engine == engine
