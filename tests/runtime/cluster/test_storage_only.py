"""Two application nodes and a storage-only one, in virtual time."""

import asyncio
from contextlib import asynccontextmanager
from copy import copy
from datetime import timedelta
from unittest.mock import Mock
from uuid import uuid4

import pytest

from raftoral import (
    CallWorkflow,
    ReceiveSignal,
    Registry,
    Sleep,
    Unavailable,
    UnknownRun,
    durable,
)
from raftoral.console.pages import verdict
from raftoral.ids import MANAGEMENT
from raftoral.machines.cluster import management
from raftoral.machines.records import runs
from raftoral.runtime.history.reporting import _EndedRun
from raftoral.security.keys import KeyRing, create_ring
from tests.advice.following import follow_on
from tests.runtime.pods import Pods, eventually
from tests.runtime.virtual_node import VirtualNode
from tests.virtual import in_virtual_time

pytestmark = pytest.mark.long

FIRST, SECOND, THIRD = range(3)


@durable
def child(text: str):
    """Return the text."""
    yield from Sleep("1ms")
    return text


@durable("child", version=2)
def edited_child(text: str):
    """Return the text in capitals."""
    yield from Sleep("1ms")
    return text.upper()


@durable
def parent():
    """Pass a signal to a child."""
    text = yield from ReceiveSignal("go", str)
    return (yield from CallWorkflow("child", "child", text))


def application():
    """Return the registry of an application node."""
    return Registry(workflows=[child, parent])


@asynccontextmanager
async def cluster_of(folder, roles="aas", groups=4, **settings):
    """Run a node for each letter: with the application and its ``settings``, storage-only, or bare."""
    async with Pods(folder, groups=groups) as pods:
        for pod, role in enumerate(roles):
            if role == "a":
                await pods.add(pod, registry=application(), **settings)
            else:
                await pods.add(pod, storage_only=role == "s")
        await asyncio.sleep(5)
        yield pods


def at(pods, pod):
    """Return the methods of a node."""
    return VirtualNode(pods.engines[pod], lambda: uuid4().hex)


async def start_parents(node):
    """Start enough runs for each group to have some."""
    return [await node.start(parent, id=f"p-{number}") for number in range(16)]


async def finish(node, parents):
    """Check that runs and their children complete."""
    for each in parents:
        await node.signal(each.id, "go", each.id)
    for each in parents:
        assert (await node.reaches(each.id, "completed", 30)).result == each.id


async def warnings(node):
    """Return a node's warnings by their codes."""
    return {each.code: each for each in (await node.status()).warnings}


@in_virtual_time
async def test_every_node_shows_the_role_and_a_healthy_cluster(tmp_path):
    """The storage-only node counts the runs of the others, and replays none."""
    async with cluster_of(tmp_path) as pods:
        parents = await start_parents(at(pods, FIRST))
        await finish(at(pods, FIRST), parents[:4])
        for pod in pods.engines:
            view = await at(pods, pod).status()
            assert (view.warnings, view.survives) == ([], 1)
            shown = [(each.storage_only, each.share) for each in view.nodes]
            assert shown == [(False, 0.5), (False, 0.5), (True, 0)]
            assert view.nodes[FIRST].owned_runs + view.nodes[SECOND].owned_runs == 12
        third = pods.engines[THIRD]
        assert not third.host.led_groups
        assert not any(each.cached for each in third.executors.values())
        assert pods.engines[FIRST].remote.offering.directory().nodes == [1, 2]


@in_virtual_time
async def test_it_refuses_calls_about_runs_so_that_a_client_tries_another_node(tmp_path):
    """That includes streams and deploys."""
    async with cluster_of(tmp_path, groups=1) as pods:
        third = at(pods, THIRD)
        for call in (
            third.start("parent"),
            third.show("a"),
            anext(third.watch("a")),
            third.deploy("workflow w version 1 () { sleep 1s }"),
        ):
            with pytest.raises(
                Unavailable, match="storage-only; send the request to an app"
            ) as refused:
                await call
        listed = await follow_on(str(refused.value), "runtime/handlers.py: nodes", node=third)
        assert ["storage-only" in each for each in listed.splitlines()[1:4]] == [False, False, True]


