"""Retries, schedules, queues and logs on four real nodes, of which one is outside each group."""

from __future__ import annotations

import logging
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Client,
    Compute,
    Flow,
    Log,
    Queue,
    ReceiveSignal,
    Registry,
    UsageError,
    WorkflowFailed,
    activity,
    current_attempt,
    workflow,
)
from tests.bench.processes import free_port
from tests.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("processes")]

UP: set[str] = set()


@activity("bank.send")
async def send(what: str) -> str:
    """Fail during the outage of a run; else return the idempotency key."""
    if what == "rent" and current_attempt().run_id not in UP:
        raise WorkflowFailed("Down")
    return current_attempt().idempotency_key


@workflow("pay", version=1)
def pay(lines: int) -> Flow[None]:
    """Have more events after the outage than before it."""
    yield from Compute("rent", send, "rent")
    for number in range(lines):
        yield from Log(f"line {number} {'.' * 1_000}")


@workflow("reject", version=1)
def reject(caught: bool) -> Flow[None]:
    """Fail on purpose, perhaps after a fallback."""
    if caught:
        try:
            yield from Compute("rent", send, "rent")
        except WorkflowFailed:
            yield from Compute("mail", send, "mail")
    raise WorkflowFailed("Rejected")


@workflow("parent", version=1)
def parent() -> Flow[None]:
    """Fail by a child."""
    yield from CallWorkflow("kid", reject, False)


@workflow("idle", version=1)
def idle() -> Flow[None]:
    """Wait for a signal."""
    yield from ReceiveSignal("go").timeout("1h")


@pytest.fixture(scope="module")
def nodes():
    """Yield the nodes; the first has an HTTP API."""
    registry = Registry(workflows=[pay, reject, parent, idle], activities=[send])
    first = f"127.0.0.1:{free_port()}"
    with ExitStack() as stack:
        founder = BlockingNode(registry, listen=first, http="127.0.0.1:0", groups=1, stop_grace=0)
        found = [stack.enter_context(founder)]
        for _ in range(3):
            node = BlockingNode(registry, listen="127.0.0.1:0", join=[first], stop_grace=0)
            found.append(stack.enter_context(node))
        yield found


@pytest.fixture
def client(nodes):
    """Yield a client of the first node."""
    with Client(nodes[0].url, token=nodes[0].create_token("all")) as found:
        yield found


def test_every_reader_gets_the_whole_history_of_a_retried_run(nodes, client, caplog):
    """It takes several pages between nodes. Its log lines have their own place in the code."""
    caplog.set_level(logging.INFO, "raftoral")
    client.start(pay, 300, id="retried")
    failed = client.wait("retried", 30)
    UP.add("retried")
    client.retry("retried")
    run = client.wait("retried", 30)
    assert run.status == "completed"
    for reader in (*nodes, client):
        history = reader.history("retried")
        assert len(history.events) == len(history.times) == run.events > 300
        assert history.times[-1] == run.ended_at
        assert reader.history("retried", generation=0).times[-1] == failed.ended_at
    lines = [each for each in caplog.records if "line 7 " in each.getMessage()]
    assert {(each.pathname, each.lineno) for each in lines} == {
        (__file__, pay.function.__code__.co_firstlineno + 5)
    }


@pytest.mark.parametrize(
    ("flow", "given", "advice"),
    [
        (reject, [False], "the workflow itself failed it"),
        (reject, [True], "caught the failure of `rent`.* --at 1"),
        (parent, [], "its child .*/kid would fail again"),
    ],
)
def test_a_retry_that_can_change_nothing_is_refused(nodes, flow, given, advice):
    """The refusal says what helps."""
    id = nodes[0].start_run(flow, given).id
    assert nodes[0].wait(id, 30).status == "failed"
    for node in nodes:
        with pytest.raises(UsageError, match=advice):
            node.retry(id)
    assert nodes[0].show(id).generation == 0


def test_a_retry_and_a_fork_renew_a_timeout(client):
    """The run waits for its signal with a later due time."""

    def due(id):
        return until(lambda: max((each.due for each in client.show(id).standing), default=0))

    client.start(idle, id="waits")
    until(lambda: client.show("waits").events == 2)
    first = due("waits")
    client.terminate("waits")
    client.fork("waits", 2, new_id="fork")
    client.retry("waits")
    for id in ("fork", "waits"):
        until(lambda id=id: due(id) > first)


def test_times_that_have_not_come_are_not_used_up(client):
    """Neither by a backfill, nor by a trigger."""
    now = datetime.now(UTC)
    offset = f"{(now.hour + 12) % 24}h"
    view = client.put_schedule("ahead", idle, when=f"every 1d offset {offset}")
    day = timedelta(days=1)
    assert len(client.backfill_schedule("ahead", now - day, now + 5 * day)) == 1
    with pytest.raises(UsageError, match="is in the future"):
        client.backfill_schedule("ahead", now + day, now + 5 * day)
    with pytest.raises(UsageError, match="is due at"):
        client.trigger_schedule("ahead", at=datetime.fromtimestamp(view.next_at / 1000, UTC))


def test_a_schedule_counts_runs_from_before_its_rule(nodes):
    """Also those of a dropped schedule with its id."""
    for node in nodes:
        node.put_schedule("sync", idle, when="@yearly", overlap="allow")
        id = node.trigger_schedule("sync")
        if node is nodes[1]:
            node.drop_schedule("sync")
        assert node.put_schedule("sync", idle, when="@yearly").current == id
        node.terminate(id)
        until(lambda node=node: not node.schedule("sync").current)


def test_an_interval_is_not_misread_silently(client):
    """A zone is accepted with a warning."""
    with pytest.warns(UserWarning, match="ignores the zone Asia/Tokyo"):
        view = client.put_schedule("daily", idle, when="every 1d", zone="Asia/Tokyo")
    assert view.next_at % 86_400_000 == 0
    with pytest.raises(UsageError, match="ambiguous"):
        client.put_schedule("monthly", idle, when="every 1M")


def test_a_run_in_an_undeclared_queue_is_reported_until_a_start_declares_it(nodes, client):
    """A `Queue` that only names it later changes no limits."""

    def reports(node):
        warned = any(each.code == "queue_undeclared" for each in node.status().warnings)
        return [warned, any(each.kind == "paused" for each in node.attention().causes)]

    client.start_run(idle, id="stuck", queue="imports", key="shop/web")
    for node in nodes:
        until(lambda node=node: all(reports(node)))
    client.start_run(idle, queue=Queue("imports", concurrency=1))
    client.start_run(idle, queue=Queue("imports"))
    until(lambda: client.show("stuck").status == "running")
    assert [each.concurrency for each in client.queues()] == [1]
    until(lambda: not any(reports(client)))


def test_the_language_takes_any_text_as_an_idempotency_key(client):
    """The activity gets it unchanged."""
    client.deploy("""
        activity bank.send(what: string) -> string timeout 20s idempotent
        workflow keyed version 1 (token: string) -> string {
          compute sent = bank.send("fee") key token
          return sent
        }
    """)
    assert client.run("keyed", "q3/k+w==", timeout=30) == "q3/k+w=="
