"""Only the present primary is believed, and connections to any other server are replaced.

`tests/harness/failover/test_lost_primary.py` has whole failovers with each driver.
"""

import threading
import time
from collections import deque
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace

import psycopg2
import pytest
import sqlalchemy as sa

from raftoral import BlockingNode, Compute, Flow, Registry, UsageError, activity, durable
from raftoral.console import actions
from raftoral.interface.explanations import resolve_commands
from raftoral.replay.transactional import Committed
from raftoral.runtime.transactions import row_guard
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import (
    abandoned,
    background_calls,
    missing_rows,
    outbox,
    primaries,
    relay,
    service,
    standbys,
    task_rows,
)
from raftoral.transactions.database import Duplicate
from raftoral.transactions.rows import Row
from tests.advice.following import follow
from tests.frameworks.standbys import (  # noqa: F401
    pair,
    postgres_pair,
    tables_of,
    url_of,
    waiting_sessions,
)
from tests.frameworks.urls import new_url
from tests.harness.failover.servers import WAITING, Router
from tests.waiting import until

pytestmark = [pytest.mark.xdist_group("frameworks"), pytest.mark.long]

on_each_server = pytest.mark.parametrize("shop", ["postgres", "mariadb"], indirect=True)


@durable("entries")
def entries(names: list[str], timeout: str = "1h") -> Flow[None]:
    """Write one entry after the other."""
    for name in names:
        yield from Compute(name, "post", name).timeout(timeout)


class Shop:
    """An application that reaches its database through a router. Its step calls ``inside`` after its insert."""

    def __init__(self, url):
        self.direct = sa.create_engine(url, poolclass=sa.NullPool)
        self.router = Router(self.direct.url.port)
        address = self.direct.url.set(port=self.router.port)
        self.engine = sa.create_engine(address, pool_size=3, max_overflow=0)
        self.sql = Transactions(self.engine, outbox=True)
        self.sql.create_table()
        self.query("create table ledger (entry text)")
        self.inside, self.calls = lambda connection: None, 0

    def query(self, sql):
        """Return the first column of a statement's rows."""
        with self.direct.begin() as connection:
            result = connection.exec_driver_sql(sql)
            return result.scalars().all() if result.returns_rows else None

    def node(self):
        """Return a node."""

        @activity("post")
        @self.sql.transactional
        def post(connection, name):
            self.calls += 1
            connection.execute(sa.text("insert into ledger values (:name)"), {"name": name})
            self.inside(connection)

        registry = Registry(workflows=[entries], activities=[post])
        return BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1, stop_grace=0)

    def on_whole_pool(self, sql):
        """Execute a statement on each connection of the pool."""
        with ExitStack() as stack:
            for connection in [stack.enter_context(self.engine.connect()) for _ in range(3)]:
                connection.exec_driver_sql(sql)
                connection.commit()

    def make_pool_read_only(self):
        """Let the open connections refuse writes, unlike new ones."""
        is_postgres = self.engine.name == "postgresql"
        self.on_whole_pool(
            f"set session {'characteristics as ' if is_postgres else ''}transaction read only"
        )

    def set_read_only(self, value):
        """Decide whether new connections to PostgreSQL refuse writes."""
        with self.direct.begin() as connection:
            connection.exec_driver_sql("set transaction read write")
            connection.exec_driver_sql(
                f"alter database {self.direct.url.database} set default_transaction_read_only = {value}"
            )


@pytest.fixture
def shop(request, monkeypatch):
    """Return a shop on PostgreSQL, or on the server that the test asks for."""
    monkeypatch.setattr(service, "REPORT_EVERY_S", 0.05)
    monkeypatch.setattr(relay, "POLL_S", 0.05)
    monkeypatch.setattr(primaries, "FIRST_DELAY_S", 0.1)
    monkeypatch.setattr(primaries, "LONGEST_DELAY_S", 0.4)
    created = Shop(new_url(request, getattr(request, "param", "postgres")))
    with closing(created.router):
        yield created
    until(lambda: not (abandoned._open or created.engine.pool.checkedout()))
    created.engine.dispose()
    if created.engine.name == "mysql":  # The tables of its other databases count too.
        created.sql.table.drop(created.direct)


def findings(node):
    """Return the severity of each finding about read-only connections, by code."""
    return {each.code: each.severity for each in node.status().warnings if "read_only" in each.code}


