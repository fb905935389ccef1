"""Whole nodes under faults that last, and what their probes and `raftoral doctor` say about them."""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace
from functools import partial
from itertools import permutations
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import Unavailable, UnknownDefinition, UnknownRun, UsageError
from raftoral.machines import group_time
from raftoral.runtime.monitoring import fault_tolerance, state
from raftoral.runtime.monitoring.symptoms import SymptomExchange
from tests.harness.sim.faults import CALM
from tests.harness.sim.mutants import Mutant
from tests.harness.sim.soak import Layer
from tests.harness.sim.stack.callers import ANSWERS
from tests.harness.sim.stack.cluster import StackCluster
from tests.harness.sim.stack.process import StackProcess
from tests.harness.sim.stack.verdicts import TidyResolver

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftoral.ids import GroupId, NodeId
    from raftoral.interface.views import ClusterView
    from raftoral.runtime.engine import Engine
    from tests.harness.sim.cluster import Options
    from tests.harness.sim.node import SimNode

EXPLAINED: Final = (
    "a node whose calls have failed for 30 s is not ready, or its doctor names a cause"
)
EVERYWHERE: Final = "the doctor of every node reports a fault that has lasted for 30 s"
NO_FALSE_ALARM: Final = "doctor names no fault that the cluster does not have"

START_S, LASTING_S, END_S = 5.0, 30.0, 55.0
YEAR_MS: Final = 365 * 86_400_000

CUT, DELAY, SLOW_DISK, WRONG_CLOCK, AHEAD = FAULTS = (
    "one-way cuts",
    "long delays",
    "slow disks",
    "wrong clocks",
    "times ahead",
)
FAILING_READS: Final = "failing reads"
"""A fault that no seed selects. The others have further symptoms, which hide whether failed requests are reported."""
UNREACHABLE: Final = {"link_cut", "link_unstable", "node_silent", "no_majority"}
CAUSES: Final = {*UNREACHABLE, "requests_failing", "disk_slow"}
"""The codes that explain failed calls."""
SIGNS: Final = {CUT: UNREACHABLE, AHEAD: {"time_ahead"}, SLOW_DISK: {"disk_slow", *UNREACHABLE}}
"""The faults that every node must report, with the codes that do so."""
NEEDED_FOR: Final = {
    "time_ahead": {AHEAD},
    "disk_slow": {SLOW_DISK},
    "link_cut": {CUT, DELAY, SLOW_DISK},
    "link_unstable": {CUT, DELAY, SLOW_DISK},
}
"""Codes that are true only with one of these faults."""


class SlowDiskProcess(StackProcess):
    """A process whose syncs take as long as its cluster says."""

    def _sync(self) -> None:
        assert isinstance(self.stack, Incident)
        if seconds := self.stack.sync_seconds.get(self.node.id):
            self.loop.take_time(seconds)