@in_virtual_time
async def test_no_timer_fires_while_both_application_nodes_are_stopped(tmp_path):
    """Any node could evaluate `.rwf`, but only those can ask the outbox for signals."""
    async with cluster_of(tmp_path, groups=1) as pods:
        await at(pods, FIRST).deploy("workflow nap version 1 () { sleep 30s }")
        await at(pods, FIRST).start("nap", id="nap")
        for pod in (FIRST, SECOND):
            await pods.engines[pod].wind_down()
        await pods.stop(FIRST, SECOND)
        await asyncio.sleep(35)
        run = runs.find(pods.engines[THIRD].host.groups[1].state, "nap")
        assert (run.status, run.owner) == ("running", 2)
        await pods.add(FIRST, registry=application())
        await at(pods, FIRST).reaches("nap", "completed", 20)


@in_virtual_time
async def test_it_brings_a_lagging_node_up_to_date_whose_settings_then_apply(tmp_path):
    """Only the storage-only node has the runs when the other application node dies."""
    retention = timedelta(seconds=20)
    async with cluster_of(tmp_path, retention=retention) as pods:
        await pods.stop(SECOND)
        await asyncio.sleep(3)
        parents = await start_parents(at(pods, FIRST))
        await pods.stop(FIRST)
        await pods.add(SECOND, registry=application(), retention=retention)
        second = at(pods, SECOND)
        await finish(second, parents)
        children = await second.list(name="child")
        assert len(children) == len(parents)
        await asyncio.sleep(45)
        for each in children:
            with pytest.raises(UnknownRun):
                await second.show(each.id)


@in_virtual_time
async def test_application_nodes_lead_although_only_its_clock_is_right(tmp_path):
    """One is ahead, and the other is late. The doctor names both."""
    async with Pods(tmp_path) as pods:
        for pod, ahead_ms in enumerate((30_000, -30_000, 0)):
            pods._clock = copy(pods._clock)
            pods._clock.ahead_ms = ahead_ms
            await pods.add(
                pod, registry=application() if ahead_ms else None, storage_only=not ahead_ms
            )
        await asyncio.sleep(70)
        first = at(pods, FIRST)
        await finish(first, await start_parents(first))
        found = (await first.status()).warnings
        assert [each.node for each in found if each.code == "clock_wrong"] == [1, 2]


@in_virtual_time
async def test_it_is_ready_only_when_it_has_what_it_missed(tmp_path):
    """So the next node of a rolling restart may stop."""
    async with cluster_of(tmp_path) as pods:
        await pods.stop(THIRD)
        parents = await start_parents(at(pods, FIRST))
        await pods.add(THIRD, storage_only=True)
        assert sum(each.count() for each in pods.engines[THIRD].executors.values()) == len(parents)


@in_virtual_time
async def test_an_application_node_can_take_the_role_and_give_it_up(tmp_path):
    """It hands over the runs that it owned."""
    async with cluster_of(tmp_path, "aaa") as pods:
        first = at(pods, FIRST)
        parents = await start_parents(first)
        assert (await first.nodes())[THIRD].owned_runs
        await pods.stop(THIRD)
        await pods.add(THIRD, storage_only=True)
        await finish(first, parents)
        assert not await warnings(first)
        await pods.stop(THIRD)
        await pods.add(THIRD, registry=application())
        await pods.engines[THIRD].services.node_reports.report_now()
        assert not (await first.nodes())[THIRD].storage_only


