"""Nodes of the last release and of this one agree on which of their calls are encrypted."""

from pathlib import Path

import pytest

from raftoral import Client, UpdateRefused, WorkflowFailed
from raftoral.security.keys import create_ring
from tests.harness.bench.processes import Cluster
from tests.runtime.cluster.releases import LAST, release_environment, restart_with
from tests.security import rolling_app

CARD = "4111-1111"


def _use_each_node(cluster, stage):
    for member in cluster.members:
        with Client(member.url) as client:
            paid = member.folder / f"paid-{stage}-{member.number}"
            payment = client.start("pay", CARD, str(paid), id=paid.name)
            with pytest.raises(WorkflowFailed, match=f"{CARD} is declined"):
                payment.result(60)
            paid.touch()
            payment.retry()
            assert payment.result(60) == CARD

            run = client.start("account", CARD, id=f"account-{stage}-{member.number}", version=1)
            with pytest.raises(UpdateRefused, match=f"{CARD} is unknown"):
                run.update("card", CARD, timeout=60)
            client.migrate(run.id, 2)
            run.update("card", "", timeout=60)
            assert run.result(60) == f"{CARD} on version 2"


@pytest.mark.release
@pytest.mark.processes
def test_retries_migrations_and_refused_updates_cross_releases_during_an_upgrade(tmp_path):
    """With one group, one node owns all runs, and the others pass their requests on to it."""
    create_ring(keys := tmp_path / "keys.json")
    old = release_environment(LAST, tmp_path / "release")
    arguments = ("--encryption", str(keys), "--groups", "1")
    app = Path(rolling_app.__file__)
    with Cluster(tmp_path, app=app, environment=old, arguments=arguments) as cluster:
        for member in cluster.members:
            restart_with(cluster, member, {}, *arguments)
            cluster.wait_full()
            _use_each_node(cluster, member.number)
    assert not [each.number for each in cluster.members if CARD in each.log.read_text()]
