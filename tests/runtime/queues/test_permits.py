"""A rate limits the starts of code, and a paused node keeps the permits that no other node can grant."""

import asyncio
from types import SimpleNamespace

import pytest

from raftoral import Compute, Flow, ForEach, Queue, Registry, activity, current_attempt, durable
from raftoral.ids import NodeId
from raftoral.runtime.execution.activities.runners import Sink
from tests import virtual
from tests.harness.sim.stack.service import Service
from tests.runtime.virtual_node import virtual_node


@pytest.mark.long
def test_calls_that_wait_between_permit_and_code_keep_to_the_rate():
    """The application's loop is blocked for ten periods. Long calls do not slow the rate down."""
    starts = []

    @activity("call", queue=Queue("api", rate=3))
    async def call() -> None:
        starts.append(asyncio.get_running_loop().time())
        await asyncio.sleep(5)

    @durable
    def calls() -> Flow[None]:
        yield from ForEach("each", range(15), lambda _: Compute("call", call))

    async def main():
        async with virtual_node(Registry(workflows=[calls], activities=[call])) as node:
            application, blocked = node.engine._attempts.tasks.queue, []
            receive, application._receive = application._receive, blocked.extend
            run = await node.start_run(calls, [])
            await asyncio.sleep(10)
            application._receive = receive
            receive(blocked)
            await node.reaches(run.id, "completed", 20)

    virtual.run(main())
    assert len(starts) == 15
    assert all(0.999 <= late - early < 1.2 for early, late in zip(starts, starts[3:], strict=False))


def test_the_exit_of_a_thread_arrives_just_before_its_outcome():
    """So the release of its permit can share the outcome's sync."""
    seen = []

    async def main():
        sink = Sink(lambda ended: seen.extend(outcome for _, outcome in ended))
        attempt = SimpleNamespace(on_exit=lambda: seen.append("exit"))
        sink.report_end(attempt, "outcome")
        sink.report_exit(attempt)
        await asyncio.sleep(0)

    asyncio.run(main())
    assert seen == ["exit", "outcome"]


@pytest.mark.long
def test_the_only_voter_keeps_its_permits_through_any_pause():
    """As if the call held the GIL for a minute."""
    attempts = []

    @activity("parse", queue=Queue("heavy", concurrency=1))
    async def parse() -> None:
        attempts.append(current_attempt().run_id)
        await asyncio.sleep(3)
        asyncio.get_running_loop()._now += 60
        await asyncio.sleep(3)
        attempts.append(current_attempt().run_id)

    @durable
    def document() -> Flow[None]:
        yield from Compute("parse", parse).at_most_once()

    async def main():
        async with virtual_node(Registry(workflows=[document], activities=[parse])) as node:
            for run_id in "ab":
                await node.start_run(document, [], id=run_id)
            await asyncio.sleep(140)
            await node.reaches("b", "completed")

    virtual.run(main())
    assert attempts == [*"aabb"]


@durable
def limited(seconds: int) -> Flow[None]:
    """Take one step in a queue."""
    yield from Compute("step", "take", seconds).queue(Queue("heavy", concurrency=1))


class Limited(Service):
    """Three nodes with a queued step."""

    def __init__(self, takeover_after_s):
        self._takeover_after_s = takeover_after_s
        super().__init__()

    takeover_after_s = property(lambda self: self._takeover_after_s, lambda *_: None)

    def registry(self):
        """Return the application of each node."""
        return Registry(workflows=[limited], activities=super().registry().activities.values())


@pytest.mark.long
@pytest.mark.parametrize("takeover_after_s", [10, 25])
def test_a_pause_that_costs_no_run_costs_no_permit(takeover_after_s):
    """The call that waits for the permit does not start meanwhile."""
    cluster = Limited(takeover_after_s)
    cluster.begin(1, "first", "limited", takeover_after_s + 5)
    cluster.events.run(cluster.events.now + 1.8)  # Just before a renewal.
    cluster.nodes[cluster.find("first").owner].stand_still(takeover_after_s - 0.7, asleep=False)
    cluster.events.run(cluster.events.now + 3)
    other = next(each for each in cluster.nodes if each != cluster.find("first").owner)
    cluster.begin(NodeId(other), "second", "limited", 1)
    cluster.until(lambda: len(cluster.attempts) == 2, 60)
    first, second = cluster.attempts
    assert (first.step[0], first.number, first.cancelled) == ("first", 1, False)
    assert second.begun >= first.ended
