"""Transactional activities with SQLAlchemy: connections and sessions, sync and async."""

import asyncio
import inspect
import subprocess
import sys
from contextlib import contextmanager
from contextvars import Context

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from raftoral import UsageError, WorkflowFailed, activity, remember
from raftoral.replay.context import ActivityContext, attempt_context
from raftoral.replay.rules import EARLIER
from raftoral.runtime.execution.results import PlainResults
from raftoral.security.keys import create_ring
from raftoral.sqlalchemy import Transactions
from raftoral.testing import run
from tests.frameworks import contract
from tests.frameworks.contract import *  # noqa: F403
from tests.frameworks.contract import _fresh  # noqa: F401

pytestmark = pytest.mark.xdist_group("frameworks")

INSERT = sa.text("insert into items (item) values (:item)")


class Backend:
    """See `contract`."""

    def __init__(self, url, *, session=True, is_async=False):
        self.plain = self.engine = source = sa.create_engine(url, poolclass=sa.NullPool)
        if is_async:
            url = url.replace("sqlite:", "sqlite+aiosqlite:")
            source = create_async_engine(url, poolclass=sa.NullPool)
            self.engine = source.sync_engine
        self.sessions = (async_sessionmaker if is_async else orm.sessionmaker)(source)
        self.sql = Transactions(self.sessions if session else source)
        self._finish = asyncio.run if is_async else lambda result: result
        self._finish(self.sql.create_table())
        self._finish(self.sql.create_table())
        self.query("create table items (item text)")

        def write(handle, item):
            handle.execute(INSERT, {"item": item})
            return contract.behave(item)

        async def write_async(handle, item):
            await handle.execute(INSERT, {"item": item})
            return await asyncio.to_thread(contract.behave, item)

        self.write = self.sql.transactional(write_async if is_async else write)

    def query(self, sql):
        """Execute a statement."""
        with self.plain.begin() as connection:
            result = connection.execute(sa.text(sql))
            return result.all() if result.returns_rows else None

    def purge(self, node, older_than):
        """Purge."""
        return self._finish(self.sql.purge(node, older_than=older_than))

    @contextmanager
    def statements(self):
        """List the statements."""
        seen = []

        def note(_connection, _cursor, statement, *_):
            seen.append(statement)

        sa.event.listen(self.engine, "before_cursor_execute", note)
        yield seen
        sa.event.remove(self.engine, "before_cursor_execute", note)


def postgres_url(postgres):
    """Return the URL of a new database."""
    return f"postgresql+psycopg://test@127.0.0.1:{postgres.port}/{postgres.new_database()}"


@pytest.fixture(
    scope="module",
    params=["sqlite-session", "sqlite-async", "postgres", "postgres-async-session"],
)
def backend(request, tmp_path_factory):
    """Return each kind of source."""
    url = f"sqlite:///{tmp_path_factory.mktemp('sql')}/db"
    if "postgres" in request.param:
        url = postgres_url(request.getfixturevalue("postgres"))
    return Backend(url, session="session" in request.param, is_async="async" in request.param)


@pytest.fixture
def local(tmp_path):
    """Return sessions on SQLite."""
    return Backend(f"sqlite:///{tmp_path}/db")


def step(function, item="x"):
    """Return the outcome of a simulated run with this function as its step."""
    return run(contract.order, item, mocks={"write": function})


def error_of(outcome):
    """Return the failure of a simulated run."""
    with pytest.raises(WorkflowFailed) as raised:
        _ = outcome.result
    return raised.value


@pytest.mark.parametrize("swallows", [False, True])
@pytest.mark.parametrize("end", ["commit", "rollback"])
@pytest.mark.parametrize("session", [False, True])
def test_an_activity_cannot_end_its_transaction(tmp_path, session, end, swallows):
    """Nothing is committed, not even later through the pooled connection."""
    local = Backend(f"sqlite:///{tmp_path}/db")
    engine = sa.create_engine(local.plain.url, poolclass=sa.StaticPool)

    @Transactions(orm.sessionmaker(engine) if session else engine).transactional
    def write(handle, item):
        handle.execute(INSERT, {"item": item})
        try:
            getattr(handle, end)()
        except UsageError:
            if not swallows:
                raise

    assert "must not end its own transaction" in error_of(step(write)).message
    with engine.begin() as connection:
        connection.execute(INSERT, {"item": "other"})
    engine.dispose()
    assert local.query("select item from items") == [("other",)]
    assert not local.query("select 1 from raftoral_results")


def test_functions_compose(local):
    """A nested call joins the transaction; a second one in a plain activity needs a name."""

    @local.sql.transactional
    def outer(session, item):
        local.write("inner")
        with pytest.raises(ZeroDivisionError), session.begin_nested():
            session.execute(INSERT, {"item": "savepoint"}) and 1 / 0
        return 1 / len(item)

    assert error_of(step(outer, "")).name == "ZeroDivisionError"
    assert not local.query("select 1 from items")
    assert (
        "second transaction"
        in error_of(step(lambda _: [local.write("a"), local.write("b")])).message
    )
    named = step(lambda _: local.write("c") + remember("d", local.write, "d"))
    assert named.result == "c 1d 1"
    assert local.write("direct") == "direct 1"
    assert sorted(local.query("select item from items")) == [("a",), ("c",), ("d",), ("direct",)]
    assert len(local.query("select 1 from raftoral_results")) == 3


