"""The cluster learns of a row only once the synchronous standby has it, and `doctor` says what a failover loses."""

import threading
import time
from contextlib import contextmanager

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from raftoral import BlockingNode, Compute, Flow, Registry, activity, durable
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import (
    background_calls,
    loss_report,
    outbox,
    rows,
    standby_notes,
    standbys,
    task_rows,
)
from raftoral.transactions.standby_notes import Replication
from tests.frameworks.standbys import pair as pair
from tests.frameworks.standbys import postgres_pair as postgres_pair
from tests.frameworks.standbys import tables_of, url_of, waiting_sessions
from tests.harness.failover.servers import WAITING
from tests.waiting import until

INSERT = sa.text("insert into ledger values (:name)")
RUNS = 12


@durable("entry")
def entry(name: str, timeout: str = "1h") -> Flow[None]:
    """Write one entry."""
    yield from Compute("post", "post", name).timeout(timeout)


@contextmanager
def node_of(pair, driver="psycopg", user="test", **options):
    """Run a node whose activity `post` uses this driver."""
    tables_of(pair)
    is_async = driver in ("asyncpg", "psycopg_async")
    create = create_async_engine if is_async else sa.create_engine
    engine = create(url_of(pair, driver, user), **(options or {"poolclass": sa.NullPool}))
    sql = Transactions(engine, outbox=True)

    def post(connection, name):
        connection.execute(INSERT, {"name": name})

    async def post_async(connection, name):
        await connection.execute(INSERT, {"name": name})

    step = activity("post")(sql.transactional(post_async if is_async else post))
    registry = Registry(workflows=[entry], activities=[step])
    with BlockingNode(
        registry, data=":memory:", listen="127.0.0.1:0", groups=1, stop_grace=0
    ) as node:
        until(lambda: pair.query("select 1 from raftoral_results"))  # The marker.
        until(lambda: not pair.query(f"select 1 {WAITING}"))
        yield node
    if not is_async:
        engine.dispose()


def findings(node):
    """Return what `doctor` says about standbys, by code."""
    codes = ("no_standby", "unreplicated_steps")
    return {each.code: each for each in node.status().warnings if each.code in codes}


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("end", ["pg_terminate_backend", "pg_cancel_backend"])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "psycopg_async", "asyncpg"])
def test_a_step_waits_for_the_standby_although_its_row_is_visible(pair, driver, end):
    """Its commit is interrupted, and so is the first read of its row."""
    with node_of(pair, driver) as node:
        pair.cut_off_standby()
        run = node.start(entry, "a")
        seen = until(lambda: waiting_sessions(pair))
        for _ in range(2):
            pair.query(f"select {end}(pid) {WAITING}")
            seen |= until(lambda seen=seen: waiting_sessions(pair) - seen)
            assert pair.query("select entry from ledger") == [("a",)]
            assert node.show(run.id).status == "running"
        pair.connect_standby()
        run.result(timeout=60)
    assert pair.query("select entry from ledger") == [("a",)]


@pytest.mark.parametrize("timeout", ["1h", "500ms"])
def test_a_step_is_done_again_if_its_row_is_lost_while_it_waits(pair, monkeypatch, timeout):
    """The same attempt or a later one has met the row, and waits for its turn to read it."""
    monkeypatch.setattr(standbys, "WAITING_MAX", 0)
    reads, read = [], rows.Row.read
    monkeypatch.setattr(rows.Row, "read", lambda row: reads.append(row) or read(row))
    with node_of(pair) as node:
        pair.cut_off_standby()
        run = node.start(entry, "a", timeout)
        until(lambda: waiting_sessions(pair))
        if timeout == "1h":
            pair.query(f"select pg_cancel_backend(pid) {WAITING}")
        until(lambda: reads)
        pair.query("delete from ledger; delete from raftoral_results where step = 'post'")
        pair.set("synchronous_standby_names", "")
        run.result(timeout=60)
    assert pair.query("select entry from ledger") == [("a",)]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
