"""Transactional activities with SQLAlchemy: connections and sessions, sync and async."""

import asyncio
import inspect
import subprocess
import sys
import threading
from contextvars import Context

import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy import orm

from raftoral import Compute, Flow, UsageError, WorkflowFailed, activity, durable, remember
from raftoral.replay.activity.context import ActivityContext, attempt_context
from raftoral.replay.rules import EARLIER
from raftoral.replay.transactional import StepInfo
from raftoral.runtime.execution.activities.results import PlainResults
from raftoral.security.keys import create_ring
from raftoral.sqlalchemy import Transactions
from raftoral.testing import run
from raftoral.transactions.rows import as_mariadb_uuid, key_of
from tests.frameworks import contract
from tests.frameworks.backends import INSERT, Backend
from tests.frameworks.contract import *  # noqa: F403
from tests.frameworks.contract import _fresh  # noqa: F401
from tests.frameworks.urls import new_url

pytestmark = pytest.mark.xdist_group("frameworks")


@pytest.fixture(
    scope="module",
    params=[
        "sqlite-session",
        "sqlite-async",
        "postgres",
        "postgres-async-session",
        "postgres-asyncpg",
        pytest.param("mariadb", marks=pytest.mark.release),
    ],
)
def backend(request):
    """Return each kind of source."""
    url = new_url(request, request.param)
    driver = "asyncpg" if "asyncpg" in request.param else "psycopg"
    return Backend(
        url, session="session" in request.param, is_async="async" in request.param, driver=driver
    )


@pytest.fixture
def local(tmp_path):
    """Return sessions on SQLite."""
    return Backend(f"sqlite:///{tmp_path}/db")


def step(function, item="x"):
    """Return the outcome of a simulated run with this function as its step."""
    return run(contract.order, item, mocks={"write": function})


def error_of(function, item="x"):
    """Return the error that holds such a step."""
    return contract.simulated_failure(function, item)


@pytest.mark.sampled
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

    assert "must not end its own transaction" in error_of(write).message
    with engine.begin() as connection:
        connection.execute(INSERT, {"item": "other"})
    engine.dispose()
    assert local.query("select item from items") == [("other",)]
    assert not local.query("select 1 from raftoral_results where result is not null")


def test_functions_compose(local):
    """A nested call joins the transaction; a second one in a plain activity needs a name."""

    @local.sql.transactional
    def outer(session, item):
        local.write("inner")
        with pytest.raises(ZeroDivisionError), session.begin_nested():
            session.execute(INSERT, {"item": "savepoint"}) and 1 / 0
        return 1 / len(item)

    assert error_of(outer, "").name == "ZeroDivisionError"
    assert not local.query("select 1 from items")
    assert "second transaction" in error_of(lambda _: [local.write("a"), local.write("b")]).message
    named = step(lambda _: local.write("c") + remember("d", local.write, "d"))
    assert named.result == "c 1d 1"
    assert local.write("direct") == "direct 1"
    assert sorted(local.query("select item from items")) == [("a",), ("c",), ("d",), ("direct",)]
    assert len(local.query("select 1 from raftoral_results where result is not null")) == 3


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

    # Since Python 3.14, the annotations are strings.
    assert str(inspect.signature(Shop().write)).replace("'", "") == "(item: str) -> str"
    assert step(Shop().write).result == "added"
    assert seen == [("x",)]


@pytest.mark.long
@pytest.mark.parametrize("committed", [False, True])
@pytest.mark.parametrize("reachable", [False, True])
def test_a_commit_whose_response_is_lost(request, monkeypatch, committed, reachable):
    """The attempt finds out what happened, or else says that the outcome is unknown."""
    backend = Backend(new_url(request, "postgres"))

    def break_off(connection):
        monkeypatch.undo()
        if committed:
            connection.commit()
        connection.rollback()
        if not reachable:
            monkeypatch.setattr(backend.engine, "connect", lambda: 1 / 0)
        raise OSError("connection lost")

    monkeypatch.setattr(backend.engine.dialect, "do_commit", break_off)
    if committed and reachable:
        assert step(backend.write).result == "x 1"
    else:
        error = error_of(backend.write)
        assert error.name == "OSError"
        assert (error.details.get("outcome") == "unknown") is not reachable
    monkeypatch.undo()
    assert contract.rows(backend, "x") == committed


def test_a_result_is_checked_by_the_rules_of_its_run(local):
    """A run of the previous release cannot store an undeclared float, so its SQL must not commit."""
    context = ActivityContext("old", 0, "write", 1, 1, rules=EARLIER)
    context.pulse.results = PlainResults(StepInfo("1"))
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


