"""Retries, schedules, queues and logs on four real nodes, of which one is outside each group."""

from __future__ import annotations

import logging
import re
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Client,
    Compute,
    ContinueAsNew,
    Flow,
    Log,
    Parallel,
    Queue,
    ReceiveSignal,
    Registry,
    Saga,
    UsageError,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.console.actions import recovery_action
from raftoral.interface.explanations import why
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.registry.definition import rwf_definition
from tests.harness.bench.processes import free_port
from tests.runtime.non_members import without_seats
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.processes]

UP: set[str] = set()


@activity("bank.send", raises="Down")
async def send(what: str) -> str:
    """Fail during the outage of a run; else return the idempotency key."""
    if what == "rent" and current_attempt().run_id not in UP:
        raise WorkflowFailed("Down")
    return current_attempt().idempotency_key


@durable
def pay(lines: int) -> Flow[None]:
    """Have more events after the outage than before it."""
    yield from Compute("rent", send, "rent")
    for number in range(lines):
        yield from Log(f"line {number} {'.' * 1_000}")


@durable
def reject(caught: bool) -> Flow[None]:
    """Fail on purpose, perhaps after a fallback."""
    if caught:
        try:
            yield from Compute("rent", send, "rent")
        except WorkflowFailed:
            yield from Compute("mail", send, "mail")
    raise WorkflowFailed("Rejected")


@durable
def parent() -> Flow[None]:
    """Fail by a child."""
    yield from CallWorkflow("kid", reject, False)


@durable
def idle() -> Flow[None]:
    """Wait for a signal."""
    yield from ReceiveSignal("go").timeout("1h")


@durable
def rounds(left: int) -> Flow[None]:
    """Take one step in each generation."""
    yield from Compute("mail", send, "mail")
    if left:
        yield from ContinueAsNew(left - 1)


def _hold(then):
    yield from Compute("hold", send, "hold").compensate(send, "release")
    yield from then


@durable
def order(gives_up: bool) -> Flow[None]:
    """Compensate a step, after a signal. With ``gives_up``, continue after that and fail on purpose."""
    yield from Compute("quote", send, "quote")
    try:
        yield from Saga(_hold(Parallel("all", _confirmed_rent())))
    except WorkflowFailed:
        if not gives_up:
            raise
    yield from Compute("mail", send, "mail")
    raise WorkflowFailed("Rejected")


def _confirmed_rent():
    yield from ReceiveSignal("go")
    yield from Compute("rent", send, "rent")


@pytest.fixture(scope="module")
def nodes():
    """Yield the nodes; the first has an HTTP API."""
    registry = Registry(workflows=[pay, reject, parent, idle, rounds, order], activities=[send])
    first = f"127.0.0.1:{free_port()}"
    with without_seats(), ExitStack() as stack:
        founder = BlockingNode(
            registry, data=":memory:", listen=first, http="127.0.0.1:0", groups=1, stop_grace=0
        )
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
        (reject, [True], "itself failed it.*on the fix.*caught the failure of `rent`.* --at 1"),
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
        view = node.show(id)
        assert re.search(advice, view.retry_refusal)
        assert "until you retry" not in why(view, 0).then
        assert recovery_action(view) is None
    assert nodes[0].show(id).generation == 0


def _failed_order(node, gives_up):
    id = node.start(order, gives_up).id
    node.signal(id, "go")
    assert node.wait(id, 30).status == "failed"
    return id


def _suggested_position(refusal):
    return int(re.search(r"--at (\d+)", str(refusal))[1])


def test_a_fork_does_not_keep_a_compensated_step(nodes):
    """Only positions between the step and its compensation are refused, and the suggested one is accepted."""
    id = _failed_order(nodes[0], False)
    assert "never goes back past work" in nodes[0].show(id).retry_refusal
    last = nodes[0].show(id).events - 1
    for position in range(3, last):
        with pytest.raises(UsageError, match="compensated `hold`") as refused:
            nodes[position % len(nodes)].fork(id, position)
        assert _suggested_position(refused.value) == 2
    assert nodes[0].fork(id, 2).id
    assert nodes[0].fork(id, last).id