def test_a_row_of_the_outbox_waits_for_the_standby(pair, driver):
    """The request's own commit has not waited."""
    with node_of(pair, driver) as node:
        sql = tables_of(pair)
        pair.cut_off_standby()
        with sa.create_engine(url_of(pair), poolclass=sa.NullPool).begin() as connection:
            connection.exec_driver_sql("set local synchronous_commit = local")
            sql.start(connection, entry, ["a"], id="a")
        seen = until(lambda: waiting_sessions(pair))
        pair.query(f"select pg_cancel_backend(pid) {WAITING}")
        until(lambda: waiting_sessions(pair) - seen)
        assert node.list() == []
        pair.connect_standby()
        until(lambda: pair.query("select entry from ledger"))


def test_no_task_is_claimed_while_too_many_reads_wait(pair, monkeypatch):
    """With a free turn, the claim proceeds."""
    database = tables_of(pair)._database()
    with database.own_transaction():
        task_rows.insert(database, outbox.start_message("task", {}, "a"), "default", 5)
    with database.autocommit():
        lanes = task_rows.lanes(database)
        with monkeypatch.context() as busy:
            busy.setattr(standbys, "WAITING_MAX", 0)
            with pytest.raises(standbys.NotReplicated):
                task_rows.claim(database, lanes, "cluster")
        assert [each.run_id for each in task_rows.claim(database, lanes, "cluster")] == ["a"]


def test_without_a_standby_no_row_is_locked_and_no_right_is_needed(pair):
    """A role that may only read gets the row, also in a read-only transaction."""
    pair.set("synchronous_standby_names", "")
    database = tables_of(pair)._database()
    pair.query("create role reader; grant usage on schema public to reader")
    pair.query("grant select on raftoral_outbox to reader")
    with database.own_transaction():
        outbox.insert(database, outbox.start_message("entry", {}, "a"))
    with database.own_transaction():
        database.execute("SET TRANSACTION READ ONLY")
        database.execute("SET LOCAL ROLE reader")
        assert [each.name for each in outbox.contents(database, [1]).values()] == ["entry"]
    assert pair.query("select xmax::text from raftoral_outbox") == [("0",)]


@pytest.mark.release
def test_sessions_and_threads_stay_bounded_while_the_standby_is_down(pair, monkeypatch):
    """Attempts and polls time out again and again. Afterwards each step is done once."""
    monkeypatch.setattr(background_calls, "RESPONSE_S", 0.2)
    monkeypatch.setattr(background_calls, "BACKOFF_MAX", 1)
    pool = 2
    with node_of(pair, pool_size=pool, max_overflow=0, pool_timeout=0.2) as node:
        sql, threads = tables_of(pair), threading.active_count()
        pair.cut_off_standby()
        with sa.create_engine(url_of(pair), poolclass=sa.NullPool).begin() as connection:
            connection.exec_driver_sql("set local synchronous_commit = local")
            sql.start(connection, entry, ["sent"], id="sent")
        names = [f"run{number}" for number in range(RUNS)]
        runs = [node.start(entry, name, "200ms", id=name) for name in names]

        def has_timed_out_often():
            assert len(waiting_sessions(pair)) <= pool + 2 * standbys.WAITING_MAX
            assert threading.active_count() <= threads + 3 * RUNS + 3 * standbys.WAITING_MAX
            time.sleep(0.1)
            attempts = [each.attempt for name in names for each in node.show(name).attempts]
            return len(attempts) == RUNS and min(attempts) > 3

        until(has_timed_out_often)
        pair.connect_standby()
        for run in runs:
            run.result(timeout=120)
        until(lambda: len(pair.query("select 1 from ledger")) > RUNS)
    assert sorted(pair.query("select entry from ledger")) == sorted((n,) for n in [*names, "sent"])


def test_a_node_stops_while_its_commits_wait(pair):
    """`doctor` has warned of the absent standby."""
    with node_of(pair) as node:
        pair.cut_off_standby()
        node.start(entry, "a")
        until(lambda: waiting_sessions(pair))
        assert until(lambda: findings(node))["no_standby"].severity == "warning"
    assert waiting_sessions(pair)


