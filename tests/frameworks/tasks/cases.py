"""The backend for Django's tasks, on a node in this process. `test_django_tasks.py` runs these in their own process."""

import asyncio
import dataclasses
import gc
import json
import logging
import os
import shutil
import sys
import time
from collections import Counter
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime, timedelta, timezone
from importlib import import_module
from pathlib import Path

import django
import pytest

os.environ["DJANGO_SETTINGS_MODULE"] = "tests.frameworks.tasks.settings"
django.setup()

# ruff: noqa: E402
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import OperationalError, connection, transaction
from django.test import TestCase, override_settings
from django.utils.connection import ConnectionDoesNotExist

from raftoral import BlockingNode, UnknownDefinition, UsageError, activity, cli, durable
from raftoral.advice import slips
from raftoral.api import roles
from raftoral.convert import EXACT_VALUES
from raftoral.django import (
    node,
    project,
    purge,
    record_starts,
    registry,
    setup_warnings,
    signal_in_transaction,
    start_in_transaction,
    start_on_commit,
    with_lifespan,
)
from raftoral.django.database import Database
from raftoral.django.models import Message
from raftoral.django.task_runs import api, calls, execution, workflow
from raftoral.django.tasks import Backend
from raftoral.replay import history
from raftoral.runtime import engine
from raftoral.security.keys import create_ring
from raftoral.testing.histories import find_divergence, load
from raftoral.transactions import hints, other_clusters, purging, task_relay, task_rows
from tests.advice.following import follow
from tests.frameworks.tasks.shop import jobs
from tests.frameworks.tasks.shop.workflows import order
from tests.restoring import restore_open
from tests.waiting import until

call_command("migrate", verbosity=0)

DATA = settings.SITE / "data"
STORED = Path(__file__).with_name("stored")


@pytest.fixture(autouse=True)
def _fresh(monkeypatch):
    # A stop waits for the threads of interrupted tasks, unless the process is exiting.
    monkeypatch.setattr(engine, "is_exiting", lambda: True)
    monkeypatch.setattr(engine, "LINGER_S", 0)
    yield
    jobs.gate.set()
    node.stop()
    jobs.gate = type(jobs.gate)()
    Message.objects.all().delete()
    shutil.rmtree(DATA, ignore_errors=True)
    (settings.SITE / "ledger").unlink(missing_ok=True)


def finished(result):
    """Wait until a task has finished, and its run has ended."""
    until(lambda: result.refresh() or result.is_finished)
    node.wait(result.id, 60)
    return result


def states(*results):
    """Return the final status and the classes of the errors of each task."""
    return [
        (each.status, *(error.exception_class.__name__ for error in each.errors))
        for each in map(finished, results)
    ]


def is_delivered():
    """Return whether every row has a receipt."""
    return not Message.objects.exclude(state="delivered").exists()


@contextmanager
def receiving(signal, receiver):
    """Connect a receiver to a signal."""

    def receive(task_result, **_):
        receiver(task_result)

    signal.connect(receive)
    try:
        yield
    finally:
        signal.disconnect(receive)


def errors_logged(caplog):
    """Return the records of Django's log of tasks that an error tracker would see."""
    return [
        each
        for each in caplog.records
        if each.levelno == logging.ERROR and each.name in ("django.tasks", "django_tasks")
    ]


# ------------------------------------------------------------------ delivery
@pytest.mark.parametrize("is_testing", [False, True])
def test_a_hint_is_sent_at_the_commit_except_in_tests(monkeypatch, is_testing):
    """Rows share one, and a rollback sends none."""
    sent = []
    monkeypatch.setattr(roles, "is_testing", lambda: is_testing)
    monkeypatch.setattr(hints, "send", lambda _, for_tasks: sent.append(for_tasks))
    for is_rolled_back in (True, False):
        with transaction.atomic():
            for _ in range(3):
                jobs.note.enqueue("a")
                signal_in_transaction("a", "paid")
            transaction.set_rollback(is_rolled_back)
            assert not sent
    jobs.note.enqueue("without a transaction")
    assert sent == ([] if is_testing else [True, False, True])


@pytest.mark.parametrize("mode", [None, "deferred", "IMMEDIATE"])
def test_sqlite_gets_no_hints_in_any_mode(monkeypatch, mode):
    """A receipt would often fail the caller's next write, such as one inside `iterator()`."""
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "transaction_mode", mode)
    monkeypatch.setattr("sys.platform", "linux")
    database = Database("default")
    assert bool(hints._socket_name(database, for_tasks=True)) == (database.vendor != "sqlite")


