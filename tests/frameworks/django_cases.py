"""Tests that need `django.setup()`, which cannot be undone: `test_django.py` runs them in their own process."""

import asyncio
import json
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context

import django
import pymysql
import pytest
from asgiref.sync import sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import IntegrityError, connection, connections, transaction
from django.db.backends.signals import connection_created
from django.db.backends.utils import CursorWrapper
from django.test import override_settings

import raftoral.django as app
from raftoral import (
    BlockingNode,
    Client,
    Compute,
    Flow,
    InvalidInput,
    NewRun,
    Registry,
    RunParked,
    Unavailable,
    UnknownDefinition,
    UsageError,
    activity,
    durable,
)
from raftoral.api import host_signals, roles, workers
from raftoral.django import nodes, project, recording
from raftoral.django.database import Database
from raftoral.replay.activity.context import attempt_context
from raftoral.runtime.execution import threads
from raftoral.runtime.execution.activities.django_setup import connections as attempt_connections
from raftoral.testing import run
from raftoral.transactions.standbys import NotReplicated
from tests.frameworks import contract, deadlines, growing, old_tables
from tests.frameworks.contract import *  # noqa: F403
from tests.frameworks.contract import _fresh  # noqa: F401
from tests.harness.bench.processes import free_port

pymysql.install_as_MySQLdb()
settings.configure(
    INSTALLED_APPS=["raftoral.django"],
    DATABASES={"default": json.loads(os.environ["DATABASE"])},
)
django.setup()
call_command("migrate", verbosity=0)


class Backend:
    """See `contract`."""

    vendor = connection.vendor

    def __init__(self, is_async):
        def write(item):
            self.query(f"insert into items values ('{item}')")
            return contract.behave(item)

        async def write_async(item):
            await sync_to_async(self.query)(f"insert into items values ('{item}')")
            return await asyncio.to_thread(contract.behave, item)

        self.write = app.transactional(write_async if is_async else write)
        self.query("drop table if exists items")
        self.query("create table items (item text)")
        self.query("delete from raftoral_results")

    def query(self, sql):
        """Execute a statement."""
        with connection.cursor() as cursor:
            cursor.execute(sql)
            return [*cursor.fetchall()] if cursor.description else None

    def downgrade(self):
        """Go back to the first migration."""
        call_command("migrate", "raftoral", "0001", verbosity=0)

    def upgrade(self):
        """Migrate."""
        call_command("migrate", verbosity=0)

    def purge(self, node, older_than):
        """Purge."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(nodes, "node", node)
            return app.purge(older_than=older_than)

    @contextmanager
    def statements(self, *, only_attempts=False):
        """List the statements of all threads, or without the node's periodic ones."""
        seen, execute = [], CursorWrapper._execute

        def note(cursor, sql, *rest):
            if attempt_context.get(None) or not only_attempts:
                seen.append(sql)
            return execute(cursor, sql, *rest)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(CursorWrapper, "_execute", note)
            yield seen


@pytest.fixture(scope="module", params=["sync", "async"])
def backend(request):
    """Return both kinds of function."""
    return Backend(request.param == "async")


def serving(write):
    """Return a node with this function as its activity."""
    registry = Registry(workflows=[contract.order], activities=[activity("write")(write)])
    return BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1)


def test_a_burst_stays_below_the_limit_of_connections():
    """More runs at once than PostgreSQL has connections, each with one attempt."""
    backend, release = Backend(is_async=False), threading.Event()
    contract.behaviours["burst"] = lambda: str(release.wait(60))
    with serving(backend.write) as node:
        runs = [node.start(contract.order, "burst") for _ in range(120)]
        most = 1 if connection.vendor == "sqlite" else 16
        contract.until(lambda: contract.calls["burst"] >= most)
        assert contract.calls["burst"] == most
        release.set()
        assert {node.wait(each.id).status for each in runs} == {"completed"}
    assert contract.rows(backend, "burst") == 120


@pytest.mark.parametrize("kind", ["plain", "failing", "async", "decorated"])
def test_no_attempt_leaves_a_connection_open(kind):
    """With the default `CONN_MAX_AGE`."""
    opened = []

    def note(connection, **_):
        opened.append(connection)

    def plain(_item):
        connections["default"].ensure_connection()
        assert kind != "failing"
        return ""

    async def coroutine(item):
        return await sync_to_async(plain)(item)

    write = {"async": coroutine, "decorated": lambda item: coroutine(item)}.get(kind, plain)
    connection_created.connect(note)
    with serving(write) as node:
        if kind == "failing":
            assert contract.failure(node, "x").name == "AssertionError"
        else:
            assert node.wait(node.start(contract.order, "x").id).status == "completed"
    assert [each.connection for each in opened] == [None]