# ------------------------------------------------------------------ connections
@on_each_server
def test_a_step_leaves_read_only_connections_within_its_attempt(shop):
    """A connection that the application holds is left alone."""
    shop.make_pool_read_only()
    with shop.engine.connect() as own, shop.node() as node:
        run = node.start(entries, ["a", "b", "c"])
        run.result(timeout=60)
        assert "AttemptFailed" not in str(node.history(run.id))
        assert own.exec_driver_sql("select 1").scalar() == 1
    assert sorted(shop.query("select entry from ledger")) == ["a", "b", "c"]


def test_a_step_leaves_connections_on_which_only_a_former_primary_has_its_row(shop, monkeypatch):
    """Its insert meets a row there that no read finds."""
    claim = Row.claim

    def claim_on_former_primary(row, **options):
        if row._database.connection.exec_driver_sql("show application_name").scalar() == "former":
            raise Duplicate
        return claim(row, **options)

    monkeypatch.setattr(Row, "claim", claim_on_former_primary)
    shop.on_whole_pool("set application_name = 'former'")
    with shop.node() as node:
        node.start(entries, ["a"]).result(timeout=60)
    assert shop.query("select entry from ledger") == ["a"]


def test_doctor_says_that_connections_are_read_only(shop):
    """That is a note, and a warning only while steps fail. Both end by themselves."""
    shop.set_read_only("on")
    shop.engine.dispose()
    with shop.node() as node:
        until(lambda: findings(node) == {"read_only_database": "note"})
        run = node.start(entries, ["a"])
        until(lambda: findings(node) == {"read_only_steps": "warning"})
        shop.set_read_only("off")
        run.result(timeout=60)
        until(lambda: not findings(node))
    assert shop.query("select entry from ledger") == ["a"]


def test_failing_steps_reconnect_with_backoff(shop, monkeypatch):
    """Most attempts keep their read-only connections."""
    monkeypatch.setattr(primaries, "FIRST_DELAY_S", 600)
    monkeypatch.setattr(primaries, "LONGEST_DELAY_S", 600)
    # The watch for lost commits would open a connection of its own, at any time.
    shop.sql = Transactions(shop.engine, missing_rows="ignore")
    shop.set_read_only("on")
    shop.engine.dispose()
    with shop.node() as node:
        node.start(entries, ["a"], id="a")
        until(lambda: findings(node).get("read_only_steps"))
        before = shop.router.connections
        until(lambda: [each for each in node.show("a").attempts if each.attempt > 4])
    assert shop.router.connections - before <= 1


def test_a_pooler_may_send_queries_to_a_replica(shop, monkeypatch):
    """Its connections stay, since their writes succeed."""
    monkeypatch.setitem(primaries._MAY_BE_READ_ONLY, "postgresql", "SELECT true")
    database, before = shop.sql._database(), shop.router.connections
    assert not primaries.may_be_former_primary(database, "outbox")
    assert (shop.router.connections, primaries.recent_refusals(database)) == (
        before,
        (False, False),
    )
    shop.make_pool_read_only()
    assert primaries.may_be_former_primary(database, "outbox")


@on_each_server
def test_steps_and_the_outbox_leave_silent_connections(shop, monkeypatch):
    """Each connection of the pool takes one call with it."""
    monkeypatch.setattr(background_calls, "RESPONSE_S", 0.5)
    monkeypatch.setattr(abandoned, "CHECK_EVERY_S", 0.05)
    monkeypatch.setattr(relay, "RETRY_S", 0.1)
    shop.on_whole_pool("select 1")
    with shop.node() as node:
        shop.router.silence_connections()
        runs = [node.start(entries, [name], "500ms") for name in "abcd"]
        with shop.direct.begin() as connection:
            Transactions(shop.direct, outbox=True).start(connection, entries, [["e"], "500ms"])
        for run in runs:
            run.result(timeout=60)
        until(lambda: "e" in shop.query("select entry from ledger"))
    assert sorted(shop.query("select entry from ledger")) == [*"abcde"]


def test_a_retry_succeeds_although_connecting_outlasts_its_timeout(shop):
    """The pool's connections are healthy, and only the first attempt is slow."""
    shop.sql, is_over = Transactions(shop.engine), threading.Event()
    shop.on_whole_pool("select 1")
    sa.event.listen(shop.engine, "do_connect", lambda *_: is_over.wait(60) and None)
    shop.inside = lambda _connection: shop.calls == 1 and time.sleep(1)
    with shop.node() as node:
        try:
            node.start(entries, ["a"], "500ms").result(timeout=50)
        finally:
            is_over.set()
    assert shop.query("select entry from ledger") == ["a"]


