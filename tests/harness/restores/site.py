"""A real node with its relay, a SQLite database and a payment provider, on a clock that skips hours."""

import asyncio
import io
import shutil
import sqlite3
import time
from contextlib import ExitStack, closing, contextmanager, redirect_stderr, redirect_stdout
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import patch

import sqlalchemy as sa

from raftoral import Node, Registry, activity, cli, current_attempt
from raftoral.cli.runs import bulk
from raftoral.groups.clock import SystemClock
from raftoral.replay.waits import ComputeWait
from raftoral.runtime.schedules import alarms
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import loss_report, relay
from tests.harness.restores.stories import play
from tests.waiting import until_async


@contextmanager
def skipping_clock():
    """Yield a clock whose ``hour`` is added to this process's time. To a node, a change is a suspend."""
    clock, real_ns = SimpleNamespace(hour=0, origin=datetime.now(UTC)), time.time_ns
    patches = (
        patch.object(time, "time_ns", lambda: real_ns() + clock.hour * 3600 * 10**9),
        patch.object(time, "time", lambda: time.time_ns() / 10**9),
        patch.object(SystemClock, "boottime", lambda _: time.monotonic() + clock.hour * 3600),
        patch.multiple(relay, POLL_S=0.02, RETRY_S=0.05),
        patch.object(alarms, "POLL_S", 0.04),
        patch.object(loss_report, "POLL_S", 0.04),
    )
    with ExitStack() as stack:
        for each in patches:
            stack.enter_context(each)
        yield clock


async def command(*words):
    """Run a command, and return its output."""
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(out):
        code = await asyncio.to_thread(cli.main, [*map(str, words)], ends_process=False)
    assert code == 0, out.getvalue()
    return out.getvalue()


class Site:
    """Everything in one folder. ``paid`` is the provider's ledger: the hour at which it first saw each key."""

    def __init__(self, folder, clock, groups, paid=(), missing_rows="ignore"):
        self.folder, self.data, self.clock = folder, folder / "data", clock
        self.paid, self.node, self._groups = dict(paid), None, groups
        self.shipped = []
        folder.mkdir(exist_ok=True)
        self.engine = sa.create_engine(f"sqlite:///{folder}/app.db", connect_args={"timeout": 60})
        sa.event.listen(self.engine, "connect", lambda db, _: db.execute("pragma synchronous=0"))
        self.sql = Transactions(self.engine, outbox=True, missing_rows=missing_rows)
        self._missing_rows = missing_rows
        self.sql.create_table()
        self.query("create table if not exists books (entry text)")

    def clone(self, folder):
        """Return a copy of this stopped site."""
        shutil.copytree(self.folder, folder)
        return Site(folder, self.clock, self._groups, self.paid, self._missing_rows)

    def copy_database(self, source, target):
        """Replace the contents of one database file, whose connections stay open, with those of another."""
        with (
            closing(sqlite3.connect(source, timeout=60)) as old,
            closing(sqlite3.connect(target, timeout=60)) as new,
        ):
            old.backup(new)

    async def damaged_runs(self):
        """Return the runs that the node names for a missing row, after a comparison that starts now."""
        compared, compare = [], loss_report.LossReport._compare

        async def counted(report):
            await compare(report)
            compared.append({each.run_id for each in report._lost})

        with patch.object(loss_report.LossReport, "_compare", counted):
            await until_async(lambda: compared)
        return compared[0]

    def query(self, sql):
        """Return the rows of a statement."""
        with self.engine.begin() as connection:
            result = connection.execute(sa.text(sql))
            return result.all() if result.returns_rows else None

    async def start(self, **settings):
        """Start the node, and wait until it is at rest."""

        @activity("pay", idempotent=True)
        async def pay():
            self.paid.setdefault(current_attempt().idempotency_key, self.clock.hour)

        @activity("book")
        @self.sql.transactional
        def book(connection, entry):
            connection.execute(sa.text("insert into books values (:entry)"), {"entry": entry})

        @activity("ship")
        async def ship(order):
            self.shipped.append(order)

        registry = Registry(workflows=[play], activities=[pay, book, ship])
        settings |= {"data": self.data, "listen": "127.0.0.1:0", "groups": self._groups}
        self.node = await Node(registry, **settings).start()
        await self.settle()

    async def stop(self):
        """Stop the node, if it runs."""
        if self.node is not None:
            await self.node.stop()
        self.engine.dispose()

    async def runs(self):
        """Return all runs, by id."""
        return {run.id: run for run in await self.node.list(limit=1000)}

    async def settle(self):
        """Wait until only time or a request can change anything."""
        states = []

        async def is_at_rest():
            state = await self.node._with_engine(_idle_state)
            states.append(state and not await self._has_deliverable_row() and state)
            return states[-1] and states[-3:] == [state] * 3

        await until_async(is_at_rest)

    async def _has_deliverable_row(self):
        pending = "select run_id from raftoral_outbox where state = 'pending'"
        if not self.node._engine.services.gate.is_open:
            # New runs wait for the reopening, and so do their signals.
            repeated = self.query(f"{pending} and kind = 'start' and delivered_at is not null")
            runs = await self.runs()
            return repeated or any(
                id in runs for (id,) in self.query(f"{pending} and kind != 'start'")
            )
        rows = self.query(pending)
        return rows and any(["/" not in id or id in await self.runs() for (id,) in rows])

    async def check_shipments(self):
        """Ask the carrier about each run that is parked before its shipment, and continue it."""
        for run in await self.node.list(status="parked"):
            if run.park_code == "restored_repeat" and run.id in self.shipped:
                await self.node.resolve(run.id, "ship", "done")
            elif run.park_code == "restored_repeat":
                await self.node.resume(run.id)
        await self.settle()

    async def resume_all(self):
        """Repeat `bulk resume` until it finds no run. Its pauses last until the node is at rest."""
        loop = asyncio.get_running_loop()

        def pause(_seconds):
            asyncio.run_coroutine_threadsafe(self.settle(), loop).result()

        with patch.object(bulk, "time", SimpleNamespace(time=time.time, sleep=pause)):
            for _ in range(20):
                if "succeeded" not in await command("bulk", "resume", "--yes", "--node", self.data):
                    return
        raise AssertionError("`bulk resume` keeps finding runs")


def _awaits_rows(cached):
    """Return whether a step waits for a look-up, or for the alarm that repeats one."""
    states, core = cached.earlier_rows, cached.core
    if not states or core.replay is None or core.run.status != "running":
        return False
    has_step = any(isinstance(each, ComputeWait) for each in core.replay.waits.values())
    return any(
        rows.is_looking or (has_step and bool(rows.is_suspect or rows.unread_children))
        for rows in states.values()
    )


async def _idle_state(engine):
    """Return the applied indexes of the groups if the node has no work, and else None."""
    executors, clock = engine.executors.values(), engine.services.dev_clock
    for each in executors:
        each.tick()
    await asyncio.sleep(0.002)
    is_busy = clock._running_attempt() or any(each._driver.fences._queues for each in executors)
    is_busy = is_busy or any(
        _awaits_rows(run) for each in executors for run in each.cached.values()
    )
    is_busy = is_busy or any(each.unscanned for each in engine.row_watches.by_table.values())
    if is_busy or not (clock._is_idle() and engine.redelivery.is_done):
        return None
    return [each.store.applied for each in engine.host.groups.values()]
