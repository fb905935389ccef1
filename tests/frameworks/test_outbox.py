"""Timers wait for the signals that the outbox has from before their deadline, and an outbox knows its cluster."""

import asyncio
import threading
from functools import partial

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from raftoral import Decision, InvalidInput, Unavailable, cli
from raftoral.owner import decisions
from raftoral.replay.history import TimerStarted, is_kind
from raftoral.runtime import engine
from raftoral.runtime.transactions import outbox_questions, redelivery
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import audit, other_clusters, outbox, relay
from tests.advice.following import follow
from tests.frameworks import deadlines
from tests.frameworks.deadlines import ask, frozen_timers, nap, node_of, wait
from tests.frameworks.urls import new_url
from tests.restoring import restore, restore_open
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("frameworks")]

GIVEN_UP = "timers now fire without waiting for an outbox"


class Shop:
    """A web process, and the database of its nodes, which can be cut off."""

    def __init__(self, url):
        self.url, self.engine = url, sa.create_engine(url, poolclass=sa.NullPool)
        self.web = Transactions(self.engine, outbox=True)
        self.web.create_table()
        own = sa.create_engine(url, poolclass=sa.NullPool)
        self.sql, self.is_cut_off, self.failures = Transactions(own, outbox=True), False, 0
        sa.event.listen(own, "before_cursor_execute", self._refuse)

    def _refuse(self, *_):
        if self.is_cut_off:
            self.failures += 1
            raise ConnectionError("the database is restarting")

    def send(self, run_id, name, payload, **options):
        """Commit a signal."""
        with self.engine.begin() as connection:
            self.web.signal(connection, run_id, name, payload, **options)

    def start(self, run_id):
        """Commit a start, and wait until it is delivered."""
        with self.engine.begin() as connection:
            self.web.start(connection, nap, id=run_id)
        self.states()

    def query(self, sql):
        """Return the first column of a statement's rows."""
        with self.engine.begin() as connection:
            result = connection.exec_driver_sql(sql)
            return result.scalars().all() if result.returns_rows else None

    def states(self):
        """Return the states of the rows, once none is pending."""
        until(lambda: not self.query("select 1 from raftoral_outbox where state = 'pending'"))
        return self.query("select state from raftoral_outbox order by id")

    def cut_off(self, node):
        """Let the node deliver a row, and then lose the database."""
        self.start("first")
        until(lambda: not questions(node)._is_optional)
        self.is_cut_off = True
        until(lambda: self.failures)


@pytest.fixture
def shop(request, monkeypatch):
    """Return a shop whose nodes poll often."""
    monkeypatch.setattr(relay, "POLL_S", 0.02)
    monkeypatch.setattr(relay, "RETRY_S", 0.02)
    monkeypatch.setattr(audit, "REPORT_EVERY_S", 0.02)
    return Shop(new_url(request, getattr(request, "param", "sqlite")))


def questions(node):
    """Return the questions to a node's only outbox."""
    (only,) = node.node._engine.outboxes.values()
    return only


def has_timer(node, run_id):
    """Return whether a run of `wait` has started its timer."""
    return any(is_kind(each, TimerStarted) for each in node.history(run_id).events)


def warnings(node, code):
    """Return what `doctor` says with this code."""
    return [each for each in node.status().warnings if each.code == code]


@pytest.mark.in_ci("postgres-postgresql+asyncpg")
@pytest.mark.parametrize(
    ("shop", "driver"),
    [
        ("postgres", "postgresql+asyncpg"),
        ("mariadb", ""),
        ("sqlite", ""),
        ("sqlite", "sqlite+aiosqlite"),
        ("postgres", ""),
    ],
    indirect=["shop"],
)
def test_signals_in_time_win_after_a_restart(shop, driver, tmp_path):
    """This holds for each kind of source."""
    sql = shop.sql
    if driver:
        url = sa.make_url(shop.url).set(drivername=driver)
        sql = Transactions(create_async_engine(url, poolclass=sa.NullPool), outbox=True)
    deadlines.check_restart_across_deadlines(tmp_path, [sql], shop.send, shop.query)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_writer_delays_no_timer_under_begin_immediate(shop, is_async, monkeypatch):
    """The engine's listener would make each read of the outbox wait for SQLite's write lock."""
    monkeypatch.setattr(outbox_questions, "OUTAGE_CHECKS", 1000)
    own = listened = sa.create_engine(shop.url, poolclass=sa.NullPool)
    if is_async:
        own = create_async_engine(own.url.set(drivername="sqlite+aiosqlite"), poolclass=sa.NullPool)
        listened = own.sync_engine
    sa.event.listen(listened, "begin", lambda each: each.exec_driver_sql("BEGIN IMMEDIATE"))
    with node_of([Transactions(own, outbox=True)]) as node:
        shop.start("first")
        until(lambda: not questions(node)._is_optional)
        with shop.engine.begin() as writer:
            writer.exec_driver_sql("BEGIN IMMEDIATE")
            node.start(wait, "timeout", id="silent")
            assert node.wait("silent", 20).status == "completed"
    assert shop.states() == ["delivered"]


