"""A transactional call or a poll is cancelled at each of its awaits in turn, or cut at each of its requests."""

import asyncio
import types
from contextlib import asynccontextmanager, suppress
from functools import wraps
from itertools import count, product

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.util import greenlet_spawn

from raftoral import Compute, Flow, Node, Registry, activity, current_attempt, durable
from raftoral.sqlalchemy import Transactions
from tests.frameworks import pools

each_driver = pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
each_handle = pytest.mark.parametrize("has_sessions", [False, True], ids=["connection", "session"])

INSERT = sa.text("insert into ledger values (:entry)")
END_SESSIONS = "select pg_terminate_backend(pid, 60000) from pg_stat_activity where datname = '{}'"


@types.coroutine
def interrupted(coroutine, number, interrupt):
    """Await a coroutine, and call `interrupt` at its suspension with this number."""
    resume, argument = coroutine.send, None
    for each in count():
        try:
            future = resume(argument)
        except StopIteration as stop:
            return stop.value
        if each == number:
            interrupt()
        try:
            resume, argument = coroutine.send, (yield future)
        except BaseException as error:
            resume, argument = coroutine.throw, error


@durable("trial")
def trial(number: int) -> Flow[None]:
    """Take one step."""
    yield from Compute("step", "step", number)


class Ledger:
    """A database, and an engine whose pool has one connection."""

    def __init__(self, postgres, driver, has_sessions):
        self.postgres, self.name = postgres, postgres.new_database()
        postgres.query(self.name, "create table ledger (entry text)")
        url = f"postgresql+{driver}://test@127.0.0.1:{postgres.port}/{self.name}"
        self.engine = create_async_engine(url, pool_size=1, max_overflow=0)
        self.sql = Transactions(async_sessionmaker(self.engine) if has_sessions else self.engine)

    def entries(self):
        """Return the entries that have been committed."""
        return [entry for (entry,) in self.postgres.query(self.name, "select entry from ledger")]

    @asynccontextmanager
    async def node(self, step):
        """Run a node with this activity."""
        await self.sql.create_table()
        registry = Registry(workflows=[trial], activities=[activity("step")(step)])
        try:
            async with Node(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
                yield node
        finally:
            await self.engine.dispose()


@each_driver
@each_handle
@pytest.mark.parametrize("ending", ["returns", "raises", "commits"])
def test_the_next_commit_is_stored_after_a_cancellation(postgres, driver, has_sessions, ending):
    """In a transaction that was left open, the commit of asyncpg would only release a savepoint."""
    ledger, cancelled = Ledger(postgres, driver, has_sessions), []

    @ledger.sql.transactional
    async def post(handle) -> None:
        await handle.execute(INSERT, {"entry": "step"})
        if ending == "commits":
            with suppress(Exception):  # It is refused.
                await handle.commit()
        if ending != "returns":
            raise LookupError

    async def call(number):
        task = asyncio.current_task()
        with suppress(LookupError, asyncio.CancelledError):
            await interrupted(post(), number, lambda: cancelled.append(task.cancel()))

    async def step(number: int) -> None:
        await asyncio.create_task(call(number))

    async def main():
        async with ledger.node(step) as node:
            for number in count():
                await node.run(trial, number)
                async with ledger.engine.begin() as own:
                    await own.execute(INSERT, {"entry": f"after {number}"})
                assert f"after {number}" in ledger.entries()
                if len(cancelled) == number:
                    break

    asyncio.run(main())
    assert len(cancelled) > 3


@pytest.mark.in_ci(1)
@each_driver
@each_handle
def test_a_step_commits_once_after_the_loss_of_its_connection(postgres, driver, has_sessions):
    """No error holds it, and none is swallowed."""
    ledger, ended = Ledger(postgres, driver, has_sessions), []

    @ledger.sql.transactional
    async def post(handle, number: int) -> None:
        await handle.execute(INSERT, {"entry": str(number)})

    def end_sessions():
        ended.append(postgres.query("postgres", END_SESSIONS.format(ledger.name)))

    @wraps(post)  # So the step is transactional.
    async def step(number: int) -> None:
        is_first = current_attempt().attempt == 1
        await interrupted(post(number), number if is_first else None, end_sessions)

    async def main():
        async with ledger.node(step) as node:
            for number in count():
                await node.run(trial, number)
                assert ledger.entries().count(str(number)) == 1
                if len(ended) == number:
                    break

    asyncio.run(main())
    assert len(ended) > 3


# ------------------------------------------------------------------ a connection returns as it came
CALLS = ("step", "failing_step", "two_binds", "failing_two_binds", "poll")
LISTENERS = ("none", "connect", "begin", "checkout+checkin")


class Application:
    """The stores of one kind of call, with listeners that query through the driver's cursor."""

    def __init__(self, request, driver, call, listeners):
        self._raises = call.startswith("failing")
        self.stores = [main := pools.Store(request, driver, "main")]
        self.sql = Transactions(main.source, outbox=True)
        if call == "poll":
            self.call = lambda: greenlet_spawn(pools.poll, self.sql)
        elif call.endswith("step"):
            level = "read committed" if main.vendor == "mysql" else "repeatable read"
            self.call = pools.transactional(main, self.sql, self._write, isolation=level)
        else:
            self.stores.append(pools.Store(request, driver, "archive"))
            self.call = pools.transactional(main, pools.two_binds(*self.stores), self._write)
        for store, event in product(self.stores, {*listeners.split("+")} - {"none"}):
            # psycopg refuses `isolation` in the transaction of a `checkout` listener.
            may_stay_open = event == "begin" or (event == "checkout" and not call.endswith("step"))
            store.listen(event, commits=not may_stay_open)

    def _write(self, handle):
        for entry in ("main", "archive")[: len(self.stores)]:
            handle.execute(sa.text(f"insert into ledger values ('{entry}')"))
        if self._raises:
            raise LookupError

    async def sweep(self, disturb, *, may_be_dead=False):
        """Check the pools after `disturb(0)`, `disturb(1)`, ... in a step, until one comes too late to disturb."""
        outcomes = []

        async def step(number: int) -> None:
            outcomes.append(await asyncio.create_task(disturb(number)))

        await pools.create_tables(self.sql)
        levels = [await greenlet_spawn(each.request, "before") for each in self.stores]
        registry = Registry(workflows=[trial], activities=[activity("step")(step)])
        try:
            async with Node(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
                for number in count():
                    await node.run(trial, number)
                    for store, level in zip(self.stores, levels, strict=True):
                        await store.check(f"after {number}", level, may_be_dead=may_be_dead)
                    if not outcomes[-1]:
                        return number
        finally:
            for store in self.stores:
                await greenlet_spawn(store.engine.dispose)


@pytest.mark.in_ci("asyncpg-step-begin")
@pytest.mark.long
@pytest.mark.parametrize(
    ("driver", "call", "listeners"), [*product(pools.ASYNC_DRIVERS, CALLS, LISTENERS)]
)
def test_a_connection_returns_as_it_came_after_a_cancellation(request, driver, call, listeners):
    """The pool has all its places and no more, no transaction is open, and each connection has its earlier level."""
    application = Application(request, driver, call, listeners)

    async def cancel_at(number):
        task, cancelled = asyncio.current_task(), []
        try:
            await interrupted(application.call(), number, lambda: cancelled.append(task.cancel()))
        except LookupError, asyncio.CancelledError:
            pass
        except sa.exc.DBAPIError:  # The driver has closed its connection at the cancellation.
            assert cancelled
        return bool(cancelled)

    assert asyncio.run(application.sweep(cancel_at)) > 0


@pytest.mark.long
@pytest.mark.in_ci("psycopg-poll-connect", "psycopg2-two_binds-none", "pymysql-step-connect")
@pytest.mark.parametrize(
    ("driver", "call", "listeners"),
    [*product(sorted({*pools.SCHEMES} - {"aiosqlite"}), ("step", "two_binds", "poll"), LISTENERS)],
)
def test_a_connection_returns_as_it_came_after_a_cut(request, driver, call, listeners):
    """The same holds if the network fails at any request."""
    application = Application(request, driver, call, listeners)

    async def cut_at(number):
        requests = count()
        for store in application.stores:
            store.link.on_request = lambda _data: next(requests) == number
        error = None
        try:
            await application.call()
        except Exception as raised:
            error = repr(raised)
        for store in application.stores:
            store.link.on_request = None
        was_cut = next(requests) > number
        assert was_cut or error is None
        return was_cut

    assert asyncio.run(application.sweep(cut_at, may_be_dead=True)) > 0
