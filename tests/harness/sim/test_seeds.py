"""Seeded clusters: what must hold holds, and the same seed is the same run."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftoral.errors import CorruptionError
from tests.harness.sim.cluster import Cluster, Options
from tests.harness.sim.evidence import has
from tests.harness.sim.faults import CALM
from tests.harness.sim.soak import Soak, quiet

SHORT = Options(seconds=12.0)


@pytest.mark.in_ci(3)
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(1, 13))
def test_a_seed_holds(seed: int) -> None:
    """Under this seed's faults nothing that must hold breaks, and afterwards all comes right."""
    with quiet():
        report = Cluster(seed, SHORT).run()
    assert report.violation is None, f"{report.violation}\nmake sim SEED={seed}"
    assert report.count["writes"] > 0


@pytest.mark.long
def test_a_seed_is_one_run() -> None:
    """The same seed gives the same events, in other processes and under other string hashes."""
    program = (
        "from tests.harness.sim.cluster import Cluster, Options\n"
        "from tests.harness.sim.soak import quiet\n"
        "with quiet():\n"
        "    for seed in (3, 4):\n"
        "        print(Cluster(seed, Options(seconds=15.0)).run().digest)\n"
    )
    digests = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={"PYTHONHASHSEED": hash_seed},
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for hash_seed in ("0", "1", "2024")
    }
    assert len(digests) == 1
    first, second = digests.pop().split()
    assert first != second


def test_a_failure_names_its_sentence_and_its_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A violation is told with the sentence that broke and the command that shows it again."""
    lines: list[str] = []
    soak = Soak(Options(), lines.append)
    monkeypatch.setattr(Cluster, "_compare", lambda self: self.checkers.fail("this holds", "not"))
    soak.one(7)
    assert lines[0] == "VIOLATION this holds: not"
    assert lines[1].endswith("make sim SEED=7")
    assert lines[-1].endswith("1 violations")


def test_an_exception_names_its_seed(monkeypatch):
    """Whatever ends a soak, the command that repeats it is printed."""
    lines = []
    monkeypatch.setattr(Cluster, "_compare", lambda self: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        Soak(Options(), lines.append).many(7, minutes=1)
    assert lines[0].startswith("EXCEPTION ZeroDivisionError")
    assert lines[1] == "seed 7: make sim SEED=7"


@pytest.mark.long
def test_a_checker_reads_an_entry_as_it_was_before_its_bit_flipped():
    """The check neither fails nor passes because of the flip, and other damage still raises."""
    cluster = Cluster(1, Options(nodes=3, groups=1))
    for node in cluster.nodes.values():
        node.start()
    cluster.faults = cluster.network.faults = CALM
    for client in cluster.clients:
        client.begin()
    with quiet():
        cluster.events.run(5.0)
    node = cluster.nodes[1]
    group = node.member(0)
    key = node.disk.cold_records()[-1]
    index = int.from_bytes(key[5:], "big")
    term = group.store.term(index)
    stored, log = group.store.log, group.raw._core.log
    stored._recent, stored._recent_first = [], stored.last + 1
    log._entries, log._entries_first = [], log.last + 1
    node.disk.flip(key, 40)
    assert has(group, index, term)
    assert not has(group, index, term + 1)
    assert node.disk.damaged() == [key]
    node.disk.flipped.clear()
    with pytest.raises(CorruptionError):
        has(group, index, term)
    for node in cluster.nodes.values():
        node.process.loop.die()
        node.process.loop.bury()