@pytest.mark.parametrize("lock", ["IMMEDIATE", "exclusive"])
def test_listeners_may_also_end_their_transactions(shop, lock):
    """A read takes no lock, but their statement still needs a transaction."""
    own = sa.create_engine(shop.url, poolclass=sa.NullPool)
    sa.event.listen(own, "begin", lambda each: each.exec_driver_sql(f"BEGIN {lock}"))
    sa.event.listen(own, "commit", lambda each: each.exec_driver_sql("COMMIT"))
    database = Transactions(own, outbox=True)._database()
    with database.autocommit():
        assert outbox.last_pending(database) is None


def test_a_run_that_waits_for_its_answer_may_be_evicted(shop, monkeypatch):
    """It asks once, and its answer loads it again. A plain sleep does not wait meanwhile."""
    monkeypatch.setattr(engine, "CACHED_RUNS_MAX", 0)
    with node_of([shop.sql]) as node:
        shop.cut_off(node)
        shop.send("signalled", "go", "in time")
        for run_id in ("signalled", "silent"):
            node.start(wait, "timeout", id=run_id)
        executor = node.node._engine.executors[1]
        until(lambda: len(questions(node).open) == 2)
        assert node.run(nap) is None
        until(lambda: {"signalled", "silent"} <= executor.evicted.keys())
        assert len(questions(node).open) == 2
        shop.is_cut_off = False
        until(lambda: not executor.count())
        assert [node.wait(each).result for each in ("signalled", "silent")] == ["in time", None]
        assert not executor._outbox.by_run


def test_a_run_that_waits_for_its_answer_has_not_stalled(shop):
    """A direct signal reaches it meanwhile."""
    with node_of([shop.sql]) as node:
        shop.cut_off(node)
        node.start(wait, "timeout", id="a")
        until(lambda: questions(node).open)
        core = node.node._engine.executors[1].cached["a"].core
        until(lambda: core._delayed_timers)
        assert core.describe_overdue_work() == ""
        node.signal("a", "go", "direct")
        assert node.wait("a").result == "direct"


def test_a_late_row_holds_up_no_timer(shop, monkeypatch):
    """Nor does a row that waits with an error, or another run's."""
    monkeypatch.setattr(outbox, "last_pending", lambda _: None)
    with node_of([shop.sql]) as node:
        with frozen_timers():
            for run_id in ("late", "invalid"):
                node.start(wait, "timeout", id=run_id)
            until(lambda: all(has_timer(node, each) for each in ("late", "invalid")))
            shop.send("invalid", "go", 17)
            shop.query("update raftoral_outbox set error = 'InvalidInput'")
            shop.send("late", "go", "late")
            shop.send("other", "go", "in time")
            shop.query("update raftoral_outbox set created_at = 1 where run_id <> 'late'")
            shop.query("update raftoral_outbox set created_at = 2 * created_at")
        for run_id in ("late", "invalid"):
            assert node.wait(run_id, timeout=30).result is None


def test_timers_that_are_due_by_an_answer_ask_no_more(shop, monkeypatch):
    """One answer about an empty outbox covers all runs."""
    first_signals, asked = outbox.first_signals, []
    monkeypatch.setattr(
        outbox, "first_signals", lambda *args: asked.append(1) or first_signals(*args)
    )
    with node_of([shop.sql]) as node:
        with frozen_timers():
            for number in range(5):
                node.start(wait, "timeout", id=f"r{number}")
                until(partial(has_timer, node, f"r{number}"))
                node.pause(f"r{number}")
        assert node.run(wait, "timeout") is None
        for number in range(5):
            node.resume(f"r{number}")
            assert node.wait(f"r{number}").result is None
    assert len(asked) == 1


