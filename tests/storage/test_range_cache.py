"""A range that is emptied where it is read costs the same however much has passed through it."""

from __future__ import annotations

import re
from bisect import bisect_left, insort
from itertools import islice
from random import Random

import pytest

from raftoral.ids import GroupId
from raftoral.kv import MemoryKeyValue
from raftoral.machines.keyspace import u64
from raftoral.storage import range_cache
from raftoral.storage.opening import FolderStore


class _Tombstones:
    """A disk that never compacts, and counts the deleted keys that scans step over."""

    def __init__(self):
        self.keys, self.values, self.stepped = [], {}, 0
        self.fronts = range_cache.RangeCache()

    def write(self, key, value):
        if key not in self.values:
            insort(self.keys, key)
        self.values[key] = value
        self.fronts.write({key: value})

    def get(self, key):
        return self.values.get(key)

    def between(self, low, high, *, reverse):
        end = None if high is None else bisect_left(self.keys, high)
        pairs = [(key, self.values[key]) for key in self.keys[bisect_left(self.keys, low) : end]]
        for key, value in reversed(pairs) if reverse else pairs:
            if value is None:
                self.stepped += 1
            else:
                yield key, value

    def scan(self, prefix, start=b"", *, reverse=False):
        return self.fronts.scan(self, prefix, start, reverse=reverse)


@pytest.mark.long
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("backlog", [0, 5, 500])
@pytest.mark.parametrize("priorities", [1, 3])
def test_a_queue_steps_over_no_more_tombstones_than_it_has_calls(reverse, backlog, priorities):
    """Also if urgent calls overtake, and among the scans of many runs. Without fronts it is two million."""
    disk, random, queue = _Tombstones(), Random(1), b"q/w/the queue/"
    for number in range(2_000 + backlog):
        disk.write(queue + bytes([random.randrange(priorities)]) + u64(number), b"")
        if number >= backlog:
            disk.write(next(disk.scan(queue, reverse=reverse))[0], None)
            next(disk.scan(queue, reverse=reverse), None)
        for _ in range(4):
            assert [*disk.scan(b"r/run-%d/cells/" % number)] == []
    assert disk.stepped <= 2_000


@pytest.mark.in_ci(5)
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(20))
def test_scans_yield_the_same_with_fronts(seed, monkeypatch):
    """Whatever is written, dropped and paused in between."""
    monkeypatch.setattr(range_cache, "KEYS_MAX", 1 + seed % 5)
    monkeypatch.setattr(range_cache, "FRONTS_MAX", 2 + seed)
    disk, model, random, paused = _Tombstones(), MemoryKeyValue(), Random(seed), []

    def word(least, most):
        return bytes(random.choices(b"\0a\xff", k=random.randint(least, most)))

    for _ in range(1_500):
        key, turn = word(1, 4), random.random()
        if turn < 0.2:
            model.put(key, value := random.randbytes(random.choice([0, 3, 100])))
            disk.write(key, value)
        elif turn < 0.4:
            model.delete(key)
            disk.write(key, None)
        elif turn < 0.55 and paused:
            next(random.choice(paused[-3:]), None)
        else:
            bounds = word(0, 2), random.choice([b"", b"", key])
            reverse, count = random.random() < 0.5, random.choice([0, 1, 2, 100])
            paused.append(disk.scan(*bounds, reverse=reverse))
            expected = model.scan(*bounds, reverse=reverse)
            assert [*islice(paused[-1], count)] == [*islice(expected, count)]


def test_a_group_does_not_ask_the_disk_for_a_range_that_it_has_emptied(tmp_path, monkeypatch):
    """Its fronts follow what it writes."""
    store = FolderStore(tmp_path / "data")
    group, scans, scan = store.group(GroupId(1)), [], store._disk.scan
    monkeypatch.setattr(store._disk, "scan", lambda *a, **k: scans.append(a) or scan(*a, **k))
    for number in range(100):
        group.machine.delete(b"x/" + u64(max(0, number - 1)))
        group.machine.put(b"x/" + u64(number), b"message")
        group.stage()
        store.flush(sync=False)
        assert [*group.machine.scan(b"x/")] == [(b"x/" + u64(number), b"message")]
    store.close()
    assert len(scans) == range_cache.SCANS_BEFORE_CACHING + 1


@pytest.mark.rocksdb
def test_rocksdb_keeps_its_options_after_a_restart(tmp_path):
    """As it reports them in its own log."""
    seen = []
    for _ in range(2):
        FolderStore(tmp_path / "data").close()
        log = next(tmp_path.rglob("LOG")).read_text()
        seen.append(re.findall(r"\b(filter_policy|capacity|write_buffer_size) ?: (\S+)", log))
    assert seen[0] == seen[1]
    assert ("filter_policy", "bloomfilter") in seen[1]
