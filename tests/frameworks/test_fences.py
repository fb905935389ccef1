"""The table decides how a transactional step ends, and abandoned transactions are ended."""

import asyncio
import threading
from contextlib import contextmanager

import pytest
import sqlalchemy as sa

from raftoral import (
    BlockingNode,
    Compute,
    Flow,
    current_attempt,
    durable,
)
from raftoral.replay.activity.context import ActivityContext
from raftoral.replay.attempt_outcomes import step_outcomes
from raftoral.replay.history import decode
from raftoral.replay.transactional import StepInfo
from raftoral.runtime.execution.activities.results import NodeResults
from raftoral.runtime.execution.driver import pending_bars
from raftoral.runtime.execution.driver.fences import Fences
from raftoral.runtime.execution.driver.terminations import Terminations
from raftoral.security.keys import create_ring
from raftoral.testing import run
from raftoral.transactions import abandoned
from raftoral.transactions.rows import Row
from tests.frameworks.contract import give_up
from tests.frameworks.fences import Bank, pay, plain, unreachable
from tests.frameworks.urls import new_url
from tests.waiting import until

pytestmark = pytest.mark.xdist_group("frameworks")


@pytest.fixture
def open_bank(request):
    """Return a function that makes a bank on a kind of database, and a node for it."""

    @contextmanager
    def opened(kind, **options):
        bank = Bank(new_url(request, kind), **options)
        try:
            with BlockingNode(
                bank.registry, data=":memory:", listen="127.0.0.1:0", groups=1, stop_grace=0
            ) as node:
                try:
                    yield bank, node
                finally:
                    bank.finish()
        finally:
            bank.engine.dispose()

    return opened


@pytest.mark.parametrize(
    ("kind", "limit"),
    [
        ("postgres", "timeout"),
        ("postgres", "deadline"),
        ("postgres", "once in time"),
        ("mariadb", "timeout"),
    ],
)
def test_a_step_that_runs_out_of_time_is_barred_before_it_fails(open_bank, kind, limit):
    """The saga ends while the attempt still hangs, executes no SQL to find out, and compensates nothing."""
    with open_bank(kind) as (bank, node):
        bank.hang_once()
        error = give_up(node, node.start(pay, limit).id)
        assert error.name == ("DeadlineExceeded" if limit == "deadline" else "Timeout")
        assert error.details.get("outcome") != "unknown"
        assert bank.bars() == ["debit"]
        assert bank.finish() == []
        assert bank.calls in ([-30], [])  # A busy machine may not get that far in time.


@pytest.mark.long
def test_a_terminated_step_is_barred_until_the_run_is_retried(open_bank):
    """Nothing waits for that bar, since a termination is immediate."""
    with open_bank("postgres") as (bank, node):
        bank.hang_once()
        started = node.start(plain)
        until(lambda: bank.calls)
        started.terminate()
        until(bank.bars)
        assert bank.finish() == []
        started.retry()
        assert node.wait(started.id).status == "completed"
        assert (bank.bars(), bank.finish()) == ([], [-30])


@pytest.mark.long
@pytest.mark.parametrize(
    ("is_encrypted", "then"), [(False, ""), (True, ""), (True, "delete"), (False, "retry")]
)
def test_a_terminated_run_is_replayed_for_its_bars(
    request, tmp_path, monkeypatch, is_encrypted, then
):
    """It was evicted while its step waited for the next attempt, and may change again before that replay."""
    may_replay, drain = threading.Event(), Terminations._drain

    async def delayed(*args):
        await asyncio.to_thread(may_replay.wait, 30)
        await drain(*args)

    monkeypatch.setattr(Terminations, "_drain", delayed)
    bank = Bank(new_url(request, "sqlite"))
    bank.inside = lambda: 1 / 0
    create_ring(tmp_path / "keys")
    keys = tmp_path / "keys" if is_encrypted else None

    @durable
    def patient(cents: int) -> Flow[None]:
        yield from Compute("debit", "post", cents).retry(2, first="1h", longest="1h")

    bank.registry.add_workflow(patient)
    with BlockingNode(
        bank.registry, data=":memory:", listen="127.0.0.1:0", groups=1, encryption=keys
    ) as node:
        until(lambda: node.node._engine.executors)
        [executor] = node.node._engine.executors.values()
        executor.cached_runs_max = 0
        started = node.start(patient, -30)
        until(lambda: bank.calls and not executor.cached)
        assert not bank.bars()
        started.terminate()
        if then:
            getattr(node, then)(started.id)
        may_replay.set()
        until(lambda: bank.bars() == ["debit"])
        assert bank.query("select failed_in from raftoral_results where run_id <> ''") == [0]
    bank.engine.dispose()


