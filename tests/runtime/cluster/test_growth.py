"""Real nodes that join a cluster with few groups all do their share."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftoral import Client
from tests.harness.bench.processes import Cluster
from tests.runtime import growing
from tests.waiting import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
]

APP = Path(growing.__file__)
RUNS_PER_NODE = 30
"""A share is judged by the newest runs: so many times the number of nodes."""


class Load:
    """Runs that go through one node, one after another, until the block ends. A failed call fails the block."""

    def __init__(self, member):
        self.ran_in = {}
        """The process that ran each run's activity."""
        self._url = member.url
        self._ends = threading.Event()
        self._pool = ThreadPoolExecutor(1)

    def __enter__(self):
        self._working = self._pool.submit(self._work)
        return self

    def __exit__(self, *_):
        self._ends.set()
        self._pool.shutdown()
        self._working.result()

    def _work(self):
        with Client(self._url) as client:
            while not self._ends.wait(0.01):
                run_id = f"quick-{len(self.ran_in)}"
                self.ran_in[run_id] = client.run("quick", id=run_id)

    def wait_until_shared(self, members):
        """Wait at most a minute until each node has run half of an even share of the newest runs, or more."""
        first, window = len(self.ran_in), RUNS_PER_NODE * len(members)

        def is_shared():
            assert not self._working.done(), self._working.exception()
            newest = Counter([*self.ran_in.copy().values()][first:][-window:])
            counts = [newest[member.process.pid] for member in members]
            return sum(counts) == window and min(counts) >= RUNS_PER_NODE / 2 and counts

        print("runs per node:", until(is_shared, 60))


def start_patient(client, prefix, count):
    """Start runs that wait for a signal; return their ids."""
    return [client.start("patient", id=f"{prefix}-{number}").id for number in range(count)]


def finish(client, run_ids):
    """Let waiting runs complete."""
    for run_id in run_ids:
        client.signal(run_id, "go")
    assert {client.wait(run_id, 60).status for run_id in run_ids} == {"completed"}


def seated(client):
    """Return the nodes that have a seat."""
    return [node.id for node in client.nodes() if node.seats]


@pytest.mark.release
def test_three_nodes_grow_to_seven_and_shrink_again_under_load(tmp_path):
    """Each does its share, no call fails, every id runs once, and the runs of removed nodes continue."""
    journal = tmp_path / "journal"
    options = {"arguments": ("--groups", "2"), "environment": {"GROWTH_JOURNAL": str(journal)}}
    with Cluster(tmp_path, app=APP, **options) as cluster, Client(cluster.members[0].url) as client:
        waiting = start_patient(client, "old", 20)
        with Load(cluster.members[0]) as load:
            cluster.grow(7)
            load.wait_until_shared(cluster.members)
            waiting += start_patient(client, "new", 60)
            assert seated(client)[0] in {client.show(run_id).owner for run_id in waiting}
            assert client.status().survives == 1
            for member in cluster.members[3:]:
                client.remove_node(f"node-{member.number}")
            assert [member.process.wait(120) for member in cluster.members[3:]] == [0] * 4
            load.wait_until_shared(cluster.members[:3])
        finish(client, waiting)
        assert not seated(client)
        stored = {each.status: each.runs for each in client.count("status")}
    assert sorted(journal.read_text().split()) == sorted([*load.ran_in, *waiting])
    assert stored == {"completed": len(load.ran_in) + len(waiting)}
