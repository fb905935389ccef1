"""Of restored nodes that start together and reach each other, only one ever opens its groups."""

import asyncio
from dataclasses import replace

import pytest

from raftoral.errors import Unavailable
from raftoral.ids import MANAGEMENT
from raftoral.machines.rebootstrap import reset_topology
from raftoral.raft.messages import ConfState
from raftoral.runtime.cluster import joining, seeds
from raftoral.storage.memory import MemoryDisk, MemoryNodeStore
from tests.runtime.pods import Pods, address
from tests.virtual import run

ALL = {"groups": 1, "expect": 3, "join": tuple(map(address, range(3)))}


async def restore(pods, clusters):
    """Give the first pods the disks of restored nodes. Each letter of ``clusters`` is a cluster's id."""
    await pods.add(9, join=(), expect=None)
    lost = pods.engines[9]._store
    for pod, cluster in enumerate(clusters):
        store = MemoryNodeStore(pods._disks.setdefault(pod, MemoryDisk()))
        for number in sorted(lost.groups()):
            group = store.group(number)
            group.bootstrap(joining._BASE)
            if number == MANAGEMENT:
                for key, value in lost.group(number).machine.scan(b""):
                    group.machine.put(key, value)
                node = reset_topology(group.machine, group.applied, cluster, "")
                group.stage()
            group.set_conf(ConfState(voters=(node,)))
        store.flush(sync=True)
        store.set_identity(replace(lost.identity(), cluster=cluster, node=node))
    await pods.stop(9)


def start(pods, pod, delay=0.0, latency=0.1, **settings):
    """Start a pod whose queries arrive after ``delay``, and whose responses take ``latency``."""
    pods.start(pod, **settings)
    transport = pods.engines[pod].transport
    call = transport.call

    async def slowly(target, method, *arguments):
        if method != seeds.METHOD:
            return await call(target, method, *arguments)
        seed = pods.network.at(target)
        before = seed and seed.local
        try:
            await asyncio.sleep(delay)
            if seed is None or seed.local != before:  # `become` closes a node's TCP connections.
                raise Unavailable("no connection")
            return await call(target, method, *arguments)
        finally:
            await asyncio.sleep(latency)

    transport.call = slowly


async def opened(pods):
    """Return the pods that have opened their groups. Stop the others, which must have named the other cluster."""
    starts = dict(pods.starts)
    while starts:
        done, _ = await asyncio.wait(starts.values(), timeout=30, return_when="FIRST_COMPLETED")
        pod = next(pod for pod, task in starts.items() if task in done)
        error = starts.pop(pod).exception()
        if not hasattr(pods.engines[pod], "host"):
            assert "is in cluster" in str(error)
            await pods.stop(pod)
    return [*pods.engines]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("clusters", "gap", "delay", "winner"),
    [
        ("ab", 0, 0, 0),
        ("cab", 0, 0, 1),
        ("ba", 0.15, 0, 0),
        ("ab", 0.05, 0.3, 0),
        ("ab", 0.15, 0.3, 0),
    ],
    ids=["two", "three", "after the last query", "slow query", "closed connection"],
)
def test_one_restored_node_starts(tmp_path, clusters, gap, delay, winner):
    """A node with a smaller id must not start beside one that has already missed it."""

    async def main():
        async with Pods(tmp_path, **ALL) as pods:
            await restore(pods, clusters)
            for pod in range(len(clusters)):
                start(pods, pod, delay * pod, latency=0.01 if gap and pod else 0.1)
                await asyncio.sleep(gap)
            assert await opened(pods) == [winner]
            await pods.ready(winner)

    run(main())


def test_a_starting_restored_node_disturbs_no_other(tmp_path):
    """The first one is ready while its seeds are down. It keeps serving, and an empty node joins it."""

    async def main():
        async with Pods(tmp_path, **ALL) as pods:
            await restore(pods, "ba")
            await pods.add(0)
            start(pods, 1, latency=2.5)
            await asyncio.sleep(1.5)
            await pods.add(2)
            assert await opened(pods) == [0, 2]
            assert (pods.engines[2].cluster, pods.reason(0)) == ("b", "")

    run(main())