@pytest.mark.long
@pytest.mark.parametrize("kind", ["postgres", "sqlite"])
@pytest.mark.parametrize("in_saga", [False, True])
def test_a_cancelled_step_does_not_commit(open_bank, kind, in_saga):
    """Its function returns after the cancellation. A saga has nothing to compensate."""
    with open_bank(kind) as (bank, node):
        bank.inside = lambda: until(lambda: current_attempt().cancelled) and None
        started = node.start(pay, "none") if in_saga else node.start(plain)
        until(lambda: bank.calls)
        started.cancel()
        assert node.wait(started.id).status == "cancelled"
        assert (bank.calls, bank.finish(), bank.bars()) == ([-30], [], ["debit"])
        assert step_outcomes(map(decode, node.history(started.id).events)) == {"debit": "no_effect"}


@pytest.mark.long
def test_a_step_that_stops_early_does_not_commit_even_if_it_is_still_awaited(
    open_bank, monkeypatch
):
    """That is so when its node stops, or its policy allows another attempt after a timeout."""
    monkeypatch.setattr(NodeResults, "is_awaited", lambda _self: True)
    with open_bank("sqlite") as (bank, node):
        bank.inside = lambda: until(lambda: current_attempt().cancelled) and None
        started = node.start(plain)
        until(lambda: bank.calls)
        started.cancel()
        assert (node.wait(started.id).status, bank.finish()) == ("cancelled", [])


@pytest.mark.long
def test_a_cancelled_step_stops_waiting_for_a_lock(open_bank, monkeypatch):
    """Even in a saga, which interrupts no attempt."""
    monkeypatch.setattr(abandoned, "CHECK_EVERY_S", 0.01)
    with open_bank("postgres") as (bank, node), bank.outside.begin() as connection:
        connection.execute(sa.text("lock table entries"))
        started = node.start(pay, "none")
        until(lambda: bank.calls)
        started.cancel()
        assert node.wait(started.id).status == "cancelled"
        assert (bank.calls, bank.bars()) == ([-30], ["debit"])


@contextmanager
def frozen_attempt(bank, node, run_id):
    """Claim the row of a run's step, as another node's attempt would."""
    database = bank.sql._database()
    lineage = str(node.show(run_id).started_at)
    row = Row(database, ActivityContext(run_id, 0, "debit", 1, 1), StepInfo(lineage), ("post", ""))
    with pytest.raises(sa.exc.DBAPIError), database.transaction(None) as connection:  # noqa: PT012
        row.claim()
        connection.execute(sa.text("insert into entries values (-1)"))
        yield
        row.set_result(b"late")


@pytest.mark.parametrize("kind", ["postgres", "mariadb"])
def test_an_attempt_ends_the_transaction_of_a_former_owner(open_bank, kind):
    """That transaction would otherwise block the step for as long as its process is frozen."""
    with open_bank(kind) as (bank, node):
        started = node.start_run(plain, queue="closed")
        with frozen_attempt(bank, node, started.id):
            started.resume()
            assert node.wait(started.id).status == "completed"
        assert bank.finish() == [-30]


@pytest.mark.parametrize("kind", ["postgres", "mariadb"])
def test_an_abandoned_thread_loses_its_transaction_and_its_connection(open_bank, monkeypatch, kind):
    """A live one keeps both, however long it takes."""
    monkeypatch.setattr(abandoned, "GRACE_S", 0.0)
    monkeypatch.setattr(abandoned, "CHECK_EVERY_S", 0.01)
    with open_bank(kind, pool_size=1, max_overflow=0) as (bank, node):
        bank.hang_once()
        node.run(plain, 1000, "300ms")
        assert bank.finish() == [-30]

        checks = []
        is_due = abandoned._is_due
        monkeypatch.setattr(
            abandoned, "_is_due", lambda entry: checks.append(entry) or is_due(entry)
        )
        bank.inside = lambda: until(lambda: len(checks) > 5) and None
        node.run(plain)
        assert bank.finish() == [-30, -30]


@pytest.mark.long
def test_without_its_database_a_step_ends_and_is_barred_later(open_bank):
    """Its outcome is unknown, since a restored cluster cannot know what the lost one has committed."""
    with open_bank("sqlite", poolclass=sa.NullPool) as (bank, node):
        with unreachable(bank):
            error = give_up(node, node.start(plain, 2).id)
        assert (error.name, error.details) == ("ConnectionRefusedError", {"outcome": "unknown"})
        assert until(bank.bars) == ["debit"]


