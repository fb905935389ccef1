"""`raftoral demo`: start runs on three nodes, kill a node that owns some of them, and verify every run.

All printed figures are measured during the demo. If a check fails, the demo reports it and exits with 1. It stops
its processes and removes its folder on exit.

A run's *owner* is the node that executes it. A step is *settled* once its result is recorded in the replicated log.
The *journal* is a file to which the activities append their idempotency key on each attempt.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftoral.cli.demo import orders
from raftoral.cli.demo.checks import Evidence, Verdict, verify
from raftoral.cli.demo.cluster import (
    TIMEOUT_SECONDS,
    DemoFailed,
    NodeProcess,
    form_cluster,
    node_processes,
    run_in_temp_folder,
)
from raftoral.cli.demo.watch import FAST_SECONDS, SLOW_SECONDS, Takeover, Watch
from raftoral.cli.shared.render import DemoScreen
from raftoral.client.clients import Client
from raftoral.errors import Unavailable, UnknownRun
from raftoral.replay.history import RunEnded, decode
from raftoral.system.assets import asset

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from concurrent.futures import Future
    from pathlib import Path

    from raftoral.interface.views import HistoryView, RunView

LIVE_RUNS_DIVISOR: Final = 4
"""One in this many runs is live at a time; a new run starts when another finishes.