def is_parked(node, run_id):
    """Return whether a run is parked before a timer that waits for an outbox."""
    return node.show(run_id).park_code == "unread_outbox"


def test_a_run_parks_before_its_timer_in_a_long_outage(shop, tmp_path, monkeypatch):
    """A resume, a direct signal, a cancellation or the database's return ends that, and a restart does not."""
    monkeypatch.setattr(outbox_questions, "CHECK_EVERY_S", 0.01)
    ids = "resumed", "direct", "cancelled", "signalled", "silent"
    shop.is_cut_off = True
    shop.send("signalled", "go", "in time")
    with node_of([shop.sql], data=tmp_path / "data") as node:
        for run_id in ids:
            node.start(wait, "race" if run_id == "silent" else "timeout", id=run_id)
        until(lambda: all(is_parked(node, each) for each in ids))
        assert node.run(wait, "direct") is None
        node.signal("direct", "go", "direct")
        node.cancel("cancelled")
        until(lambda: node.show("direct").result == "direct")
        until(lambda: node.show("cancelled").status == "cancelled")
    monkeypatch.setattr(outbox_questions, "OUTAGE_CHECKS", 10**6)
    shop.failures = 0
    with node_of([shop.sql], data=tmp_path / "data") as node:
        until(lambda: questions(node).has_failed and len(questions(node).open) == 3)
        assert is_parked(node, "resumed")
        node.resume("resumed")
        assert node.wait("resumed", 30).status == "completed"
        assert is_parked(node, "signalled")
        shop.is_cut_off = False
        until(lambda: all(node.show(each).status == "completed" for each in ids[3:]))
        assert [node.show(each).result for each in ids[3:]] == ["in time", None]


def test_the_limit_of_an_approval_or_a_callback_waits_for_the_outbox(shop, tmp_path, monkeypatch):
    """It parks its run as a timer does. A direct signal ends that, also for the next sleep. A decision cannot pass."""
    monkeypatch.setattr(outbox_questions, "CHECK_EVERY_S", 0.01)
    kinds = "approval", "callback", "heartbeat"
    others = "decided", "direct", "resumed", "silent"
    shop.is_cut_off = True
    for kind in kinds:
        shop.send(kind, "go", "in time")
    with node_of([shop.sql], data=tmp_path / "data") as node:
        for run_id in (*kinds, *others):
            node.start(ask, run_id if run_id in kinds else "approval", id=run_id)
        until(lambda: all(is_parked(node, each) for each in (*kinds, *others)))
        with pytest.raises(
            Unavailable, match="an outbox or a topic may have an earlier message"
        ) as refused:
            node.decide(node.show("decided").approvals[0].id, Decision(True))
        report = follow(
            str(refused.value), "runtime/control/approvals.py: doctor", node=node, code=None
        )
        assert "not being delivered" in follow(
            report, "runtime/monitoring/health.py: list --status parked", node=node
        )
        node.signal("direct", "go", "direct")
        follow(node.show("resumed").reason, "owner/outbox_timers.py: resume", "resumed", node=node)
        until(lambda: all(node.show(each).ended for each in others[1:3]))
        shop.is_cut_off = False
        until(lambda: all(node.show(each).ended for each in (*kinds, *others)))
        assert [node.show(each).result for each in kinds] == ["go"] * 3
        assert [node.show(each).result for each in others] == ["asked", "go", "asked", "asked"]


def test_a_limit_that_has_lost_its_race_holds_up_no_later_sleep(shop, tmp_path, monkeypatch):
    """The abandoned approval is still among the run's waits when the run is resumed."""
    # As if the decision had passed the barrier just before the outage.
    monkeypatch.setattr("raftoral.runtime.control.approvals._why_wait", lambda *_: None)
    monkeypatch.setattr(outbox_questions, "CHECK_EVERY_S", 0.01)
    shop.is_cut_off = True
    with node_of([shop.sql], data=tmp_path / "data") as node:
        node.start(deadlines.outrun, id="r")
        until(lambda: is_parked(node, "r"))
        other = next(each for each in node.show("r").approvals if each.request == 2)
        node.pause("r")
        node.decide(other.id, Decision(True))
        node.resume("r")
        until(lambda: node.show("r").result == "other")


