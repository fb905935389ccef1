"""Whole nodes that join, stop and lose their disks as on a platform, on the virtual loop of `tests.virtual`."""

import asyncio
import itertools
import random
import shutil

from raftoral import Registry
from raftoral.ids import NO_NODE
from raftoral.runtime.config import NodeConfig
from raftoral.runtime.engine import Engine
from raftoral.runtime.environment import Environment
from raftoral.storage.memory import MemoryDisk, MemoryNodeStore
from raftoral.transport.base import Local
from tests.harness.sim.stack.process import Unwatched
from tests.runtime.virtual_node import _Clock
from tests.transport.memory import MemoryNetwork


def address(pod):
    """Return a pod's address in the in-memory network."""
    return f"127.0.0.1:{7400 + pod}"


async def eventually(condition, seconds=60):
    """Return as soon as a condition holds. Fails after ``seconds`` of virtual time."""
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


class Pods:
    """Nodes by their pod's number, which stays when a disk is replaced. ``zones`` has one letter per pod."""

    def __init__(self, folder, zones="", **settings):
        self.engines, self.starts, self._disks = {}, {}, {}
        self._folder, self._zones = folder, zones
        self._settings = {"groups": 2, **settings}
        self._clock = _Clock(asyncio.get_running_loop())
        self.network = MemoryNetwork(self._clock.wall)
        self._numbers, self._random = itertools.count(), random.Random(1)

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_error):
        await self.stop(*self.engines)

    def start(self, pod, registry=None, **settings):
        """Start a process that joins the running ones, without waiting for it."""
        data = self._folder / str(pod)
        data.mkdir(exist_ok=True)
        defaults = {
            "data": str(data),
            "name": f"pod-{pod}",
            "listen": address(pod),
            "zone": self._zones[pod : pod + 1],
            "join": tuple(map(address, self.engines)),
        }
        config = NodeConfig(**defaults | self._settings | settings)
        transport = self.network.transport(Local("", NO_NODE, config.name), config.listen)
        transport.names_changed = lambda: None
        disk = self._disks.setdefault(pod, MemoryDisk())
        environment = Environment(
            self._clock,
            self._random.randrange,
            lambda: f"{next(self._numbers):012}",
            Unwatched(1e6),
            transport,
            lambda: MemoryNodeStore(disk, clock=self._clock.monotonic),
        )
        registry = registry or Registry()
        self.engines[pod] = Engine(config, registry, asyncio.get_running_loop(), environment)
        self.starts[pod] = asyncio.create_task(self.engines[pod].start())

    async def ready(self, *pods):
        """Return at the first moment at which each pod's probe succeeds."""
        for pod in pods:
            await asyncio.wait_for(self.starts[pod], 60)
            await eventually(lambda pod=pod: not self.reason(pod))

    async def add(self, *pods, **settings):
        """Start each pod once the one before it is ready."""
        for pod in pods:
            self.start(pod, **settings)
            await self.ready(pod)

    def reason(self, pod):
        """Return why a pod's probe fails."""
        return self.engines[pod].waiting or self.engines[pod].readiness.reason()

    async def stop(self, *pods, erase=False):
        """End processes without a handover; with ``erase``, their disks are lost."""
        for pod in pods:
            await self.engines.pop(pod).stop()
            await asyncio.gather(self.starts.pop(pod), return_exceptions=True)
            self._disks[pod].crash(0)
            if erase:
                del self._disks[pod]
                shutil.rmtree(self._folder / str(pod))

    def voters(self, group):
        """Return the newest voters of a group that a running node knows."""
        hosts = [each.host for each in self.engines.values() if hasattr(each, "host")]
        replicas = [host.groups[group] for host in hosts if group in host.groups]
        return sorted(max(replicas, key=lambda each: each.store.applied).raw.conf.voters)
