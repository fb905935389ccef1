"""A backlog of steps that wait for threads leaves the cache, and its runs still react to everything."""

import asyncio
import threading
import time
from contextlib import contextmanager

import pytest

from raftoral import (
    BlockingNode,
    Compute,
    Flow,
    NewRun,
    Queue,
    Race,
    ReceiveSignal,
    Registry,
    activity,
    current_attempt,
    durable,
)
from raftoral.runtime import engine
from raftoral.runtime.execution import threads
from raftoral.runtime.execution.activities import runners
from raftoral.runtime.execution.driver import pool_lines
from raftoral.runtime.execution.driver.agenda import PASSES_MAX
from tests.runtime.control.asks import virtual

pytestmark = pytest.mark.long

COUNT = 40
CACHED_MAX = 12
"""One attempt runs, two wait in the pool, two have a slot, and a few more arrive before any is evicted."""
CALLS = []
gate, has_backlog = threading.Event(), threading.Event()


@activity(idempotent=True)
def slow(number: int) -> None:
    """Wait for the test, or for the node's stop."""
    while not gate.wait(0.01):
        if current_attempt().cancelled:
            raise InterruptedError
    CALLS.append(number)


@activity(idempotent=True)
def quick() -> str:
    """Have threads of its own."""
    return "quick"


@activity(idempotent=True, process=True)
def isolated(number: int) -> int:
    """Need a process."""
    return number


@activity(idempotent=True)
def wrapped():
    """Leave the thread at once, as the wrapper of a coroutine function does."""

    async def wait():
        CALLS.append(0)
        while not gate.is_set():  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    has_backlog.wait(30)
    return wait()


@durable
def job(number: int, how: str = "") -> Flow[object]:
    """Take one step."""
    step = Compute("slow", slow, number)
    match how:
        case "races":
            yield from Race("first", step.best_effort(), ReceiveSignal("stop", str))
            return "raced"
        case "hurries":
            step = step.deadline("100ms")
        case "queued":
            step = step.queue(Queue("wide", concurrency=1_000))
        case "once":
            step = step.at_most_once()
        case "quick":
            step = Compute("quick", quick)
        case "process":
            step = Compute("isolated", isolated, number)
        case "wrapped":
            step = Compute("wrapped", wrapped)
    return (yield from step)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    """Let a few runs be a backlog."""
    for module in (threads, runners, pool_lines):
        monkeypatch.setattr(module, "WAITING_MAX", 2)
    monkeypatch.setattr(pool_lines, "SLOTS", 2)
    monkeypatch.setattr(engine, "CACHED_RUNS_MAX", 30)
    monkeypatch.setattr(runners, "Threads", lambda _size, crowded: threads.Threads(1, crowded))
    CALLS.clear()
    gate.clear()
    has_backlog.clear()
    yield
    gate.set()
    has_backlog.set()


@contextmanager
def running(data):
    """Yield a node with one thread for each activity, and one process."""
    registry = Registry(workflows=[job], activities=[slow, quick, isolated, wrapped])
    options = {"groups": 1, "activity_processes": 1, "stop_grace": 0}
    with BlockingNode(registry, data=data, listen="127.0.0.1:0", **options) as node:
        yield node


def until(condition):
    """Wait for a condition."""
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def fill(node, how=""):
    """Start the backlog in order."""
    for number in range(COUNT):
        node.start(job, number, how, id=f"job-{number}")


def is_mostly_evicted(node):
    """Return whether all runs have reached their steps, and few are in memory."""
    (executor,) = node.node._engine.executors.values()
    waiting = sum(bool(each.waiting_for) for each in [*executor.evicted.values()])
    return waiting >= COUNT - CACHED_MAX


@pytest.mark.parametrize("how", ["", "queued", "once"])
def test_a_backlog_is_evicted_and_runs_oldest_first(tmp_path, how):
    """Also if a queue admits all of it. A run that happens to be cached may pass one that is being loaded."""
    with running(tmp_path) as node:
        fill(node, how)
        until(lambda: is_mostly_evicted(node))
        until(lambda: node.show("job-30").attempts[0].waits_for == "thread")
        gate.set()
        assert {node.wait(f"job-{n}", 30).status for n in range(COUNT)} == {"completed"}
        assert sorted(CALLS) == [*range(COUNT)]
        assert all(abs(number - position) <= PASSES_MAX for position, number in enumerate(CALLS))


def test_runs_in_and_beside_a_backlog_are_served(tmp_path):
    """None of the steps that end early has started, or is in doubt."""
    with running(tmp_path) as node:
        fill(node)
        racing = node.start(job, -1, "races")
        until(lambda: is_mostly_evicted(node))
        assert node.run(job, 0, "quick", timeout=30) == "quick"
        assert node.wait(node.start(job, -2, "hurries").id, 30).error.name == "DeadlineExceeded"
        racing.signal("stop", "now")
        assert racing.result(30) == "raced"
        node.cancel("job-30")
        assert node.wait("job-30", 30).status == "cancelled"
        assert [(each.kind, each.in_doubt) for each in node.attention().causes] == [
            ("failed", False)
        ]
        node.pause("job-31")
        gate.set()
        node.wait(f"job-{COUNT - 1}", 30)
        assert 31 not in CALLS
        node.resume("job-31")
        for number in range(COUNT):
            node.wait(f"job-{number}", 30)
        assert sorted(CALLS) == [*range(30), *range(31, COUNT)]


def test_a_restart_evicts_its_backlog_again(tmp_path):
    """No step is lost."""
    with running(tmp_path) as node:
        fill(node)
        until(lambda: is_mostly_evicted(node))
    with running(tmp_path) as node:
        until(lambda: is_mostly_evicted(node))
        gate.set()
        assert {node.wait(f"job-{n}", 30).status for n in range(COUNT)} == {"completed"}


def test_slots_do_not_limit_how_many_attempts_run(tmp_path):
    """These attempts need a thread only to start."""
    with running(tmp_path) as node:
        fill(node, "wrapped")
        until(lambda: is_mostly_evicted(node))
        has_backlog.set()
        until(lambda: len(CALLS) == COUNT)


def test_a_backlog_for_processes_ends(tmp_path):
    """Its steps take the same line."""
    with running(tmp_path) as node:
        node.start_many(NewRun(job, [n, "process"], id=f"job-{n}") for n in range(COUNT))
        assert [node.wait(f"job-{n}", 30).result for n in range(COUNT)] == [*range(COUNT)]
        assert "isolated" in node.node._engine._attempts.crowded


@virtual
async def test_a_line_is_first_come_first_served(monkeypatch):
    """A step that enters it again, as for a retry, waits behind those that came meanwhile."""
    monkeypatch.setattr(pool_lines, "SLOTS", 1)
    line, granted = pool_lines.PoolLine(lambda: 9), []

    def request(name):
        def on_change(permit, _held):
            granted.append(name)
            permit.release()
            if len(granted) == 1:
                request("retry")

        pool_lines.PoolPermit(line, on_change, is_in_process=False).request(None)

    request("old")
    request("new")
    await asyncio.sleep(1)
    assert granted == ["old", "new", "retry"]