def test_a_restored_approval_times_out_only_after_the_outbox_is_read(shop, tmp_path, monkeypatch):
    """The lost cluster has delivered the signal."""
    monkeypatch.setattr(redelivery, "WAIT_S", 0.05)
    monkeypatch.setattr(relay, "REACTION_S", 0)
    with monkeypatch.context() as frozen, node_of([shop.sql], data=tmp_path / "lost") as node:
        frozen.setattr(decisions, "_decide_callback", lambda *_: decisions.Later())
        node.start(ask, "approval", id="a")
        until(node.approvals)
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
        shop.send("a", "go", "lost")
        shop.states()
    shop.query("update raftoral_outbox set created_at = 1")
    restore_open(tmp_path / "backup", tmp_path / "restored")
    shop.is_cut_off = True
    with node_of([shop.sql], data=tmp_path / "restored") as node:
        until(lambda: is_parked(node, "a"))
        assert "the restore has lost" in node.show("a").reason
        shop.is_cut_off = False
        until(lambda: node.show("a").result == "go")


def test_a_restored_run_parks_before_any_timer_until_its_outbox_is_read(
    shop, tmp_path, monkeypatch
):
    """A lost signal could have led to its cancellation."""
    monkeypatch.setattr(redelivery, "WAIT_S", 0.05)
    monkeypatch.setattr(relay, "REACTION_S", 0)
    with node_of([shop.sql], data=tmp_path / "lost") as node, frozen_timers():
        for run_id in "ab":
            node.start(nap, id=run_id)
            until(partial(has_timer, node, run_id))
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    restore_open(tmp_path / "backup", tmp_path / "restored")
    shop.is_cut_off = True
    with node_of([shop.sql], data=tmp_path / "restored") as node:
        until(lambda: is_parked(node, "a") and is_parked(node, "b"))
        node.resume("a")
        assert node.wait("a", 30).status == "completed"
        assert is_parked(node, "b")
        shop.is_cut_off = False
        until(lambda: node.show("b").status == "completed")


def test_a_cluster_in_memory_needs_no_database(shop, monkeypatch, caplog):
    """Its timers do not wait for an outbox that it has never read."""
    monkeypatch.setattr(outbox_questions, "OUTAGE_CHECKS", 10**6)
    shop.is_cut_off = True
    with node_of([shop.sql]) as node:
        assert node.run(wait, "timeout") is None
    assert caplog.text.count(GIVEN_UP) == 1


def test_a_refused_row_needs_attention_unless_its_run_had_ended(shop, monkeypatch):
    """Deleting the row ends that."""
    monkeypatch.setattr(relay, "UNKNOWN_RUN_S", 0.0)
    with node_of([shop.sql]) as node:
        node.run(wait, "timeout", id="ended")
        for run_id in ("ended", "unknown"):
            shop.send(run_id, "go", "hello")
        (late,) = until(lambda: warnings(node, "late_signals"))
        (listed,) = until(lambda: node.attention().warnings)
        assert (late.severity, listed.severity, listed.code) == ("note", "warning", "refused_rows")
        assert listed.text.endswith("2 (signal of unknown)")
        assert warnings(node, "refused_rows") == [listed]
        shop.query("delete from raftoral_outbox where run_id = 'unknown'")
        until(lambda: not node.attention().warnings)


def test_a_repeated_id_is_delivered_after_its_run_is_deleted(shop):
    """Another id is refused, as is an empty one."""
    with node_of([shop.sql]) as node, frozen_timers():
        node.start(wait, "timeout", id="a")
        shop.send("a", "go", "once", id="event-1")
        assert node.wait("a").result == "once"
        shop.send("a", "go", "other", id="event-2")
        assert shop.states() == ["delivered", "refused"]
        node.delete("a")
        shop.send("a", "go", "once", id="event-1")
        assert shop.states() == ["delivered", "refused", "delivered"]
    with pytest.raises(InvalidInput, match="must not be empty"):
        shop.send("a", "go", "once", id="")


def send_start(shop, run_id):
    """Commit a start, without waiting for its delivery."""
    with shop.engine.begin() as connection:
        shop.sql.start(connection, nap, id=run_id)