@pytest.mark.parametrize("autocommit", [True, False])
def test_everywhere_a_hinted_relay_commits_each_statement(monkeypatch, autocommit):
    """Otherwise a connection that goes silent would keep its locks. A node with hints does not poll."""
    execute, commits = Database.execute, []

    def watched(self, sql, **parameters):
        if sql.startswith("UPDATE"):
            commits.append(connection.get_autocommit())
        return execute(self, sql, **parameters)

    connection.ensure_connection()  # This thread keeps its mode.
    monkeypatch.setitem(
        connection.settings_dict, "AUTOCOMMIT", autocommit or connection.vendor == "sqlite"
    )
    monkeypatch.setattr(roles, "is_testing", lambda: False)
    has_hints = sys.platform == "linux" and connection.vendor != "sqlite"
    monkeypatch.setattr(task_relay, "POLL_S", 3600 if has_hints else 0.02)
    monkeypatch.setattr(Database, "execute", watched)
    jobs.note.enqueue("first")
    node.start()
    until(is_delivered)
    with transaction.atomic():
        results = [jobs.note.enqueue(str(number)) for number in range(3)]
    until(is_delivered)
    assert {node.wait(each.id, 60).status for each in results} == {"completed"}
    assert {*commits} == {True}


# ------------------------------------------------------------------ results
def test_everywhere_a_task_follows_its_transaction_and_waits_for_a_node():
    """Its result is readable inside the transaction, and without a node."""
    with transaction.atomic():
        kept = jobs.echo.using(priority=7, queue_name="mail/out").enqueue((1, 2), b"x", id=2**70)
        assert jobs.echo.get_result(kept.id).status == "READY"
        with transaction.atomic():
            dropped = jobs.note.enqueue("dropped")
            transaction.set_rollback(True)
    node.start()
    result = jobs.echo.get_result(finished(kept).id)
    assert result.return_value == [result.args, result.kwargs] == [[[1, 2], "x"], {"id": 2**70}]
    assert (result.attempts, result.task.priority, result.task.queue_name) == (1, 7, "mail/out")
    assert result.enqueued_at <= result.started_at <= result.finished_at
    assert finished(jobs.increment.enqueue(1)).return_value == 2
    node.start(order, id="5f0c7e6e-0000-4000-8000-000000000000")
    for unknown in (dropped.id, "no/such id", None, "5f0c7e6e-0000-4000-8000-000000000000"):
        with pytest.raises(api.exceptions.TaskResultDoesNotExist):
            jobs.note.get_result(unknown)
    assert jobs.ledger() == []


def test_a_task_of_the_largest_size_succeeds():
    """Its arguments and its return value are both at the limit."""
    node.start()
    text = "x" * (calls.TEXT_MAX - 20)
    assert finished(jobs.echo.enqueue(text)).return_value == [[text], {}]


def test_each_failure_is_logged_once_and_retried_by_hand(caplog, capsys):
    """The log has the live exception, the commands name the function, and a retry keeps the earlier error."""
    node.start()
    kinds = ["refused", "exit", "object", "large", "group"]
    results = [jobs.fail.enqueue(kind) for kind in kinds]
    names = ["ConnectionRefusedError", "SystemExit", "TypeError", "ValueError", "ExceptionGroup"]
    assert states(*results) == [("FAILED", name) for name in names]
    assert sorted(jobs.ledger()) == sorted(kinds)
    assert sorted(each.exc_info[0].__name__ for each in errors_logged(caplog)) == sorted(names)
    assert len([each for each in caplog.records if each.levelno >= logging.WARNING]) == len(kinds)
    first = results[0]
    assert 'raise ConnectionRefusedError("no lamps")' in first.errors[0].traceback

    for command in (["list"], ["attention"], ["show", first.id]):
        capsys.readouterr()
        cli.main([*command, "--node", str(DATA)])
        assert jobs.fail.module_path in (shown := capsys.readouterr().out), shown
    assert "RuntimeError" not in shown + first.errors[0].traceback
    assert any(line.endswith("in fail") for line in shown.splitlines()), shown

    jobs.gate.set()
    node.retry(first.id)
    assert states(first) == [("SUCCESSFUL", "ConnectionRefusedError")]
    assert (first.return_value, first.attempts) == ("mended", 2)