class Incident(StackCluster):
    """One or two faults that last. Each node is called every two seconds, and asked for its health every five."""

    def __init__(self, seed: int, options: Options, kinds: Collection[str] = ()) -> None:
        """``kinds`` selects the faults; by default the seed does."""
        super().__init__(seed, replace(options, clients=1, faults=CALM, seconds=END_S))
        self.kinds = {*kinds} or {FAULTS[seed % len(FAULTS)], self.random.choice(FAULTS)}
        self.clients[0].pause = 2.0  # A light load is enough here.
        self.resolver = TidyResolver(self)
        self.sync_seconds: dict[NodeId, float] = {}
        self._started_at: dict[str, float] = {}
        """The faults that are in effect."""
        self._failing_since: dict[tuple[NodeId, GroupId], float] = {}
        self.events.after(START_S, self._strike)
        self.events.after(START_S, self._call_all)
        self.events.after(START_S, self._ask_all)

    def make_process(self, node: SimNode) -> StackProcess:
        """Return a new process of a node."""
        return SlowDiskProcess(node, self)

    # -------------------------------------------------------------- faults
    def _strike(self) -> None:
        random, links = self.random, [*permutations(sorted(self.nodes), 2)]
        victim = random.choice(sorted(self.nodes))
        if CUT in self.kinds:
            for link in random.sample(links, random.choice((1, 1, 2, 3))):
                self.network.cut(*link)
        if DELAY in self.kinds:
            seconds, is_all = random.choice((0.15, 0.3, 0.45, 0.8, 1.3)), random.random() < 0.3
            self.network.latency = {link: seconds for link in links if is_all or victim in link}
        if SLOW_DISK in self.kinds:
            self.sync_seconds[random.choice(sorted(self.nodes))] = random.choice((0.4, 1.0, 3.0))
        if WRONG_CLOCK in self.kinds and AHEAD not in self.kinds:
            self._set_clocks([victim], random.choice((-1, 1)) * random.choice((20_000, YEAR_MS)))
        if FAILING_READS in self.kinds:
            self._fail_reads(self.engine_of(self.nodes[victim]).host)
        if AHEAD in self.kinds:
            self._start_all_ahead()
        else:
            self._note_faults()

    def _fail_reads(self, host) -> None:
        read_barrier = host.read_barrier

        async def failing(group, *, timeout):
            if FAILING_READS in self._started_at:
                await asyncio.sleep(timeout)
                raise Unavailable("the read has timed out")
            return await read_barrier(group, timeout=timeout)

        host.read_barrier = failing

    def _note_faults(self) -> None:
        self._started_at = dict.fromkeys(self.kinds, self.events.now)
        self.count.update(self.kinds)

    def _set_clocks(self, nodes: Collection[NodeId], ahead_ms: int) -> None:
        for node in map(self.nodes.__getitem__, nodes):
            node.clock_ahead_ms = ahead_ms
            if node.process is not None:
                node.process.clock.ahead_ms = ahead_ms

    def _start_all_ahead(self) -> None:
        """Restart all nodes with their clocks a year ahead, and correct those once a group has followed."""
        self.checkers.real_ms = lambda: math.inf  # Log times stay ahead for good.
        self._set_clocks(self.nodes, YEAR_MS)
        for node in self.nodes.values():
            node.crash()
            node.start()

        def correct() -> None:
            members = [node.member(self.gids[1]) for node in self.nodes.values()]
            times = [group_time.now(each.state) for each in members if each is not None]
            if times and min(times) > self.events.real_ms() + YEAR_MS // 2:
                self._set_clocks(self.nodes, 0)
                self._note_faults()
                self.events.after(LASTING_S + 7, self._set_back)
            elif self.clients_go_on:
                self.events.after(1.0, correct)
            else:
                self._set_back()

        self.events.after(2.0, correct)

    def _set_back(self) -> None:
        """Set the time back, as often as it takes."""
        self._started_at.pop(AHEAD, None)

        def done(result: object) -> None:
            if isinstance(result, Unavailable | UsageError):
                self.events.after(1.0, self._set_back)
            else:
                assert isinstance(result, int), result
                self.count["times set back"] += result > 0

        node = self.random.choice([*self.nodes.values()])
        self.run_on(node, lambda engine: engine.services.times.set_back(), done)

    def _heal(self, chaos: Any) -> None:
        self.sync_seconds.clear()
        self._started_at.clear()
        super()._heal(chaos)

    # -------------------------------------------------------------- calls
    def _call_all(self) -> None:
        if not self.clients_go_on:
            return
        self.events.after(2.0, self._call_all)
        for node in self.nodes.values():
            if (engine := self.engine_of(node)) is not None:
                run_id = self.unique()
                key = node.id, engine.services.routing.group_of(run_id)
                self.run_on(node, partial(self._call, run_id), partial(self._called, key))

    async def _call(self, run_id: str, engine: Engine) -> None:
        """Read, and then write without adding a run."""
        try:
            await engine.services.lookup.show(run_id)
        except UnknownRun:
            await engine.services.requests.cancel(run_id, "", run_id)

    def _called(self, key: tuple[NodeId, GroupId], result: object) -> None:
        if isinstance(result, UnknownRun):
            self._failing_since.pop(key, None)
        elif isinstance(result, Unavailable | UnknownDefinition):
            self._failing_since.setdefault(key, self.events.now)
        else:
            self.checkers.fail(ANSWERS, f"node {key[0]}: {result!r}")

    # -------------------------------------------------------------- the laws
    def _ask_all(self) -> None:
        if self.clients_go_on:
            self.events.after(5.0, self._ask_all)
            for node in self.nodes.values():
                check = partial(self._check, node.id, self.events.now)
                self.run_on(node, lambda engine: engine.view(), check)

    def _check(self, node: NodeId, asked_at: float, view: ClusterView) -> None:
        assert not isinstance(view, Exception), view
        if not self.clients_go_on:
            return
        codes = {each.code for each in view.warnings if each.severity != "note"}
        seen = f"node {node} with {sorted(self.kinds)} reports {sorted(codes)}"
        failing = {
            at for (at, _), since in self._failing_since.items() if asked_at - since >= LASTING_S
        }
        if node in failing:
            self.count["failing nodes unready" if view.waiting else "failing nodes explained"] += 1
            if not view.waiting and not codes & CAUSES:
                self.checkers.fail(EXPLAINED, seen)
        if failing and not codes:
            self.checkers.fail(EVERYWHERE, f"calls fail at nodes {sorted(failing)}, but {seen}")
        for kind, since in self._started_at.items():
            if kind in SIGNS and asked_at - since >= LASTING_S and not codes & SIGNS[kind]:
                self.checkers.fail(EVERYWHERE, seen)
        for code in codes & NEEDED_FOR.keys():
            if not self.kinds & NEEDED_FOR[code]:
                self.checkers.fail(NO_FALSE_ALARM, seen)

    def _unfinished(self) -> str | None:
        """After the faults, every warning must go away."""
        for engine in filter(None, map(self.engine_of, self.nodes.values())):
            for warning in state.current_warnings(engine):
                if warning.severity != "note":
                    return f"node {engine.node} still reports: {warning.text}"
        return super()._unfinished()


HEALTH: Final = Layer(
    "health",
    Incident,
    (*FAULTS, "times set back", "failing nodes unready", "failing nodes explained"),
)
READS: Final = Layer(
    "reads", partial(Incident, kinds=[FAILING_READS]), (FAILING_READS, "failing nodes explained")
)


# ------------------------------------------------------------------ planted bugs
def _without_failing_requests(right: Any) -> object:
    return lambda exchange: replace(right(exchange), failing="")


def _own_symptoms_only(right: Any) -> object:
    return lambda exchange: {(node := exchange._engine.node): right(exchange)[node]}


def _every_link_is_cut(_right: object) -> object:
    return lambda cluster: [(cluster.nodes[0].id, each.id) for each in cluster.nodes[1:]]


READ_MUTANTS: Final = (
    Mutant(
        "doctor ignores requests that fail",
        SymptomExchange,
        "_refreshed",
        _without_failing_requests,
    ),
)
HEALTH_MUTANTS: Final = (
    Mutant("doctor ignores what peers report", SymptomExchange, "known", _own_symptoms_only),
    Mutant("doctor blames links that work", fault_tolerance, "_cut_links", _every_link_is_cut),
)
