"""Long activities under an operator's routine: stops, moves, a removal, pauses of a live process, a rare kill.

The network and the disks are sound. So an attempt may be lost only with a process that was stopped or killed, or at
the end of a removal's grace, and only kills may count towards parking.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from raftoral import Compute, Flow, Registry, activity, current_attempt, durable, remember
from raftoral.errors import NodeRemoved
from raftoral.ids import GroupId, NodeId, RunId
from raftoral.machines.records import runs
from raftoral.machines.runs import owners
from tests.harness.sim.faults import CALM
from tests.harness.sim.stack.moving import MovingCluster
from tests.harness.sim.stack.process import StackProcess

if TYPE_CHECKING:
    from raftoral.groups.group import Group
    from raftoral.runtime.engine import Engine
    from tests.harness.sim.cluster import Options
    from tests.harness.sim.node import SimNode

NO_ATTEMPT_LOST: Final = "an attempt is lost only with its process, or at the end of a grace"
ONLY_CRASHES_COUNT: Final = "crashes count towards parking, and nothing else does"
GRACE_ENDS: Final = "a node that is removed gives up its runs when its grace ends"

KILLS_MAX: Final = 2
GRACE_S: Final = 3.0


@durable("routine.pay")
def pay(seconds: int) -> Flow[None]:
    """A step that must not be repeated."""
    yield from Compute("work", "routine.work", seconds).at_most_once()


@durable("routine.export")
def export(seconds: int) -> Flow[None]:
    """A step that may be repeated."""
    yield from Compute("work", "routine.work", seconds)


class RoutineProcess(StackProcess):
    """A process whose node may be removed."""

    def _watch(self, group: Group) -> None:
        super()._watch(group)
        # Else a leader serves a paused node from memory, and sends no snapshot.
        group.raw._core.log._kept_bytes_max = 0

    def _failed(self, error: BaseException) -> None:
        if isinstance(error, NodeRemoved):
            del self.stack.nodes[self.node.id]
            self.node.crash()
        else:
            super()._failed(error)


class RoutineCluster(MovingCluster):
    """Five nodes and two execution groups, with logs so short that a pause ends in a snapshot."""

    execution = (GroupId(1), GroupId(2))

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, replace(options, nodes=5, faults=CALM, clients=0))
        host = replace(self.shape.host, log_entries_max=5, log_entries_margin=0)
        self.shape = replace(self.shape, host=host)
        self.zones = False
        self.stop_grace_s = self.random.choice((0.3, 3.0))
        self._attempts: dict[str, list[asyncio.AbstractEventLoop]] = defaultdict(list)
        """The processes on which the step of each run began."""
        self._stopped: set[object] = set()
        self._killed: set[object] = set()
        self._removed: tuple[object, float] | None = None
        """The process whose node was removed, and when."""
        self.events.after(3.0, self._load)
        self.events.after(6.0, self._operate)

    def make_process(self, node: SimNode) -> StackProcess:
        """Return a new process of a node."""
        return RoutineProcess(node, self)

    # -------------------------------------------------------------- the load
    def registry(self) -> Registry:
        """Return an application whose activity checks what became of the attempts before it."""

        @activity("routine.work")
        async def work(seconds: int) -> None:
            run_id, process = current_attempt().run_id, asyncio.get_running_loop()
            self.journal.attempted()
            if self._attempts[run_id]:
                self._check_lost(run_id, self._attempts[run_id][-1])
                self._check_counted(RunId(run_id), process)
            self._attempts[run_id].append(process)
            try:
                for second in range(seconds):
                    if seconds % 2:
                        await remember(f"part-{second}", asyncio.sleep, 1)
                    elif self.clients_go_on:
                        await asyncio.sleep(1)
            except asyncio.CancelledError:
                self._check_lost(run_id, process, grace_s=0.0 if seconds % 2 else GRACE_S)
                raise

        return Registry(workflows=[pay, export], activities=[work])

    def _load(self) -> None:
        if not self.clients_go_on:
            return
        random = self.random
        self.events.after(random.expovariate(3.0), self._load)
        name, seconds = random.choice((pay, export)).name, random.choice((0, 0, 2, 5, 12, 600))
        run_id = self.unique()
        node = random.choice([*self.nodes.values()])
        self.run_on(node, lambda engine: self.start(engine, run_id, name, seconds), lambda _: None)

    # -------------------------------------------------------------- the operator
    def _operate(self) -> None:
        """Do one thing to a node that has work; the next follows when it is over."""
        if not self.clients_go_on:
            return
        random = self.random
        engines = [(node, self.engine_of(node)) for node in self.nodes.values()]
        busy = [
            node
            for node, engine in engines
            if engine and any(each.attempts_in_flight() for each in engine.executors.values())
        ]
        if not busy or not all(engine and engine.is_running for _, engine in engines):
            self.events.after(0.5, self._operate)
            return
        node = random.choice(busy)
        what = random.choice(
            (self._pause, self._stop, self._stop_unheard, self._kill, self._remove)
        )
        self.events.after(what(node) + 3.0, self._operate)

    def _pause(self, node: SimNode) -> float:
        seconds = self.random.uniform(1, 7)
        node.stand_still(seconds, asleep=False)
        return seconds

    def _stop(self, node: SimNode, what: str = "stops") -> float:
        process = node.process
        assert process is not None
        self.count[what] += 1
        self._stopped.add(process.loop)
        self.run_on(node, lambda engine: engine.wind_down(), lambda _: node.crash())
        # As `raftoral start` ends its process if the handover takes too long.
        limit = self.stop_grace_s + 1.0
        self.events.after(limit, lambda: node.process is process and node.crash())
        return limit

    def _stop_unheard(self, node: SimNode) -> float:
        """Stop a node that reaches no other, so that only its data folder knows."""
        if self.events.now + self.stop_grace_s + 1.5 > self.seconds:
            return self._stop(node)  # The network heals at the end, and its port would refuse.
        pairs = {pair for other in self.nodes for pair in ((node.id, other), (other, node.id))}
        for pair in pairs:
            self.network.cut(*pair)
        seconds = self._stop(node, "stops unheard") + 0.5
        # It is back before its port can refuse: the others would have to take that for a crash.
        self.events.after(seconds - 0.3, node.start)
        self.events.after(seconds, self.network.mend, pairs)
        return seconds + 3.0

    def _kill(self, node: SimNode) -> float:
        if len(self._killed) >= KILLS_MAX:
            return self._pause(node)
        assert node.process is not None
        self.count["kills"] += 1
        self._killed.add(node.process.loop)
        node.crash()
        return 0.0

    def _remove(self, node: SimNode) -> float:
        if self._removed is not None:
            return self._stop(node)
        assert node.process is not None
        self._removed = node.process.loop, self.events.now

        async def ask(engine: Engine) -> object:
            return await engine.services.removal.request(node.id, timedelta(seconds=GRACE_S))

        def asked(result: object) -> None:
            if result == node.id:
                self.count["removals"] += 1
                self.events.after(GRACE_S + 3.0, self._check_removed, node.id)

        self.run_on(node, ask, asked)
        return GRACE_S + 3.0

    # -------------------------------------------------------------- checks
    def _check_lost(self, run_id: str, process: object, grace_s: float = 0.0) -> None:
        if process in self._stopped or process in self._killed:
            return
        removed, at = self._removed or (None, 0.0)
        if process is removed and self.events.now >= at + grace_s:
            return
        self.checkers.fail(NO_ATTEMPT_LOST, f"run {run_id}")

    def _check_counted(self, run_id: RunId, process: object) -> None:
        """Compare the crashes that a run's new owner counts with the kills."""
        (node,) = [n for n in self.nodes.values() if n.process and n.process.loop is process]
        for gid in self.execution:
            if (group := node.member(gid)) and (run := runs.find(group.state, run_id)):
                losses = owners.owner_loss_times(group.state, run)
                crashes = {*losses} - {*owners.planned_losses(group.state, run)}
                killed = sum(each in self._killed for each in self._attempts[run_id])
                if len(losses) == owners.LOSSES_KEPT:
                    killed = 0  # The oldest are forgotten.
                # A kill may count twice: the node starts again, and a takeover is on its way.
                if not killed <= len(crashes) <= 2 * len(self._killed):
                    self.checkers.fail(
                        ONLY_CRASHES_COUNT, f"{run_id}: {len(crashes)}, not {killed}"
                    )

    def _check_removed(self, node: NodeId) -> None:
        for gid in self.execution:
            if owned := [*runs.owned_ids(self._any_member(gid).state, node)]:
                self.checkers.fail(GRACE_ENDS, f"node {node} owns {owned}")
