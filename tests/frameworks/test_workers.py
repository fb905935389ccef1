"""Transactional steps on workers that are lost. `tests.through_worker` runs the other tests of this folder on one."""

import asyncio
import math
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest
import sqlalchemy as sa

from raftoral import Compute, Flow, Node, Registry, Worker, durable
from raftoral.runtime.execution.driver import pending_bars
from raftoral.runtime.execution.remote import sessions
from raftoral.sqlalchemy import Transactions
from tests.frameworks import teller
from tests.frameworks.fences import pay, unreachable
from tests.frameworks.urls import new_url
from tests.waiting import until_async

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("frameworks")]


@durable
def deposit(cents: int, once: bool = False) -> Flow[None]:
    """Post an amount."""
    step = Compute("post", "post", cents)
    yield from step.at_most_once() if once else step


class Branch:
    """A database with one account, and a node that knows nothing of it."""

    def __init__(self, url, data=":memory:", **options):
        self.url, self.engine = url, sa.create_engine(url, poolclass=sa.NullPool)
        self.sql = Transactions(self.engine, **options)
        self.sql.create_table()
        self.query("create table account as select 0 as cents")
        self.node = Node(
            Registry(workflows=[deposit, pay]),
            data=data,
            listen="127.0.0.1:0",
            http="127.0.0.1:0",
            groups=1,
        )

    def query(self, sql):
        """Return the first column of a statement's rows."""
        with self.engine.begin() as connection:
            result = connection.execute(sa.text(sql))
            return result.scalars().all() if result.returns_rows else None

    @asynccontextmanager
    async def worker(self, *scopes):
        """Run a worker with one slot in this process."""
        token = await self.node.create_token(["work", *scopes])
        async with Worker(teller.registry_of(self.sql), self.node.url, token=token, slots=1):
            yield

    @asynccontextmanager
    async def doomed_worker(self, token, name, moment):
        """Run `tests.frameworks.teller` until it has sent itself its signal."""
        command = [
            sys.executable,
            "-m",
            teller.__name__,
            self.url,
            self.node.url,
            token,
            name,
            moment,
        ]
        with await asyncio.to_thread(subprocess.Popen, command) as process:
            try:
                flags = os.WEXITED | os.WSTOPPED | os.WNOWAIT | os.WNOHANG
                await until_async(lambda: os.waitid(os.P_PID, process.pid, flags))
                yield process
            finally:
                process.kill()

    async def give_up(self, run_id, step):
        """Fail a step by a verdict, once it is held."""

        async def is_held():
            return (await self.node.show(run_id)).holds

        await until_async(is_held)
        await self.node.resolve(run_id, step, "fail")

    async def expire_lease(self):
        """End the doomed worker's lease without waiting for it."""

        async def is_gone(engine):
            doomed = [
                each for each in engine.remote.dispatcher.sessions.values() if each.name == "doomed"
            ]
            for each in doomed:
                each.heard_at = -math.inf
            return not doomed

        await until_async(lambda: self.node._with_engine(is_gone))


@pytest.mark.in_ci("SIGSTOP-before-False-31")
@pytest.mark.parametrize(
    ("name", "moment", "once", "cents"),
    [
        ("SIGKILL", "before", False, 31),
        ("SIGKILL", "after", True, 31),
        ("SIGSTOP", "before", False, 31),
        ("SIGSTOP", "before", True, 1),
    ],
)
def test_a_lost_worker_commits_exactly_what_its_run_records(request, name, moment, once, cents):
    """A frozen one keeps the account locked, and the step that waits for that lock has the only other slot.

    The verdict `fail` completes a step that has committed.
    """
    branch = Branch(new_url(request, "postgres"))

    async def main():
        async with branch.node as node:
            await node.start(deposit, 30, once, id="lost")
            async with (
                branch.doomed_worker(await node.create_token("work"), name, moment) as process,
                branch.worker(),
            ):
                await node.start(deposit, 1, id="other")
                waiting = "select 1 from pg_stat_activity where wait_event_type = 'Lock'"
                await until_async(lambda: name == "SIGKILL" or branch.query(waiting))
                await branch.expire_lease()
                try:
                    if once:
                        await branch.give_up("lost", "post")
                    views = [await node.wait(each, timeout=60) for each in ("lost", "other")]
                finally:
                    process.send_signal(signal.SIGCONT)
                    process.wait()
        return [view.status for view in views]

    assert asyncio.run(main()) == ["failed" if cents == 1 else "completed", "completed"]
    assert branch.query("select cents from account") == [cents]
    assert branch.query("select run_id from raftoral_results where result is null") == ["lost"] * (
        cents == 1
    )


def test_a_saga_resolves_a_step_whose_timeout_is_shorter_than_a_round_trip(request, monkeypatch):
    """Its probe would otherwise time out for ever."""
    branch, respond = Branch(new_url(request, "sqlite")), sessions.respond

    async def respond_late(*arguments):
        await asyncio.sleep(0.11)
        return await respond(*arguments)

    monkeypatch.setattr(sessions, "respond", respond_late)

    async def is_resolving():
        return any("#outcome" in each.path for each in (await branch.node.show("r")).attempts)

    async def main():
        async with branch.node as node, branch.worker():
            with unreachable(branch):
                await node.start(pay, "timeout", id="r")
                await branch.give_up("r", "debit")
                await until_async(is_resolving)
            return (await node.wait("r", timeout=60)).error

    assert asyncio.run(main()).name in ("ConnectionRefusedError", "Timeout")
    assert branch.query("select cents from account") == [0]


def test_a_worker_delivers_and_purges_only_if_its_token_allows(request, caplog):
    """Otherwise it says so, and runs steps."""
    branch = Branch(new_url(request, "sqlite"), outbox=True, purge_after="100ms")
    with branch.engine.begin() as connection:
        branch.sql.start(connection, deposit, [30], id="sent")

    async def main():
        async with branch.node as node:
            async with branch.worker():
                await node.run(deposit, 1)
                await until_async(lambda: "leaves the outbox and the purge" in caplog.text)
            assert branch.query("select state from raftoral_outbox") == ["pending"]
            async with branch.worker("read", "values", "act"):
                await until_async(lambda: branch.query("select cents from account") == [31])
                rows = "select 1 from raftoral_results where run_id <> '' union select 1 from raftoral_outbox"
                await until_async(lambda: not branch.query(rows))

    asyncio.run(main())


def test_a_bar_waits_for_the_next_worker_even_if_its_activity_was_forgotten(
    request, tmp_path, monkeypatch, caplog
):
    """The node restarts meanwhile, so only the group's record of the bar is left."""
    monkeypatch.setattr(pending_bars, "PASS_EVERY_S", 0.01)
    branch = Branch(new_url(request, "sqlite"), data=tmp_path)

    async def main():
        async with branch.node as node:
            async with branch.worker():
                pass
            await node.start(deposit, 30, id="ended")
            await until_async(lambda: node._engine.remote.dispatcher.backlogs)
            await node.terminate("ended")
            await node._with_engine(lambda engine: engine.remote.offering.forget("post"))
        async with branch.node:
            await until_async(lambda: "cannot get its bar" in caplog.text)
            async with branch.worker():
                await until_async(
                    lambda: (
                        branch.query("select run_id from raftoral_results where run_id <> ''")
                        == ["ended"]
                    )
                )

    asyncio.run(main())
    assert branch.query("select cents from account") == [0]
