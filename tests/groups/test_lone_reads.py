"""Only the sole member of a group may read without a barrier."""

from tests.groups.toy import G1, G2, run
from tests.waiting import until_async


def test_a_barrier_is_needed_unless_a_running_node_leads_alone():
    """Among several members, even a leader may have been replaced."""

    async def test(cluster):
        leader, follower, _ = await cluster.three()
        assert leader.host.needs_barrier(G1)
        assert follower.host.needs_barrier(G1)
        assert leader.host.needs_barrier(G2)
        alone = leader.add(G2, voters=[leader.id])
        assert leader.host.needs_barrier(G2)
        await until_async(lambda: alone.is_active_leader)
        assert not leader.host.needs_barrier(G2)
        leader.host.stop()
        assert leader.host.needs_barrier(G2)

    run(test)