def test_the_orm_is_flushed_and_its_hooks_see_the_commit(local):
    """An error in a hook after the commit does not fail the step."""

    class Base(orm.DeclarativeBase):
        pass

    class Item(Base):
        __tablename__ = "items"
        item = sa.Column(sa.Text, primary_key=True)

    class Shop:
        @local.sql.transactional
        def write(self, session: orm.Session, item: str) -> str:
            session.add(Item(item=item))
            return "added"

    seen = []

    @sa.event.listens_for(local.sessions, "after_commit")
    def hook(_session):
        seen.extend(local.query("select item from items"))
        raise RuntimeError("hook")

    assert str(inspect.signature(Shop().write)) == "(item: str) -> str"
    assert step(Shop().write).result == "added"
    assert seen == [("x",)]


@pytest.mark.parametrize("committed", [False, True])
@pytest.mark.parametrize("reachable", [False, True])
def test_a_commit_whose_response_is_lost(postgres, monkeypatch, committed, reachable):
    """The attempt finds out what happened, or else says that the outcome is unknown."""
    backend = Backend(postgres_url(postgres))

    def break_off(connection):
        monkeypatch.undo()
        if committed:
            connection.commit()
        connection.rollback()
        if not reachable:
            monkeypatch.setattr(backend.engine, "connect", lambda: 1 / 0)
        raise OSError("connection lost")

    monkeypatch.setattr(backend.engine.dialect, "do_commit", break_off)
    outcome = step(backend.write)
    monkeypatch.undo()
    assert contract.rows(backend, "x") == committed
    if committed and reachable:
        assert outcome.result == "x 1"
    else:
        assert error_of(outcome).name == "OSError"
        assert (error_of(outcome).details.get("outcome") == "unknown") is not reachable


def test_a_result_is_checked_by_the_rules_of_its_run(local):
    """A run of the previous release cannot store an undeclared float, so its SQL must not commit."""
    context = ActivityContext("old", 0, "write", 1, 1, rules=EARLIER)
    context.pulse.results = PlainResults("1")
    contract.behaviours["x"] = lambda: 0.5
    variables = Context()
    variables.run(attempt_context.set, context)
    with pytest.raises(WorkflowFailed, match="BadResult"):
        variables.run(local.write, "x")
    assert contract.rows(local, "x") == 0


def test_mistakes_are_named(local):
    """At the decorator where that is possible."""

    async def coroutine(session):
        pass

    for function, words in [
        (activity("a")(lambda session: None), "above `@transactional`"),
        (coroutine, "must be a plain function"),
        (lambda: None, "needs a first parameter"),
    ]:
        with pytest.raises(UsageError, match=words):
            local.sql.transactional(function)
    with pytest.raises(UsageError, match="engine or a sessionmaker"):
        Transactions("sqlite://")
    with pytest.raises(UsageError, match="exactly one engine"):
        Transactions(orm.sessionmaker()).create_table()
    with pytest.raises(UsageError, match="returns a coroutine"):
        local.sql.transactional(lambda session: coroutine(session))()
    autocommit = local.plain.execution_options(isolation_level="AUTOCOMMIT")
    with pytest.raises(UsageError, match="without AUTOCOMMIT"):
        Transactions(autocommit).transactional(lambda connection: None)()


APP = """
import os
from dataclasses import dataclass
from decimal import Decimal
import sqlalchemy as sa
from raftoral import BlockingNode, Compute, Flow, Registry, activity, current_attempt, workflow
from raftoral.sqlalchemy import Transactions

engine = sa.create_engine("sqlite:///db")
sql = Transactions(engine)

@dataclass
class Receipt:
    total: Decimal
    attempt: int

@sql.transactional
def write(connection: sa.Connection, total: Decimal) -> Receipt:
    connection.execute(sa.text("insert into items values ('x')"))
    return Receipt(total, current_attempt().attempt)

@activity("pay", process=True)
def pay(total: Decimal) -> Receipt:
    receipt = write(total)
    assert isinstance(receipt, Receipt)
    if current_attempt().attempt == 1:
        os._exit(1)
    return receipt

@workflow("order", version=1)
def order() -> Flow[Receipt]:
    return (yield from Compute("pay", pay, Decimal("4111.10")).retry(2))

if __name__ == "__main__":
    registry = Registry(workflows=[order], activities=[pay])
    with BlockingNode(registry, listen="127.0.0.1:0", groups=1, encryption="keys") as node:
        assert node.run(order) == Receipt(Decimal("4111.10"), 1)
"""


@pytest.mark.processes
def test_a_worker_process_that_dies_after_its_commit(local, tmp_path):
    """The next process gets the typed result, which its node decrypts."""
    create_ring(tmp_path / "keys")
    (tmp_path / "app.py").write_text(APP)
    subprocess.run([sys.executable, "app.py"], cwd=tmp_path, check=True)
    assert contract.rows(local, "x") == 1
    assert b"4111" not in local.query("select result from raftoral_results")[0][0]
