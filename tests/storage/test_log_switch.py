"""A power failure while RocksDB switches to a new write-ahead log leaves a prefix of the writes."""

import os

import pytest

from raftoral.errors import CorruptionError
from raftoral.storage.opening import open_disk
from tests.storage.log_switch import Switch, stored, write

pytestmark = pytest.mark.rocksdb


@pytest.mark.long
@pytest.mark.parametrize("tail", [0, 1_000_000], ids=["cut", "preallocated"])
@pytest.mark.parametrize("kept", [1, 2, 3, 4])
def test_a_new_log_counts_only_if_the_old_one_is_whole(tmp_path, kept, tail):
    """The folder then takes further writes, and opens again with them."""
    switch = Switch(tmp_path)
    os.truncate(switch.unflushed / switch.old, switch.ends[kept - 1])
    os.truncate(switch.unflushed / switch.old, switch.ends[kept - 1] + tail)
    expected = [*range(5 if kept == 4 else kept)]
    assert stored(switch.unflushed) == expected
    disk = open_disk(str(switch.unflushed))
    write(disk, 9, sync=True)
    disk.close()
    assert stored(switch.unflushed) == [*expected, 9]


def test_garbage_after_a_whole_old_log_is_no_gap(tmp_path):
    """It may look like another batch."""
    switch = Switch(tmp_path, sync_last=True)
    with (switch.unflushed / switch.old).open("ab") as log:
        log.write(b"crc!\x0c\x00\x01" + b"\xa5" * 12)
    assert stored(switch.unflushed) == [*range(5)]


@pytest.mark.parametrize("kept", [0, 1])
def test_a_log_whose_writes_are_in_a_table_may_be_incomplete(tmp_path, kept):
    """The writes after it are kept."""
    switch = Switch(tmp_path, sync_last=True)
    os.truncate(switch.flushed / switch.old, kept * switch.ends[0])
    assert stored(switch.flushed) == [*range(5)]


@pytest.mark.parametrize("kept", [0, 1])
def test_a_gap_in_synced_writes_is_refused_and_nothing_is_erased(tmp_path, kept):
    """That is damage, since a sync covers both logs."""
    switch = Switch(tmp_path, sync_last=True)
    os.truncate(switch.unflushed / switch.old, kept * switch.ends[0])
    logs = {log: log.read_bytes() for log in switch.unflushed.glob("db/*.log")}
    with pytest.raises(CorruptionError, match="synced writes before number 9 are missing"):
        stored(switch.unflushed)
    assert {log: log.read_bytes() for log in logs} == logs
