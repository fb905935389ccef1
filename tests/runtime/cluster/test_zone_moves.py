"""The voters of running groups follow the zones."""

import asyncio

import pytest

from raftoral.formats import NEWEST, RELEASES, first_format
from raftoral.machines.cluster import management
from raftoral.machines.commands import UseFormat
from raftoral.runtime.cluster import members, registration
from raftoral.runtime.cluster.manager import Manager
from tests.runtime.pods import Pods, eventually
from tests.virtual import run

pytestmark = pytest.mark.long


async def codes(pods, pod):
    """Return the codes of a node's warnings."""
    return [each.code for each in (await pods.engines[pod].view()).warnings]


def test_group_0_changes_after_the_upgrade_one_voter_at_a_time(tmp_path, monkeypatch):
    """Its leader is among those that lose their vote. Afterwards the largest zone can be lost."""
    monkeypatch.setattr(registration, "NEWEST", first_format("zone_majorities") - 1)

    async def main():
        async with Pods(tmp_path, "aaaaabbc") as pods:
            await pods.add(*range(8))
            pods.engines[0].host.transfer_leadership(0, 4)
            await asyncio.sleep(8)
            assert pods.engines[0].host.groups[0].leader == 4
            assert "zone_critical" in await codes(pods, 7)
            seen = [pods.voters(0)]

            def has_moved():
                if pods.voters(0) != seen[-1]:
                    seen.append(pods.voters(0))
                return seen[-1] == [1, 2, 6, 7, 8]

            finish = UseFormat(NEWEST, RELEASES[NEWEST], [*range(1, 9)])
            await pods.engines[0].host.propose(0, finish.encode(), 5)
            await eventually(has_moved)
            assert [*map(len, seen)] == [5, 6, 5, 6, 5, 6, 5]
            assert "zone_critical" not in await codes(pods, 7)
            await pods.stop(*range(5))
            await asyncio.sleep(5)
            for group in range(3):
                await pods.engines[7].services.routing.barrier(group)

    run(main())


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
