"""Statements of the pages on workflows, messages and runs that their examples do not show."""

import inspect
import re
from functools import reduce

import pytest

import raftoral
from raftoral import (
    BlockingNode,
    CallWorkflow,
    Checkpoint,
    Compute,
    Flow,
    InvalidInput,
    Queue,
    ReceiveSignal,
    Registry,
    RunConflict,
    RunHeld,
    Sleep,
    StartWorkflow,
    UnknownRun,
    Update,
    activity,
    current_attempt,
    durable,
)
from raftoral.testing import Signal, Takes, run
from tests.docs.check import ROOT, _soon

PAGES = (
    "workflows", "activities", "values", "messages", "runref", "runs", "filters", "generations",
    "queues", "schedules", "deletion",
)  # fmt: skip


def printed(function):
    """Return the parameters of a function as the pages write them."""
    parameters = inspect.signature(function).parameters.values()
    bare = [each.replace(annotation=each.empty) for each in parameters if each.name != "self"]
    text = str(inspect.Signature(bare)).replace("typing.", "").replace("datetime.", "")
    return text.replace(" ", "")


@pytest.mark.parametrize("page", PAGES)
def test_the_signatures_are_true(page):
    """Each line of a text block that looks like a call is a signature."""
    text = (ROOT / f"docs/reference/{page}.md").read_text()
    blocks = "".join(re.findall(r"(?ms)^```text\n(.*?)^```", text))
    found = re.findall(r"(?ms)^([\w.]+)(\(.*?\))$", blocks)
    assert found
    for name, parameters in found:
        function = reduce(getattr, name.split("."), raftoral)
        assert "".join(parameters.split()) == printed(function), name


@durable(queries={"count": lambda checkpoints: checkpoints["count"]})
def counter(first: int) -> Flow[int]:
    """Add one signal to a checkpoint."""
    count = yield from Checkpoint("count", first)
    yield from Update("ready", bool)
    yield from count.set(first + (yield from ReceiveSignal("add", int)))
    return count.value


@pytest.fixture(scope="module")
def node():
    """Return a node that has `counter`."""
    with BlockingNode(Registry.of(counter), data=":memory:", listen="127.0.0.1:0") as started:
        yield started


@pytest.mark.filterwarnings("ignore:.*nothing will run")
def test_the_policies_for_a_used_id(node, caplog):
    """Each is tried on a live run, and on one that has ended."""
    node.start(counter, 1, id="used")
    with pytest.raises(RunConflict):
        node.start_run(counter, [1], id="used", policy="reject")
    node.start_run(counter, [1], id="used", policy="retry_failed")
    assert node.show("used").generation == 0
    node.terminate("used")
    node.start(counter, 1, id="used")
    assert "nothing will run" in caplog.text
    assert node.show("used").status == "terminated"
    with pytest.raises(RunConflict):
        node.start_run(counter, [1], id="used", policy="reject")
    node.start_run(counter, [1], id="used", policy="retry_failed")
    assert node.show("used").status == "running"


def test_a_paused_run_keeps_its_signals_and_a_completed_one_serves_queries(node):
    """A caller's timeout leaves the run alone, too."""
    started = node.start(counter, 1, id="paused")
    node.update("paused", "ready", True)
    node.pause("paused")
    node.signal("paused", "add", 2)
    with pytest.raises(TimeoutError):
        started.result(timeout="200ms")
    node.resume("paused")
    assert started.result() == node.query("paused", "count") == 3


def test_a_signal_is_checked_when_it_is_sent(node):
    """Its run, its name and its payload."""
    with pytest.raises(UnknownRun):
        node.signal("absent", "add", 1)
    node.start(counter, 1, id="checked")
    for name, payload in (("subtract", 1), ("add", "one")):
        with pytest.raises(InvalidInput):
            node.signal("checked", name, payload)


def test_a_filter_has_the_listed_operators(node):
    """The page of filters names them."""
    node.start(counter, 1, id="found")
    where = 'id in ["found"] and id not in ["x"] and not (version > 1 or version != 1)'
    assert [each.id for each in node.list(where=where)] == ["found"]


def test_early_signals_are_received_in_order():
    """Both arrive while the run sleeps."""

    @durable
    def late() -> Flow[list[int]]:
        yield from Sleep("1d")
        return [(yield from ReceiveSignal("n", int)), (yield from ReceiveSignal("n", int))]

    assert run(late, signals=[Signal("n", 2), Signal("n", 1, after="1s")]).result == [2, 1]


def test_a_heartbeat_timeout_holds_a_step_that_is_not_repeatable():
    """As any other timeout does."""

    @durable
    def silent() -> Flow[None]:
        yield from Compute("work", "work").heartbeat("1m")

    with pytest.raises(RunHeld, match="HeartbeatTimeout"):
        run(silent, mocks={"work": Takes("1h")})


def test_the_next_attempt_reads_the_last_heartbeat():
    """The first attempt has None."""

    @activity(idempotent=True)
    def work() -> int:
        if (seen := current_attempt().last_heartbeat) is None:
            current_attempt().heartbeat(7)
            raise ConnectionResetError
        return seen

    @durable
    def resumed() -> Flow[int]:
        return (yield from Compute("work", work))

    assert run(resumed, real=True).result == 7


def test_a_rate_is_shared_by_all_keys():
    """The second key waits for the first one's minute."""
    api = Queue("api", rate=1, per="1m", per_key=1)

    @durable
    def two_keys() -> Flow[None]:
        yield from Compute("a", "get").queue(api, key="a")
        yield from Compute("b", "get").queue(api, key="b")

    assert run(two_keys, mocks={"get": None}).clock.minute == 1


@durable
def sleeper() -> Flow[None]:
    """Stay live."""
    yield from Sleep("1d")


@durable
def parent() -> Flow[None]:
    """Start a child of each kind."""
    yield from StartWorkflow("detached", sleeper)
    yield from StartWorkflow("closed", sleeper).on_close("terminate")
    yield from CallWorkflow("called", sleeper)


@pytest.mark.parametrize("verb", ["cancel", "terminate"])
def test_cancel_and_terminate_close_children_alike(verb):
    """The guide's comparison says so."""
    with BlockingNode(Registry.of(parent), data=":memory:", listen="127.0.0.1:0") as node:
        node.start(parent, id="p")
        assert _soon(lambda: len(node.list(where='parent == "p"')) == 3)
        getattr(node, verb)("p")
        assert node.wait("p/0/called").status == "cancelled"
        assert node.wait("p/0/closed").status == "terminated"
        assert node.show("p/0/detached").status == "running"
