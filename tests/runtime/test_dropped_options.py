"""An option takes effect, or its caller is warned."""

import asyncio
import functools
import logging
from contextlib import nullcontext
from datetime import UTC, datetime

import httpx
import pytest

from raftoral import (
    AsyncClient,
    BlockingNode,
    CallWorkflow,
    Client,
    Compute,
    InvalidInput,
    Node,
    Queue,
    Registry,
    UsageError,
    activity,
    durable,
    settings,
)
from raftoral.advice import slips
from raftoral.cli import main
from raftoral.registry.app import unchecked
from raftoral.replay.effects.compute import check_wrapping_step
from raftoral.runtime.unused_settings import node_warnings
from raftoral.testing import World, run

keyed, plain = Queue("keyed", per_key=1), Queue("plain", concurrency=9)
PLAN = "workflow plan version 1 () {\n  sleep until self.started + 1d\n}\n"


@activity("ping", task=True, idempotent=True)
def ping() -> None:
    """Do nothing."""


@durable
def queued(how: str):
    """Use a queue in one of several ways."""
    if how == "child":
        yield from CallWorkflow("child", ping.task).queue(keyed)
    elif how == "copy":
        yield from Compute("copy", ping).queue(Queue("plain"))
    else:
        yield from Compute("step", ping).queue("keyed", key=how)


REGISTRY = Registry(workflows=[queued], activities=[ping], queues=[keyed, plain])


@pytest.fixture(scope="module")
def node():
    """Return a node with an API."""
    with BlockingNode(
        REGISTRY, data=":memory:", listen="127.0.0.1:0", http="127.0.0.1:0", trust="all", groups=1
    ) as one:
        yield one


@pytest.fixture
def found():
    """Return the warnings of the test."""
    with slips.capture() as captured:
        yield captured


def has_only(found, text, count=1):
    """Return whether there are ``count`` warnings, each with a text and a line of this file."""
    return [(text in each.text, each.at.file) for each in found] == [(True, __file__)] * count


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("options", "text", "fix"),
    [
        ({"key": "a"}, "ping: `key` has no effect", {"queue": keyed}),
        ({"priority": 1}, "`priority` has no effect", {"queue": plain}),
        ({"queue": "keyed"}, "a start without a key", {"key": 0}),
        (
            {"queue": plain, "key": "a"},
            "`rate_per_key` or `fair`",
            {"queue": Queue("f", fair=True)},
        ),
        ({"queue": Queue("plain", concurrency=1)}, "are ignored", {"queue": "plain"}),
        ({"policy": "retry_failed"}, "`policy` has no effect", {"id": "two"}),
    ],
)
def test_a_start_warns_at_its_callers_line(node, found, options, text, fix):
    """With the advised option it is silent."""
    with Client(node.url) as client:
        for caller in (node, client):
            caller.start_run(ping.task, **options)
            caller.start_run(ping.task, **options | fix)
    assert has_only(found, text, 2)


def test_a_request_without_an_id_is_refused(node):
    """Its duplicate would start another run."""
    with pytest.raises(UsageError, match="pass its value as `id`"):
        node.start_run(ping.task, request="q")


@pytest.mark.long
def test_every_path_has_the_warning(node, found):
    """Plain HTTP has it in the response."""

    async def start():
        async with AsyncClient(node.url) as client:
            await client.start_run("ping", key="a")

    asyncio.run(start())
    World(REGISTRY, real=True).start(ping.task, key="a")
    assert main(["run", "ping", "--queue", "keyed", "--node", node.url]) == 0
    body = httpx.post(
        f"{node.url}/v1/runs",
        json={"name": "ping", "key": "a", "policy": "reject"},
        trust_env=False,
    ).json()
    assert ["`key`" in each.message for each in found] == [True] * 3
    assert len(body["input_warnings"]) == 2


@pytest.mark.parametrize(
    ("how", "text"),
    [("", "a step without"), ("child", "a child without"), ("copy", "replace those"), ("k", "")],
)
def test_a_workflows_queues_are_checked_on_a_node_and_in_a_world(node, found, how, text):
    """The warning names the workflow's function."""
    node.run(queued, how)
    world = World(REGISTRY, mocks={"ping": None}, real=True)
    world.start(queued, how)
    world.run()
    assert has_only(found, text, 2 * bool(text))


def logged(function):
    """Decorate a function, without `wraps`."""
    return lambda *args: function(*args)


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda _: Compute("s", lambda: ping() or None), "lacks its `idempotent`"),
        (lambda _: Compute("s", logged(ping)), "only wraps"),
        (lambda _: Compute("s", functools.wraps(ping)(logged(ping))), "only wraps"),
        (lambda _: Compute("s", lambda: ping.task.name), ""),
        (lambda _: Compute("s", lambda: ping.name), ""),
        (lambda _: Compute("s", lambda server: server.ping(), None), ""),
        (lambda _: Compute("s", lambda: httpx.Client().ping), ""),
        (lambda _: Compute("s", activity(logged(ping))), ""),
        (lambda step: step.retry(3, first="5m"), "raise `longest`"),
        (lambda step: step.retry(3, first="5m", longest="5m"), ""),
        (lambda step: step.deadline("1s").timeout("1m").best_effort(), "`timeout` has no"),
        (lambda step: step.timeout("1s").heartbeat("1m"), "`heartbeat` has no"),
        (lambda step: step.deadline("1h").timeout("1m").heartbeat("1s"), ""),
    ],
)
def test_the_options_of_a_step(found, make, text):
    """An empty text is a correct form."""
    check_wrapping_step(make(Compute("s", ping)))
    assert has_only(found, text, bool(text))