def test_a_repeated_fork_joins_even_if_its_source_has_compensated_since(nodes):
    """The first request was accepted, so its duplicate must be too."""
    id = nodes[0].start(order, False).id
    until(lambda: nodes[0].show(id).events >= 3)
    nodes[0].terminate(id)
    nodes[0].fork(id, 3, new_id="early")
    nodes[0].terminate("early")  # Otherwise it keeps the saga.
    nodes[0].retry(id)
    nodes[0].signal(id, "go")
    nodes[0].wait(id, 30)
    assert nodes[0].fork(id, 3, new_id="early").id == "early"


def test_the_refusals_of_the_state_machine_are_predicted_and_reworded(nodes):
    """A run that continued after compensating, and the fork of a compensated run."""
    gave_up = _failed_order(nodes[0], True)
    source = _failed_order(nodes[0], False)
    fork = nodes[0].fork(source, nodes[0].show(source).events - 1).id
    assert nodes[0].wait(fork, 30).status == "failed"
    for id, reason in {gave_up: "compensated `hold`", fork: "never goes back past work"}.items():
        for node in nodes:
            assert reason in node.show(id).retry_refusal
            with pytest.raises(UsageError, match=reason) as refused:
                node.retry(id)
        assert id == fork or nodes[0].fork(id, _suggested_position(refused.value)).id


def test_a_token_that_may_only_act_retries(nodes):
    """The client cannot read the generation first."""
    id = nodes[0].start(pay, 0).id
    assert nodes[0].wait(id, 30).status == "failed"
    with Client(nodes[0].url, token=nodes[0].create_token("act")) as actor:
        assert actor.retry(id) == 1


def test_a_repeated_retry_gets_its_first_response(nodes):
    """The run has reached a later generation meanwhile."""
    id = nodes[0].start(pay, 0).id
    for generation in (0, 1, 0):
        assert nodes[0].wait(id, 30).status == "failed"
        assert nodes[0].retry(id, generation=generation) == generation + 1
    assert nodes[0].show(id).generation == 2


def test_follow_yields_every_generation_from_any_position(nodes, client):
    """A reader in a finished generation gets the rest of it, and then the next ones."""
    id = client.start(rounds, 2).id
    assert client.wait(id, 30).status == "completed"
    stored = [
        (generation, position, event)
        for generation in range(3)
        for position, event in enumerate(client.history(id, generation=generation).events)
    ]
    for reader in (*nodes, client):
        for start in ((0, 0), (0, 2), (0, 3), (1, 1)):
            followed = [
                (page.generation, position, event)
                for page in reader.follow(id, generation=start[0], position=start[1])
                for position, event in enumerate(page.events, page.position)
            ]
            assert followed == [each for each in stored if each[:2] >= start]


RWF = """
activity bank.send(what: string) -> string timeout 30s
workflow amended version 1 (rent: string, parts: int) -> int {
  compute first = bank.send(rent)
  require parts > 0 else "no parts"
  return parts
}
"""


def test_a_retry_is_offered_once_an_amendment_can_continue_the_run(client):
    """An amendment that cannot replay the history does not help."""
    client.deploy(RWF)
    id = client.start_run("amended", {"rent": "mail", "parts": 0}).id
    assert client.wait(id, 30).status == "failed"
    assert "raftoral amend" in client.show(id).retry_refusal
    fixed = RWF.replace("> 0", ">= 0")
    for text, helps in ((fixed.replace("send(rent)", 'send("other")'), False), (fixed, True)):
        definition = rwf_definition(compile_source(Source("<text>", text)).units[0])
        client.amend(definition, client.definition("amended", 1).meaning_hash)
        assert bool(client.show(id).retry_refusal) != helps
    client.retry(id)
    assert client.wait(id, 30).status == "completed"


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
        assert node.put_schedule("sync", idle, when="@yearly", overlap="skip").current == id
        node.terminate(id)
        until(lambda node=node: not node.schedule("sync").current)


def test_an_interval_is_not_misread_silently(client):
    """A zone is accepted where it would change no time."""
    with pytest.raises(UsageError, match="ignores the zone Asia/Tokyo"):
        client.put_schedule("daily", idle, when="every 1d", zone="Asia/Tokyo")
    with pytest.raises(UsageError, match="not an interval"):
        client.put_schedule("daily", idle, when="*/90 * * * *")
    client.put_schedule("hourly", idle, when="every 1h", zone="Asia/Tokyo", overlap="allow")
    client.drop_schedule("hourly")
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