@in_virtual_time
async def test_its_seat_does_not_block_the_next_change(tmp_path):
    """A seat normally waits for the node to publish itself."""
    async with cluster_of(tmp_path, "aaasa", groups=1) as pods:
        topology = pods.engines[FIRST].host.groups[MANAGEMENT].state
        await eventually(lambda: management.seats(topology) == [(1, 4), (1, 5)])
        await finish(at(pods, FIRST), await start_parents(at(pods, FIRST)))


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("leaving", [FIRST, THIRD])
@in_virtual_time
async def test_either_kind_of_node_can_leave(tmp_path, leaving):
    """The doctor then asks for a node of that kind."""
    async with cluster_of(tmp_path) as pods:
        second = at(pods, SECOND)
        parents = await start_parents(second)
        await second.remove_node(leaving + 1)
        await eventually(pods.engines[leaving].failed.done)
        await finish(second, parents)
        found = await warnings(second)
        assert ("few_application_nodes" in found) == (leaving == FIRST)
        assert ("--storage-only" in found["few_nodes"].hint) == (leaving == THIRD)


@pytest.mark.release
@in_virtual_time
async def test_one_application_node_survives_nothing_but_can_be_replaced_and_released(tmp_path):
    """Two storage-only nodes elect a leader that changes the members."""
    async with cluster_of(tmp_path, "ass") as pods:
        view = await at(pods, FIRST).status()
        assert [each.code for each in view.warnings] == ["few_application_nodes"]
        assert (view.survives, verdict(view, set()).title) == (0, "Work stops if node 1 fails")
        parents = await start_parents(at(pods, FIRST))
        await pods.stop(FIRST, erase=True)
        await pods.add(FIRST, registry=application())
        await finish(at(pods, FIRST), parents)
        await pods.stop(FIRST)
        await pods.add(FIRST, registry=Registry(workflows=[edited_child, parent]))
        await asyncio.sleep(5)
        assert await at(pods, FIRST).run("child", "new") == "NEW"


@in_virtual_time
async def test_the_doctor_names_the_option_for_a_node_without_the_application(tmp_path):
    """It does so in a note, which changes no exit code."""
    async with cluster_of(tmp_path, "aab", groups=1) as pods:
        note = (await warnings(at(pods, FIRST)))["no_application"]
        assert (note.severity, note.node, "--storage-only" in note.hint) == ("note", 3, True)


@in_virtual_time
async def test_an_application_node_reports_the_ended_runs_of_a_lost_owner(tmp_path):
    """The member with the lowest id would do that, but a storage-only node has no interceptors."""
    async with cluster_of(tmp_path, "asa", groups=1) as pods:
        reporter = pods.engines[THIRD].services.ended_run_reporter
        ended = _EndedRun(asyncio.get_running_loop().time(), 1, 1, "a", 0)
        reporter._outlets = [outlet := Mock(task=None)]
        reporter._assign(ended, lost=1)
        outlet.add.assert_called_once_with(ended)


@pytest.mark.release
@in_virtual_time
async def test_one_application_node_takes_over_if_the_two_reach_only_the_third(tmp_path):
    """Each could otherwise keep its groups. They share them again when the link is back."""
    async with cluster_of(tmp_path) as pods:
        parents = await start_parents(at(pods, FIRST))
        await asyncio.sleep(30)
        hosts = [pods.engines[pod].host for pod in (FIRST, SECOND)]
        assert all(host.led_groups for host in hosts)
        pods.network.cut(*(host.node for host in hosts))
        await asyncio.sleep(15)
        [pod] = [pod for pod, host in enumerate(hosts) if host.led_groups]
        await finish(at(pods, pod), parents)
        pods.network.heal()
        await asyncio.sleep(60)
        assert all(host.led_groups for host in hosts)


@in_virtual_time
async def test_only_an_application_node_is_asked_for_the_key(tmp_path, caplog):
    """Without the key, it could not take over."""
    create_ring(keys := tmp_path / "keys.json")
    async with cluster_of(tmp_path, "as", groups=1, encryption=KeyRing(keys)) as pods:
        assert "--encryption" not in caplog.text
        await pods.add(2, registry=application())
        await asyncio.sleep(10)
        assert (await warnings(at(pods, FIRST)))["key_missing"].node == 3
