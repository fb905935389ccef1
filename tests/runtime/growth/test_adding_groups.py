"""A growth on several nodes in virtual time: refusals, lost nodes, placement, and reads without a majority."""

import asyncio
from collections import Counter
from unittest.mock import patch

import pytest

from raftoral.errors import InvalidInput, NoMajority, Unavailable, UnknownRun, UsageError
from raftoral.machines import commands
from raftoral.machines.cluster import management
from raftoral.machines.records import runs
from raftoral.runtime.cluster import growth
from raftoral.runtime.monitoring import growth_warnings
from raftoral.security.keys import create_ring, rotate_ring
from tests.advice.following import follow_on
from tests.runtime.control.ask_flows import asker, desk
from tests.runtime.growth import flows
from tests.runtime.growth.flows import NEW, OLD, OTHER, client, groups_of, holding, ids_on, registry
from tests.runtime.monitoring.readiness import withhold
from tests.runtime.non_members import without_seats
from tests.runtime.pods import eventually
from tests.runtime.remote import rig
from tests.runtime.remote.rig import in_virtual_time


def cluster(folder, nodes, **settings):
    """Run nodes with one group."""
    return rig.cluster(folder, nodes, lambda *_: registry(), **settings)


def topology(site):
    """Return the first running node's copy of group 0."""
    return site.client.engine.services.routing.topology


async def warnings(node, *codes):
    """Return the warnings with these codes."""
    return [each for each in (await node.status()).warnings if each.code in codes]


@pytest.mark.long
@in_virtual_time
async def test_a_bad_request_changes_nothing(tmp_path):
    """Each error says what to do. A repeated request is no bad one, even while a node is down."""
    async with rig.cluster(tmp_path, 3, groups=2) as site:
        node = site.client
        with pytest.raises(UsageError, match="never merge; ask for a total from 2 to 256"):
            await node.grow_groups(1)
        for count in (0, 257, "many", True):
            with pytest.raises(InvalidInput, match="count"):
                await node.grow_groups(count)
        await site.stop(2)
        with pytest.raises(UsageError, match=r"node 3 \(pod-2\).*raftoral nodes remove 3"):
            await node.grow_groups(3)
        await node.grow_groups(2)
        assert management.group_counts(topology(site)) == (2,)


@pytest.mark.long
@pytest.mark.parametrize("remedy", ["restart", "remove"])
@in_virtual_time
async def test_a_growth_waits_for_a_lost_leader_while_starts_go_on(tmp_path, remedy):
    """`doctor` names the node."""
    async with cluster(tmp_path, 3) as site:
        lost = site.client.engine.host.groups[0].leader
        await site.client.grow_groups(2, wait=False)
        await site.stop(lost - 1)
        node = site.client
        await asyncio.sleep(8)
        await node.run(flows.works, id=OLD)
        (warning,) = await warnings(node, "growth_blocked")
        assert (warning.node, warning.severity) == (lost, "warning")
        with (
            patch.object(growth, "WAIT_S", 0.1),
            pytest.raises(Unavailable, match=f"waiting for node {lost} ") as refused,
        ):
            await node.grow_groups(2)
        report = await follow_on(
            str(refused.value), "runtime/cluster/growth.py: doctor", node=node, code=None
        )
        assert warning.text in report
        await (
            follow_on(
                warning.hint, "runtime/monitoring/growth_warnings.py: nodes remove VALUE", node=node
            )
            if remedy == "remove"
            else site.add(lost - 1, registry=registry())
        )
        await eventually(lambda: not growth.progress(topology(site)))
        await node.run(flows.works, id=NEW)
        assert await groups_of(node, OLD, NEW) == [1, 2]
        assert not await warnings(node, "growth_blocked", "growing")


@pytest.mark.long
@in_virtual_time
async def test_a_node_that_has_learned_of_the_groups_may_fail(tmp_path):
    """Here it is the leader, just before its first seal. It knows them when it restarts alone."""
    async with cluster(tmp_path, 3) as site:
        pod = site.client.engine.host.groups[0].leader - 1
        with holding(client(site, pod), commands.Seal) as held:
            await site.client.grow_groups(2, wait=False)
            await eventually(lambda: held)
            await site.stop(pod)
        await eventually(lambda: not growth.progress(topology(site)))
        await site.client.start(flows.waits, id=NEW)
        assert await groups_of(site.client, NEW) == [2]
        await site.stop(*site.engines)
        site.start(pod)
        await asyncio.sleep(1)
        assert site.engines[pod].services.routing.started_groups() == [1, 2]