def test_keys_are_those_of_the_last_release(mariadb):
    """For MariaDB, exactly those are changed that it would refuse."""
    context = ActivityContext("order-1", 0, "payment", 1, 1)
    assert key_of(context, "1767225600000") == "3744d66dc27b96bcbd8ab53d5bfd4c05"
    keys = [
        f"{'1' * 12}{six:02x}11{eight:02x}{'1' * 14}"
        for six in (0x10, 0x7F, 0x80, 0xFF)
        for eight in range(256)
    ]
    casts = ", ".join(
        f"cast('{key}' as uuid), cast('{as_mariadb_uuid(key)}' as uuid)" for key in keys
    )
    (values,) = mariadb.query(f"select {casts}")
    assert all(values[1::2])
    assert [bool(each) for each in values[::2]] == [key == as_mariadb_uuid(key) for key in keys]


class Account(sqlmodel.SQLModel, table=True):
    """A row that an activity returns."""

    __table_args__ = {"extend_existing": True}
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    balance: int


def test_what_is_recorded_is_what_was_committed(local):
    """The database computes parts of the row, and a hook changes it after the commit."""
    Account.__table__.create(local.plain)
    returned = []

    @local.sql.transactional
    def open_account(session) -> list[Account]:
        session.add(account := Account(balance=100))
        session.flush()
        account.balance = Account.balance - 30
        returned.append([account])
        return returned[-1]

    @durable("open")
    def opening() -> Flow[list[tuple[int, int]]]:
        return [(each.id, each.balance) for each in (yield from Compute("open", open_account))]

    assert run(opening, real=True).result == [(1, 70)]
    sa.event.listen(local.sessions, "after_commit", lambda _: returned[-1].clear())
    assert run(opening, real=True).result == [(2, 70)]


@pytest.mark.long
@pytest.mark.parametrize("difference", ["nothing", "search_path", "translation", "other option"])
def test_functions_join_only_if_their_engines_agree(request, difference):
    """With two schemas each has its transaction and its row. With one table and two settings, neither can."""
    first = Backend(new_url(request, "postgres"), session=False)
    first.query("create schema other create table items (item text)")
    options = {"search_path": "-csearch_path=other", "other option": "-capp.tenant=2"}
    engine = sa.create_engine(
        first.plain.url,
        poolclass=sa.NullPool,
        connect_args={"options": options[difference]} if difference in options else {},
    )
    if difference == "translation":
        engine = first.plain.execution_options(schema_translate_map={None: "other"})
    second = Transactions(engine)
    second.create_table()
    items = sa.Table("items", sa.MetaData(), sa.Column("item", sa.Text))

    @second.transactional
    def inner(connection):
        connection.execute(items.insert().values(item="inner"))
        return "written"

    outer = first.sql.transactional(lambda _connection, _item: inner())
    if difference == "other option":
        assert "Use one engine" in error_of(outer).message
    else:
        step(outer)
    counts = [len(first.query(f"select 1 from {each}.items")) for each in ("public", "other")]
    assert counts == {"nothing": [1, 0], "other option": [0, 0]}.get(difference, [0, 1])


@durable
def once(item: str) -> Flow[str]:
    """Write one item in one attempt at most."""
    return (yield from Compute("write", "write", item).at_most_once())


@pytest.mark.long
def test_serialization_failures_are_retried_within_bounds(request, monkeypatch):
    """Not in an `at_most_once` step. The level holds for one step, which keeps its own lock timeout."""
    monkeypatch.setattr("raftoral.transactions.steps.LONGEST_DELAY_S", 0)
    backend = Backend(new_url(request, "postgres"), session=False)
    backend.query("insert into items values ('')")
    conflicts = []

    @backend.sql.transactional(isolation="serializable")
    def write(connection, item):
        if conflicts and conflicts.pop():
            # raftoral: allow RPY38 because it stands for another process
            backend.query("update items set item = item")
        connection.execute(sa.text("update items set item = item || :item"), {"item": item})
        return connection.scalar(
            sa.text(
                "select current_setting('transaction_isolation') || current_setting('lock_timeout')"
            )
        )

    conflicts[:] = [True] * 19
    assert step(write).result == "serializable0"
    conflicts[:] = [True] * 21
    assert "could not serialize" in error_of(write).message
    assert conflicts == [True]
    assert "could not serialize" in contract.simulated_failure(write, "y", workflow=once).message
    assert backend.query("select item from items") == [("x",)]
    with pytest.raises(UsageError, match="cannot join"):
        backend.sql.transactional(lambda _: write("z"))()


