"""The voters of running groups follow the zones."""

import asyncio

import pytest

from raftoral.machines.cluster import management
from raftoral.runtime.cluster import members
from raftoral.runtime.cluster.manager import Manager
from tests.runtime.pods import Pods, eventually
from tests.virtual import run

pytestmark = pytest.mark.long


async def codes(pods, pod):
    """Return the codes of a node's warnings."""
    return [each.code for each in (await pods.engines[pod].view()).warnings]


def test_the_vote_of_a_node_that_stays_down_moves_like_its_replicas(tmp_path, monkeypatch):
    """With three voters, group 0 would otherwise stay one failure from an outage."""
    monkeypatch.setattr(members, "HEARD_WITHIN_S", 10.0)

    async def main():
        async with Pods(tmp_path, "aabc") as pods:
            await pods.add(*range(4))
            await eventually(lambda: pods.voters(0) == [1, 3, 4])
            await pods.stop(0)
            await asyncio.sleep(5)
            assert pods.voters(0) == [1, 3, 4]
            await eventually(lambda: all(pods.voters(group) == [2, 3, 4] for group in range(3)))
            await pods.add(0)
            await eventually(lambda: pods.voters(0) == [1, 3, 4])

    run(main())


def test_a_new_node_gets_no_replica_before_its_zone_is_known(tmp_path, monkeypatch):
    """It would take the only one of another zone."""

    async def main():
        async with Pods(tmp_path, "abca") as pods:
            await pods.add(0, 1, 2)
            topology = pods.engines[0].host.groups[0].state
            with monkeypatch.context() as patch:
                patch.setattr(Manager, "_report_zone", lambda *_: None)
                pods.start(3)
                await asyncio.sleep(3)
                assert pods.reason(3) == "its zone is not recorded yet"
                assert management.groups(topology) == {1: [1, 2, 3], 2: [1, 2, 3]}
            await eventually(lambda: [2, 3, 4] in (pods.voters(1), pods.voters(2)))

    run(main())