@pytest.mark.release
def test_doctor_follows_the_standby(pair, monkeypatch):
    """An ordinary role sees enough, and one that may not read the views gets no finding."""
    monkeypatch.setattr(standby_notes, "LONG_WAIT_S", 0.2)
    monkeypatch.setattr(loss_report, "HIDDEN_STANDBYS_S", 0)
    tables_of(pair)
    pair.query("create role shop login; grant usage on schema public to shop")
    pair.query("grant all on all tables in schema public to shop")
    with node_of(pair, user="shop") as node:
        pair.set("synchronous_standby_names", "")
        note = until(lambda: findings(node).get("unreplicated_steps"))
        assert note.severity == "note"
        assert "synchronous_standby_names" in note.hint
        assert "never promoted does no harm" in note.hint
        pair.query("revoke select on pg_stat_replication from public")
        until(lambda: not findings(node))
        node.run(entry, "hidden")
        pair.query("grant select on pg_stat_replication to public")
        until(lambda: findings(node))
        pair.require()
        until(lambda: not findings(node))
        with pair.frozen_standby():
            node.start(entry, "a")
            until(lambda: "no_standby" in findings(node))
        until(lambda: not findings(node))


A, B, LOGICAL = ("a", True), ("b", True), ("feed", False)


@pytest.mark.parametrize(
    ("commit", "names", "senders", "expected"),
    [
        ("on", "", [], ""),
        ("local", "", [], ""),
        ("on", "", [LOGICAL, ("pg_basebackup", True)], ""),
        ("on", "A", [A, LOGICAL], ""),
        ("remote_write", "*", [A, ("pg_receivewal", True)], ""),
        ("remote_apply", 'ANY 2 (a, "b")', [A, B], ""),
        ("on", "FIRST 2 (a, b)", [A, B], ""),
        ("on", "a, b", [A, B], "only 1 of its 2 named standbys"),
        ("on", "*", [A, B], "only 1 of its 2 named standbys"),
        ("on", 'ANY 1 (a, "b")', [B], "only 1 of its 2 named standbys"),
        ("on", "2 (a, b, c)", [A, B], "only 2 of its 3 named standbys"),
        ("on", '"node ""1"", east"', [('node "1", east', True)], ""),
        ("on", "", [A], "has an asynchronous standby"),
        ("on", "a", [A, B], "has an asynchronous standby"),
        ("local", "a", [A], "`synchronous_commit = local`"),
        ("local", "a", [], "`synchronous_commit = local`"),
        ("off", "", [], "`synchronous_commit = off`"),
        ("on", "a", [], "does not respond"),
        ("on", "a", [B], "does not respond"),
        ("on", "FIRST 2 (a, b)", [A], "does not respond"),
        ("on", "2 (*)", [A], "does not respond"),
    ],
)
def test_the_settings_decide_what_doctor_says(commit, names, senders, expected):
    """A database without a standby gets nothing."""
    found = standby_notes.notes(Replication(commit, names, True, False, senders, False), "db")
    assert [expected in each.text for each in found] == ([True] if expected else [])
    assert all("Patroni owns `synchronous_standby_names`" in each.hint for each in found)


@pytest.mark.release
def test_doctor_names_a_setting_that_hides_cancelled_waits(pair):
    """It does no harm without a standby."""
    database = tables_of(pair)._database()
    with database.own_transaction():
        database.execute("SET LOCAL client_min_messages = error")
        server = standby_notes.read(database)
    (note,) = standby_notes.notes(server, "db")
    assert (note.code, "client_min_messages" in note.hint) == ("unreplicated_steps", True)
    assert not standby_notes.notes(server._replace(synchronous_standby_names="", senders=[]), "db")


def test_a_standby_that_is_away_counts_by_its_slot():
    """A standby inherits the primary's setting, and waits for nobody."""
    (note,) = standby_notes.notes(Replication("on", "", True, True, [], False), "db")
    assert note.code == "unreplicated_steps"
    assert standby_notes.notes(Replication("on", "a", False, False, [], False), "db") == []