def test_receivers_read_the_status_of_their_signal():
    """Also before the row has its receipt."""
    seen = []

    def read(result):
        seen.append((result.status, result.task.get_result(result.id).status))

    node.start()
    with receiving(api.signals.task_started, read), receiving(api.signals.task_finished, read):
        finished(jobs.note.enqueue("a"))
        finished(jobs.fail.enqueue("refused"))
    assert seen == [(each, each) for each in ("RUNNING", "SUCCESSFUL", "RUNNING", "FAILED")]


def test_a_task_that_ends_its_process_is_reported_each_time():
    """It is called again only by a retry, and its neighbour survives."""
    node.start()
    dying = jobs.fail.using(backend="isolated", queue_name="any").enqueue("die")
    other = jobs.echo.using(backend="isolated").enqueue(1)
    assert states(dying, other) == [("FAILED", "InterruptedError"), ("SUCCESSFUL",)]
    assert jobs.fail.module_path in node.show(dying.id).error.name
    said = node.show(dying.id).error.message
    follow(said, "django/task_runs/execution.py: retry", dying.id, node=node)
    assert states(dying) == [("FAILED", "InterruptedError", "InterruptedError")]
    assert jobs.ledger() == ["die", "failed"] * 2


def test_a_failure_without_an_outcome_is_reported_by_a_second_step(monkeypatch, caplog):
    """A retry goes back past that step."""
    node.start()
    with monkeypatch.context() as patch:
        patch.setattr(execution._Execution, "run", lambda _: 1 / 0)
        result = jobs.note.enqueue("once")
        assert states(result) == [("FAILED", "WorkflowFailed")]
    assert ["ZeroDivisionError" in str(each.exc_info[1]) for each in errors_logged(caplog)] == [
        True
    ]
    node.retry(result.id)
    assert (states(result)[0][0], jobs.ledger()) == ("SUCCESSFUL", ["once"])


def test_a_cancelled_task_has_failed():
    """A deferred one never starts."""
    node.start()
    result = jobs.note.using(run_after=datetime.max.replace(tzinfo=UTC)).enqueue("never")
    until(is_delivered)
    assert jobs.note.get_result(result.id).status == "READY"
    node.cancel(result.id)
    assert (states(result), result.attempts) == ([("FAILED", "WorkflowFailed")], 0)


def test_a_cancelled_task_in_a_thread_keeps_its_result():
    """Nothing can end the thread, so its run waits for it."""
    node.start()
    result = jobs.blocked.enqueue("running")
    until(jobs.ledger)
    node.cancel(result.id)
    assert node.wait(result.id, 1).ended_at is None
    jobs.gate.set()
    assert (states(result), result.return_value) == ([("SUCCESSFUL",)], result.id)
    assert node.show(result.id).status == "completed"


def test_bad_input_gets_the_exceptions_of_django():
    """No row is written."""
    for task in (
        jobs.renamed,
        jobs.note.using(run_after=datetime.max.replace(tzinfo=timezone(timedelta(hours=-1)))),
    ):
        with pytest.raises(api.InvalidTask):
            task.enqueue()
    with pytest.raises(api.InvalidTask, match="pass its key"):
        jobs.note.enqueue("x" * calls.TEXT_MAX)
    with pytest.raises(TypeError):
        jobs.note.enqueue(object())
    assert not Message.objects.exists()
    for options in (
        {"WORKERS": 2},
        {"CONCURRENCY": 0},
        {"CONCURRENCY": "4"},
        {"CONCURRENCY": {"mial": 2}},
        {"PROCESS": "false"},
        {"DATABASE": "replica"},
    ):
        with pytest.raises(ImproperlyConfigured, match=next(iter(options))):
            Backend("default", {"OPTIONS": options})


