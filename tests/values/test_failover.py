"""Nodes with the C module, without it, and of the last release replay each other's histories."""

from pathlib import Path

import pytest

from raftoral import Client
from raftoral.convert.fast import native
from tests.harness.bench.processes import Cluster
from tests.runtime.cluster.releases import LAST, release_environment, restart_with
from tests.values import failover_app
from tests.values.failover_app import STEPS, collect, line_of

OWNERS = ("native", "released", "pure", "native")


def _fail_over(cluster, owner, environment):
    """Kill the owner once both other nodes run in ``environment``. Return one of those."""
    others = [each for each in cluster.members if each is not owner]
    for member in sorted(others, key=lambda each: each.process.poll() is None):  # The dead first.
        member.stop()
        member.environment = environment
        member.start()
        member.wait_ready(cluster.client)
        cluster.wait_full()
    owner.kill()
    return others[0]


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.skipif(not native.is_on, reason=f"the C module is {native.status}")
def test_a_run_of_models_fails_over_between_three_kinds_of_node(tmp_path):
    """Each new owner reads the earlier results, and must compute the same fingerprints of the arguments."""
    released = release_environment(LAST, tmp_path / "release")
    kinds = {"native": {}, "pure": {native.VARIABLE: "1"}, "released": released}
    first, *later = (kinds[each] | {"NODE_KIND": each} for each in OWNERS)
    app, ledger = Path(failover_app.__file__), tmp_path / "ledger"

    def take_steps(member):
        with Client(member.url) as client:
            run = client.handle(collect, "r")
            run.update("go", "", timeout=60)
            run.update("done", "", timeout=60)
        return cluster.members[cluster.get(member, "/v1/runs/r")["owner"] - 1]

    # The last release founds the cluster, since it reads no later format.
    founding = released | {"NODE_KIND": "released"}
    with Cluster(tmp_path, app=app, environment=founding, arguments=("--groups", "1")) as cluster:
        for member in cluster.members:
            restart_with(cluster, member, first, *member.arguments)
        with Client(cluster.members[0].url) as client:
            client.start(collect, len(OWNERS), str(ledger), id="r")
        owner = take_steps(cluster.members[0])
        for environment in later:
            survivor = _fail_over(cluster, owner, environment)
            owner = take_steps(survivor)
        with Client(survivor.url) as client:
            order = client.handle(collect, "r").result(60)

    numbers = range(STEPS * len(OWNERS))
    assert order.lines == [line_of(OWNERS[each // STEPS], each) for each in numbers]
    assert ledger.read_text().split() == [*map(str, numbers)]
    assert not [each for each in cluster.members if "and Python differ" in each.log.read_text()]
