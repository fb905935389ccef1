"""The drill: an operator's routine on a cluster under load, and the check that it has cost no run."""
# ruff: noqa: ASYNC110 - other processes are polled

from __future__ import annotations

import asyncio
import shutil
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftoral import AsyncClient
from raftoral.errors import RunEnded
from raftoral.runtime.visibility.listing import LIST_MAX
from tests.harness.drill import app
from tests.harness.drill.ledger import LIMITS, ONCE, Ledger, kind_of
from tests.harness.drill.load import Caller, Load, Stream
from tests.harness.drill.nodes import DrillFailed, NodeProcess, command

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Collection
    from pathlib import Path

    from raftoral.interface.views import RunView

PHASE_SECONDS_MAX = 600
"""A phase that takes longer hangs."""

PAID, UNPAID, HELD = "approved-paid", "approved-unpaid", "held-in-backup"
"""Runs in the backup: a payment that is made after it, one that is not, and a paused run."""


@dataclass(frozen=True)
class Size:
    """How much the drill does."""

    runs: int
    burst: int
    restarts: int
    pay_seconds: float
    export_seconds: float

    def streams(self) -> list[Stream]:
        """Return the load."""
        return [
            Stream("short", 3, 0.0, rest=0.3),
            Stream("held", 1, 0.0, held=3.0),
            Stream("queued", 4, 1.0),
            Stream("queued", 1, 0.5, held=2.0),
            Stream("throttled", 5, 1.5),
            Stream("pay", 8, self.pay_seconds),
            Stream("export", 3, self.export_seconds),
            Stream("gil", 1, 2.0, rest=15.0),
        ]


FULL = Size(runs=20_000, burst=20_000, restarts=2, pay_seconds=5.0, export_seconds=60.0)
SHORT = Size(runs=200, burst=600, restarts=1, pay_seconds=1.5, export_seconds=10.0)


@dataclass
class Verdict:
    """What the drill has found; each list has a sentence for each violation."""

    runs: int = 0
    lost: list[str] = field(default_factory=list)
    interrupted: list[str] = field(default_factory=list)
    over_limit: list[str] = field(default_factory=list)
    other: list[str] = field(default_factory=list)
    doctor: list[str] = field(default_factory=list)

    @property
    def violations(self) -> list[str]:
        """The first few of each kind."""
        kinds = self.lost, self.interrupted, self.over_limit, self.other, self.doctor
        return [line for kind in kinds for line in kind[:10]]

    def __str__(self) -> str:
        return (
            f"drill: {self.runs} runs, {len(self.lost)} lost, {len(self.interrupted)} interrupted, "
            f"{len(self.over_limit)} over a limit, "
            + (f"{len(self.other)} other violations, " if self.other else "")
            + ("doctor not clean" if self.doctor else "doctor clean")
        )


async def drill(size: Size, folder: Path, say: Callable[[str], None]) -> Verdict:
    """Run the drill in an empty folder. Raises `DrillFailed`, perhaps in a group, if it cannot finish."""
    async with AsyncExitStack() as stack:
        return await Drill(size, folder, say, stack).run()