@pytest.mark.long
@in_virtual_time
async def test_a_first_member_that_is_removed_at_once_still_starts_its_group(tmp_path):
    """The other one would never have a majority."""
    async with cluster(tmp_path, 2) as site:
        propose = site.client.engine.services.routing.propose
        both = commands.AddGroups(2), commands.RemoveNode(2, [1, 2])
        await asyncio.gather(*(propose(0, each.encode()) for each in both))
        await site.client.grow_groups(2)
        await eventually(lambda: management.is_gone(topology(site), 2))


@pytest.mark.long
@in_virtual_time
async def test_nodes_stay_ready_and_a_new_process_waits_for_the_added_group(tmp_path):
    """The first election of a group must not take all its members out of the load balancer."""
    async with cluster(tmp_path, 3) as site:
        await site.client.grow_groups(2, wait=False)
        while growth.progress(topology(site)):
            assert not any(map(site.reason, range(3)))
            await asyncio.sleep(0.05)
        await site.stop(2)
        withhold(site, 2, 3)
        site.start(2, groups=2)
        await asyncio.sleep(5)
        assert site.reason(2) == "it is catching up with group 2"
        withhold(site, None, None)
        await site.ready(2)


@pytest.mark.release
@in_virtual_time
async def test_seats_become_voters_in_all_zones_and_their_runs_go_on(tmp_path, monkeypatch):
    """`doctor` has advised the growth."""
    monkeypatch.setattr(growth_warnings, "NODES_PER_GROUP_MAX", 5)
    async with cluster(tmp_path, 6, zones="abcaab") as site:
        node = site.client
        await asyncio.sleep(5)
        assert len(management.seats(topology(site))) == 3
        assert "--grow-to 2" in (await warnings(node, "few_groups"))[0].hint
        old = [await node.start(flows.waits, id=f"old-{n}") for n in range(18)]
        assert len({each.owner for each in await node.list()}) > 3
        await node.grow_groups(3)
        for group in (2, 3):
            assert sorted("abcaab"[each - 1] for each in site.voters(group)) == [*"abc"]
        await eventually(lambda: not management.seats(topology(site)))
        for each in old:
            await node.signal(each.id, "go", "on")
            assert (await node.wait(each.id)).result == "on"
        assert not await warnings(node, "few_groups", "zone_critical")


@pytest.mark.long
@in_virtual_time
async def test_doctor_warns_of_a_group_near_its_bound(tmp_path, monkeypatch):
    """It advises twice the groups."""
    monkeypatch.setattr(growth_warnings, "NEARLY_FULL", 2)
    async with cluster(tmp_path, 1) as site:
        for each in (OLD, NEW):
            assert not await warnings(site.client, "group_nearly_full", "few_groups")
            await site.client.start(flows.waits, id=each)
        (warning,) = await warnings(site.client, "group_nearly_full")
        assert (warning.group, "--grow-to 2" in warning.hint) == (1, True)
        await follow_on(
            warning.hint,
            "runtime/monitoring/growth_warnings.py: groups --grow-to VALUE",
            node=site.client,
        )
        assert len((await site.client.status()).groups) == 3


@pytest.mark.release
@without_seats()
@in_virtual_time
async def test_look_ups_are_spread_and_need_only_one_member(tmp_path):
    """Nodes 1 to 3 have group 1, and nodes 4 to 6 get group 2. Then group 1 loses its majority."""
    async with cluster(tmp_path, 6) as site:
        member, outsider = client(site, 0), client(site, 5)
        await member.start(flows.waits, id=OLD)
        await member.run(flows.works, id=OTHER)
        await member.grow_groups(2)
        assert site.voters(2) == [4, 5, 6]
        routing = outsider.engine.services.routing
        with patch.object(routing, "call", wraps=routing.call) as call:
            for each in ids_on(1, 2, number=9, form="spread-{}"):
                await outsider.run(flows.works, id=each)
        asked = Counter(each.args[0] for each in call.call_args_list if each.args[1] == "run.left")
        assert asked == {1: 3, 2: 3, 3: 3}
        assert len(await outsider.run(flows.family, 8, id=ids_on(1, 2, form="family-{}")[0])) == 16

        (sender,) = ids_on(1, 2, form="sender-{}")
        (target,) = ids_on(1, 2, form="target-{}")
        await outsider.start(desk, id=target)
        await outsider.run(asker, target, ["signal", "end", "result"], id=sender)

        await site.stop(1, 2)
        await asyncio.sleep(5)
        await outsider.run(flows.works, id=NEW)
        for node in (member, outsider):
            view = await node.show(OLD)
            assert (view.status, view.unconfirmed) == ("running", True)
            assert (await node.wait(OLD, 3)).unconfirmed
            with pytest.raises(NoMajority):
                await node.show(flows.HOME)
        assert (await member.wait(OTHER)).result == "work1"
        assert (await member.history(OLD, local=True)).events
        waits = [asyncio.create_task(each.wait(OLD)) for each in (member, outsider)]
        await asyncio.sleep(3)
        await site.add(1, registry=registry())
        await member.signal(OLD, "go", "on")
        assert [each.result for each in await asyncio.gather(*waits)] == ["on", "on"]


