"""Whole nodes with production timing, on links with long delays or little bandwidth."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import permutations
from typing import TYPE_CHECKING, Any, Final

from raftoral import Flow, Registry, durable
from raftoral.groups.config import HostConfig
from raftoral.ids import GroupId, NodeId
from raftoral.machines.commands import JOIN
from raftoral.runtime.config import GROUPS, NodeConfig, election_ticks_of
from tests.harness.sim.faults import CALM
from tests.harness.sim.soak import Layer
from tests.harness.sim.stack import flows
from tests.harness.sim.stack.cluster import StackCluster

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from raftoral.runtime.engine import Engine
    from tests.harness.sim.cluster import Options

SERVES: Final = "on slow links, every call succeeds"
STABLE: Final = "slow links cause no elections"
CATCHES_UP: Final = "a node on a thin link catches up in about the time that the bytes need"

ALL_320, ONE_FAR, FAR_NEEDED, ALL_FAR, THIN_LOG, THIN_SNAPSHOT = SCENARIOS = (
    "round trips of 320 ms",
    "one node far away",
    "a far node in every majority",
    "all nodes far apart",
    "appends over a thin link",
    "snapshots over a thin link",
)
RATE: Final = 64_000
SETTLE_S: Final = 25.0
"""Time for the elections and the handovers after a change."""


@durable
def carries(text: str) -> Flow[int]:
    """Add its input to the state."""
    yield from ()
    return len(text)


class SlowLinks(StackCluster):
    """One scenario. The callers of the layer `workflows` run throughout, so its promises are checked too."""

    request_s = NodeConfig().request_timeout_s

    def __init__(self, seed: int, options: Options, scenario: str = "") -> None:
        """By default the seed selects the scenario."""
        self.scenario = scenario or SCENARIOS[seed % len(SCENARIOS)]
        if self.scenario in (THIN_LOG, THIN_SNAPSHOT):
            self.execution = tuple(map(GroupId, range(1, GROUPS + 1)))
        super().__init__(seed, replace(options, nodes=3, clients=1, faults=CALM, seconds=0.0))
        host = HostConfig(election_ticks=election_ticks_of(1 if self.scenario == ALL_FAR else 0.5))
        self.shape = replace(self.shape, host=host)
        self.clients[0].pause = 2.0
        self.victim = self.random.choice(sorted(self.nodes))
        self.others = sorted(self.nodes.keys() - {self.victim})

    def registry(self) -> Registry:
        """Return what a process registers."""
        activities = flows.activities(self.journal, self._chance_of_activities)
        return Registry(workflows=[*flows.FLOWS, *flows.SECOND, carries], activities=activities)

    def _heal(self, chaos: Any) -> None:
        """Play the scenario, which takes the place of the phase of random faults."""
        self.count[self.scenario] += 1
        if self.scenario in (THIN_LOG, THIN_SNAPSHOT):
            self._catch_up()
        else:
            self._keep_distance()
        super()._heal(chaos)

    # -------------------------------------------------------------- long delays
    def _keep_distance(self) -> None:
        """The nodes start on the slow links, so they also elect and register over them."""
        links = [*permutations(self.nodes, 2)]
        if self.scenario in (ALL_320, ALL_FAR):
            self.network.latency = dict.fromkeys(links, 0.16 if self.scenario == ALL_320 else 0.3)
        else:
            one_way = self.random.choice((0.3, 0.6)) if self.scenario == ONE_FAR else 0.3
            self.network.latency = {link: one_way for link in links if self.victim in link}
        self._pass(SETTLE_S)
        callers = sorted(self.nodes)
        if self.scenario == FAR_NEEDED:
            stopped = self.nodes[callers.pop(callers.index(self.random.choice(self.others)))]
            stopped.is_corrupt = True  # So it is not restarted.
            stopped.crash()
            self._pass(SETTLE_S)
        terms = self._terms()
        for node in callers:
            self._pass(3 * self.random.random())  # Groups fall asleep.
            self._call(node, self._use)
        self._call(self.victim, self._back_up)
        if self.scenario != FAR_NEEDED and self._terms() != terms:
            self.checkers.fail(STABLE, f"{self.scenario}: terms {terms}, then {self._terms()}")
        for node in self.nodes.values():
            node.is_corrupt = False

    def _terms(self) -> list[int]:
        return [self._any_member(gid).raw.term for gid in self.gids]

    async def _use(self, engine: Engine) -> None:
        """Authenticate, start a run and read it."""
        assert await engine.services.access._confirm()
        run_id = await self._start("x", engine)
        await engine.services.lookup.show(run_id)

    async def _start(self, text: str, engine: Engine) -> str:
        return await engine.services.requests.start(
            "carries", [text], run_id=self.unique(), version=1, policy=JOIN
        )

    async def _back_up(self, engine: Engine) -> None:
        async for _ in engine.services.backups.stream():
            pass

    # -------------------------------------------------------------- little bandwidth
    def _catch_up(self) -> None:
        victim = self.nodes[self.victim]
        self._pass(5)
        victim.is_corrupt = True
        victim.crash()
        self._pass(3)
        # Some seeds concentrate the backlog in a few groups, others spread more than a peer's queue holds.
        count, size = self.random.choice(((8, 250_000), (40, 50_000), (50, 200_000)))
        for _ in range(count):
            self._call(self.others[0], partial(self._start, self.random.randbytes(size // 2).hex()))
        self._pass(1)
        if self.scenario == THIN_SNAPSHOT:
            for node in self.others:
                self._call(node, self._compact)
        links = []
        for other in self.others:
            self.network.latency[other, victim.id] = self.network.latency[victim.id, other] = 0.05
            links.append(self.network.make_thin(other, victim.id, RATE))
        goals = {gid: self._any_member(gid).store.applied for gid in self.gids}
        victim.is_corrupt = False
        victim.start()
        stored = self._bytes_to_send()
        limit_s = 15 + 1.3 * stored / RATE
        if not self._wait(lambda: self._has_applied(goals), limit_s):
            sent = sum(each.sent for each in links)
            self.checkers.fail(
                CATCHES_UP, f"{self.scenario}: {sent} bytes in {limit_s:.0f} s for {stored}"
            )
        sent = sum(each.sent for each in links)
        if sent > 1.3 * stored + 15 * RATE:
            self.checkers.fail(CATCHES_UP, f"{self.scenario}: {sent} bytes for {stored}")
        self._pass(5)
        self._call(victim.id, self._use)

    def _bytes_to_send(self) -> int:
        """Return the size of all states, which is about that of the logs too."""
        states = [self._any_member(gid).store.machine for gid in self.gids]
        return sum(len(key) + len(value) for state in states for key, value in state.scan(b""))

    async def _compact(self, engine: Engine) -> None:
        for group in engine.host.groups.values():
            group.store.compact(group.store.applied)

    def _has_applied(self, goals: dict[GroupId, Any]) -> bool:
        members = {gid: self.nodes[self.victim].member(gid) for gid in goals}
        return all(each and each.store.applied >= goals[gid] for gid, each in members.items())

    # -------------------------------------------------------------- time
    def _call(self, node: NodeId, work: Callable[[Engine], Coroutine[Any, Any, object]]) -> None:
        results: list[object] = []
        self.run_on(self.nodes[node], work, results.append)
        if not self._wait(lambda: bool(results), 60) or isinstance(results[0], Exception):
            self.checkers.fail(SERVES, f"{self.scenario}, node {node}: {results!r:.300}")

    def _pass(self, seconds: float) -> None:
        self._wait(lambda: False, seconds)

    def _wait(self, condition: Callable[[], bool], seconds: float) -> bool:
        deadline = self.events.now + seconds
        while self._holds() and self.events.now < deadline:
            self.events.run(self.events.now + 0.1)
            if condition():
                return True
        return False


LINKS: Final = Layer("links", SlowLinks, (*SCENARIOS, "snapshots installed"))