def test_a_burst_with_persistent_connections_keeps_few_and_not_for_long(monkeypatch):
    """Each thread would otherwise keep its own."""
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", None)
    monkeypatch.setattr(attempt_connections, "KEEPING_THREADS_MAX", 2)
    monkeypatch.setattr(threads, "IDLE_S", 60.0)
    opened, together = [], threading.Barrier(6)

    def plain(_item):
        opened.append(connections["default"])
        connection.ensure_connection()
        together.wait(60)
        return ""

    def count_open():
        return sum(each.connection is not None for each in opened)

    with serving(plain) as node:

        def burst():
            for each in [node.start(contract.order, "x") for _ in range(together.parties)]:
                each.result()

        burst()
        assert count_open() == 2
        monkeypatch.setattr(threads, "IDLE_S", 0.01)
        burst()
        contract.until(lambda: count_open() == 0)


def test_a_step_is_refused_without_autocommit(monkeypatch):
    """An atomic block would be a savepoint, which is never committed."""
    backend = Backend(is_async=False)
    monkeypatch.setitem(connection.settings_dict, "AUTOCOMMIT", False)
    with serving(backend.write) as node:
        assert "has AUTOCOMMIT off" in contract.failure(node, "manual").message
    assert not contract.calls


def test_a_sync_step_sets_its_level_and_keeps_its_bar_from_an_outer_block():
    """A decorator's atomic block rolls back when the probe raises."""
    backend = Backend(is_async=False)

    @app.transactional(isolation="serializable")
    def level(_item):
        is_postgres = connection.vendor == "postgresql"
        return backend.query("show transaction_isolation")[0][0] if is_postgres else "serializable"

    with serving(level) as node:
        assert node.run(contract.order, "x") == "serializable"
    contract.behaviours["outer"] = lambda: 1 / 0
    with serving(transaction.atomic(backend.write)) as node:
        contract.failure(node, "outer")
    assert contract.bars(backend, "outer") == 1


@pytest.mark.parametrize("error", [django.db.InterfaceError("closed"), NotReplicated()])
def test_every_outage_before_a_sync_task_is_a_database_error(error):
    """Only that class lets the task wait."""

    def fail(_database):
        raise error

    with pytest.raises(django.db.DatabaseError):
        Database("default").as_health_check(fail)


@durable("held")
def held() -> Flow[None]:
    """Make one step, which a bug holds."""
    yield from Compute("write", "write")


@pytest.mark.parametrize("first", ["dies", "is closed", "lives"])
def test_a_sync_step_is_retried_only_if_its_connection_has_died(first):
    """Its error is no driver's, and SQLite has no connection that could die."""
    calls, has_server = [], connection.vendor != "sqlite"

    @activity("write")
    @app.transactional
    def write():
        calls.append(1)
        if len(calls) == 1 and first == "dies" and has_server:
            connection.connection.close()
        elif first == "is closed":
            connection.close()
        raise LookupError

    registry = Registry(workflows=[held], activities=[write])
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        node.start(held, id="a")
        assert contract.until(lambda: node.show("a").holds)[0].error == "LookupError"
    assert len(calls) == (2 if first == "dies" and has_server else 1)


def test_a_simulated_run_leaves_the_tests_transaction_alone():
    """As in a `TestCase`. A nested function gets a savepoint, and a failing hook does not fail the step."""
    backend = Backend(is_async=False)

    @app.transactional
    def write(item):
        contract.behaviours["inner"] = lambda: 1 / 0
        with pytest.raises(ZeroDivisionError):
            backend.write("inner")
        transaction.on_commit(lambda: 1 / 0)
        return backend.write(item)

    with transaction.atomic():
        assert run(contract.order, "a", mocks={"write": write}).result == "a 1"
        assert backend.query("select item from items") == [("a",)]
        transaction.set_rollback(True)
    assert run(contract.order, "b", mocks={"write": write}).result == "b 1"
    assert backend.query("select item from items") == [("b",)]


@pytest.fixture
def other_database(monkeypatch):
    """Add the alias `other`, and return its connection."""
    entry = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "OPTIONS": {}}
    monkeypatch.setitem(connections.settings, "other", connection.settings_dict | entry)
    yield connections["other"]
    del connections["other"]