class Drill:
    """The operator."""

    def __init__(
        self, size: Size, folder: Path, say: Callable[[str], None], stack: AsyncExitStack
    ) -> None:
        self._size, self._say, self._stack = size, say, stack
        self._backup = folder / "last.backup"
        self._ledger = Ledger(folder / "ledger")
        stack.callback(self._ledger.close)
        self._load = Load(size.streams(), self._ledger)
        self._verdict = Verdict()
        self._nodes: list[NodeProcess] = []
        self._parked: dict[str, RunView] = {}
        self._began = time.monotonic()

    async def run(self) -> Verdict:
        """Do everything in turn."""
        old = [self._node(f"n{number}") for number in (1, 2, 3, 4)]
        new = [self._node(f"r{number}") for number in (1, 2, 3)]
        await self._found(old[:3])
        async with self._under_load(old):
            await self._fill()
            await self._add(old[3])
            await self._remove(old[0])
            await self._restart()
            await self._rotate_keys()
            await self._burst()
            await self._back_up()
        await self._retire(new)
        async with self._phase("start the restored cluster"):
            await new[0].start()
            await command("reopen", "--node", new[0].data)
            self._nodes = new[:1]
        async with self._under_load(new):
            await self._join(new[1:])
            await self._settle()
        await self._check_restored()
        self._check_ledger()
        return self._verdict

    async def replace_a_node(self) -> Verdict:
        """Do a part of `run`, with two groups."""
        nodes = [self._node(f"n{number}") for number in (1, 2, 3, 4)]
        await self._found(nodes[:3], groups=2)
        async with self._under_load(nodes):
            await self._fill()
            await self._add(nodes[3])
            await self._remove(nodes[0])
            await self._burst()
            await self._nodes[0].call("wake", self._size.runs)
        async with self._phase("check every run"):
            await self._check_first()
        self._check_ledger()
        return self._verdict

    # -------------------------------------------------------------- the routine
    async def _found(self, nodes: list[NodeProcess], **settings: object) -> None:
        async with self._phase("found a cluster of three"):
            await command("keys", "create", nodes[0].keys)
            for node in nodes[1:]:
                shutil.copy(nodes[0].keys, node.keys)
            seeds = ",".join(node.listen for node in nodes)
            await asyncio.gather(*(node.start(join=seeds, expect=3, **settings) for node in nodes))
            self._nodes = nodes

    async def _fill(self) -> None:
        async with self._phase(f"store {self._size.runs:,} runs"):
            await self._nodes[0].call("fill", self._size.runs)

    async def _add(self, node: NodeProcess) -> None:
        async with self._phase("add a node"):
            shutil.copy(self._nodes[0].keys, node.keys)
            await node.start(join=self._nodes[1].listen)
            self._nodes.append(node)
            await self._until_at_rest()

    async def _remove(self, node: NodeProcess) -> None:
        async with self._phase("remove a node"):
            self._nodes.remove(node)
            await command("nodes", "remove", node.name, "--node", self._nodes[0].url)
            await node.exited()
            await self._until_at_rest()

    async def _restart(self) -> None:
        for _ in range(self._size.restarts):
            async with self._phase("restart each node"):
                for node in self._nodes:
                    await node.stop()
                    await node.start()
                    await self._until_at_rest()

    async def _rotate_keys(self) -> None:
        first, second, late = self._nodes
        async with self._phase("rotate keys, with a late copy"):
            await command("keys", "rotate", first.keys)
            await command("keys", "merge", second.keys, first.keys)
            while late.name not in (await self._doctor())[1]:
                await asyncio.sleep(0.5)
            await asyncio.sleep(self._size.pay_seconds)  # The load continues meanwhile.
            await command("keys", "merge", late.keys, first.keys)
            while late.name in (await self._doctor())[1]:
                await asyncio.sleep(0.5)

    async def _burst(self) -> None:
        async with self._phase(f"burst {self._size.burst:,} calls"):
            await self._nodes[0].call("burst", self._size.burst)

    async def _back_up(self) -> None:
        async with self._phase("back up at each node") as notes:
            for run in (PAID, UNPAID, HELD):
                await self._operator.start(run, waits=True)
            await self._operator.hold(HELD)
            for node in self._nodes:
                self._backup.unlink(missing_ok=True)
                self._ledger.write("backup")
                await command("backup", self._backup, "--node", node.url)
                size = self._backup.stat().st_size
                notes.append(f"{size / 1e6:,.0f} MB")
                if size < 2 * app.TEXT_BYTES * self._size.runs * (1 - 0.5 / app.DORMANT_EVERY):
                    self._verdict.other.append(f"the backup of {node.name} has only {size} bytes")
            await self._operator.signal(PAID)
            await self._operator.resume(HELD)
            await self._nodes[0].call("wake", self._size.runs)

    async def _retire(self, new: list[NodeProcess]) -> None:
        """Check the first cluster and stop it, while the folder of the next is restored."""
        async with self._phase("check every run, stop the cluster, restore"):
            first = new[0]
            restore = command("restore", self._backup, "--data", first.data, "--name", first.name)
            await asyncio.gather(restore, self._check_first())
            for node in new:
                shutil.copy(self._nodes[0].keys, node.keys)
            await asyncio.gather(*(node.stop() for node in self._nodes))
            self._ledger.write("restore")
            self._ledger.write("paused", HELD)

    async def _join(self, nodes: list[NodeProcess]) -> None:
        async with self._phase("add two nodes"):
            await asyncio.gather(*(node.start(join=self._nodes[0].listen) for node in nodes))
            self._nodes += nodes
            await self._until_at_rest()

    async def _settle(self) -> None:
        """Bring the runs of the backup to their end.

        Their clients are gone, so the operator repeats signals and resumes. A payment that the restore has parked or
        held is made only if the ledger does not have it. Otherwise a verdict gives it its result.
        """
        async with self._phase("settle the runs of the backup") as notes:
            operator, client, audit = self._operator, self._operator.client, self._ledger.read()
            old = audit.acknowledged - audit.since_restore
            if (status := (await operator.insist(client.show, HELD)).status) != "paused":
                self._verdict.other.append(f"{HELD} is {status} after the restore")
            await self._nodes[0].call("wake", self._size.runs)
            held, parked = set(), set()
            while live := [each for each in await self._live() if each.id in old]:
                for view in live:
                    if view.blocked and kind_of(view.id) in ONCE:
                        (held if view.held else parked).add(view.id)
                        await self._settle_payment(view, is_paid=view.id in audit.done)
                    elif view.blocked and "may have been done already" in view.reason:
                        await operator.resume(view.id)  # Only a payment must not be repeated.
                    elif view.blocked:
                        raise DrillFailed(f"{view.id} is parked after the restore: {view.reason}")
                    elif view.id in audit.held or view.id in (PAID, UNPAID):
                        with suppress(RunEnded):
                            await operator.signal(view.id)
                            if view.status == "paused":
                                await operator.resume(view.id)
                await asyncio.sleep(0.5)
            if missed := {PAID, UNPAID} - parked:
                self._verdict.other.append(f"the restore has not parked {sorted(missed)}")
            for run in parked:
                self._parked.pop(run, None)
            notes.append(f"{len(parked)} payments parked, {len(held)} held")

    async def _settle_payment(self, view: RunView, *, is_paid: bool) -> None:
        insist, client = self._operator.insist, self._operator.client
        if is_paid:
            result = app.digest_of(app.text_of(view.id))
            await insist(client.resolve, view.id, "step", "done", result=result, request="paid")
        elif view.held:
            await insist(client.resolve, view.id, "step", "again", request="unpaid again")
        else:
            await self._operator.resume(view.id, "unpaid")

    # -------------------------------------------------------------- checks
    async def _check_first(self) -> None:
        while [each for each in await self._live() if each.id != UNPAID and not each.blocked]:
            await asyncio.sleep(0.5)
        await self._check_results(self._ledger.read().acknowledged - {UNPAID})
        await self._check_doctor()

    async def _check_restored(self) -> None:
        async with self._phase("check every run"):
            audit = self._ledger.read()
            await self._check_results(audit.backed_up | audit.since_restore)
            await self._check_doctor()

    async def _check_results(self, runs: Collection[str]) -> None:
        missing = {*runs}
        async for view in self._pages():
            if view.id not in missing:
                continue
            missing.remove(view.id)
            if _is_interrupted(view):
                self._verdict.interrupted.append(f"{view.id} was interrupted")
            elif view.result != app.result_of(view.id):
                what = view.error or view.reason or view.result
                self._verdict.lost.append(f"{view.id} is {view.status}: {what!r:.200}")
        self._verdict.lost += [f"{run} is unknown" for run in missing]

    async def _check_doctor(self) -> None:
        for _ in range(3):  # A group has no leader for a moment while leaders are being spread.
            reports = await asyncio.gather(*map(self._doctor, self._nodes))
            failures = [output for code, output in reports if code]
            if not failures or not all("no leader is known" in each for each in failures):
                break
            await asyncio.sleep(1)
        self._verdict.doctor += failures

    def _check_ledger(self) -> None:
        audit, verdict = self._ledger.read(), self._verdict
        verdict.runs = len(audit.acknowledged)
        verdict.interrupted += audit.repeated
        verdict.over_limit += audit.over_limit
        verdict.other += audit.moved
        verdict.other += [f"{run} was parked: {view.reason}" for run, view in self._parked.items()]
        verdict.other += [
            f"the load has never filled the queue of {kind} runs"
            for kind, limit in LIMITS.items()
            if audit.peak[kind] < limit
        ]
        payments = sum(kind_of(run) in ONCE for run in audit.done)
        self._say(
            f"{audit.begun.total():,} steps began, {payments:,} of them at_most_once; {audit.repeated_after_stop} "
            f"began again after a stop; clients repeated {self._load.repeated} calls"
        )

    # -------------------------------------------------------------- tools
    def _node(self, name: str) -> NodeProcess:
        node = NodeProcess(name, self._ledger)
        self._stack.push_async_callback(node.kill)
        return node

    @asynccontextmanager
    async def _phase(self, name: str) -> AsyncIterator[list[str]]:
        """Limit the time of the body, and report it with the notes that the body adds."""
        began, notes = time.monotonic(), []
        try:
            async with asyncio.timeout(PHASE_SECONDS_MAX):
                yield notes
        except TimeoutError:
            raise DrillFailed(f"{name}: not done after {PHASE_SECONDS_MAX} s") from None
        now = time.monotonic()
        notes += [f"FAILED so far: {line}" for line in self._verdict.violations[:1]]
        self._say(", ".join([f"{now - self._began:4.0f} s  {name}: {now - began:.0f} s", *notes]))

    @asynccontextmanager
    async def _under_load(self, nodes: list[NodeProcess]) -> AsyncIterator[None]:
        """Run the clients during the body, and watch for parked runs."""
        urls = [node.url for node in nodes]
        client = await self._stack.enter_async_context(AsyncClient(urls))
        self._operator = Caller(client, self._ledger)
        async with asyncio.timeout(None) as limit, asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(self._watch())
            async with self._load.on(urls):
                yield
                limit.reschedule(asyncio.get_running_loop().time() + PHASE_SECONDS_MAX)
            watching.cancel()

    async def _watch(self) -> None:
        while True:
            self._parked |= {view.id: view for view in await self._list("parked")}
            await asyncio.sleep(2)

    async def _doctor(self, node: NodeProcess | None = None) -> tuple[int, str]:
        return await command("doctor", "--node", (node or self._nodes[0]).url, check=False)

    async def _until_at_rest(self) -> None:
        """Return when all nodes are up and have equally many places, and no group changes."""
        while True:
            view = await self._operator.insist(self._operator.client.status)
            places = [len(node.groups) for node in view.nodes if node.alive]
            if (
                len(places) == len(view.nodes) == len(self._nodes)
                and max(places) - min(places) <= 1
                and all(g.leader and g.members == g.meant and not g.learners for g in view.groups)
            ):
                return
            await asyncio.sleep(0.5)

    async def _pages(self, status: str | None = None) -> AsyncIterator[RunView]:
        after = None
        while page := await self._operator.insist(
            self._operator.client.list, status, limit=LIST_MAX, after=after
        ):
            for view in page:
                yield view
            after = page[-1].id

    async def _list(self, status: str) -> list[RunView]:
        return [view async for view in self._pages(status)]

    async def _live(self) -> list[RunView]:
        """Return the runs that have not ended; one may change its status between two lists."""
        statuses = ("paused", "running", "parked", "running")
        return [*{v.id: v for status in statuses for v in await self._list(status)}.values()]


def _is_interrupted(view: RunView) -> bool:
    return any(hold.error == "Interrupted" for hold in view.holds)
