"""Whole nodes and workers on the virtual loop. Each process has its own copies of the activities."""

import asyncio
import functools
import itertools
from contextlib import asynccontextmanager

from raftoral import (
    Compute,
    Flow,
    ForEach,
    Registry,
    Unavailable,
    activity,
    current_attempt,
    durable,
)
from raftoral.replay.history import decode
from raftoral.runtime.base.stop_wait import StopWait
from raftoral.runtime.execution.activities.attempts import Attempts
from raftoral.runtime.execution.remote.enrolment import Enrolment
from raftoral.runtime.execution.remote.protocol import PROTOCOL
from raftoral.runtime.execution.remote.taker import Taker
from tests import virtual
from tests.runtime.pods import Pods, eventually
from tests.runtime.virtual_node import VirtualNode


@durable
def one(name: str, args: list, how: str = "") -> Flow[object]:
    """Take one step, with an option."""
    step = Compute("s", name, *args)
    if how == "once":
        step = step.at_most_once()
    elif how == "timeout":
        step = step.timeout("3s")
    elif how == "heartbeat":
        step = step.heartbeat("500ms")
    elif how == "deadline":
        step = step.deadline("3s")
    elif how == "retry":
        step = step.retry(2)
    return (yield from step)


@durable
def series(names: list[str]) -> Flow[list]:
    """Call some activities one after the other."""
    results = []
    for name in names:
        results.append((yield from Compute(name, name)))
    return results


def _item(_number: int) -> Flow[str]:
    return (yield from Compute("s", "work", 1))


@durable
def fan(count: int) -> Flow[list]:
    """Take many steps of one second at once."""
    return (yield from ForEach("items", list(range(count)), _item, by=str, limit=count))


def app(*activities, workflows=()):
    """Return a node's registry."""
    return Registry(workflows=[one, series, fan, *workflows], activities=activities)


def now():
    """Return the virtual time."""
    return asyncio.get_running_loop().time()


def in_virtual_time(test):
    """Run an async test on the virtual loop, for at most ten minutes."""

    @functools.wraps(test)
    def run(**arguments):
        virtual.run(asyncio.wait_for(test(**arguments), 600))

    return run


class VirtualWorker:
    """A worker whose requests go to the pod ``entry``, or to any. ``loses(kind, is_response)`` drops messages."""

    def __init__(self, site, registry, slots, entry=None):
        self.entry = entry
        self.site, self.loses = site, lambda _kind, _is_response: False
        attempts = Attempts(registry, asyncio.get_running_loop(), slots)
        self.taker = Taker(
            registry, attempts, self._call, site.unique, name=site.unique(), slots=slots
        )
        self.enrolment = Enrolment(self.taker, registry.queues.values())
        self._task = asyncio.create_task(self.enrolment.run())

    async def _call(self, owner, kind, data, wait_s):
        await asyncio.sleep(0.001)
        engine = next(
            (each for each in self.site.engines.values() if hasattr(each, "remote")), None
        )
        engine = self.site.engines.get(self.entry, engine)
        if engine is None or self.loses(kind, False):
            raise Unavailable("the request was lost")
        response = await engine.remote.work(PROTOCOL, owner, kind, data, wait_s, "token")
        if self.loses(kind, True):
            raise Unavailable("the response was lost")
        return response

    def kill(self):
        """End it without notifying any node."""
        self._task.cancel()
        self.taker.close()
        self.taker.attempts.close()

    async def stop(self, grace_s=8):
        """Drain it. None is a worker without `stop_grace`."""
        await self.taker.drain(StopWait(grace_s))
        self.kill()


class Site(Pods):
    """A cluster, its workers, and a ledger of the calls of `work`."""

    def __init__(self, folder, **settings):
        super().__init__(folder, **{"groups": 1, **settings})
        self.workers, self.started, self.running, self.most = [], [], [], 0
        self.unique = functools.partial(next, (f"u{number}" for number in itertools.count()))

    @property
    def client(self):
        """The methods of the first running node."""
        return VirtualNode(next(iter(self.engines.values())), self.unique)

    def work(self, where, name="work", **options):
        """Return an activity that takes some seconds, and returns ``where``."""

        async def work(seconds: int = 0) -> str:
            self.started.append((current_attempt().run_id, where, now()))
            self.running.append(where)
            self.most = max(self.most, len(self.running))
            try:
                await asyncio.sleep(seconds)
            finally:
                self.running.remove(where)
            return where

        return activity(name, **options)(work)

    async def worker(self, *activities, slots=4, entry=None):
        """Start a worker, and return it once it has its sessions."""
        self.workers.append(
            made := VirtualWorker(self, Registry(activities=activities), slots, entry)
        )
        await made.enrolment.is_ready.wait()
        await asyncio.sleep(0.1)
        return made

    async def offer(self, *activities):
        """Have a worker offer some activities, and stop."""
        await (await self.worker(*activities)).stop()

    async def start_work(self, run_id, seconds, how=""):
        """Start a run of `work`, and return once that is running."""
        await self.client.start("one", "work", [seconds], how, id=run_id)
        await eventually(lambda: any(each[0] == run_id for each in self.started))

    async def events(self, run_id):
        """Return a run's events after the first."""
        return [*map(decode, (await self.client.history(run_id)).events[1:])]

    async def held(self, run_id):
        """Wait until a run's step is held, and return the name and message of its error."""
        while not (await self.client.show(run_id)).holds:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        return tuple((await self.events(run_id))[-1].error[:2])

    async def owner(self, run_id):
        """Return the pod that owns a run."""
        owner = (await self.client.show(run_id)).owner
        return next(pod for pod, each in self.engines.items() if each.node == owner)

    def sessions(self):
        """Return the sessions of all nodes."""
        return [
            one
            for each in self.engines.values()
            for one in each.remote.dispatcher.sessions.values()
        ]

    def demand(self):
        """Return the number of remote steps."""
        return sum(each.remote.dispatcher.demand().total() for each in self.engines.values())


@asynccontextmanager
async def cluster(folder, nodes=1, registry=lambda _site, _pod: app(), **settings):
    """Run a `Site`. Fails if an error has reached the loop."""
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    async with Site(folder, **settings) as site:
        for pod in range(nodes):
            await site.add(pod, registry=registry(site, pod))
        await asyncio.sleep(1)
        try:
            yield site
        finally:
            for each in site.workers:
                each.kill()
    assert errors == []
