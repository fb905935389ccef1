"""What belongs to a transaction of SQLAlchemy: routed sessions, functions that join it, and rows of the outbox."""

import asyncio
import re
from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from raftoral import (
    BlockingNode,
    Compute,
    Flow,
    Registry,
    UsageError,
    activity,
    durable,
    emit,
)
from raftoral.sqlalchemy import Transactions
from raftoral.testing import run
from raftoral.transactions import steps
from tests.frameworks.contract import simulated_failure
from tests.frameworks.urls import new_url
from tests.waiting import until

pytestmark = pytest.mark.xdist_group("frameworks")


class Base(orm.DeclarativeBase):
    """The tables of these tests."""


class Item(Base):
    """A row."""

    __tablename__ = "items"
    id = sa.Column(sa.Integer, primary_key=True)
    name = sa.Column(sa.String(20), nullable=False, unique=True)


@durable
def order(attempts: int = 1) -> Flow[None]:
    """Make one step."""
    yield from Compute("write", "write").retry(attempts, first="1ms")


def step(function, attempts=1):
    """Return the result of a simulated run with this function as its step."""
    return run(order, attempts, mocks={"write": function}).result


def error_of(function):
    """Return the error that holds such a step."""
    return simulated_failure(function, workflow=order)


def new_engine(request, kind="sqlite"):
    """Return an engine for a new database with all tables."""
    engine = sa.create_engine(new_url(request, kind), poolclass=sa.NullPool)
    Base.metadata.create_all(engine)
    Transactions(engine, outbox=True).create_table()
    return engine


@pytest.fixture
def engine(request):
    """Return a new database on SQLite, or of the kind that the test asks for."""
    return new_engine(request, getattr(request, "param", "sqlite"))


def column(engine, sql="select name from items order by name"):
    """Return the first column of a query."""
    with engine.connect() as connection:
        return connection.scalars(sa.text(sql)).all()


def routed(engine, choose):
    """Return sessions whose `get_bind` returns `choose(session)`."""

    class Routing(orm.Session):
        def get_bind(self, *_args, **_kwargs):
            return choose(self)

    return orm.sessionmaker(engine, class_=Routing)


def add(handle, name):
    """Add an item through a session or a connection."""
    if isinstance(handle, orm.Session):
        handle.add(Item(name=name))
    else:
        handle.execute(sa.insert(Item).values(name=name))


@pytest.mark.parametrize("target", ["engine", "options", "twin"])
def test_a_routed_session_stays_in_the_transaction(engine, target):
    """A failure after the commit repeats nothing, and the activity cannot commit."""
    twin = sa.create_engine(engine.url, poolclass=sa.NullPool)
    bind = {"engine": engine, "options": engine.execution_options(), "twin": twin}[target]
    sql, calls = Transactions(routed(engine, lambda _: bind)), []

    def write(session):
        calls.append(add(session, "once"))
        sa.event.listen(session, "after_commit", lambda _: 1 / 0)

    assert (step(sql.transactional(write), 3), len(calls)) == (None, 1)
    error = error_of(sql.transactional(lambda session: add(session, "early") or session.commit()))
    assert "must not end its own transaction" in error.message
    assert column(engine) == ["once"]


