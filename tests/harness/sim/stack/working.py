"""Steps on workers that are killed, frozen, drained and cut off, while their nodes suffer all faults too.

Each request of a worker goes to a random node, as through a load balancer. It may be lost or arrive twice, and so may
its response be lost. In some seeds, nodes take steps too.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import contextmanager
from copy import copy
from dataclasses import replace
from functools import cache, partial
from itertools import count
from random import Random
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from raftoral import (
    Compute,
    Parallel,
    Queue,
    Registry,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
    remember,
)
from raftoral.errors import SessionEnded, Unavailable
from raftoral.machines.records import runs
from raftoral.machines.runs import listing
from raftoral.replay.activity.remembered import Memory
from raftoral.replay.history import Remembered, StepResolved, decode
from raftoral.runtime.execution.remote import protocol
from raftoral.runtime.execution.remote.dispatcher import Dispatcher
from raftoral.runtime.execution.remote.link import Link
from raftoral.runtime.execution.remote.sessions import Session
from raftoral.runtime.execution.remote.taker import Taker
from tests.harness.sim.clock import ProcessLoop
from tests.harness.sim.cluster import CONVERGES
from tests.harness.sim.evidence import NOTHING_ESCAPES
from tests.harness.sim.mutants import Mutant
from tests.harness.sim.node import ProcessKilled
from tests.harness.sim.soak import Layer
from tests.harness.sim.stack.cluster import EXECUTION
from tests.harness.sim.stack.operating import Operated
from tests.harness.sim.stack.promises import ATTEMPTED_ONCE
from tests.harness.sim.worker import SimWorker

PART_ONCE: Final = "no later attempt runs a committed part again"
WITHIN_QUEUE: Final = "no more tasks of a queue run than it allows"
WITHIN_SLOTS: Final = "no worker runs more steps than it has slots"
WITHIN_LEASE: Final = "a task has stopped before its owner declares its worker lost"
OWN_RESULT: Final = "a run that is not stopped completes with the results of its own steps"
VALID_REQUESTS: Final = "a session ends only with its lease, its owner or its taker"

WORKERS: Final = 3
LIMIT: Final = 2
RUNS_PER_S: Final = 0.6
TIMEOUT_S: Final = 3.0
CHECK_S: Final = 0.25
"""How often a task checks which others run."""
THAW_S: Final = 1.1
"""How long a process may need to notice that it was frozen or suspended."""
OUTAGES_S: Final = (0.5, 3.0, 9.0, 16.0)
"""Shorter and longer than each lease."""


def _pay():
    try:
        return (yield from Compute("pay", "pay").at_most_once().raises("Declined"))
    except WorkflowFailed as error:
        return error.name


def _step(name, timeout="1h"):
    return (
        yield from Compute(name, name).timeout(timeout).retry(100, first="50ms", longest="50ms")
    )


@durable("job")
def _job(_input: Any):
    return [
        *(yield from Parallel("all", _pay(), _step("load"), _step("send"), _step("poll", "1s")))
    ]


@cache
def _workflows() -> Registry:
    """Return a registry to copy, since registering a workflow is slow."""
    return Registry(workflows=[_job], lint=False)


class Task(NamedTuple):
    """An activity that is running."""

    loop: ProcessLoop
    key: str
    attempt: int
    is_queued: bool


class Working(Operated):
    """Runs with four concurrent steps: at most once, in parts, in a queue, and with a timeout."""

    execution = EXECUTION[:1]
    join_every_s = 0.1
    worker_faults_per_s = 0.5
    silent_losses = 0.2
    """The share of losses that only a timeout shows. The others break the connection."""
    stops_runs = True

    def __init__(self, seed, options) -> None:
        super().__init__(seed, replace(options, nodes=options.nodes or 3 + (seed % 7 == 1)))
        self.shape = replace(
            self.shape,
            host=replace(self.shape.host, tick_ms=250, heartbeat_ticks=2, election_ticks=6),
        )
        self.network.wire = False
        if options.faults is None:
            # Steps need a cluster that works for most of the time.
            rates = {
                name: getattr(self.faults, name) / 3 for name in ("crash_rate", "loss", "delay_ms")
            }
            self.faults = self.network.faults = replace(self.faults, **rates)
        self._random = Random(seed + 3)
        self.loss = self._random.choice((0.0, 0.03, 0.15))
        self.workers = []
        self._tasks = []
        self._parts = defaultdict(list)
        """The attempts that have run each part."""
        self._cuts = {}
        """For each worker, until when its requests are lost, and until when its responses."""
        self._frozen_at = {}
        self._stopped = set()
        self._lost = set()
        """The attempts whose sessions their owners have ended."""
        self._taking_nodes = {1: (4,), 2: (1, 2, 3)}.get(seed % 7, ())
        for _ in range(WORKERS):
            self._start_worker()
        self.events.after(1.5, self._start_more)
        if self.worker_faults_per_s:
            self.events.after(3.0, self._harm_a_worker)

    def run(self, *arguments):
        """Run the seed, and watch why sessions end."""
        on_done, end = Link._on_task_done, Dispatcher._end

        def ended(dispatcher, session, cause) -> None:
            contexts = [job.attempt.context for job in session.jobs.values()]
            self._lost |= {(each.idempotency_key, each.attempt) for each in contexts}
            end(dispatcher, session, cause)

        def checked(link, task) -> None:
            error = None if task.cancelled() else task.exception()
            # Random losses can hit one request for a whole lease, which ends its session too.
            is_lost = isinstance(error, Unavailable) and "has failed for" in str(error)
            if not (is_lost or isinstance(error, SessionEnded | ProcessKilled | None)):
                self.checkers.fail(VALID_REQUESTS, repr(error))
            if error and link.jobs and not link.is_closed:
                self.count["leases expired" if "lease" in str(error) else "owners gone"] += 1
            on_done(link, task)

        try:
            with (
                patch.object(Link, "_on_task_done", checked),
                patch.object(Dispatcher, "_end", ended),
            ):
                return super().run(*arguments)
        finally:
            for worker in self.workers:
                worker.kill()
                worker.loop.bury()

    # -------------------------------------------------------------- the application
    def registry(self) -> Registry:
        """Return the application of the node whose process is starting."""
        loop = asyncio.get_running_loop()
        (node,) = [
            each.id for each in self.nodes.values() if each.process and each.process.loop is loop
        ]
        registry = copy(_workflows())
        registry.activities, registry.queues = {}, {}
        for each in self._activities() if node in self._taking_nodes else ():
            registry.add_activity(each)
        return registry

    def _activities(self):
        declare, random = partial(activity, remote=len(self._taking_nodes) > 1), self._random

        @declare("pay")
        async def pay() -> str:
            with self._running() as task:
                self.journal.fragile[task.key] += 1
                if self.journal.fragile[task.key] > 1:
                    self.checkers.fail(ATTEMPTED_ONCE, task.key)
                self.journal.results[task.key] = task.key
                return await self._work(task, random.choice((0, 0.5, 2)))

        @declare("load")
        async def load() -> str:
            async def part(name: str) -> int:
                self._parts[current_attempt().run_id, name].append(task.attempt)
                await self._work(task, random.choice((0, 0, 0.25, 0.5, 1, 20)))
                return task.attempt

            with self._running() as task:
                for name in "abc":
                    attempt = await remember(name, part, name)
                    self.count["parts recalled"] += attempt != task.attempt
                    if random.random() < 0.1:
                        raise WorkflowFailed("Busy")
                return task.key

        @declare("send", queue=Queue("mails", concurrency=LIMIT))
        async def send() -> str:
            with self._running(is_queued=True) as task:
                return await self._work(task, random.choice((0, 1, 3, 20)))

        @declare("poll")
        async def poll() -> str:
            with self._running() as task:
                return await self._work(task, random.choice((0, 0, 2)))

        return [pay, load, send, poll]

    @contextmanager
    def _running(self, *, is_queued=False):
        self.journal.attempted()
        attempt, loop = current_attempt(), asyncio.get_running_loop()
        task = Task(loop, attempt.idempotency_key, attempt.attempt, is_queued)
        self._tasks.append(task)
        worker = next((each for each in self.workers if each.loop is loop), None)
        self.count["steps on workers" if worker else "steps on nodes"] += 1
        if worker and sum(each.loop is loop for each in self._tasks) > worker.slots:
            self.checkers.fail(WITHIN_SLOTS, worker.name)
        try:
            yield task
        finally:
            self._tasks.remove(task)

    async def _work(self, task, seconds) -> str:
        """Take that long, but no longer than the faults last."""
        for turn in count():
            self._check_overlaps(task)
            if turn * CHECK_S >= seconds or not self.clients_go_on:
                break
            current_attempt().heartbeat(turn // 16)
            await asyncio.sleep(CHECK_S)
        return task.key

    def _check_overlaps(self, task) -> None:
        since = self.events.now - THAW_S - CHECK_S
        tasks = [
            each
            for each in self._tasks
            if each.loop.answers and self._frozen_at.get(each.loop, 0) < since
        ]
        queued = [each[1:] for each in tasks if each.is_queued]
        self.count["queues full"] += task.is_queued and len(queued) == LIMIT
        if len(queued) > LIMIT:
            self.checkers.fail(WITHIN_QUEUE, str(queued))
        if task in tasks and (task.key, task.attempt) in self._lost:
            self.checkers.fail(WITHIN_LEASE, str(task[1:]))

    def _compare(self) -> None:
        super()._compare()
        processes = [*self.workers, *(node.process for node in self.nodes.values() if node.process)]
        self._frozen_at |= {
            each.loop: self.events.now for each in processes if not each.loop.answers
        }

    # -------------------------------------------------------------- callers
    def _start_more(self) -> None:
        if not self.clients_go_on:
            return
        self.events.after(self._random.expovariate(RUNS_PER_S), self._start_more)
        run_id = self.unique()

        def started(_result) -> None:
            self.promises.started[run_id] = ("job", 0)
            if self.stops_runs and self._random.random() < 0.3:
                self.events.after(self._random.choice((0.02, 1, 3)), self._stop_run, run_id)

        self.insist(lambda engine, _request: self.start(engine, run_id, "job", 0), started)

    def _stop_run(self, run_id) -> None:
        how = self._random.choice(("cancel", "terminate", "pause"))

        def resume(_result) -> None:
            if how == "pause":
                self.events.after(
                    1.0,
                    self.insist,
                    lambda engine, request: engine.services.requests.resume(run_id, request),
                )

        if how != "pause":
            self._stopped.add(run_id)
        self.insist(
            lambda engine, request: getattr(engine.services.requests, how)(run_id, "", request),
            resume,
        )

    # -------------------------------------------------------------- workers and their network
    def _start_worker(self) -> None:
        def escaped(error) -> None:
            self.checkers.fail(NOTHING_ESCAPES, f"a worker: {error!r}")

        loop, registry = ProcessLoop(self.events, escaped), Registry(activities=self._activities())
        slots = self._random.choice((2, 8, 16))
        self.workers.append(
            SimWorker(loop, registry, self._call, self.unique, slots=slots, on_error=escaped)
        )

    def _harm_a_worker(self) -> None:
        if not self.clients_go_on:
            return
        random = self._random
        self.events.after(random.expovariate(self.worker_faults_per_s), self._harm_a_worker)
        if not (
            able := [
                each for each in self.workers if each.loop.answers and not each.taker.is_draining
            ]
        ):
            return
        worker, seconds = random.choice(able), random.choice(OUTAGES_S)
        fault = random.choice(("killed", "drained", "frozen", "suspended", "cut off", "cut off"))
        self.count[f"workers {fault}"] += 1
        if fault == "cut off":
            until = self.events.now + seconds
            self._cuts[worker] = random.choice(((until, until), (until, until), (0, until)))
        elif fault in ("frozen", "suspended"):
            (worker.loop.stand_still if fault == "frozen" else worker.loop.sleep)()
            self.events.after(seconds, worker.loop.go_on)
        else:
            (worker.kill if fault == "killed" else partial(worker.stop, 1.0))()
            self.events.after(random.random(), self._start_worker)

    async def _call(self, worker, owner, kind, data, wait_s) -> bytes:
        random, response = self._random, worker.loop.create_future()

        def finish(result) -> None:
            if not response.done():
                response.set_result(result)

        def carry(what, then, *arguments) -> None:
            is_cut = self.events.now < self._cuts.get(worker, (0, 0))[what == "responses"]
            if not (self.clients_go_on and (is_cut or random.random() < self.loss)):
                self.events.after(random.choice((0.001, 0.001, 0.03)), then, *arguments)
                return
            self.count[f"{what} lost"] += 1
            if not is_cut and random.random() >= self.silent_losses:
                finish(Unavailable("the connection was reset"))

        def serve(respond) -> None:
            node = random.choice([*self.nodes.values()])
            if (engine := self.engine_of(node)) and engine.is_running:
                request = protocol.PROTOCOL, owner, kind, data, wait_s, "token"
                self.run_on(node, lambda engine: engine.remote.work(*request), respond)
            else:
                respond(Unavailable("the node is down"))

        carry("requests", serve, partial(carry, "responses", finish))
        if self.clients_go_on and random.random() < self.loss / 2:
            self.count["requests doubled"] += 1
            self.events.after(random.choice((0.002, 0.5, 5.0)), serve, lambda _result: None)
        timer = worker.loop.call_later(wait_s + TIMEOUT_S, finish, Unavailable("no response"))
        result = await response
        timer.cancel()
        if isinstance(result, Exception):
            raise result
        return result

    # -------------------------------------------------------------- the end
    def _heal(self, chaos) -> None:
        super()._heal(chaos)
        for worker in self.workers:
            worker.loop.go_on()

    def _unfinished(self) -> str | None:
        if trouble := super()._unfinished():
            return trouble
        remotes = [self.engine_of(node).remote for node in self.nodes.values()]
        takers = [
            each.taker
            for each in (*remotes, *(each for each in self.workers if not each.loop.dead))
        ]
        if any(each and any(each.running) for each in takers):
            return "a slot is still in use"
        demand = [+each.dispatcher.demand() for each in remotes]
        return f"turns are still in use: {demand}" if any(demand) else None

    def _check_clocks(self) -> None:
        """Leave it to the other layers: it takes a simulated minute."""

    def _trouble_at_rest(self) -> None:
        super()._trouble_at_rest()
        for group in self.execution:
            state = self._any_member(group).state
            for run in listing.newest_first(state):
                self._check_history(run, [*map(decode, runs.history(state, run.id))])

    def _check_history(self, run, history) -> None:
        for event in history:
            if (
                isinstance(event, Remembered)
                and max(attempts := self._parts[run.id, event.part]) > event.value
            ):
                self.checkers.fail(PART_ONCE, f"{run.id}: {event} ran in the attempts {attempts}")
        if run.id not in self._stopped:
            keys = [
                f"{run.id}/0/all[{n}]/{name}"
                for n, name in enumerate(("pay", "load", "send", "poll"))
            ]
            verdicts = [
                each.verdict
                for each in history
                if isinstance(each, StepResolved) and each.path.endswith("/pay")
            ]
            self.count["at_most_once steps interrupted"] += len(verdicts)
            if history[-1].value != (["Interrupted", *keys[1:]] if "fail" in verdicts else keys):
                self.checkers.fail(OWN_RESULT, f"{run.id}: {history[-1]}")


WORKER_LAYER: Final = Layer(
    "workers",
    Working,
    (
        "at_most_once steps interrupted",
        "crashes",
        "leases expired",
        "owners gone",
        "partitions",
        "parts recalled",
        "pauses",
        "queues full",
        "requests doubled",
        "responses lost",
        "steps on nodes",
        "workers cut off",
        "workers drained",
        "workers frozen",
        "workers killed",
        "workers suspended",
    ),
)


# ------------------------------------------------------------------ planted bugs
def _returning(value):
    return lambda _right: lambda *_: value


def _lost_is_unstarted(right):
    def interrupt_all(self, cause):
        for job in self.jobs.values():
            job.attempt.is_withdrawn = job.attempt.effect.options.once
        right(self, cause)

    return interrupt_all


def _send_orders_once(right):
    async def exchange(self, request, caller):
        is_repeated = request == self._find(request.session, caller).last
        news = await right(self, request, caller)
        return news._replace(orders=[]) if is_repeated else news

    return exchange


def _ignore_running_jobs(right):
    def share_for(self, *arguments):
        with patch.object(self, "running", [0, 0]):
            return right(self, *arguments)

    return share_for


def _release_when_given(right):
    def start(self, job):
        right(self, job)
        if job.permit is not None:
            job.permit.release()
            job.attempt.permit.permit = None

    return start


WORKER_MUTANTS: Final = {
    Mutant(
        "take a lost job for unstarted", Session, "interrupt_all", _lost_is_unstarted
    ): ATTEMPTED_ONCE,
    Mutant("send no earlier parts", Memory, "earlier_events", _returning({})): (
        PART_ONCE,
        VALID_REQUESTS,
    ),
    Mutant("repeat no orders", Dispatcher, "exchange", _send_orders_once): CONVERGES,
    Mutant("count no running job", Taker, "share_for", _ignore_running_jobs): WITHIN_SLOTS,
    Mutant("release a permit with the order", Session, "_start", _release_when_given): WITHIN_QUEUE,
}
"""Each planted bug, with the promise that it breaks."""
