"""An external service that records the calls of simulated nodes."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, NamedTuple

from raftoral import Compute, Flow, ReceiveSignal, Registry, activity, durable, remember
from raftoral.ids import NodeId, RunId
from raftoral.machines.commands import JOIN
from raftoral.machines.records import runs
from raftoral.replay.activity.context import current
from raftoral.replay.history import Event, decode
from tests.harness.sim.cluster import Options
from tests.harness.sim.faults import CALM
from tests.harness.sim.stack.cluster import EXECUTION, StackCluster

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from raftoral.machines.records.runs import Run
    from raftoral.runtime.engine import Engine


class Attempt(NamedTuple):
    """One attempt of a step, on the clock of the simulation."""

    step: tuple[str, str]
    number: int
    begun: float
    ended: float
    cancelled: bool


@durable
def work(seconds: int) -> Flow[None]:
    """Do two things, one after the other."""
    yield from Compute("first", "take", seconds)
    yield from Compute("second", "take", 1)


@durable
def crawls(pages: int) -> Flow[int]:
    """Do one thing that takes long and remembers its parts."""
    done: int = yield from Compute("pages", "crawl", pages)
    return done


@durable
def waits(_given: int) -> Flow[str]:
    """Wait for a word."""
    return (yield from ReceiveSignal("word", str))


class Service(StackCluster):
    """Nodes without faults that note each attempt."""

    def __init__(self, nodes: int = 3, stop_grace_s: float = StackCluster.stop_grace_s) -> None:
        super().__init__(0, Options(nodes=nodes, faults=CALM))
        self.stop_grace_s = stop_grace_s
        self.attempts: list[Attempt] = []
        self.parts: list[str] = []
        """The parts of `crawls` that were done to their end."""
        for node in self.nodes.values():
            node.start()
        self.events.run(5.0)

    def registry(self) -> Registry:
        """Return the application of each node."""

        @activity("take", idempotent=True)
        async def take(seconds: int) -> None:
            context, begun, cancelled = current(), self.events.now, True
            try:
                await asyncio.sleep(seconds)
                cancelled = False
            finally:
                step = (context.run_id, context.path)
                self.attempts.append(
                    Attempt(step, context.attempt, begun, self.events.now, cancelled)
                )

        async def fetch(page: str, seconds: float) -> str:
            await asyncio.sleep(seconds)
            self.parts.append(page)
            return page

        async def column(page: int) -> None:
            """Do a part with two parts inside it."""
            await remember("text", fetch, f"text {page}", 1.0)
            await remember("images", fetch, f"images {page}", 1.5)

        @activity("crawl", retry=True)
        async def crawl(pages: int) -> int:
            for page in range(pages):
                left = remember(f"left-{page}", column, page)
                right = remember(f"right-{page}", fetch, f"right {page}", 2.0)
                await asyncio.gather(left, right)
            return current().attempt

        return Registry(workflows=[work, crawls, waits], activities=[take, crawl])

    def ask(self, number: int, to_do: Callable[[Engine], Coroutine[Any, Any, object]]) -> list[Any]:
        """Begin something at a node; its answer comes into the list that is returned."""
        answers: list[Any] = []
        self.run_on(self.nodes[NodeId(number)], to_do, answers.append)
        return answers

    def begin(self, number: int, run_id: str, flow: str, given: int) -> None:
        """Start a run at a node, which acknowledges it."""

        async def start(engine: Engine) -> object:
            return await engine.services.requests.start(
                flow, [given], run_id=run_id, version=1, policy=JOIN
            )

        answers = self.ask(number, start)
        self.until(lambda: bool(answers))
        assert answers == [run_id]

    def until(self, true: Callable[[], bool], seconds: float = 20.0) -> float:
        """Let time pass until something holds; return how long that took."""
        since = self.events.now
        while not true():
            assert self.events.now < since + seconds, self.attempts
            self.events.run(self.events.now + 0.01)
        return self.events.now - since

    def find(self, run_id: str) -> Run:
        """Return a run as the member of its group that knows most has it."""
        found = [runs.find(self._any_member(gid).store.machine, RunId(run_id)) for gid in EXECUTION]
        return next(filter(None, found))

    def history(self, run_id: str) -> list[Event]:
        """Return the events of a run."""
        states = [self._any_member(gid).store.machine for gid in EXECUTION]
        (state,) = [state for state in states if runs.find(state, RunId(run_id)) is not None]
        return [decode(data) for data in runs.history(state, RunId(run_id))]

    def owners(self) -> set[NodeId]:
        """Return which nodes own runs."""
        states = [self._any_member(gid).store.machine for gid in EXECUTION]
        return {owner for state in states for _, owner, _ in runs.live_owners(state)}

    def stop(self, number: int) -> list[Any]:
        """Tell a node to stop, as SIGTERM does; when it has, there is something in the list."""
        return self.ask(number, lambda engine: engine.wind_down())

    def start_again(self, number: int) -> None:
        """End the process of a node and start it after a while in which everybody can miss it."""
        self.nodes[NodeId(number)].crash()
        self.events.run(self.events.now + 12.0)
        self.nodes[NodeId(number)].start()
        self.events.run(self.events.now + 3.0)

    def lead_elsewhere(self, number: int) -> None:
        """Have a node hand over what it leads: now others decide what becomes of its runs."""
        engine = self.engine_of(self.nodes[NodeId(number)])
        assert engine is not None
        host = engine.host

        async def step_aside(_engine: Engine) -> None:
            for gid in host.groups:
                host.step_aside(gid)

        self.ask(number, step_aside)
        self.until(lambda: not any(each.raw.is_leader for each in host.groups.values()))