def test_a_write_to_another_alias_is_refused(other_database):
    """A read is not, nor a write after the commit, nor one that a comment allows."""
    cursor = other_database.cursor()
    cursor.execute("create table log (line text)")
    insert = "insert into log values ('a')"

    def read(_item):
        cursor.execute("select * from log")
        transaction.on_commit(lambda: cursor.execute(insert))
        return "read"

    def refused(_item):
        cursor.execute(insert)

    def allowed(_item):
        cursor.execute(insert)  # raftoral: allow RPY38 because it may be repeated
        return "allowed"

    for each in (read, allowed):
        tested = run(contract.order, "a", mocks={"write": app.transactional(each)})
        assert tested.result == each.__name__
    error = contract.simulated_failure(app.transactional(refused), "a")
    assert 'writes to the database "other"' in error.message
    cursor.execute("select count(*) from log")
    assert cursor.fetchone() == (2,)


def test_a_sync_write_from_another_thread_is_refused():
    """That thread has its own connection, also if it calls a transactional function."""

    @app.transactional
    def delete():
        with connection.cursor() as cursor:
            cursor.execute("delete from items")

    def in_thread():
        try:
            delete()
        finally:
            connection.close()

    def write(_item):
        with ThreadPoolExecutor() as pool:
            pool.submit(copy_context().run, in_thread).result()

    error = contract.simulated_failure(app.transactional(write), "a")
    assert "outside its transaction" in error.message


def test_the_outbox_needs_the_alias_of_the_open_transaction(other_database, monkeypatch):
    """The default one would commit the row at once."""
    monkeypatch.setattr(project, "outbox_aliases", lambda: ["default"])
    with transaction.atomic("other"), pytest.raises(UsageError, match='using="other"'):
        app.signal_in_transaction("a", "go")


def test_a_client_is_refused_inside_a_transaction():
    """It would start the run even if the block is rolled back."""
    with (
        Client(f"http://127.0.0.1:{free_port()}") as client,
        transaction.atomic(),
        pytest.raises(UsageError, match="start_in_transaction"),
    ):
        client.start("order")


def test_a_sync_signal_is_a_row_of_its_transaction(monkeypatch):
    """Looking for the outbox on another connection leaves that transaction alone."""
    monkeypatch.setattr(project, "outbox_aliases", lambda: ["default"])
    rows = apps.get_model("raftoral", "Message").objects.filter(run_id="undone")
    with transaction.atomic():
        app.signal_in_transaction("undone", "go")
        assert rows.count() == 1
        transaction.set_rollback(True)
    assert rows.count() == 0


def test_a_sync_event_is_a_row_of_its_transaction(monkeypatch):
    """Its row names the run of its key."""
    monkeypatch.setattr(project, "outbox_aliases", lambda: ["default"])
    rows = apps.get_model("raftoral", "Message").objects.filter(run_id="topic.paid:7")
    with transaction.atomic():
        app.publish_in_transaction("paid", 7, {"cents": 1}, id="evt-1")
        assert rows.count() == 1
        transaction.set_rollback(True)
    assert rows.count() == 0


def test_sync_signals_in_time_win_after_a_restart(tmp_path, monkeypatch):
    """Those with one id count once."""
    monkeypatch.setattr(project, "outbox_aliases", lambda: ["default"])
    query = Backend(is_async=False).query
    query("delete from raftoral_outbox")
    send = transaction.atomic(app.signal_in_transaction)
    deadlines.check_restart_across_deadlines(tmp_path, project._attachments(), send, query)


@pytest.mark.skipif(connection.vendor != "mysql", reason="SQLAlchemy has the other databases")
def test_sync_rows_around_added_groups_and_restores(tmp_path, monkeypatch):
    """Each row has its run, and each step commits once."""
    monkeypatch.setattr(project, "outbox_aliases", lambda: ["default"])
    query = Backend(is_async=False).query
    post = app.transactional(lambda text: query(f"insert into entries values ('{text}')"))
    send = map(transaction.atomic, (app.start_in_transaction, app.signal_in_transaction))
    bank = growing.Bank(tmp_path, query, post, *send, project._attachments())
    growing.check_growths_around_restores(bank, 3)
    query("delete from raftoral_outbox")


@pytest.mark.skipif(connection.vendor != "mysql", reason="only MariaDB has these tables")
def test_sync_steps_and_signals_on_the_tables_of_0_5(monkeypatch):
    """Keys are found in either form, and no text changes before the migration or by it."""
    monkeypatch.setattr(project, "outbox_aliases", lambda: ["default"])
    backend = Backend(is_async=False)
    old_tables.check_keys(backend)
    call_command("migrate", "raftoral", "0002", verbosity=0)
    old_tables.check_text(backend, app.signal_in_transaction)


