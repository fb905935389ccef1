"""Whole nodes under all faults, and an operator who pauses queued runs, resumes restored ones and rotates keys."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Final

from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    Queue,
    Registry,
    activity,
    current_attempt,
    durable,
)
from raftoral.errors import RunEnded, Unavailable, UnknownDefinition
from raftoral.ids import MANAGEMENT, RunId
from raftoral.machines import events, execution, send_queue
from raftoral.machines.cluster import encryption_keys
from raftoral.machines.commands import JOIN, Grant
from raftoral.machines.context import get_run
from raftoral.machines.queues import queued_runs
from raftoral.machines.runs import lifecycle, restored_runs
from raftoral.owner.core import RunOwner
from raftoral.replay.effects.queues import Place
from raftoral.security.keys import ID_BYTES, KEY_BYTES, KeyRing
from tests.harness.sim.mutants import Mutant
from tests.harness.sim.soak import Layer
from tests.harness.sim.stack.cluster import StackCluster
from tests.harness.sim.stack.process import StackProcess

if TYPE_CHECKING:
    from raftoral.ids import NodeId
    from raftoral.runtime.engine import Engine
    from tests.harness.sim.cluster import Options
    from tests.harness.sim.node import SimNode

LIMIT: Final = 2
STAYS_PAUSED: Final = "a paused run stays paused until a user resumes it"
WITHIN_LIMIT: Final = "no more runs of a queue are running than it allows"
CONFIRMED: Final = "a restored run starts no at_most_once step until a user resumes it"
SHARED: Final = "a key encrypts only when every node has it"


class Operated(StackCluster):
    """A cluster whose only caller is the operator."""

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, replace(options, clients=0))
        self._requests = 0

    def insist(self, work: Any, then: Any = lambda _result: None) -> None:
        """Send a request to random nodes until one responds; ``work`` gets an engine and the request's id."""
        request, done = self.unique(), list[object]()

        def respond(result: object) -> None:
            if not (done or isinstance(result, Unavailable | UnknownDefinition)):
                assert isinstance(result, RunEnded) or not isinstance(result, Exception), result
                done.append(result)
                self._requests -= 1
                then(result)

        def send() -> None:
            if done:
                return
            if nodes := [node for node in self.nodes.values() if self.engine_of(node)]:
                self.run_on(self.random.choice(nodes), lambda each: work(each, request), respond)
            self.events.after(1.5, send)

        self._requests += 1
        send()

    def _unfinished(self) -> str | None:
        return f"{self._requests} requests are open" if self._requests else super()._unfinished()


class Holding(Operated):
    """Queued runs that are paused and resumed once, and restored runs whose children have an ``at_most_once`` step."""

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self._running: set[str] = set()
        self._ended: set[str] = set()
        self._paused_at: dict[str, int] = {}
        self._parked: set[str] = set()
        self._resumed: set[str] = set()
        """Runs for which the operator has sent a resume."""
        watch = self.promises.happened

        def happened(node: Any, gid: Any, told: Any) -> None:
            watch(node, gid, told)
            for event in told:
                self._see(event)

        self.promises.happened = happened  # type: ignore[method-assign]
        self.events.after(2.0, self._start_more)

    def registry(self) -> Registry:
        """Return the application of a process."""

        @activity("ops.load", queue=Queue("imports", concurrency=LIMIT))
        async def declares() -> None:
            """Declare the queue."""

        @activity("ops.work")
        async def work() -> None:
            self.journal.attempted()
            self._running |= {current_attempt().run_id} - self._ended
            if len(self._running) > LIMIT:
                self.checkers.fail(WITHIN_LIMIT, str(sorted(self._running)))
            await asyncio.sleep(self._chance_of_activities.random())

        @activity("ops.pay")
        async def pay() -> None:
            self.journal.attempted()
            self.journal.results[current_attempt().idempotency_key] = None
            if current_attempt().run_id not in self._resumed:
                self.checkers.fail(CONFIRMED, current_attempt().run_id)

        @durable
        def batch(_n: int) -> Flow[None]:
            yield from Compute("work", work)

        @durable
        def payment(_n: int) -> Flow[None]:
            yield from Compute("pay", pay).at_most_once()

        @durable
        def order(n: int) -> Flow[None]:
            yield from CallWorkflow("child", payment, n)

        return Registry(workflows=[batch, payment, order], activities=[declares, work, pay])

    def _start_more(self) -> None:
        if not self.clients_go_on:
            return
        self.events.after(self.random.expovariate(1.0), self._start_more)
        for _ in range(3):
            self._start_queued(self.unique())
        self._start_restored(RunId(self.unique()), self.random.choice(("payment", "order")))

    def _start_queued(self, run_id: str) -> None:
        async def start(engine: Engine, request: str) -> object:
            given: Any = {
                "version": 1,
                "policy": JOIN,
                "request": request,
                "place": Place("imports"),
            }
            return await engine.services.requests.start("batch", [0], run_id=run_id, **given)

        async def pause(engine: Engine, request: str) -> None:
            await engine.services.requests.pause(run_id, "operator", request)

        def started(_result: object) -> None:
            self.promises.started[run_id] = ("batch", 0)
            if self.random.random() < 0.6:
                self.events.after(self.random.random() / 2, self.insist, pause, paused)

        def paused(_result: object) -> None:
            self.events.after(2 * self.random.random(), self._resume, run_id)

        self.insist(start, started)

    def _start_restored(self, run_id: RunId, name: str) -> None:
        async def start(engine: Engine, request: str) -> object:
            command = await engine.services.starts.command(run_id, name, 1, [0], request=request)
            return await engine.services.routing.propose_for_run(
                run_id, replace(command, restored=True).encode()
            )

        self.insist(start)

    def _resume(self, run_id: str) -> None:
        self._resumed.add(run_id)
        self.insist(lambda engine, request: engine.services.requests.resume(run_id, request))

    def _see(self, event: object) -> None:
        """Check an event of any member; after a restart a member repeats old ones."""
        if isinstance(event, events.Parked):
            if restored_runs.is_parked(event.run) and event.run.id not in self._parked:
                self._parked.add(event.run.id)
                self.count["restored runs parked"] += 1
                self.events.after(self.random.random(), self._resume, event.run.id)
        elif isinstance(event, events.Settled):
            run = event.run
            if not run.live:
                self._ended.add(run.id)
                self._running.discard(run.id)
            elif run.paused == "operator":
                if run.id not in self._paused_at:
                    self.count["waiting runs paused"] += queued_runs.is_withdrawn(run)
                    self._paused_at[run.id] = run.length
            elif (
                run.length > self._paused_at.get(run.id, run.length) and run.id not in self._resumed
            ):
                self.checkers.fail(STAYS_PAUSED, run.id)


