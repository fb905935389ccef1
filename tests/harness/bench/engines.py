"""SQLite beside RocksDB: runs of ten steps, 100 in flight, on two clusters that take the load in turn."""

import sys
from statistics import median

from raftoral.storage.engine import has_rocksdb
from tests.harness.bench.ten import in_turn, running

SECONDS = 10
SHAPES = {"tiny": "tiny values", "list_json": "5 KB values"}


def measure():
    """Yield SQLite's figures, each with its ratio to RocksDB's."""
    for nodes in (1, 3) if has_rocksdb() else ():
        with (
            running(sys.executable, "raftoral", nodes, RAFTORAL_STORAGE="rocksdb") as rocksdb,
            running(sys.executable, "raftoral", nodes, RAFTORAL_STORAGE="sqlite") as sqlite,
        ):
            programs, name = (rocksdb, sqlite), f"SQLite, {nodes} node{'s' * (nodes > 1)}"
            for each in programs:
                each.read()
            for shape, text in SHAPES.items():
                rates = in_turn(programs, f"steps_per_s {shape} 0.5", SECONDS * (1 + (nodes > 1)))
                yield _figure(f"{name}, {text}", "steps/s", *rates)
            yield _figure(f"{name}, memory", "MB", *in_turn(programs, "memory_mb tiny 0", 0))


def _figure(name, unit, rocksdb, sqlite):
    return {
        "name": name,
        "value": median(sqlite),
        "unit": unit,
        "ratio": median(ours / theirs for ours, theirs in zip(sqlite, rocksdb, strict=True)),
        "against": f"RocksDB {median(rocksdb):.0f}",
    }