def test_an_error_that_was_caught_without_a_savepoint_is_named():
    """It has ended the transaction."""

    @app.transactional
    def write(_item):
        with pytest.raises(IntegrityError):
            apps.get_model("raftoral", "Message").objects.create()

    assert "It caught IntegrityError" in contract.simulated_failure(write, "x").message


def test_the_migration_matches_the_model():
    """`makemigrations` in a project must not write into the installed package."""
    call_command("makemigrations", "raftoral", check=True, dry_run=True, verbosity=0)


@pytest.fixture
def project_node(tmp_path, monkeypatch):
    """Return a fresh `raftoral.django.node`, for a project with the workflows of `contract`."""
    registry = contract.registry_of(Backend(is_async=False))
    monkeypatch.setattr(project, "registry", lambda: registry)
    monkeypatch.setattr(workers, "SERVER_WAIT_S", 0.0)
    monkeypatch.setattr(nodes, "node", nodes.ProjectNode())
    monkeypatch.setattr(os, "environ", {**os.environ})
    with override_settings(RAFTORAL={"DATA": tmp_path, "listen": "127.0.0.1:0", "groups": 1}):
        yield nodes.node
        nodes.node.stop()


def test_the_node_is_a_client_until_it_is_started(project_node, capsys):
    """Commands use the server of the project's data folder."""
    with pytest.raises(Unavailable, match="no server is running"):
        project_node.run(contract.order, "a")
    project_node.start()
    with pytest.raises(UsageError, match="already started"):
        project_node.start()
    client = nodes.ProjectNode()
    assert client.run(contract.order, "a", id="a") == "a 1"
    client.stop()
    call_command("raftoral", "run", "order", "--input", '["b"]', "--wait")
    call_command("raftoral_purge", "--older-than", "0s")
    assert capsys.readouterr().out == '"b 1"\n2 results deleted\n'
    with pytest.raises(CommandError) as raised:
        call_command("raftoral", "show", "nothing")
    assert raised.value.returncode == 3


def test_replay_check_finds_the_project(project_node, tmp_path, monkeypatch, capsys):
    """It needs no pyproject.toml."""

    @durable
    def edited() -> Flow[None]:
        yield from ()

    project.registry().add_workflow(edited)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTORAL_NODE", project_node.start().url)
    call_command("raftoral", "replay-check", "--fetch")
    assert "edited: 0 of 0 runs continue" in capsys.readouterr().out


@durable("report")
def old_report() -> Flow[None]:
    """The version of the old release, which has no parameter."""
    yield from ()


@durable(version=2, since=2)
def report(day: int) -> Flow[int]:
    """The version of the new release."""
    yield from ()
    return day


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda node: node.run(contract.order, "a"), "a 1"),
        (lambda node: node.put_schedule("s", "order", ["a"], when="@yearly").spec.name, "order"),
        (lambda node: node.put_schedule("s", "report", [1], when="@yearly").spec.version, 0),
        (lambda node: node.describe("report", 2).version, 2),
        (lambda node: node.deploy(report)[0].version, 2),
    ],
    ids=["start", "schedule", "input", "describe", "deploy"],
)
def test_a_new_worker_waits_for_the_old_node_to_hand_over(
    project_node, tmp_path, monkeypatch, call, expected
):
    """The old one lacks the workflow, or its version."""
    for each in (old_report, report):
        project.registry().add_workflow(each)
    registry = Registry(workflows=[old_report])
    old = BlockingNode(registry, data=tmp_path, listen="127.0.0.1:0", groups=1).start()
    project_node.start()
    refused, registered = threading.Event(), recording.registered
    monkeypatch.setattr(recording, "registered", lambda *given: refused.set() or registered(*given))
    stopping = threading.Thread(target=lambda: refused.wait(60) and old.stop())
    stopping.start()
    assert call(project_node) == expected
    stopping.join()
    # A node validates inputs once it has accepted its code.
    contract.until(lambda: not project_node.status().waiting)
    with pytest.raises(UnknownDefinition):
        project_node.run("nothing")
    with pytest.raises(InvalidInput):
        project_node.run("report", "monday")


def test_a_node_that_never_hands_over_is_named(project_node, tmp_path, monkeypatch):
    """The advice is not to register what is registered."""
    monkeypatch.setattr(nodes, "HANDOVER_S", -3600)
    with BlockingNode(data=tmp_path, listen="127.0.0.1:0", groups=1):
        project_node.start()
        with pytest.raises(UnknownDefinition, match="not in the process that is the node"):
            project_node.put_schedule("s", "order", ["a"], when="@yearly")
        project_node.stop()