def test_an_allowed_write_to_another_database_is_never_lost(request, engine, monkeypatch):
    """Without the comment it is refused. A read there needs none."""
    other = new_engine(request)
    sql = Transactions(routed(engine, lambda _: other))
    assert step(sql.transactional(lambda session: session.scalar(sa.select(Item)))) is None
    refused = error_of(sql.transactional(lambda session: add(session, "refused")))
    assert "outside its transaction" in refused.message

    def write(session):  # raftoral: allow RPY38 because it may be repeated
        add(session, "there")

    assert (step(sql.transactional(write)), column(other)) == (None, ["there"])

    def break_commit(session):  # raftoral: allow RPY38 because it may be repeated
        add(session, "lost")
        monkeypatch.setattr(session.connection().connection, "commit", lambda: 1 / 0, False)

    assert error_of(sql.transactional(break_commit)).name == "ZeroDivisionError"
    assert column(engine, "select count(result) from raftoral_results") == [2]


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["sqlite", "postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize("has_session", [False, True])
def test_a_function_that_raises_inside_another_is_rolled_back(engine, has_session):
    """At any depth, and also after an error of the database. What it returns from commits with its caller."""
    sql = Transactions(orm.sessionmaker(engine) if has_session else engine)

    @sql.transactional
    def inner(handle, name, then=lambda: None):
        add(handle, name)
        handle.execute(sa.select(Item))
        then()

    @sql.transactional
    def outer(handle):
        add(handle, "a")
        with suppress(ZeroDivisionError):
            inner("x", lambda: inner("y") or 1 / 0)
        with suppress(sa.exc.IntegrityError):
            inner("a")
        inner("b")

    assert step(outer) is None
    with pytest.raises(ZeroDivisionError):
        sql.transactional(lambda _: inner("z") or 1 / 0)()
    for end in ("commit", "rollback"):
        ends = sql.transactional(lambda handle, end=end: inner("z", getattr(handle, end)))
        assert "must not end its own transaction" in error_of(ends).message
    assert column(engine) == ["a", "b"]


@pytest.mark.parametrize("engine", ["mariadb"], indirect=True)
@pytest.mark.parametrize("has_session", [False, True])
def test_a_deadlock_inside_a_joined_function_is_retried(engine, has_session):
    """MariaDB has then removed the savepoint too."""
    sql, aborts = Transactions(orm.sessionmaker(engine) if has_session else engine), [True]

    @sa.event.listens_for(engine, "before_cursor_execute", retval=True)
    def abort(_connection, cursor, statement, parameters, *_):
        if statement.startswith("INSERT INTO items") and aborts and aborts.pop():
            cursor.execute("rollback")
            return "signal sqlstate '40001' set mysql_errno = 1213", ()
        return statement, parameters

    inner = sql.transactional(
        lambda handle: add(handle, "a") or handle.execute(sa.select(Item)).close()
    )
    assert (step(sql.transactional(lambda _: inner())), column(engine)) == (None, ["a"])


def test_joining_needs_no_complete_objects_and_calls_no_hook_of_the_commit(engine):
    """If such an object prevents the savepoint, an error that is caught holds the step."""
    sessions, seen = orm.sessionmaker(engine), []
    sql = Transactions(sessions)
    sa.event.listen(sessions, "after_commit", lambda _: seen.append(column(engine)))
    create = sql.transactional(lambda session: session.add(item := Item()) or item)
    rename = sql.transactional(lambda _, item, name: setattr(item, "name", name) or 1 / len(name))

    @sql.transactional
    def outer(_session, name):
        with suppress(ZeroDivisionError):
            rename(create(), name)

    assert step(lambda: outer("a")) is None
    assert "flush the session before the call" in error_of(lambda: outer("")).message
    assert seen == [column(engine)] == [["a"]]


@pytest.mark.long
@pytest.mark.parametrize("has_session", [False, True])
def test_concurrent_tasks_join_one_after_another(engine, has_session):
    """The rollback of one leaves the others alone."""
    source = create_async_engine(
        engine.url.set(drivername="sqlite+aiosqlite"), poolclass=sa.NullPool
    )
    sql = Transactions(async_sessionmaker(source) if has_session else source)

    @sql.transactional
    async def inner(handle, name):
        await handle.execute(sa.insert(Item).values(name=name))
        return 1 / (name != "b")

    @sql.transactional
    async def outer(_handle):
        await asyncio.gather(*map(inner, "abc"), return_exceptions=True)

    assert (step(outer), column(engine)) == (None, ["a", "c"])


def test_closing_the_session_loses_nothing_in_silence(engine):
    """Its pending objects are gone."""

    @Transactions(orm.sessionmaker(engine)).transactional
    def write(session):
        with session:
            add(session, "a")

    assert "must not close its session" in error_of(write).message


@pytest.mark.parametrize("engine", ["postgres"], indirect=True)
def test_errors_name_what_the_activity_did(engine):
    """Not the statement that stores its result."""

    def catch(handle):
        with suppress(sa.exc.IntegrityError):
            add(handle, None)
            handle.flush()

    sessions, sql = Transactions(orm.sessionmaker(engine)), Transactions(engine)
    assert "It caught IntegrityError: " in error_of(sessions.transactional(catch)).message
    assert "caught an error of the database" in error_of(sql.transactional(catch)).message
    moves = sql.transactional(
        lambda each: each.exec_driver_sql("set local search_path = a").close()
    )
    assert "changes the search path" in error_of(moves).message


@pytest.mark.parametrize("engine", ["postgres", "mariadb"], indirect=True)
def test_a_row_goes_to_the_outbox_that_is_delivered_or_is_refused(engine):
    """Each tenant has a copy of the tables."""
    sql, tenant = Transactions(engine, outbox=True), f"tenant_{engine.url.database}"
    translated = engine.execution_options(schema_translate_map={None: tenant})
    with engine.begin() as connection:
        connection.execute(sa.schema.CreateSchema(tenant))
    Transactions(translated, outbox=True).create_table()
    with translated.begin() as connection:
        sql.start(connection, order, id="a")
    switch = "set search_path =" if engine.name == "postgresql" else "use"
    with engine.begin() as connection:
        connection.exec_driver_sql(f"{switch} {tenant}")
        with pytest.raises(UsageError, match=f"in the schema {tenant}"):
            sql.signal(connection, "a", "go")
    with (
        engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection,
        pytest.raises(UsageError, match="a rollback would still send"),
    ):
        sql.start(connection, order)
    assert column(engine, "select run_id from raftoral_outbox") == ["a"]
    assert column(engine, f"select run_id from {tenant}.raftoral_outbox") == []


@pytest.mark.parametrize("engine", ["postgres"], indirect=True)
def test_a_row_takes_one_statement_and_is_written_once_if_a_trigger_moves_it(engine):
    """Such a trigger makes the insert report no row, as a wrong schema does."""
    sql, statements = Transactions(engine, outbox=True), []
    with engine.begin() as connection:
        sql.start(connection, order, id="a")
        sa.event.listen(connection, "before_execute", lambda *event: statements.append(event))
        sql.start(connection, order, id="b")
        assert len(statements) == 1
        connection.exec_driver_sql(
            "create table part () inherits (raftoral_outbox); "
            "create function move() returns trigger language plpgsql as "
            "$$ begin insert into part select new.*; return null; end $$; "
            "create trigger move before insert on raftoral_outbox for each row execute function move()"
        )
        sql.start(connection, order, id="c")
    assert column(engine, "select run_id from raftoral_outbox order by id") == ["a", "b", "c"]


@pytest.mark.parametrize("engine", ["postgres"], indirect=True)
@pytest.mark.parametrize("emits_before", [False, True])
def test_a_transaction_that_runs_again_restarts_its_stream(engine, emits_before):
    """If that would discard items from before the transaction, the whole attempt is repeated instead."""
    aborts = ["do $$ begin raise exception using errcode = '40P01'; end $$"] * 2

    @Transactions(engine).transactional
    def pick(connection):
        emit("picked")
        if aborts:
            connection.exec_driver_sql(aborts.pop())

    write = activity("write")((lambda: emit("started") or pick()) if emits_before else pick)
    registry = Registry(workflows=[order], activities=[write])
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        node.run(order, 3, id="a")
        items = [(each.value, each.first) for each in node.stream("a")]
    once = [("started", True), ("picked", False)] if emits_before else [("picked", True)]
    assert items == once * 3


def test_a_connection_to_another_database_sends_nothing(request, engine):
    """Another engine for the same one does."""
    sql = Transactions(engine, outbox=True)
    with (
        new_engine(request).begin() as connection,
        pytest.raises(UsageError, match="nothing would"),
    ):
        sql.start(connection, order)
    with sa.create_engine(engine.url, poolclass=sa.NullPool).begin() as connection:
        sql.start(connection, order, id="a")
    assert column(engine, "select run_id from raftoral_outbox") == ["a"]


@pytest.mark.long
@pytest.mark.parametrize("engine", ["sqlite", "postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize("dies", [False, True])
def test_a_step_that_has_committed_in_part_is_not_repeated(engine, dies, monkeypatch):
    """Neither its attempts nor a verdict run the SQL again until its row is deleted. They keep its error."""
    sql, calls = Transactions(engine), []
    if dies:
        monkeypatch.setattr(steps._Step, "_check_rolled_back", lambda *_: None)

    @activity("write")
    @sql.transactional
    def write(connection) -> None:
        calls.append(add(connection, "early"))
        if engine.dialect.name in ("mysql", "mariadb"):
            connection.execute(sa.text("truncate table raftoral_outbox"))
        else:
            connection.connection.commit()
        if len(calls) == 1:
            add(connection, "late")
            raise ValueError("bad row")

    with BlockingNode(
        Registry(workflows=[order], activities=[write]), data=":memory:", listen="127.0.0.1:0"
    ) as node:
        node.start(order, 2, id="r")
        for _ in range(2):
            (hold,) = until(lambda: node.show("r").holds)
            message = node.show("r").attempts[0].error
            assert ("write did not finish" if dies else "(ValueError: bad row)") in message
            assert hold.in_doubt
            assert (len(calls), column(engine)) == (1, ["early"])
            node.resolve("r", "write", "again")
        until(lambda: node.show("r").holds)
        key = re.search("the key (\\w+)", message)[1]
        with engine.begin() as connection:
            connection.execute(sa.delete(Item))
            results = sa.table("raftoral_results", sa.column("key"))
            connection.execute(
                sa.delete(results).where(results.c.key == sa.literal_column(f"'{key}'"))
            )
        node.resolve("r", "write", "again")
        assert node.wait("r").status == "completed"
    assert (len(calls), column(engine)) == (2, ["early"])