def test_a_new_cluster_holds_the_outbox_of_another_until_it_is_reopened(shop, tmp_path):
    """It starts, and a restart keeps both the hold and its end."""
    data, pending = tmp_path / "new", "select run_id from raftoral_outbox where state = 'pending'"
    with node_of([shop.sql], data=tmp_path / "lost"):
        shop.start("a")
    send_start(shop, "b")
    for options in ({}, {"data": data}, {"data": data}):
        with node_of([shop.sql], **options) as node:
            (warning,) = until(lambda: warnings(node, "outbox_held"))
            assert (node.run(nap), warning.severity) == (None, "warning")
        assert shop.query(pending) == ["b"]
    with node_of([shop.sql], data=data) as node:
        assert cli.main(["doctor", "--node", str(data)], ends_process=False) == 1
        assert cli.main(["reopen", "--node", str(data)], ends_process=False) == 0
        assert (shop.states(), warnings(node, "outbox_held")) == (["delivered"] * 2, [])


def test_a_cluster_that_has_delivered_or_is_restored_keeps_its_outbox(shop, tmp_path):
    """The restored copy has replaced all receipts of the original."""
    with node_of([shop.sql], data=tmp_path / "real") as node:
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
        shop.start("a")
    restore_open(tmp_path / "backup", tmp_path / "copy")
    with node_of([shop.sql], data=tmp_path / "copy") as node:
        cluster = node.status().cluster
        until(lambda: shop.query("select cluster_id from raftoral_outbox") == [cluster])
        shop.states()
    with node_of([shop.sql], data=tmp_path / "real"):
        shop.start("b")


def test_the_receipts_of_development_and_of_memory_bind_nobody(shop, tmp_path):
    """Each new cluster delivers its row."""
    for id, options in enumerate([{"data": tmp_path / "dev", "dev": True}, {}, {"data": tmp_path}]):
        with node_of([shop.sql], **options):
            shop.start(f"run-{id}")


def test_a_closed_cluster_delivers_only_the_rows_that_it_has_lost(shop, tmp_path):
    """New ones wait for the reopening."""
    with node_of([shop.sql], data=tmp_path / "lost") as node:
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
        shop.start("lost")
    restore(tmp_path / "backup", tmp_path / "new")
    send_start(shop, "new")
    with node_of([shop.sql], data=tmp_path / "new") as node:
        assert [run.id for run in until(node.list)] == ["lost"]
        node.reopen()
        assert shop.states() == ["delivered"] * 2


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("shop", ["sqlite", "postgres", "mariadb"], indirect=True)
def test_doctor_fails_while_another_cluster_delivers(shop, tmp_path, monkeypatch, caplog):
    """The node stays ready, and the warning ends by itself."""
    deliver, doctor = relay.Relay.deliver_pending, ["doctor", "--node", str(tmp_path / "one")]
    with node_of([shop.sql], data=tmp_path / "one") as one:
        shop.start("own")
        cluster, is_idle = one.status().cluster, threading.Event()

        async def only_other(self):
            if self._cluster != cluster:
                return await deliver(self)
            is_idle.set()
            return await asyncio.sleep(0.02, 0.0)

        monkeypatch.setattr(relay.Relay, "deliver_pending", only_other)
        until(is_idle.is_set)
        with node_of([shop.sql]) as other:
            until(other.reopen)
            shop.start("stray")
            (warning,) = until(lambda: warnings(one, "shared_outbox"))
            assert warning.text.endswith(other.status().cluster)
        assert caplog.text.count("is receiving rows of this outbox") == 1
        assert cli.main(doctor, ends_process=False) == 1
        assert one.run(nap) is None
        monkeypatch.setattr(other_clusters, "ARRIVING_S", 0)
        until(lambda: not warnings(one, "shared_outbox"))
        assert cli.main(doctor, ends_process=False) == 0


def test_a_restore_ends_the_hold_on_an_outbox(shop, tmp_path):
    """The restored cluster has the runs of the lost one."""
    with node_of([shop.sql], data=tmp_path / "lost") as node:
        shop.start("a")
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    with node_of([shop.sql], data=tmp_path / "empty") as node:
        (warning,) = until(lambda: warnings(node, "outbox_held"))
    follow(
        warning.hint, "runtime/control/gate.py: restore", f"{tmp_path}/backup --data {tmp_path}/new"
    )
    with node_of([shop.sql], data=tmp_path / "new") as node:
        assert (node.show("a").id, warnings(node, "outbox_held")) == ("a", [])