def test_a_query_in_workflow_code_parks_at_its_line_with_advice():
    """Django's own advice, a thread, would be wrong."""

    @durable
    def counting() -> Flow[int]:
        yield from ()
        return apps.get_model("raftoral", "Message").objects.count()

    registry = Registry(workflows=[counting], lint=False)
    with (
        BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node,
        pytest.raises(RunParked, match=r"in an activity.* at \S*django_cases.py:\d+") as parked,
    ):
        node.run(counting)
    assert "sync_to_async" not in str(parked.value)


def test_a_run_starts_when_the_transaction_commits(project_node):
    """With its input as it was, and never after a rollback."""
    project_node.start()
    with transaction.atomic():
        given = ["kept"]
        kept = app.start_on_commit(
            contract.order, given, labels={"tenant": "acme"}, delay="1ms", cancel_after="1h"
        )
        given[0] = "changed"
        with pytest.raises(InvalidInput):
            app.start_on_commit("order", [1, 2, 3, 4])
        with pytest.raises(UsageError, match="a run id must be a string"):
            app.start_on_commit("order", ["a"], id=7)
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            app.start_on_commit(contract.order, ["dropped"], id="dropped") and 1 / 0
        assert not project_node.list()
    assert project_node.wait(kept).result == "kept 1"
    assert [each.id for each in project_node.list()] == [kept]
    assert project_node.show(kept).labels == {"tenant": "acme"}
    assert project_node.show(kept).cancel_after_ms == 3_600_000


def test_starts_are_recorded_without_a_node(project_node):
    """Committed and pending starts count, and those that were rolled back do not."""
    with transaction.atomic(), app.record_starts() as starts:
        app.start_on_commit(contract.order, ["a"], id="pending")
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            app.start_on_commit(contract.order, ["b"], id="dropped") and 1 / 0
        # raftoral: allow RPY38 because only the record matters
        assert project_node.start("other", n=1, id="direct").id == "direct"
    assert starts == [
        ("order", {"item": "a", "attempts": 1, "timeout": "60s"}, "pending"),
        ("other", {"n": 1}, "direct"),
    ]


def test_many_starts_are_recorded_and_refused_in_a_transaction(project_node):
    """Like single ones."""
    runs = [NewRun("other", {"n": n}, id=f"many-{n}") for n in range(2)]
    with app.record_starts() as starts:
        assert project_node.start_many(runs) == 2
    assert starts == [("other", {"n": n}, f"many-{n}") for n in range(2)]
    with (
        transaction.atomic(),
        pytest.raises(UsageError, match="`start_many` would take effect"),
    ):
        project_node.start_many(runs)


def test_an_asgi_server_starts_and_stops_the_node(project_node):
    """By the lifespan protocol."""
    sent = []

    async def receive():
        if sent:
            assert await asyncio.to_thread(project_node.run, contract.order, "a") == "a 1"

    async def send(message):
        sent.append(message["type"])

    asyncio.run(app.with_lifespan(None)({"type": "lifespan"}, receive, send))
    assert sent == ["lifespan.startup.complete", "lifespan.shutdown.complete"]
    with pytest.raises(Unavailable):
        project_node.list()


def test_a_signal_ends_an_asgi_servers_wait_for_the_cluster(project_node, monkeypatch):
    """The server's own handler gets the signal too, and is restored."""
    monkeypatch.setattr(host_signals, "AFTER_SIGNAL_S", 0.3)
    sent = []

    def handler(number, _frame):
        sent.append(number)

    async def receive():
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGTERM)

    async def send(message):
        sent.append(message["type"])

    before = signal.signal(signal.SIGTERM, handler)
    with override_settings(RAFTORAL={**settings.RAFTORAL, "join": [f"127.0.0.1:{free_port()}"]}):
        asyncio.run(app.with_lifespan(None)({"type": "lifespan"}, receive, send))
    assert signal.signal(signal.SIGTERM, before) is handler
    assert sent == [signal.SIGTERM, "lifespan.startup.failed"]
    assert not project_node.is_server


def test_a_mistake_in_the_setting_is_named():
    """With the closest key."""
    with (
        override_settings(RAFTORAL={"date": "x"}),
        pytest.raises(ImproperlyConfigured, match="did you mean data"),
    ):
        project.options()


def test_a_node_knows_whether_django_is_being_set_up(monkeypatch):
    """Only then does it need a role."""
    assert not roles.is_in_setup()
    monkeypatch.setattr(apps, "ready", False)
    assert roles.is_in_setup()