@pytest.mark.long
@pytest.mark.parametrize("committed", [False, True])
def test_a_step_that_was_failed_during_an_outage_can_be_retried(open_bank, committed):
    """Its table says whether the verdict was right, so the debit is booked once."""
    with open_bank("sqlite", poolclass=sa.NullPool) as (bank, node):
        with unreachable(bank, after_commit=committed):
            started = node.start(plain, 1)
            give_up(node, started.id)
        node.retry(started.id)
        assert node.wait(started.id).status == "completed"
        assert bank.finish() == [-30]


@pytest.mark.long
@pytest.mark.parametrize("end", ["failed", "terminated", "encrypted"])
def test_a_bar_that_has_to_wait_outlives_its_process(request, tmp_path, monkeypatch, end):
    """The run has ended, so the next process finds the step by its record."""
    monkeypatch.setattr(pending_bars, "PASS_EVERY_S", 0.01)
    removed, remove = [], Fences.remove_record
    monkeypatch.setattr(Fences, "remove_record", lambda *args: removed.append(remove(*args)))
    bank = Bank(new_url(request, "sqlite"), poolclass=sa.NullPool)
    create_ring(tmp_path / "keys")
    options = {"data": tmp_path / "data", "listen": "127.0.0.1:0", "groups": 1}
    options |= {"encryption": tmp_path / "keys"} if end == "encrypted" else {}
    with unreachable(bank), BlockingNode(bank.registry, **options) as node:
        started = node.start(plain, 10_000 if end == "terminated" else 1)
        if end == "terminated":
            until(lambda: started.status().attempts)
            started.terminate()
            give_up(node, node.start(plain).id)  # Its record follows that of the other run.
        else:
            give_up(node, started.id)
        node.wait(started.id)
    assert bank.bars() == []
    with BlockingNode(bank.registry, **options) as node:
        until(lambda: len(removed) == 1 + (end == "terminated"))
        assert bank.bars() == ["debit"] * len(removed)
        node.retry(started.id)
        assert node.wait(started.id).status == "completed"
    assert bank.finish() == [-30]


@pytest.mark.long
@pytest.mark.parametrize("limit", ["attempt", "once"])
@pytest.mark.parametrize("committed", [False, True])
def test_a_saga_keeps_querying_until_the_database_responds(open_bank, limit, committed):
    """It compensates exactly what has committed, also for a step that it may not repeat."""
    with open_bank("sqlite", poolclass=sa.NullPool) as (bank, node):
        with unreachable(bank, after_commit=committed):
            started = node.start(pay, limit)
            until(lambda: started.status().holds)
            node.resolve(started.id, "debit", "fail")
            until(
                lambda: any(
                    each.error and "#outcome" in each.path for each in started.status().attempts
                )
            )
        if limit == "once":  # Its query has one attempt too.
            until(lambda: started.status().holds)
            node.resolve(started.id, "undo/debit#outcome", "again")
        assert node.wait(started.id).error.name != "CompensationFailed"
        assert bank.calls == bank.finish()


@pytest.mark.long
def test_a_result_that_is_rolled_back_is_not_compensated(open_bank):
    """Any other activity has done its work when its result is refused."""
    with open_bank("sqlite") as (bank, node):
        bank.inside = object
        assert give_up(node, node.start(pay, "none").id).name == "BadResult"
        assert (bank.calls, bank.finish()) == ([-30], [])


def test_a_compensation_that_is_rolled_back_does_not_count_as_done(open_bank):
    """It is held, and a verdict repeats it."""
    with open_bank("sqlite") as (bank, node):
        bank.inside = lambda: object() if len(bank.calls) == 2 else None
        started = node.start(pay, "later")
        until(lambda: started.status().holds)
        node.resolve(started.id, "undo/debit", "again")
        assert node.wait(started.id).error.name == "Later"
        assert (bank.calls, bank.finish()) == ([-30, 30, 30], [-30, 30])


def test_the_test_world_queries_the_table_too(request):
    """A step whose response is lost after the commit succeeds, as on a node."""
    bank = Bank(new_url(request, "sqlite"), poolclass=sa.NullPool)

    def lose_first_response(*args):
        result = bank.post(*args)
        if not bank.exits:
            bank.exits.append(current_attempt().attempt)
            raise ConnectionResetError
        return result

    vars(lose_first_response).update(vars(bank.post))
    assert run(pay, "none", mocks={"post": lose_first_response}).result is None
    assert (bank.calls, bank.finish()) == ([-30], [-30])