# ------------------------------------------------------------------ at most once
def test_everywhere_a_stop_repeats_only_the_tasks_that_allow_it():
    """A task that has only waited runs."""
    node.start()
    once = jobs.blocked.enqueue("once")
    again = jobs.blocked.using(backend="repeating").enqueue("again")
    until(lambda: len(jobs.ledger()) == 2)
    waiting = jobs.note.enqueue("waiting")
    until(is_delivered)
    assert [each.task.get_result(each.id).status for each in (once, waiting)] == [
        "RUNNING",
        "READY",
    ]
    node.stop()
    node.start()
    until(lambda: "again 2" in jobs.ledger())
    jobs.gate.set()
    expected = [("FAILED", "InterruptedError"), ("SUCCESSFUL",), ("SUCCESSFUL",)]
    assert states(once, again, waiting) == expected
    assert (once.attempts, again.attempts, again.return_value) == (1, 2, again.id)
    assert sorted(jobs.ledger()) == ["again 1", "again 2", "once 1", "waiting"]
    node.retry(once.id)
    assert states(once) == [("SUCCESSFUL", "InterruptedError")]


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_everywhere_a_restore_fails_the_tasks_that_had_started(is_encrypted, tmp_path, monkeypatch):
    """Those that had not started run, whether the backup has them or not, and whether they are overdue or not."""
    if is_encrypted:
        create_ring(tmp_path / "keys")
        encrypted = dataclasses.replace(node.config, encryption=str(tmp_path / "keys"))
        monkeypatch.setattr(node.node, "config", encrypted)
    node.start()
    done = finished(jobs.note.enqueue("done"))
    running = jobs.blocked.enqueue("running")
    until(lambda: len(jobs.ledger()) == 2)
    soon = datetime.now(UTC) + timedelta(seconds=2)
    queued, overdue = (
        jobs.note.enqueue("queued"),
        jobs.note.using(run_after=soon).enqueue("overdue"),
    )
    until(is_delivered)
    (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    lost = finished(jobs.note.using(queue_name="mail/out").enqueue("lost"))
    repeated = finished(jobs.note.using(backend="repeating").enqueue("repeated"))
    waiting = jobs.note.enqueue("waiting")
    later = jobs.note.using(run_after=soon + timedelta(days=1)).enqueue("later")
    until(is_delivered)
    assert (b"queued" in bytes(Message.objects.get(run_id=queued.id).payload)) != is_encrypted
    node.stop()
    until(lambda: datetime.now(UTC) > soon)
    shutil.rmtree(DATA)
    restore_open(tmp_path / "backup", DATA)
    node.start()
    until(lambda: len(node.list()) == 8)
    interrupted, succeeded = ("FAILED", "InterruptedError"), ("SUCCESSFUL",)
    assert states(running, lost) == [interrupted] * 2
    assert states(done, queued, overdue, repeated, waiting) == [succeeded] * 5
    assert Counter(jobs.ledger()) == Counter(
        ["done", "running 1", "queued", "overdue", "lost", "repeated", "repeated", "waiting"]
    )
    assert node.show(later.id).status == "running"
    node.retry(lost.id)
    assert states(lost) == [("SUCCESSFUL", "InterruptedError")]


def test_everywhere_a_restore_reports_lost_retries_once(tmp_path):
    """Every retry after that report calls the task once, whether the backup has the task or not."""

    def retry(result):
        node.retry(result.id)
        return states(result)[0][-1]

    node.start()
    older = finished(jobs.fail.enqueue("older"))
    (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    newer = finished(jobs.fail.enqueue("newer"))
    for each in (older, newer) * 2:
        retry(each)
    until(is_delivered)
    node.stop()
    shutil.rmtree(DATA)
    restore_open(tmp_path / "backup", DATA)
    node.start()
    until(lambda: len(node.list()) == 2)
    assert states(newer) == [("FAILED", "InterruptedError")]
    # The backup shows a failure, but a lost retry may have done the work.
    assert retry(older) == "InterruptedError"
    assert Counter(jobs.ledger()) == {"older": 3, "newer": 3}
    assert [retry(each) for each in (older, newer) * 2] == ["ConnectionRefusedError"] * 4
    assert Counter(jobs.ledger()) == {"older": 5, "newer": 5}


def test_a_retry_after_lost_ones_is_not_repeated():
    """Its start is recorded like any other."""
    dying = jobs.fail.using(backend="isolated").enqueue("die")
    Message.objects.update(version=2)
    node.start()
    until(is_delivered)
    node.retry(finished(dying).id)
    assert states(dying) == [("FAILED", "InterruptedError", "InterruptedError")]
    assert jobs.ledger() == ["failed", "die", "failed"]


def test_everywhere_two_clusters_run_no_task_twice_and_both_report_it(tmp_path, caplog):
    """Each task reaches one of them."""
    node.start()
    with BlockingNode(registry, data=tmp_path / "second", groups=1, listen="127.0.0.1:0") as second:
        count = 0

        def both_report():
            nonlocal count
            jobs.note.enqueue(count := count + 1)
            for one in (node, second):
                one.reopen()  # The later one holds the outbox.
            codes = ({each.code for each in one.status().warnings} for one in (node, second))
            return all(other_clusters.SHARED_OUTBOX in each for each in codes)

        until(both_report)
        until(lambda: len(jobs.ledger()) >= count and is_delivered())
        assert sum(each.runs for one in (node, second) for each in one.count()) == count
    assert sorted(map(int, jobs.ledger())) == [*range(1, count + 1)]
    assert caplog.text.count("is receiving rows of this outbox") == 2


def test_everywhere_a_vanished_cluster_keeps_its_claims_only_for_a_while(monkeypatch):
    """It blocks no new task meanwhile."""
    claimed, database = jobs.note.enqueue("claimed"), Database("default")
    assert len(task_rows.claim(database, task_rows.lanes(database), "vanished")) == 1
    node.start()
    finished(jobs.note.enqueue("new"))
    assert jobs.ledger() == ["new"]
    monkeypatch.setattr(task_rows, "CLAIM_MS", 0)
    assert states(claimed) == [("SUCCESSFUL",)]


@pytest.mark.parametrize("error", [OperationalError, ConnectionDoesNotExist])
def test_a_task_waits_for_its_database(error, monkeypatch):
    """It does not start until its row can say so. A node with older settings may even lack the alias."""
    mark = task_rows.mark_started

    def fail_once(*_):
        monkeypatch.setattr(task_rows, "mark_started", mark)
        raise error

    monkeypatch.setattr(task_rows, "mark_started", fail_once)
    node.start()
    result = jobs.note.enqueue("once")
    assert (states(result), result.attempts, jobs.ledger()) == ([("SUCCESSFUL",)], 1, ["once"])


# ------------------------------------------------------------------ order
def test_everywhere_the_mark_of_a_start_replaces_the_health_check(monkeypatch):
    """A kept connection costs no other query, and a broken one costs no attempt."""
    database, checks = Database("default", keeps_connection=True), []
    run_id, is_usable = jobs.note.enqueue("a").id, connection.is_usable
    monkeypatch.setitem(connection.settings_dict, "CONN_HEALTH_CHECKS", True)
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", 600)
    connection.close()
    connection.ensure_connection()
    monkeypatch.setattr(connection, "is_usable", lambda: checks.append(1) or is_usable())

    def mark(generation):
        connection.close_if_unusable_or_obsolete()  # As before each attempt.
        return database.as_health_check(task_rows.mark_started, run_id, generation)

    assert (mark(0), mark(0), checks) == (task_rows.Start.FIRST, task_rows.Start.REPEATED, [])
    if connection.vendor == "postgresql":
        pid = connection.connection.info.backend_pid
        with database.separately():
            database.execute("SELECT pg_terminate_backend(:pid, 60000)", pid=pid)
        assert (mark(1), checks) == (task_rows.Start.FIRST, [1])
    connection.close()


def test_a_task_builds_no_backend_and_leaves_nothing_alive(monkeypatch):
    """Its signals still come from the backend's class, and other options still reach it."""
    seen, built, init = [], [], Backend.__init__

    def receive(sender, task_result, **_):
        seen.append((sender, task_result.task.priority))

    node.start()
    api.signals.task_started.connect(receive)
    api.signals.task_finished.connect(receive)
    finished(jobs.note.using(priority=7).enqueue("a"))
    monkeypatch.setattr(
        Backend, "__init__", lambda *args, **named: built.append(1) or init(*args, **named)
    )
    result = jobs.note.enqueue("b")
    until(is_delivered)
    node.wait(result.id, 60)
    assert (seen, built) == ([(Backend, 7)] * 2 + [(Backend, 0)] * 2, [])

    def is_freed():
        gc.collect()
        return execution._Execution not in map(type, gc.get_objects())

    until(is_freed)


def test_everywhere_a_backlog_is_delivered_beside_other_lanes_and_workflows():
    """The first page has the urgent task and that of the other queue. Only the workflow's row is pending."""
    with transaction.atomic():
        for _ in range(2 * task_rows.PAGE):
            jobs.note.using(priority=-100).enqueue("bulk")
    urgent = jobs.note.using(priority=100).enqueue("urgent")
    mail = jobs.note.using(priority=-100, queue_name="mail/out").enqueue("mail")
    started, database = start_in_transaction(order), Database("default")
    page = [row.run_id for row in task_rows.claim(database, task_rows.lanes(database), "a")]
    assert (page[0], mail.id in page, len(page) <= task_rows.PAGE) == (urgent.id, True, True)
    assert [each.run_id for each in Message.objects.filter(state="pending")] == [started]


def test_a_priority_passes_the_tasks_that_wait_in_a_queue():
    """A deferred task does not start early."""
    node.start()
    jobs.blocked.enqueue("first")
    until(jobs.ledger)
    results = [jobs.note.using(priority=each).enqueue(each) for each in (-100, 0, 1, 100)]
    until(lambda: sum(each.waiting for each in node.queues()) == 4)
    jobs.gate.set()
    states(*results)
    assert jobs.ledger()[1:] == ["100", "1", "0", "-100"]
    due = datetime.now(UTC) + timedelta(seconds=1)
    assert finished(jobs.note.using(run_after=due).enqueue("due")).started_at >= due


def test_everywhere_a_purge_keeps_the_row_of_a_deferred_task():
    """That row has yet to record the start."""
    node.start()
    finished(jobs.note.enqueue("done"))
    later = jobs.note.using(run_after=datetime.now(UTC) + timedelta(days=30)).enqueue("later")
    until(is_delivered)
    purging.purge(Database("default"), lambda *_: None, timedelta(0))
    assert [each.run_id for each in Message.objects.all()] == [later.id]


# ------------------------------------------------------------------ releases and callers
def test_only_enqueue_makes_a_task(caplog):
    """A copy of a run's input calls nothing, edited or not. The signature or the row is enough."""
    node.start()
    genuine = finished(jobs.note.enqueue("ann"))
    stored = history.decode(node.history(genuine.id).events[0]).input
    call = dataclasses.replace(call_of(stored), arguments=json.dumps([["bo"], {}]))
    for run in (
        node.start_run(workflow.run_task, [call_of(stored)]),
        node.start_run(workflow.run_task, [call], id=calls.id_of(call)),
    ):
        assert node.wait(run.id, 60).error.name == "TaskNotEnqueued"
    with pytest.raises(api.exceptions.TaskResultDoesNotExist):
        jobs.note.get_result(calls.id_of(call))
    assert caplog.text.count("has not called its task") == 2

    jobs.blocked.enqueue("gate")
    until(lambda: len(jobs.ledger()) == 2)
    purged = jobs.note.enqueue("purged")
    with override_settings(SECRET_KEY="earlier"):
        rotated = jobs.note.enqueue("rotated")
    until(is_delivered)
    Message.objects.filter(run_id=purged.id).delete()
    with override_settings(RAFTORAL={**settings.RAFTORAL, "missing_rows": "ignore"}):
        jobs.gate.set()
        assert states(purged, rotated) == [("SUCCESSFUL",)] * 2
    assert sorted(jobs.ledger()) == ["ann", "gate 1", "purged", "rotated"]


def test_a_task_whose_row_is_gone_fails_until_it_is_retried():
    """After a flush, its arguments may name other rows. A purge keeps the row of a task that waits."""
    node.start()
    jobs.blocked.enqueue("gate")
    until(lambda: len(jobs.ledger()) == 1)
    flushed, kept, cancelled = map(jobs.note.enqueue, ("flushed", "kept", "cancelled"))
    until(is_delivered)
    node.terminate(cancelled.id)
    purge(older_than="0s")
    assert {each.run_id for each in Message.objects.all()} == {flushed.id, kept.id}
    Message.objects.filter(run_id=flushed.id).delete()
    jobs.gate.set()
    assert states(flushed, kept) == [("FAILED", "LookupError"), ("SUCCESSFUL",)]
    assert "flushed" not in jobs.ledger()
    node.retry(flushed.id)
    assert node.wait(flushed.id, 60).status == "completed"
    assert jobs.ledger().count("flushed") == 1


def call_of(stored):
    """Return the call in a stored input."""
    return EXACT_VALUES.read(stored["call"], calls.Call)


def test_a_missing_task_is_searched_and_then_fails(monkeypatch, caplog):
    """One that the next release brings runs. The result of a removed one stays readable."""
    note, added, removed = jobs.note, jobs.increment.enqueue(1), jobs.echo.enqueue()
    monkeypatch.setattr(execution, "TRIES_MAX", 3)
    monkeypatch.delattr(jobs, "echo")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jobs, "increment", jobs.increment.func)
        node.start()
        until(
            lambda: is_delivered() and [each for each in node.show(added.id).attempts if each.error]
        )
    assert states(added, removed) == [("SUCCESSFUL",), ("FAILED", "ImportError")]
    assert (added.attempts, removed.attempts) == (1, 0)
    assert note.get_backend().get_result(removed.id).task.module_path == f"{jobs.__name__}.echo"
    assert [f"{jobs.__name__}.echo" in each.getMessage() for each in errors_logged(caplog)] == [
        True
    ]


@pytest.mark.parametrize("error", [AttributeError, SystemExit])
def test_a_task_waits_whatever_its_import_raises(error, tmp_path, monkeypatch):
    """An old node may import a new module, which needs the settings or the models of its own release."""
    name = f"raises_{error.__name__}"
    (tmp_path / f"{name}.py").write_text(NEW_MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    result = import_module(name).added.enqueue()
    del sys.modules[name]
    with override_settings(IMPORT_RAISES=error):
        node.start()
        until(is_delivered)
        until(lambda: has_error(node.show(result.id)))
    assert (states(result), result.attempts) == ([("SUCCESSFUL",)], 1)


NEW_MODULE = """
from tests.frameworks.tasks.shop.jobs import settings, task

if error := getattr(settings, "IMPORT_RAISES", None):
    raise error

@task
def added():
    pass
"""


def has_error(run):
    """Return whether a run or one of its attempts has failed."""
    return run.error is not None or any(each.error for each in run.attempts)


def test_stored_tasks_still_run_and_replay():
    """The files are those of the first release with the backend, and are never rewritten."""
    for path in sorted(STORED.glob("*.rhx")):
        assert find_divergence(load(path), workflow.run_task) is None, path
    assert len([*STORED.glob("*.rhx")]) == 3
    row = json.loads((STORED / "row.json").read_text())
    Message.objects.create(**{**row, "payload": bytes.fromhex(row["payload"])})
    node.start()
    assert states(jobs.note.get_result(row["run_id"])) == [("SUCCESSFUL",)]
    assert jobs.ledger() == ["stored"]


# ------------------------------------------------------------------ set-ups
def warnings_of_checks(**changes):
    """Return the ids of our system checks that have findings."""
    with override_settings(**changes):
        found = [each for each in checks.run_checks() if str(each.id).startswith("raftoral.")]
    assert all(each.level == checks.WARNING for each in found)
    return sorted(each.id for each in found)


@pytest.mark.skipif("pool" not in connection.settings_dict["OPTIONS"], reason="needs a pool")
def test_tasks_and_the_node_leave_the_pool_to_requests(monkeypatch):
    """So do a failure's report and the first `enqueue`. This thread is the request, and holds the only connection."""
    results = [jobs.count_rows.enqueue(), jobs.note.enqueue("a")]
    connection.pool.pop_stats()
    node.start()
    until(lambda: len(jobs.ledger()) == 2 or connection.pool.get_stats().get("requests_num"))
    assert not connection.pool.get_stats().get("requests_num")
    assert states(*results) == [("SUCCESSFUL",)] * 2
    monkeypatch.setattr(execution._Execution, "run", lambda _: 1 / 0)
    assert states(jobs.note.enqueue("b")) == [("FAILED", "WorkflowFailed")]
    assert not connection.pool.get_stats().get("requests_num")


def test_the_system_checks_name_what_would_lose_tasks():
    """They are silent without the backend, whatever else ``TASKS`` holds."""
    assert warnings_of_checks() == []
    assert warnings_of_checks(RAFTORAL={}) == ["raftoral.W003"]
    other = {"default": {"BACKEND": settings.BACKEND, "OPTIONS": {"DATABASE": "other"}}}
    assert warnings_of_checks(TASKS=other) == ["raftoral.W004"]
    for own in ({"nightly": "shop.jobs.nightly"}, ["nightly"]):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(settings, "TASKS", own)
            assert project.outbox_aliases() == []


def test_a_system_check_names_a_lifespan_under_daphne(tmp_path, monkeypatch):
    """It reads the module's text, since importing it may start a node."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(apps, "is_installed", lambda _: True)
    for name, text in {"silent": "with_lifespan(app)", "started": "node.start()"}.items():
        (tmp_path / f"{name}.py").write_text(text)
    assert warnings_of_checks(ASGI_APPLICATION="silent.application") == ["raftoral.W005"]
    assert warnings_of_checks(ASGI_APPLICATION="started.application") == []


def test_everywhere_a_row_that_no_node_reads_draws_one_warning(caplog, monkeypatch):
    """A node with the data folder, or one elsewhere that is delivering, draws none."""

    def is_warned():
        setup_warnings._next_checks.clear()
        caplog.clear()
        jobs.note.enqueue("a")
        start_in_transaction(order)
        return caplog.text.count("no node is delivering")

    assert is_warned() == 1
    with BlockingNode(registry, data=DATA, groups=1, listen="127.0.0.1:0"):
        assert not is_warned()
        until(is_delivered)
    monkeypatch.setattr(setup_warnings, "STALLED_MS", 10**9)
    assert not is_warned()
    monkeypatch.setattr(setup_warnings, "now", lambda: time.time() * 1000 + 2 * 10**9)
    assert is_warned() == 1


@pytest.mark.parametrize("is_atomic", [False, True])
def test_the_search_for_a_node_cannot_harm_the_callers_transaction(is_atomic, monkeypatch):
    """A role may lack the right to read, and serializable transactions conflict by their reads."""
    in_transaction = []

    def refuse(_database):
        in_transaction.append(not connection.get_autocommit())
        raise OperationalError("permission denied")

    monkeypatch.setattr(setup_warnings.outbox, "activity", refuse)
    setup_warnings._next_checks.clear()
    with transaction.atomic() if is_atomic else nullcontext():
        start_in_transaction(order)
    assert (in_transaction, Message.objects.count()) == ([False], 1)


@pytest.mark.parametrize("has_node", [False, True])
def test_a_server_without_lifespan_events_draws_one_warning(has_node, caplog):
    """Unless a node runs all the same."""

    async def application(*_):
        pass

    if has_node:
        node.start()
    wrapped = with_lifespan(application)
    for _ in range(2):
        asyncio.run(wrapped({"type": "http"}, None, None))
    assert caplog.text.count("sends no lifespan events") == (not has_node)


@activity("remind", task=True)
def remind() -> None:
    """Be missing from the registry."""


@durable
def unlisted():
    """Be missing from the registry."""
    yield from ()


def test_a_function_that_the_registry_lacks_is_named(caplog):
    """By the caller, by a direct start, and by the node that cannot deliver the row."""
    with slips.capture() as found:
        for each in (order, remind.task, unlisted):
            start_in_transaction(each)
    assert [each.message.split()[0] for each in found] == ["remind", "unlisted"]
    assert all("`workflows.py`" in each.message and each.at.file == __file__ for each in found)
    node.start()
    until(lambda: "UnknownDefinition. Django's node has only" in caplog.text)
    with pytest.raises(UnknownDefinition, match=r"workflows\.py"):
        node.start(unlisted)


@contextmanager
def inside_test_case():
    """Open the blocks in which a `TestCase` runs, and write as its fixtures do."""
    blocks = TestCase._enter_atomics()
    try:
        Message.objects.filter(id=0).update(error="")
        yield
    finally:
        TestCase._rollback_atomics(blocks)


@pytest.mark.parametrize("surroundings", [nullcontext, inside_test_case])
def test_a_call_that_a_rollback_cannot_take_back_is_refused(surroundings):
    """A start or a signal always is, and another call once its own transaction has written."""
    with transaction.atomic():
        node.start()
    with surroundings():
        run = node.start(order)
        with transaction.atomic():
            for call in (lambda: node.start(order), lambda: node.start_run("order")):
                with pytest.raises(UsageError, match="start_in_transaction"):
                    call()
            with record_starts(), pytest.raises(UsageError, match="start_in_transaction"):
                node.start(order)
            with pytest.raises(UsageError, match="signal_in_transaction"):
                run.signal("paid")
            Message.objects.count()
            run.pause()
            Message.objects.filter(id=0).update(error="")
            with suppress(ZeroDivisionError), transaction.atomic():
                raise ZeroDivisionError
            for call in (run.resume, lambda: node.put_schedule("a", order, when="every 1h")):
                with pytest.raises(UsageError, match="has written"):
                    call()
            assert run.status().status == "paused"
            node.start(order)  # raftoral: allow RPY38 because it should outlive a rollback
        with transaction.atomic():
            node.terminate(run.id)
            Message.objects.filter(id=0).update(error="")
            node.delete(run.id, dry_run=True)
        with transaction.atomic("other"), pytest.raises(UsageError, match='using="other"'):
            start_on_commit(order)
    assert len(node.list()) == 2


def test_a_hook_of_the_commit_may_call_the_node_inside_the_block_of_another_database():
    """That is where it runs with ATOMIC_REQUESTS on both."""
    node.start()
    with transaction.atomic("other"):
        with transaction.atomic():
            start_on_commit(order)
            transaction.on_commit(lambda: node.start(order))
        start_on_commit(order, using="default")
    assert len(node.list()) == 3