@pytest.mark.long
@without_seats()
@in_virtual_time
async def test_an_added_group_that_is_down_delays_no_message_to_an_older_run(tmp_path):
    """Both targets are in slots that have passed to it."""
    async with cluster(tmp_path, 6) as site:
        node = site.client
        await node.start(desk, id=OLD)
        await node.grow_groups(2)
        await node.start(desk, id=NEW)
        await site.stop(3, 4, 5)
        delayed, prompt = ids_on(1, number=2)
        await node.start(asker, NEW, ["signal"], id=delayed)
        await node.start(asker, OLD, ["signal"], id=prompt)
        await node.reaches(prompt, "completed", 1)
        assert (await node.show(delayed)).status == "running"


@pytest.mark.long
@in_virtual_time
async def test_a_replica_without_the_seal_cannot_say_that_a_run_is_absent(tmp_path):
    """The run is in the added group. The purge of SQL rows acts on `UnknownRun`."""
    async with cluster(tmp_path, 3) as site:
        with holding(site.client, commands.Seal) as held:
            await site.client.grow_groups(2, wait=False)
            await eventually(lambda: held)
            for node in (1, 2):
                site.network.cut(3, node)
            await asyncio.sleep(5)
        await site.client.grow_groups(2)
        await site.client.start(flows.waits, id=NEW)
        assert await groups_of(site.client, NEW) == [2]
        with pytest.raises(NoMajority):
            await client(site, 2).show(NEW)
        with pytest.raises(NoMajority):
            await client(site, 2).wait(NEW, 1)


@pytest.mark.long
@without_seats()
@in_virtual_time
async def test_a_wait_ends_if_its_id_is_used_again_in_another_group(tmp_path):
    """The waiting node was cut off meanwhile. The old group would never notify it again."""
    async with cluster(tmp_path, 4) as site:
        await site.client.start(flows.waits, id=OLD)
        await site.client.grow_groups(2)
        wait = asyncio.create_task(client(site, 3).wait(OLD))
        await asyncio.sleep(1)
        for node in (1, 2, 3):
            site.network.cut(4, node)
        await site.client.signal(OLD, "go", "on")
        await asyncio.sleep(40)
        await site.client.start(flows.waits, id=OLD)
        assert await groups_of(site.client, OLD) == [2]
        site.network.heal()
        with pytest.raises(UnknownRun, match="used again"):
            await asyncio.wait_for(wait, 10)


@pytest.mark.long
@in_virtual_time
async def test_a_key_is_rotated_across_a_growth(tmp_path):
    """Runs in both groups get the new key, and the old one still opens."""
    create_ring(keys := tmp_path / "keys")
    async with cluster(tmp_path, 1, encryption=str(keys)) as site:
        node = site.client
        await node.start(flows.works, "secret", "10s", id=OLD)
        await node.grow_groups(2, wait=False)
        key = bytes.fromhex(rotate_ring(keys))
        await asyncio.sleep(5)
        assert await node.run(flows.works, "secret", id=NEW) == "secret1"
        assert (await node.wait(OLD)).result == "secret2"
        for group, run_id in ((1, OLD), (2, NEW)):
            stored = b"".join(runs.history(node.engine.services.routing.state(group), run_id))
            assert key in stored
            assert b"secret" not in stored


@pytest.mark.long
@in_virtual_time
async def test_a_worker_serves_the_added_group_and_keeps_its_attempt(tmp_path):
    """The growth does not wait for a dead worker either."""
    async with rig.cluster(tmp_path, 1) as site:
        (await site.worker(site.work("dead", name="other"))).kill()
        await site.worker(site.work("w"))
        await site.start_work(OLD, 8)
        await site.client.grow_groups(2)
        await site.start_work(NEW, 0)
        views = [await site.client.wait(each) for each in (OLD, NEW)]
        assert [(each.group, each.result) for each in views] == [(1, "w"), (2, "w")]
        assert len(site.started) == 2


@in_virtual_time
async def test_a_node_in_memory_joins_the_added_groups(tmp_path):
    """It may be the only one with the code."""
    async with rig.cluster(tmp_path, 1) as site:
        await site.add(1, registry=registry(), data=None)
        await site.client.grow_groups(2)
        assert await client(site, 1).run(flows.works, id=NEW) == "work1"
        assert site.voters(2) == [1]