def test_a_slow_database_gets_a_bounded_number_of_sessions(shop, monkeypatch):
    """Attempts time out while the table is locked."""
    monkeypatch.setattr(abandoned, "CHECK_EVERY_S", 0.02)
    monkeypatch.setattr(abandoned, "HANGING_MAX", 2)
    shop.sql = Transactions(shop.engine)
    inserts = (
        "select count(*) from pg_stat_activity where state = 'active' and query like 'INSERT%%'"
    )
    with shop.node() as node:
        with shop.direct.begin() as connection:
            connection.exec_driver_sql("lock table raftoral_results")
            runs = [node.start(entries, [name], "500ms", id=name) for name in "abcd"]
            until(lambda: [each for each in node.show("d").attempts if each.attempt > 2])
            assert shop.query(inserts)[0] <= 3 + 2
        for run in runs:
            run.result(timeout=60)
    assert sorted(shop.query("select entry from ledger")) == [*"abcd"]


def test_the_pool_keeps_its_size_if_a_connection_dies_at_its_return(shop, monkeypatch):
    """SQLAlchemy resets the isolation level at that moment."""

    def fail(_driver):
        raise ConnectionResetError

    monkeypatch.setattr(shop.engine.dialect, "reset_isolation_level", fail)
    with pytest.raises(ConnectionResetError), shop.sql._database().autocommit():
        pass
    assert shop.engine.pool.checkedout() == 0


# ------------------------------------------------------------------ errors
@on_each_server
def test_any_error_on_a_dead_connection_is_retried(shop):
    """The same error on a live connection holds the step, and `show` then offers no result."""

    def fail(_connection):
        if shop.calls == 1:
            shop.router.silence_connections()
            shop.router.close_connections()
        raise LookupError("a bug")

    shop.inside = fail
    with shop.node() as node:
        node.start(entries, ["a"], id="a")
        view = until(lambda: (view := node.show("a")).holds and view)
        assert (shop.calls, view.holds[0].error) == (2, "LookupError")
        assert "--again" in str(resolve_commands(view))
        assert "--result" not in str(resolve_commands(view))
        offered = [each.body["verdict"] for each in actions.of_hold(view, view.holds[0])]
        assert offered == ["again", "fail"]
    assert shop.query("select entry from ledger") == []


def test_a_step_that_closes_its_connection_is_not_retried(shop):
    """That is a mistake, and no outage."""
    shop.inside = lambda connection: connection.close()
    with shop.node() as node:
        node.start(entries, ["a"], id="a")
        assert until(lambda: node.show("a").holds)[0].error == UsageError.__name__
    assert shop.calls == 1


@pytest.mark.parametrize("shop", ["mariadb"], indirect=True)
@pytest.mark.parametrize("is_demoted", [True, False])
def test_a_step_is_retried_if_mariadb_turns_read_only_meanwhile(shop, is_demoted):
    """The same error can have other causes, so a write of our own decides."""
    refusal = "signal sqlstate 'HY000' set mysql_errno = 1290"

    @sa.event.listens_for(shop.engine, "before_cursor_execute", retval=True)
    def refuse(_connection, _cursor, sql, parameters, *_):
        is_refused = is_demoted and shop.calls == 1 and "0 = 1" in sql and "UPDATE" in sql
        return (refusal, ()) if is_refused else (sql, parameters)

    shop.inside = lambda connection: shop.calls == 1 and connection.exec_driver_sql(refusal)
    with shop.node() as node:
        node.start(entries, ["a"], id="a")
        until(lambda: (view := node.show("a")).holds or view.status == "completed")
    assert shop.query("select entry from ledger") == (["a"] if is_demoted else [])


# ------------------------------------------------------------------ missing rows
@pytest.mark.parametrize(("misses", "status"), [(6, "completed"), (1000, "parked")])
def test_a_run_parks_only_if_its_attempts_keep_missing_a_row(shop, monkeypatch, misses, status):
    """The look-up finds it each time."""
    left = iter(range(misses))
    monkeypatch.setattr(row_guard, "LONGEST_DELAY_S", 0.001)
    monkeypatch.setattr(missing_rows, "lacks_any", lambda *_: next(left, None) is not None)
    with shop.node() as node:
        node.start(entries, ["a", "b"], id="a")
        view = until(lambda: (view := node.show("a")).status != "running" and view)
        assert view.status == status
        if status == "parked":
            assert "lacks the row of an earlier step" in view.reason
            left = iter(())
            follow(view.reason, "replay/transactional.py: resume", "a", node=node)
            until(lambda: node.show("a").status == "completed")
    assert sorted(shop.query("select entry from ledger")) == ["a", "b"]