limited = activity("limited", queue="vendor")(ping.function)


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: Compute("s", ping).compensate(ping).compensate(ping), "one compensation"),
        (lambda: Compute("s", ping).queue("a").queue("b"), "limits of queue a"),
        (lambda: Compute("s", limited).queue("b"), "limits of queue vendor"),
        (lambda: Compute("s", ping).compensate(logged(limited)), "lacks its `queue`"),
        (lambda: Queue("q", concurrency=5, per="1m"), "without `rate`"),
        (lambda: activity(idempotent="false")(ping.function), "True or False, not 'false'"),
        (lambda: Node(data=":memory:", insecure="False"), "True or False, not 'False'"),
    ],
)
def test_an_option_that_would_be_lost_is_refused(make, text):
    """A limit or a compensation depends on each."""
    with pytest.raises(UsageError, match=text):
        make()


timed = activity("timed", timeout="5s")(ping.function)


@pytest.mark.parametrize(
    ("make", "lost"),
    [
        (lambda: Compute("s", logged(timed)), "timeout"),
        (lambda: Compute("s", lambda: sum(timed() for _ in "")), "timeout"),
        (lambda: Compute("s", logged(timed)).timeout("9s"), ""),
        (lambda: Compute("s", logged(limited)).queue("plain"), "queue"),
        (lambda: Compute("s", logged(limited)).queue("vendor"), ""),
    ],
)
def test_a_wrapper_hides_no_option_that_its_step_states(make, lost):
    """The options follow the function, so they are compared when the step is yielded."""

    @durable
    def wrapping():
        yield from make()

    refusal = pytest.raises(UsageError, match=f"lacks its `{lost}`") if lost else nullcontext()
    with unchecked(), refusal:
        assert run(wrapping, real=True).status == "completed"


@pytest.mark.long
def test_a_delay_of_rwf(node, found):
    """The second version follows the advice about its start."""
    node.deploy(PLAN)
    node.start_run("plan")
    node.start_run("plan", delay="1h")
    step = found.pop().message.split("`")[-2]
    node.deploy(
        PLAN.replace("version 1", "version 2").replace("self.", "").replace("{", "{\n" + step)
    )
    node.start_run("plan", delay="1h")
    assert not found


@pytest.mark.parametrize("time", ["09.30Z", "09:30+05.30"])
def test_a_point_for_a_colon_is_refused(node, found, time):
    """Some Pythons would read it as a fraction of a second."""
    node.start_run(ping.task, start_at="2100-01-01T09:30:00.5+05:30")
    assert not found
    with pytest.raises(InvalidInput):
        node.start_run(ping.task, start_at=f"2100-01-01T{time}")


def test_a_schedule_that_never_fires(node, found):
    """Its end has passed."""
    node.put_schedule("s", ping.task, when="@daily", end=datetime(2020, 1, 1, tzinfo=UTC))
    assert has_only(found, "no future time")


def test_filters_that_widen(node, found):
    """`none` selects the same runs as an empty string."""
    node.run(queued, "child")
    found.clear()
    for sign in ("==", "!="):
        said, slipped = (
            [run.id for run in node.list(where=f"parent {sign} {value}")]
            for value in ("none", '""')
        )
        assert said == slipped != []
    assert has_only(found, "top-level", 2)
    node.count(where='not (workflow in ["ping", "qeued"])')
    assert has_only(found[2:], "did you mean queued?")


def test_setting_an_unknown_queue_says_so(node, capsys):
    """A known one gets no note."""
    for name in ("plain", "plian"):
        assert main(["queues", "set", name, "--concurrency", "9", "--node", node.url]) == 0
        assert ("did you mean plain?" in capsys.readouterr().err) == (name == "plian")


@pytest.mark.parametrize(
    ("variables", "options", "text"),
    [
        ({"PEERS": "a:1"}, settings, "did you mean RAFTORAL_JOIN?"),
        ({"PORT": "tcp://a:1", "API_SERVICE_HOST": "a", "PORT_1_TCP_ADDR": "a"}, dict, ""),
        ({}, lambda: {"plain_cells": "a"}, "without `encryption`"),
        ({}, lambda: {"tls_mode": "prefer"}, "without `tls`"),
        ({}, lambda: {"id_retention": "1d"}, "`id_retention` has no"),
    ],
)
def test_the_settings_of_a_node(monkeypatch, variables, options, text):
    """An empty text is a correct form."""
    for name, value in variables.items():
        monkeypatch.setenv(f"RAFTORAL_{name}", value)
    warnings = node_warnings(options(), Node(**options()).config)
    assert [text in each for each in warnings] == [True] * bool(text)


@pytest.mark.parametrize("url", ["http://localhost:7480", "http://127.0.0.1:7480/"])
def test_a_client_accepts_another_spelling_of_its_default_node(monkeypatch, url):
    """It sends nothing yet."""
    monkeypatch.setenv("RAFTORAL_NODE", url)
    Client().close()


@pytest.mark.long
def test_a_script_is_told_what_it_ignores_and_leaves(monkeypatch, found, caplog):
    """A client does not read the command line's variable either."""
    monkeypatch.setenv("RAFTORAL_NODE", "http://127.0.0.1:1")
    with pytest.raises(UsageError, match="RAFTORAL_NODE names another node"):
        Client()
    Client("http://127.0.0.1:2").close()
    monkeypatch.setenv("RAFTORAL_ZOME", "a")
    with (
        caplog.at_level(logging.WARNING, "raftoral"),
        BlockingNode(Registry(activities=[ping]), data=":memory:", groups=1) as one,
    ):
        one.start_run(ping.task, delay="1h")
    assert has_only(found, "RAFTORAL_", 1)
    assert "stops with 1 live run; its runs are lost" in caplog.text
