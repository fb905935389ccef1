"""A process is first ready when it can stand in for the one before it, and no order of starts blocks that."""

import asyncio
import shutil
from itertools import permutations

import pytest

from raftoral.security.keys import create_ring, rotate_ring
from tests.advice.following import follow, follow_on
from tests.runtime.monitoring.readiness import withhold
from tests.runtime.pods import Pods, address, eventually
from tests.runtime.virtual_node import VirtualNode
from tests.virtual import run


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize(("count", "zones"), [(3, ""), (6, ""), (4, "aabc"), (6, "aaabbc")])
def test_the_next_disk_may_go_as_soon_as_a_replacement_is_ready(tmp_path, count, zones):
    """At that moment the old id votes nowhere, and one more node may fail."""

    async def main():
        async with Pods(tmp_path, zones) as pods:
            await pods.add(*range(count))
            await asyncio.sleep(3)
            for pod in range(count):
                old = pods.engines[pod].node
                await pods.stop(pod, erase=True)
                await pods.add(pod)
                assert not [group for group in range(3) if old in pods.voters(group)]
                assert (await pods.engines[pod].view()).survives == 1

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("erase", [False, True])
def test_only_the_probe_waits_for_the_data(tmp_path, erase):
    """The start returns, and the status names the group that is missing."""

    async def main():
        async with Pods(tmp_path) as pods:
            await pods.add(0, 1, 2)
            await pods.stop(2, erase=erase)
            withhold(pods, 2, 4 if erase else 3)
            pods.start(2)
            await asyncio.wait_for(pods.starts[2], 10)
            await asyncio.sleep(3)
            view = await pods.engines[2].view()
            assert (view.waiting, view.starting) == ("", "it is catching up with group 2")
            withhold(pods, None, None)
            await pods.ready(2)

    run(main())


@pytest.mark.long
def test_a_node_with_another_name_waits_for_the_removal_of_the_lost_one(tmp_path):
    """An operator has removed that one, so it is known to be lost."""

    async def main():
        async with Pods(tmp_path) as pods:
            await pods.add(0, 1, 2)
            await pods.stop(2, erase=True)
            withhold(pods, 2, 4)
            pods.start(3)
            await pods.engines[0].services.removal.request(3)
            await asyncio.sleep(2)
            withhold(pods, None, None)
            await pods.ready(3)
            assert [pods.voters(group) for group in range(3)] == [[1, 2, 4]] * 3

    run(main())


@pytest.mark.long
def test_a_node_with_an_outdated_key_file_waits_unless_all_have_lost_the_key(tmp_path):
    """Merging the key is enough, without a restart."""
    current, outdated, repaired = (tmp_path / each for each in ("current", "outdated", "repaired"))
    create_ring(current)
    shutil.copy(current, outdated)
    shutil.copy(current, repaired)
    rotate_ring(current)

    async def main():
        async with Pods(tmp_path, encryption=str(current)) as pods:
            await pods.add(0, 1, 2)
            await pods.stop(2)
            pods.start(2, encryption=str(repaired))
            await asyncio.sleep(5)
            assert "lacks an encryption key" in pods.reason(2)
            node = VirtualNode(pods.engines[2], None)
            report = await follow_on(
                pods.reason(2), "runtime/monitoring/readiness.py: doctor", node=node, code=None
            )
            follow(
                report,
                "runtime/monitoring/key_warnings.py: keys merge FILE OTHER",
                FILE=repaired,
                OTHER=current,
            )
            await pods.ready(2)
            await pods.stop(0, 1, 2)
            for pod in (0, 1):
                pods.start(pod, encryption=str(outdated))
            await pods.ready(0, 1)

    run(main())


def test_a_node_that_was_ready_stays_ready_even_if_nobody_asked(tmp_path):
    """The checks are about its start only."""

    async def main():
        async with Pods(tmp_path) as pods:
            pods.start(0)
            await pods.starts[0]
            await asyncio.sleep(1)
            pods.engines[0].readiness.checks.append(lambda: "a later problem")
            assert pods.reason(0) == ""

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("order", [*permutations(range(3))])
def test_equal_nodes_become_ready_in_any_order(tmp_path, order):
    """After a restart of all, a majority is ready without the last node."""

    async def main():
        async with Pods(tmp_path, "abc", expect=3, join=tuple(map(address, range(3)))) as pods:
            for pod in order:
                pods.start(pod)
                await asyncio.sleep(1)
            await pods.ready(*order)
            await pods.stop(*order)
            pods.start(order[0])
            await pods.add(order[1])
            await pods.ready(order[0])
            await pods.add(order[2])
            assert (await pods.engines[0].view()).survives == 1

    run(main())


@pytest.mark.long
def test_nodes_without_a_replica_or_a_disk_become_ready(tmp_path):
    """Also after a restart, and while another node is down."""

    async def main():
        async with Pods(tmp_path, groups=1) as pods:
            await pods.add(*range(5))
            await pods.stop(1)
            await pods.add(5)
            await pods.add(6, data=None)
            await asyncio.sleep(3)
            await pods.stop(5)
            await pods.add(5)
            assert (pods.voters(0), pods.voters(1)) == ([1, 2, 3, 4, 5], [1, 2, 3])

    run(main())


@pytest.mark.long
def test_a_new_node_does_not_wait_for_a_removal_that_needs_a_stopped_node(tmp_path):
    """A platform may start that node only afterwards."""

    async def main():
        async with Pods(tmp_path, groups=1) as pods:
            await pods.add(*range(5))
            await pods.stop(1)
            await pods.stop(2, erase=True)
            pods.start(2)
            await pods.starts[2]
            await pods.add(5)
            await eventually(lambda: "group 1 has no majority" in pods.reason(2))
            await pods.add(1)
            await pods.ready(2)

    run(main())