STEP = Committed(*(Committed._field_defaults.get(name, 0) for name in Committed._fields))._replace(
    run_id="a", lineage="", path="debit", activity="post", at=1, started_at=1
)
ABSENCES = {
    "step": lambda database: bool(missing_rows.look_up(database, [STEP]).steps),
    "start": lambda database: missing_rows.lacks_start(database, "a", "0" * 32, 1 << 60),
    "task": lambda database: task_rows.mark_started(database, "a", 0) is task_rows.Start.NO_ROW,
}


@contextmanager
def in_thread(work):
    """Yield a list that gets the result of ``work``, or its error."""
    results = []

    def run():
        try:
            results.append(work())
        except Exception as error:
            results.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    yield results
    thread.join(60)


@pytest.mark.parametrize("kind", [*ABSENCES, "tenant"])
def test_an_absence_counts_only_once_the_standby_has_responded(pair, kind):  # noqa: F811
    """A cancelled wait proves nothing. No marker is needed for that, and no row is left."""
    database, is_absent = tables_of(pair)._database(), ABSENCES.get(kind, ABSENCES["step"])
    schema = "tenant" if kind == "tenant" else "public"
    if kind == "start":
        missing_rows.create_marker(database)
    elif kind == "tenant":
        pair.query("create schema tenant; alter table raftoral_results set schema tenant")
    pair.cut_off_standby()
    with in_thread(lambda: is_absent(database)) as results:
        until(lambda: waiting_sessions(pair))
        pair.query(f"select pg_cancel_backend(pid) {WAITING}")
    assert [type(each) for each in results] == [standbys.NotReplicated]
    pair.connect_standby()
    assert is_absent(database)
    assert pair.query(f"select 1 from {schema}.raftoral_results where run_id <> ''") == []
    pair.query("drop schema if exists tenant cascade")


def test_a_server_in_recovery_gives_no_row(pair):  # noqa: F811
    """It names no standby, like a primary that was demoted."""
    database = tables_of(pair)._database()
    with database.own_transaction():
        outbox.insert(database, outbox.start_message("entry", {}, "a"))
    until(
        lambda: pair.query(
            "select 1 from pg_tables where tablename = 'raftoral_outbox'", pair.standby_port
        )
    )
    until(lambda: pair.query("select 1 from raftoral_outbox", pair.standby_port))
    url = sa.make_url(url_of(pair)).set(port=pair.standby_port)
    replica = Transactions(sa.create_engine(url, poolclass=sa.NullPool), outbox=True)._database()
    with pytest.raises(sa.exc.DBAPIError, match="read-only"), replica.autocommit():
        outbox.contents(replica, [1])


# ------------------------------------------------------------------ notices
def test_the_application_still_gets_the_notices_of_psycopg2(postgres):
    """Two watches of one connection may end in any order."""
    address = {"host": "127.0.0.1", "port": postgres.port, "user": "test", "dbname": "postgres"}
    with closing(psycopg2.connect(**address)) as driver:
        database = SimpleNamespace(vendor="postgresql", driver_connection=driver)
        own = driver.notices
        first, second = (standbys.detect_cancelled_wait(database) for _ in range(2))
        first.__enter__()
        second.__enter__()
        first.__exit__(None, None, None)
        warning = "canceling wait for synchronous replication due to user request"
        driver.cursor().execute(f"do $$ begin raise warning '{warning}'; end $$")
        with pytest.raises(standbys.NotReplicated):
            second.__exit__(None, None, None)
        assert driver.notices is own
        assert own == [f"WARNING:  {warning}\n"]


@pytest.mark.release
def test_a_notice_with_fields_counts_in_any_language():
    """That is the form of pg8000."""
    driver = SimpleNamespace(notices=deque(maxlen=100))
    database = SimpleNamespace(vendor="postgresql", driver_connection=driver)
    with pytest.raises(standbys.NotReplicated), standbys.detect_cancelled_wait(database):
        driver.notices.append({b"S": b"WARNUNG", b"R": b"SyncRepWaitForLSN"})
