"""Queues over whole simulated nodes: how many calls run at once, whatever happens to their owners."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from raftoral import Compute, Flow, Queue, Registry, activity, durable
from raftoral.errors import Unavailable
from tests.harness.sim.cluster import Options
from tests.harness.sim.faults import Faults
from tests.harness.sim.soak import quiet
from tests.harness.sim.stack.moving import MovingCluster

if TYPE_CHECKING:
    from raftoral.runtime.engine import Engine

LIMIT = 10
RUNS = 100
BOUND = "never more calls at once than the queue allows"

FAULTS = Faults(
    loss=0.01,
    partition_rate=0.15,
    isolation=1.0,
    crash_rate=0.3,
    pause_rate=0.1,
    disconnect_rate=0.1,
    clock_rate=0.05,
)
"""Owners are killed, cut off, and stand still."""


class Queued(MovingCluster):
    """Runs that all want to call the same activity at once, also on nodes that have no copy of the queue."""

    def __init__(self, seed: int, options: Options) -> None:
        self.calls: dict[asyncio.AbstractEventLoop, int] = {}
        """How many calls run in each process."""
        self.most = 0
        self.begun = 0
        super().__init__(seed, options)
        for number in range(RUNS):
            self.events.after(3.0 + number / 200, self._start, f"r-{number}")

    def registry(self) -> Registry:
        """Return the application of a process."""

        @activity("mails.send", queue=Queue("emails", concurrency=LIMIT))
        async def send() -> None:
            self.journal.attempted()
            loop = asyncio.get_running_loop()
            self.calls[loop] = self.calls.get(loop, 0) + 1
            self._count()
            try:
                await asyncio.sleep(0.05 + self._chance_of_activities.random() / 2)
            finally:
                self.calls[loop] -= 1

        @durable
        def mail(_n: int) -> Flow[None]:
            yield from Compute("send", send)

        return Registry(workflows=[mail], activities=[send])

    def _count(self) -> None:
        """Count the calls of the processes that are alive and do not stand still."""
        self.begun += 1
        loops: list[Any] = [node.process.loop for node in self.nodes.values() if node.process]
        now = sum(self.calls.get(loop, 0) for loop in loops if loop.answers)
        self.most = max(self.most, now)
        if now > LIMIT:
            self.checkers.fail(BOUND, f"{now} run")

    def _start(self, run_id: str) -> None:
        """Start a run, as often as that takes."""
        nodes = [node for node in self.nodes.values() if self.engine_of(node) is not None]
        done: list[object] = []

        async def work(engine: Engine) -> object:
            return await self.start(engine, run_id, "mail", 0)

        def again() -> None:
            if not done:
                self._start(run_id)

        def told(result: object) -> None:
            if not isinstance(result, Unavailable):
                assert not isinstance(result, Exception), result
                done.append(result)
                self.promises.started[run_id] = ("mail", 0)

        if nodes:
            self.run_on(self.random.choice(nodes), work, told)
        self.events.after(3.0, again)


@pytest.mark.release
@pytest.mark.parametrize("first_seed", [4, 1])
def test_runs_never_make_more_calls_at_once_than_their_queue_allows(first_seed: int) -> None:
    """Also while owners are killed, cut off or frozen; all runs end."""
    for seed in range(first_seed, 9):
        with quiet():
            cluster = Queued(seed, Options(nodes=5, clients=0, seconds=20.0, faults=FAULTS))
            report = cluster.run()
        assert report.violation is None, report.violation
        assert report.count["runs completed"] == RUNS
        if cluster.most > LIMIT // 2 and cluster.begun > RUNS:
            return
    pytest.fail("no seed came close to the limit and repeated a call")
