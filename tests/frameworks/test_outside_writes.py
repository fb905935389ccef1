"""No effect escapes its transaction, and no row is written that nothing delivers."""

import asyncio
import logging
from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from raftoral import BlockingNode, Compute, Registry, RunHeld, UsageError, WorkflowFailed, durable
from raftoral.sqlalchemy import Transactions
from raftoral.testing import run
from raftoral.transactions.outside_writes import is_write
from tests.frameworks.test_boundaries import Item, add, column, error_of, new_engine, order, step

pytestmark = pytest.mark.xdist_group("frameworks")

OPTIONS = {"data": ":memory:", "listen": "127.0.0.1:0", "groups": 1}


@pytest.mark.parametrize(
    "sql",
    [
        "insert into a values (1)",
        " /* why */ -- how\n UPDATE a SET b = 1",
        "TRUNCATE a",
        "WITH old AS (DELETE FROM a RETURNING *) SELECT count(*) FROM old",
        'WITH b AS (SELECT 1) UPDATE "a" SET c = 1',
        "WITH RECURSIVE b(n) AS (SELECT 1) INSERT OR IGNORE INTO a SELECT n FROM b",
        "SET LOCAL lock_timeout = 5; DELETE FROM a",
    ],
)
def test_a_write_is_recognized(sql):
    """Wherever it stands in the statement."""
    assert is_write(sql)


@pytest.mark.parametrize(
    "sql",
    [
        "",
        "SELECT * FROM a FOR UPDATE",
        "WITH b AS (SELECT replace(c, 'x', '') FROM a FOR UPDATE) SELECT * FROM b",
        "WITH b AS (SELECT '(delete from a)', $$; delete from a$$) SELECT 1 -- ; delete from a",
        "CREATE TRIGGER t AFTER INSERT ON a BEGIN SELECT 1; DELETE FROM b; END",
    ],
)
def test_a_read_is_no_write(sql):
    """Whatever words it has."""
    assert not is_write(sql)


@pytest.mark.parametrize("catches", [False, True])
@pytest.mark.parametrize("is_related", [False, True])
def test_a_write_through_a_second_session_is_refused(request, is_related, catches):
    """The step's own writes are rolled back, also if it catches the error."""
    engine = new_engine(request)
    other = engine if is_related else new_engine(request)

    @Transactions(engine).transactional
    def write(connection):
        with orm.Session(other) as reading:
            reading.scalars(sa.select(Item)).all()
        add(connection, "own")
        with suppress(*[UsageError] * catches), orm.Session(other) as second, second.begin():
            add(second, "second")

    assert "outside its transaction" in error_of(write).message
    assert column(engine) == column(other) == []


def test_the_writes_that_belong_elsewhere_pass(request):
    """Those of a function of their database, of a log handler and of a hook after the commit."""
    engine, other = new_engine(request), new_engine(request)
    inner = Transactions(other).transactional(lambda connection: add(connection, "inner"))

    def write_other(name):
        with other.begin() as connection:
            add(connection, name)

    logger = logging.Logger("audit")
    logger.addHandler(handler := logging.Handler())
    handler.emit = lambda record: write_other(record.msg)

    @Transactions(orm.sessionmaker(engine)).transactional
    def write(session):
        inner()
        logger.error("logged")
        sa.event.listen(session, "after_commit", lambda _: write_other("hook"))

    step(write)
    assert column(other) == ["hook", "inner", "logged"]


def test_an_async_write_is_refused_unless_its_line_allows_it(request):
    """A task of the step counts too."""
    engine, other = new_engine(request), new_engine(request)
    own, second = (
        create_async_engine(each.url.set(drivername="sqlite+aiosqlite"), poolclass=sa.NullPool)
        for each in (engine, other)
    )
    sql = Transactions(own)

    async def write_other(name):
        async with second.begin() as connection:
            await connection.execute(sa.insert(Item).values(name=name))

    async def refused(_connection):
        await asyncio.create_task(write_other("refused"))

    async def allowed(_connection):
        await write_other("allowed")  # raftoral: allow RPY38 because it may be repeated

    assert "outside its transaction" in error_of(sql.transactional(refused)).message
    step(sql.transactional(allowed))
    assert column(other) == ["allowed"]


@pytest.mark.parametrize("options", [{"outbox": True}, {"purge_after": "1d"}])
def test_a_node_does_not_poll_the_only_connection(options):
    """It would commit the application's transaction."""
    sql = Transactions(sa.create_engine("sqlite://", poolclass=sa.StaticPool), **options)
    with pytest.raises(UsageError, match="StaticPool"):
        BlockingNode(Registry.of(sql), **OPTIONS).start()


def test_a_row_that_no_node_of_this_process_delivers_is_refused(request):
    """Another object for a delivered table passes, and so does any while no node runs."""
    engine, other = new_engine(request), new_engine(request)
    delivered, twin = Transactions(engine, outbox=True), Transactions(engine, outbox=True)
    omitted, of_table = (
        Transactions(other, outbox=True),
        Transactions(engine, table="t", outbox=True),
    )
    with BlockingNode(Registry.of(delivered), **OPTIONS):
        with engine.connect() as connection:
            twin.start(connection, order)
            with pytest.raises(UsageError, match="t_outbox"):
                of_table.signal(connection, "a", "go")
        with other.connect() as connection:
            with pytest.raises(UsageError, match="no node of this process"):
                omitted.start(connection, order)
            omitted.start(
                connection, order
            )  # raftoral: allow RPY38 because it is another cluster's
    with other.connect() as connection:
        omitted.start(connection, order)


def test_best_effort_does_not_hide_the_refusal(request):
    """The run would go on without the step's own writes."""
    engine, other = new_engine(request), new_engine(request)

    @Transactions(engine).transactional
    def write(_connection):
        with other.begin() as second:
            add(second, "second")

    @durable
    def careless():
        with suppress(WorkflowFailed):
            yield from Compute("write", "write").best_effort()

    with pytest.raises(RunHeld, match="outside its transaction"):
        run(careless, mocks={"write": write})


def test_a_failed_commit_leaves_no_transaction_in_sqlites_pool(tmp_path):
    """The application's next request would commit the step's rows, or fail for them."""
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    drivers = []

    @sa.event.listens_for(engine, "connect")
    def _(driver, _record):
        driver.execute("pragma foreign_keys=on")
        drivers.append(driver)

    with engine.begin() as connection:
        connection.exec_driver_sql("create table users(id integer primary key)")
        connection.exec_driver_sql(
            "create table paid(id references users deferrable initially deferred)"
        )
    (sql := Transactions(engine)).create_table()

    @sql.transactional
    def write(connection):
        connection.exec_driver_sql("insert into paid values (1)")

    assert "FOREIGN KEY" in error_of(write).message
    assert not any(each.in_transaction for each in drivers)
    engine.dispose()