class KeyedProcess(StackProcess):
    """A process with the key file of its node."""

    def boot(self) -> None:
        """Give the engine its codec before it starts."""
        super().boot()
        if self.engine is not None:
            assert isinstance(self.stack, Rotating)
            self.engine._codec = KeyRing(self.stack.file_of(self.node.id))


class Rotating(Operated):
    """Keys are added to the files of random nodes, and merged into the others late."""

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self._folder = TemporaryDirectory()
        self._digest = self.random.randbytes(KEY_BYTES).hex()
        first = self._new_key()
        self._files: dict[NodeId, dict[str, str]] = {node: {} for node in self.nodes}
        self._used = {*first}
        for node in self.nodes:
            self._merge(node, first)
        self.events.after(2.0, self._operate)

    def run(self, *arguments: Any) -> Any:
        """Run the seed, and remove the key files."""
        with self._folder:
            return super().run(*arguments)

    def make_process(self, node: SimNode) -> StackProcess:
        """Return a new process of a node."""
        return KeyedProcess(node, self)

    def file_of(self, node: NodeId) -> Path:
        """Return the key file of a node."""
        return Path(self._folder.name, str(node))

    def _new_key(self) -> dict[str, str]:
        return {self.random.randbytes(ID_BYTES).hex(): self.random.randbytes(KEY_BYTES).hex()}

    def _merge(self, node: NodeId, more: dict[str, str]) -> None:
        self._files[node] |= more
        ring = {"digest": self._digest, "keys": [*self._files[node].items()]}
        self.file_of(node).write_text(json.dumps(ring))

    def _operate(self) -> None:
        if not self.clients_go_on:
            return
        self.events.after(self.random.expovariate(4.0), self._operate)
        node, other = self.random.sample(sorted(self.nodes), 2)
        engine = self.engine_of(self.nodes[node])
        if engine is None or len(
            encryption_keys.reports(engine.services.routing.topology, self.nodes)
        ) < len(self.nodes):
            return  # The keys of first reports count as used.
        if self.random.random() < 0.15:
            self._merge(node, self._new_key())
        else:
            self._merge(node, self._files[other])
        self.run_on(self.nodes[node], self._encrypt, self._encrypted)

    async def _encrypt(self, engine: Engine) -> object:
        return (await engine.services.routing.encryption.sealer().seal(0)).data[:ID_BYTES].hex()

    def _encrypted(self, key: Any) -> None:
        assert isinstance(key, str), key
        if lacking := [node for node, file in self._files.items() if key not in file]:
            self.checkers.fail(SHARED, f"nodes {lacking} lack key {key}")
        self.count["keys activated"] += key not in self._used
        self._used.add(key)

    def _unfinished(self) -> str | None:
        """Once all files are merged, each node's newest key must become active."""
        everything = {name: key for file in self._files.values() for name, key in file.items()}
        state = self._any_member(MANAGEMENT).store.machine
        for node, file in self._files.items():
            if len(file) < len(everything):
                self._merge(node, everything)
        for node, file in self._files.items():
            if bytes.fromhex([*file][-1]) not in encryption_keys.active_ids(state):
                return f"the newest key of node {node} is not active"
        return super()._unfinished()


OPERATIONS: Final = Layer(
    "operations",
    lambda seed, options: (Rotating if seed % 2 else Holding)(seed, options),
    ("crashes", "partitions", "keys activated", "restored runs parked", "waiting runs paused"),
)


# ------------------------------------------------------------------ planted bugs
def _ignore_the_queue(_right: object) -> object:
    return lambda _run: False


def _grant_lifts_a_pause(right: Any) -> object:
    def lift(step: Any, command: Grant) -> object:
        return ["ok", lifecycle._lift_pause(step, get_run(step, command.run_id))]

    return lambda step, handler, command: right(
        step, lift if isinstance(command, Grant) else handler, command
    )


def _never_park(_right: object) -> object:
    return lambda _core: None


def _unmarked_child(right: Any) -> object:
    return lambda each: right(
        replace(each, restored=False) if isinstance(each, send_queue.Begin) else each
    )


def _any_node_suffices(_right: object) -> object:
    return lambda known: {key for each in known for key in each.ids}


OPERATION_MUTANTS: Final = (
    Mutant("resume skips the queue", queued_runs, "is_withdrawn", _ignore_the_queue),
    Mutant("a grant lifts a pause", execution, "_apply_atomically", _grant_lifts_a_pause),
    Mutant("a restored run does not park", RunOwner, "_unconfirmed_step", _never_park),
    Mutant("a child does not inherit the mark", send_queue, "encode", _unmarked_child),
    Mutant("activate a key that one node has", encryption_keys, "common_ids", _any_node_suffices),
)