@pytest.mark.long
def test_serializable_steps_do_not_conflict_over_their_rows(request):
    """Each has inserted its row before any writes its result, and none may be repeated."""
    backend, together = Backend(new_url(request, "postgres"), session=False), threading.Barrier(4)
    backend.query("analyze raftoral_results")

    def write(connection, item):
        connection.execute(INSERT, {"item": item})
        together.wait(60)
        return item

    backend.write = backend.sql.transactional(isolation="serializable")(write)
    with contract.node_of(backend) as node:
        runs = [node.start(contract.order, "x") for _ in range(together.parties)]
        assert [each.result() for each in runs] == ["x"] * together.parties


@pytest.mark.parametrize("kind", ["postgres", "mariadb"])
def test_a_deadlock_is_retried(request, kind):
    """Two steps change two rows in opposite orders."""
    backend, together = Backend(new_url(request, kind), session=False), threading.Barrier(2)
    backend.query("create table sums (id integer primary key, total integer)")
    backend.query("insert into sums values (1, 0), (2, 0)")

    def write(connection, item):
        for row in item:
            connection.execute(sa.text(f"update sums set total = total + 1 where id = {row}"))
            if row == item[0] and contract.behave(item).endswith(" 1"):
                together.wait(60)
        return item

    backend.write = backend.sql.transactional(write)
    with contract.node_of(backend) as node:
        runs = [node.start(contract.order, item) for item in ("12", "21")]
        assert [each.result() for each in runs] == ["12", "21"]
    assert backend.query("select total from sums") == [(2,), (2,)]


@pytest.mark.long
def test_an_async_session_starts_a_run(request):
    """The node finds the database in its registry, and delivers on the application's loop."""
    backend = Backend(new_url(request, "postgres"), is_async=True, driver="asyncpg", outbox=True)

    async def start():
        async with backend.sessions.begin() as session:
            # raftoral: allow RPY38 because the node of other tests may be running
            return await backend.sql.start(session, contract.order, ["x"])

    run_id = asyncio.run(start())
    with contract.node_of(backend) as node:
        contract.until(node.list)
        assert node.wait(run_id).result == "x 1"


APP = """
import os
from dataclasses import dataclass
from decimal import Decimal
import sqlalchemy as sa
from raftoral import BlockingNode, Compute, Flow, Registry, activity, current_attempt, durable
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

@activity("pay", process=True, idempotent=True)
def pay(total: Decimal) -> Receipt:
    receipt = write(total)
    assert isinstance(receipt, Receipt)
    if current_attempt().attempt == 1:
        os._exit(1)
    return receipt

@durable
def order() -> Flow[Receipt]:
    return (yield from Compute("pay", pay, Decimal("4111.10")).retry(2))

@activity("decline", process=True)
@sql.transactional
def decline(connection: sa.Connection) -> None:
    raise ValueError("4111")

@sql.transactional
def erase(connection: sa.Connection, total: Decimal) -> None:
    connection.execute(sa.text("delete from items"))

@activity("vary", process=True)
def vary() -> None:
    (write if current_attempt().attempt == 1 else erase)(Decimal(1))
    raise ValueError

@durable
def other(name: str) -> Flow[None]:
    yield from Compute(name, name).raises(ValueError).retry(2, first="1ms")

if __name__ == "__main__":
    registry = Registry(workflows=[order, other], activities=[pay, decline, vary])
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1, encryption="keys") as node:
        assert node.run(order) == Receipt(Decimal("4111.10"), 1)
        assert node.wait(node.start(other, "decline").id).error.message == "4111"
        assert node.wait(node.start(other, "vary").id, or_parked=True).status == "parked"
"""


@pytest.mark.long
@pytest.mark.processes
def test_a_worker_process_that_dies_after_its_commit(local, tmp_path):
    """The next process gets the typed result, which its node decrypts. Processes also bar, and compare calls."""
    create_ring(tmp_path / "keys")
    (tmp_path / "app.py").write_text(APP)
    subprocess.run([sys.executable, "app.py"], cwd=tmp_path, check=True)
    assert contract.rows(local, "x") == 2
    stored = local.query(
        "select coalesce(result, failure) from raftoral_results where run_id <> ''"
    )
    assert [b"4111" in each for (each,) in stored] == [False] * 3