As a result, many runs are at different steps when their owner dies, however fast the machine is.
"""

TICK_SECONDS: Final = 0.02


def run_demo(runs: int, *, keep: bool = False) -> int:
    """Run the demo. Return 0 if all checks pass, else 1."""
    return run_in_temp_folder(lambda folder: _Demo(runs, folder).run(), keep=keep)


@dataclass
class _Demo:
    """The state of one execution of the demo.

    ``count`` is the number of runs to start. ``rerouted`` counts the starts that had to be retried through another
    node. ``starters`` are the futures of the threads that start runs or send the approval.
    """

    count: int
    folder: Path
    started: set[str] = field(default_factory=set)
    rerouted: int = 0
    stopping: threading.Event = field(default_factory=threading.Event)
    starters: list[Future[None]] = field(default_factory=list)

    def run(self) -> int:
        """Run the demo and return its exit code."""
        workflows = asset("workflows")
        journal = self.folder / "journal"
        with (
            node_processes(self.folder, workflows / "order.py", journal) as nodes,
            DemoScreen(self.count) as screen,
        ):
            self._form_cluster(nodes, screen)
            with Client(nodes[0].url) as client:
                source = (workflows / "order.rwf").read_text(encoding="utf-8")
                client.deploy(source, path="workflows/order.rwf")
            # `Watch` polls all nodes in the background, and keeps the latest view of each run.
            with Watch(nodes, self.count) as watch:
                takeover, before = self._run_and_kill(nodes, watch, screen)
                verdict = self._verify(nodes, watch, journal, screen)
        attempts = _count_attempts(journal)
        screen.summary(
            [
                (
                    "runs",
                    f"{self.count} started through three nodes ({self.rerouted} failed over to another node)",
                ),
                ("results before the kill", f"{before} returned to clients, all preserved"),
                ("settled", f"{verdict.settled} activity steps on every node"),
                ("attempts", f"{attempts.total()} in the activities' journal"),
                ("takeover", f"{_millis(takeover)} ms from the kill to the next settled step"),
                ("histories", "byte-identical on three nodes" if verdict.passed else "see below"),
            ]
        )
        return self._print_verdict(verdict, takeover)

    # -------------------------------------------------------------- phases
    def _form_cluster(self, nodes: Sequence[NodeProcess], screen: DemoScreen) -> None:
        form_cluster(nodes)
        names = ", ".join(f"{n.name} = node {n.number} (process {n.pid})" for n in nodes)
        screen.log(f"three nodes form a cluster: {names}")

    def _run_and_kill(
        self, nodes: Sequence[NodeProcess], watch: Watch, screen: DemoScreen
    ) -> tuple[Takeover, int]:
        """Start the runs, kill and restart an owner, and wait for all runs to finish.

        Return the takeover measurement, and the number of results that clients had seen before the kill.
        """
        with ThreadPoolExecutor(len(nodes) + 1) as pool, _set_on_exit(self.stopping):
            self.starters = [
                pool.submit(self._start_runs, nodes, n, watch) for n in range(len(nodes))
            ]
            # The kill comes halfway through. Shortly before, start to poll faster, since that limits how precisely the
            # takeover is measured.
            self._wait_until(
                nodes, watch, screen, lambda views: _estimate_progress(views, self.count) >= 0.4
            )
            watch.interval = FAST_SECONDS
            self._wait_until(
                nodes, watch, screen, lambda views: _estimate_progress(views, self.count) >= 0.5
            )
            # One large order waits for an approval, so it is certainly live when its owner is killed.
            self._wait_until(nodes, watch, screen, lambda views: any(map(_awaits_approval, views)))
            victim, takeover, before = self._kill_an_owner(nodes, watch, screen)
            survivor = next(node for node in nodes if node is not victim)
            self.starters.append(pool.submit(_approve, survivor))
            self._wait_until(nodes, watch, screen, lambda _: takeover.seconds is not None)
            watch.interval = SLOW_SECONDS
            screen.log(
                f"{_millis(takeover)} ms later run {takeover.first_run} continues under a new owner; "
                f"restarting node {victim.name}"
            )
            victim.start()
            self._wait_until(nodes, watch, screen, lambda _: all(s.done() for s in self.starters))
        victim.wait_until_serving()
        self._wait_until(nodes, watch, screen, self._have_ended)
        screen.log("all runs have finished; verifying results and histories")
        return takeover, before

    def _have_ended(self, views: list[RunView]) -> bool:
        return len(views) == self.count and all(view.ended for view in views)

    def _start_runs(self, nodes: Sequence[NodeProcess], first: int, watch: Watch) -> None:
        """Start every third run through one node, falling back to the other nodes if it is down."""
        with contextlib.ExitStack() as stack:
            # With no `patience`, a client does not retry a node that is down.
            clients = [
                stack.enter_context(Client(node.url, timeout=3, patience=0)) for node in nodes
            ]
            order = clients[first:] + clients[:first]
            for number in range(first, self.count, len(nodes)):
                while watch.live(len(self.started)) > max(1, self.count // LIVE_RUNS_DIVISOR):
                    if self.stopping.wait(FAST_SECONDS):
                        return
                self._start_one(order, number)

    def _start_one(self, clients: Sequence[Client], number: int) -> None:
        """Start order ``number``, trying the clients in rotation until one node accepts it."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        name, run_id, run_input = orders.make_order(number)
        for attempt in itertools.count():
            try:
                clients[attempt % len(clients)].start_run(name, run_input, id=run_id)
            except Unavailable as error:
                _check_deadline(deadline, f"run {run_id} cannot be started: {error}")
                if self.stopping.wait(TICK_SECONDS):
                    return
                continue
            self.started.add(run_id)
            self.rerouted += attempt > 0
            return

    def _kill_an_owner(
        self, nodes: Sequence[NodeProcess], watch: Watch, screen: DemoScreen
    ) -> tuple[NodeProcess, Takeover, int]:
        """Kill the owner of the order that waits for its approval, since that run cannot end before the kill.

        Return that node, the takeover measurement, and the number of results seen before the kill.
        """
        views = watch.runs()
        waiting = next(view for view in views if view.id == orders.LARGE_ORDER)
        victim = next(node for node in nodes if node.number == waiting.owner)
        live = [view for view in views if not view.ended]
        orphans = frozenset(view.id for view in live if view.owner == waiting.owner)
        pid = victim.pid
        before = len(watch.results())
        killed_at = time.monotonic()
        victim.kill()
        # This measures the time until one of the victim's runs makes progress on another node.
        takeover = Takeover(waiting.owner, orphans, killed_at)
        # Record how long the waiting order's history is at the kill, so that only a later event counts as progress.
        takeover.observe(waiting, killed_at)
        watch.takeover = takeover
        events = sum(view.events for view in views)
        screen.log(
            f"after {events} events, kill -9 of node {victim.name} (process {pid}), which owned "
            f"{len(orphans)} of {len(live)} live runs"
        )
        return victim, takeover, before

    def _wait_until(
        self,
        nodes: Sequence[NodeProcess],
        watch: Watch,
        screen: DemoScreen,
        done: Callable[[list[RunView]], bool],
    ) -> None:
        """Update the screen until ``done`` returns true. Raises `DemoFailed` on timeout or if a node exits."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            views = watch.runs()
            screen.show(nodes, views)
            if done(views):
                return
            for starter in self.starters:
                if starter.done():
                    starter.result()  # Re-raises the starter thread's exception, if any.
            for node in nodes:
                if not node.killed and node.process is not None and node.process.poll() is not None:
                    raise DemoFailed(f"node {node.name} exited unexpectedly:\n{node.log_tail()}")
            if time.monotonic() > deadline:
                raise DemoFailed(_timeout_message(views, self.count))
            time.sleep(TICK_SECONDS)

    # -------------------------------------------------------------- verification
    def _verify(
        self, nodes: Sequence[NodeProcess], watch: Watch, journal: Path, screen: DemoScreen
    ) -> Verdict:
        """Collect the final runs and histories from every node, and check the invariants."""
        final: dict[str, Mapping[str, RunView]] = {}
        histories: dict[str, Mapping[str, HistoryView]] = {}
        for node in nodes:
            with Client(node.url) as client:
                histories[node.name] = dict(_local_histories(client, sorted(self.started)))
                final[node.name] = {view.id: view for view in client.list(limit=self.count)}
            screen.show(nodes, watch.runs())
        return verify(
            Evidence(
                frozenset(self.started),
                orders.check_result,
                final,
                watch.results(),
                watch.contradictions,
                histories,
                _count_attempts(journal),
            )
        )

    def _print_verdict(self, verdict: Verdict, takeover: Takeover) -> int:
        for line in verdict.lines():
            print(f"demo: FAILED: {line}")
        print(
            f"demo: {self.count} runs, 1 owner killed, takeover {_millis(takeover)} ms, "
            f"{len(verdict.lost)} lost, {len(verdict.twice)} settled twice"
        )
        return 0 if verdict.passed else 1


@contextlib.contextmanager
def _set_on_exit(event: threading.Event) -> Iterator[None]:
    try:
        yield
    finally:
        event.set()


# ------------------------------------------------------------------ helpers
def _awaits_approval(view: RunView) -> bool:
    """Return whether this is the large order, and one of its pending steps (``standing``) waits for a signal."""
    return view.id == orders.LARGE_ORDER and any(step.kind == "signal" for step in view.standing)


def _approve(node: NodeProcess) -> None:
    with Client(node.url, patience=TIMEOUT_SECONDS) as client:
        client.signal(orders.LARGE_ORDER, "approved", {"by": "the demo", "ok": True})


def _estimate_progress(views: list[RunView], count: int) -> float:
    """Estimate the fraction of all steps that are settled, from the mean length of the finished runs."""
    ended = [view.events for view in views if view.ended]
    if not ended:
        return 0.0
    return sum(view.events for view in views) / (count * sum(ended) / len(ended))


def _local_histories(client: Client, runs: Sequence[str]) -> Iterator[tuple[str, HistoryView]]:
    """Yield the node's local history of each run, waiting until it is complete or a timeout expires."""
    deadline = time.monotonic() + TIMEOUT_SECONDS / 4
    for run in runs:
        while True:
            timed_out = time.monotonic() > deadline
            try:
                view = client.history(run, local=True)
            # This node's replica may not have the run yet.
            except UnknownRun:
                view = None
            if view is not None and (timed_out or isinstance(decode(view.events[-1]), RunEnded)):
                yield run, view
                break
            if timed_out:
                break
            time.sleep(TICK_SECONDS)


def _count_attempts(journal: Path) -> Counter[str]:
    """Count the occurrences of each idempotency key in the activities' journal."""
    try:
        return Counter(journal.read_text(encoding="utf-8").splitlines())
    except OSError:
        return Counter()


def _millis(takeover: Takeover) -> int:
    return round((takeover.seconds or 0) * 1000)


def _timeout_message(views: list[RunView], count: int) -> str:
    live = [view for view in views if not view.ended]
    first = live[0] if live else None
    detail = (
        f"; run {first.id} is {first.status} {first.reason or first.waiting_for}" if first else ""
    )
    return f"timed out: {len(views) - len(live)} of {count} runs have finished{detail}"


def _check_deadline(deadline: float, problem: str) -> None:
    if time.monotonic() > deadline:
        raise DemoFailed(problem)
