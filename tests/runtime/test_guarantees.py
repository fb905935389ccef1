"""Sentences of docs/internals/promises.md, as a user of a whole node sees them, in virtual time."""

import asyncio
from datetime import timedelta
from functools import partial

import pytest

from raftoral import (
    Compute,
    ReceiveSignal,
    Registry,
    ResultExpired,
    RunConflict,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.ids import NodeId
from raftoral.replay.history import AttemptFailed, RunEnded
from raftoral.runtime.config import NodeConfig
from tests import virtual
from tests.harness.sim.stack.service import Service
from tests.runtime import virtual_node as virtual_nodes
from tests.runtime.executors import cluster, registry
from tests.runtime.virtual_node import virtual_node

CALLS = []
"""The name and the idempotency key of each attempt."""


@activity("call", raises="Refused")
async def call(name: str, seconds: int = 0, failures: int = 0) -> str:
    """Record the attempt, take some time, and fail in the first attempts."""
    CALLS.append((name, current_attempt().idempotency_key))
    await asyncio.sleep(seconds)
    if len(CALLS) <= failures:
        raise WorkflowFailed("Refused", name)
    return name


@durable
def single(seconds: int = 0, failures: int = 0, attempts: int = 1):
    """Take one step."""
    return (yield from Compute("s", call, "step", seconds, failures).timeout("20s").retry(attempts))


@durable
def limited():
    """Take one step that outlasts its deadline."""
    return (yield from Compute("s", call, "step", 600).deadline("10s"))


@durable(retention="90s")
def kept():
    """Have a retention of its own."""
    return (yield from Compute("s", call, "step"))


@durable
def tidy():
    """Take two steps around a signal, and clean up."""
    try:
        yield from Compute("first", call, "first", 5)
        yield from ReceiveSignal("go")
        yield from Compute("second", call, "second")
    finally:
        yield from Compute("clean", call, "clean")


@durable
def once(seconds: int):
    """Take a step of `Service` that may run only once."""
    yield from Compute("first", "take", seconds).at_most_once()
    return "done"


class WithOnce(Service):
    """Simulated nodes that also have `once`."""

    def registry(self):
        """Return the application of each node."""
        application = super().registry()
        application.add_workflow(once)
        return application


@pytest.fixture(autouse=True)
def _no_calls():
    CALLS.clear()


def play(story):
    """Run ``story`` with a new node."""

    async def main():
        application = Registry(workflows=[single, limited, kept, tidy], activities=[call])
        async with virtual_node(application) as node:
            await story(node)

    virtual.run(main())


def names():
    """Return what was attempted."""
    return [name for name, _ in CALLS]


@pytest.mark.long
def test_attempts_share_their_key_across_failures_and_owners():
    """The first owner is lost during an attempt, and the second attempt fails."""

    async def story():
        ours = registry(single)
        async with cluster(ours, ours, ours) as made:
            made.start("r", single, seconds=5, failures=2, attempts=3)
            await made.until(lambda: len(CALLS) == 1)
            made.lose(made.owner("r"))
            await made.ended("r")
            assert made.find("r").status == "completed"
            made.check_same()

    virtual.run(story())
    assert CALLS == [("step", "r/0/s")] * 3


@pytest.mark.long
def test_a_retry_keeps_the_key_unless_it_asks_for_a_new_one():
    """So a service deduplicates a retried run too."""

    async def story(node):
        await node.start(single, 0, 2, id="r")
        for new_keys in (False, True):
            await node.reaches("r", "failed")
            await node.retry("r", new_keys=new_keys)
        await node.reaches("r", "completed")

    play(story)
    first, second, third = (key for _, key in CALLS)
    assert first == second != third


@pytest.mark.long
def test_a_deploy_moves_no_live_run():
    """Not even one that would replay on the new version."""
    text = "workflow w version {0} () -> int {{\n  sleep 20s\n  return {0}\n}}"

    async def story(node):
        await node.deploy(text.format(1))
        await node.start_run("w", id="old")
        await node.deploy(text.format(2))
        await node.start_run("w", id="new")
        assert [(await node.wait(each, 30)).result for each in ("old", "new")] == [1, 2]

    play(story)


@pytest.mark.long
@pytest.mark.warns("joined a failed run")
def test_only_the_policy_starts_a_failed_id_again():
    """It may bring another input, and it never repeats a completed run."""

    async def story(node):
        await node.start_run(single, [0, 1], id="r")
        await node.reaches("r", "failed")
        await node.start_run(single, [0, 1], id="r")
        with pytest.raises(RunConflict, match="another input"):
            await node.start_run(single, [0, 0], id="r")
        assert ((await node.show("r")).status, len(CALLS)) == ("failed", 1)
        for _ in range(2):
            await node.start_run(single, [0, 0], id="r", policy="retry_failed")
            await node.reaches("r", "completed")
        assert len(CALLS) == 2

    play(story)


@pytest.mark.long
def test_the_node_sets_both_times_and_a_python_workflow_its_own(monkeypatch):
    """A `.rwf` workflow has the node's."""
    times = {"retention": timedelta(seconds=30), "id_retention": timedelta(seconds=150)}
    monkeypatch.setattr(virtual_nodes, "NodeConfig", partial(NodeConfig, **times))

    async def story(node):
        await node.deploy("workflow w version 1 () -> int {\n  return 1\n}")
        for name in ("single", "kept", "w"):
            await node.start_run(name, id=name)
        seen = []
        for seconds in (20, 50, 60):
            await asyncio.sleep(seconds)
            seen.append({each.id for each in await node.list()})
        assert seen == [{"single", "kept", "w"}, {"kept"}, set()]
        with pytest.raises(ResultExpired):
            await node.run(single, id="single")
        assert len(CALLS) == 2
        await asyncio.sleep(60)
        await node.run(single, id="single")
        assert len(CALLS) == 3

    play(story)


@pytest.mark.long
def test_a_paused_run_starts_no_step_even_to_clean_up():
    """Neither a signal nor a cancellation lifts the pause."""

    async def story(node):
        await node.start(tidy, id="r")
        await asyncio.sleep(1)
        await node.pause("r")
        for request in (partial(node.signal, "r", "go"), partial(node.cancel, "r")):
            await request()
            await asyncio.sleep(10)
            assert ((await node.show("r")).status, names()) == ("paused", ["first"])
        await node.resume("r")
        await node.reaches("r", "cancelled")
        assert names() == ["first", "clean"]

    play(story)


@pytest.mark.long
@pytest.mark.parametrize(("failures", "status"), [(0, "completed"), (1, "failed")])
def test_a_step_in_flight_can_end_a_paused_run(failures, status):
    """By its result, or by a declared error."""

    async def story(node):
        await node.start(single, 5, failures, id="r")
        await asyncio.sleep(1)
        await node.pause("r")
        view = await node.reaches("r", status, 25)
        assert (view.error.name if view.error else None) == ("Refused" if failures else None)

    play(story)


@pytest.mark.long
def test_a_waiting_run_needs_no_permit_to_be_resumed_or_to_clean_up():
    """The queue grants none. Only a run that has worked before its retry has anything to clean up."""

    async def story(node):
        await node.set_queue("closed", concurrency=0)
        await node.start_run(tidy, id="cancelled", queue="closed")
        await node.start_run(single, id="resumed", queue="closed")
        await asyncio.sleep(10)
        assert names() == []
        await node.cancel("cancelled")
        await node.reaches("cancelled", "cancelled")
        await node.resume("resumed")
        await node.reaches("resumed", "completed")
        assert names() == ["step"]
        for request in (node.retry, node.resume, node.terminate, node.retry, node.cancel):
            await request("cancelled")
            await asyncio.sleep(10)
        await node.reaches("cancelled", "cancelled")
        assert names() == ["step", "first", "clean"]

    play(story)


@pytest.mark.long
def test_owners_that_freeze_count_towards_parking():
    """Each loses its attempt, as if it had crashed."""
    nodes = Service()
    nodes.begin(1, "r", "work", 1_000)
    for _ in range(5):
        nodes.events.run(nodes.events.now + 3)
        assert nodes.find("r").status == "running"
        nodes.nodes[NodeId(nodes.find("r").owner)].stand_still(12.0, asleep=False)
        nodes.events.run(nodes.events.now + 13)
    assert "lost 5 owners in a row" in nodes.find("r").reason
    assert [(each.number, each.cancelled) for each in nodes.attempts] == [
        (number, True) for number in range(1, 6)
    ]


@pytest.mark.long
@pytest.mark.parametrize("how", ["stop", "removal"])
@pytest.mark.parametrize(("seconds", "result"), [(6, "done"), (30, "Interrupted")])
def test_an_at_most_once_step_is_interrupted_only_after_the_grace(how, seconds, result):
    """It is never attempted again."""
    nodes = WithOnce()
    nodes.begin(1, "r", "once", seconds)
    nodes.events.run(nodes.events.now + 0.5)
    owner = nodes.find("r").owner
    if how == "stop":
        nodes.stop(owner)
    else:
        grace = timedelta(seconds=8)
        nodes.ask(owner, lambda engine: engine.services.removal.request(owner, grace))
    nodes.until(lambda: isinstance(nodes.history("r")[-1], RunEnded | AttemptFailed))
    nodes.events.run(nodes.events.now + 10)
    last = nodes.history("r")[-1]
    if result == "done":
        assert last == RunEnded("completed", result)
    else:
        assert (last.held, last.error[0]) == ("take", result)
    assert [each.cancelled for each in nodes.attempts] == [result == "Interrupted"]


@pytest.mark.long
@pytest.mark.parametrize(("size", "status"), [(2, "running"), (3, "completed")])
def test_one_failure_stops_two_nodes_but_not_three(size, status):
    """The node that fails does not own the run."""
    nodes = Service(size)
    nodes.begin(1, "r", "work", 3)
    lost = next(node for node in nodes.nodes.values() if node.id != nodes.find("r").owner)
    lost.is_corrupt = True  # So it is not started again.
    lost.crash()
    nodes.events.run(nodes.events.now + 20)
    assert nodes.find("r").status == status


def test_a_deadline_passes_while_the_run_is_paused():
    """The step is in flight, so the pause does not stop its deadline, which leaves it in doubt."""

    async def story(node):
        run = await node.start(limited, id="r")
        await asyncio.sleep(1)
        await node.pause("r")
        await asyncio.sleep(15)
        view = await node.show("r")
        assert (view.status, view.holds[0].in_doubt) == ("paused", True)
        await node.resolve("r", "s", "fail")
        await node.resume("r")
        with pytest.raises(WorkflowFailed, match="DeadlineExceeded"):
            await run.result()

    play(story)
