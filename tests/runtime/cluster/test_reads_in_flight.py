"""A request succeeds even if its node gives up the group's replica while the request waits."""

import asyncio
import itertools

import pytest

from raftoral import InvalidInput, Registry, activity
from tests.runs.cluster_stage import ClusterStage

SOURCE = """
activity math.divide(by: int) -> int
workflow job version 1 () -> int {
    signal go(n: int)
    checkpoint turns = 0
    query count -> int = turns
    await go as sent
    compute share = math.divide(sent.n) retry 1
    return share
}
"""


@activity("math.divide")
async def divide(by: int) -> int:
    """Fail for zero."""
    return 10 // by


async def live(node):
    """Start a run that waits for its signal."""
    await node.start_run("job", id="x")


async def failed(node):
    """Start a run and let its step fail."""
    await live(node)
    await node.signal("x", "go", {"n": 0})
    assert (await node.wait("x")).status == "failed"


async def scheduled(node):
    """Create or replace a schedule."""
    await node.put_schedule("x", "job", when="@yearly")


async def refused_signal(node):
    """Send an invalid payload, which makes the node look for a duplicate."""
    with pytest.raises(InvalidInput):
        await node.signal("x", "go", "text")


def receipts(call):
    """Return a request to the service that relays of transactional outboxes use."""
    return lambda node: node._with_engine(lambda engine: call(engine.services.receipts))


async def collect(items):
    """Read a stream to its end."""
    return [item async for item in items]


REQUESTS = {
    "show": (live, lambda node: node.show("x")),
    "show a failure": (failed, lambda node: node.show("x")),
    "wait": (failed, lambda node: node.wait("x")),
    "history": (live, lambda node: node.history("x")),
    "stream": (failed, lambda node: collect(node.stream("x"))),
    "query": (live, lambda node: node.query("x", "count", consistent=True)),
    "start again": (live, live),
    "signal": (live, lambda node: node.signal("x", "go", {"n": 1})),
    "signal with start": (scheduled, lambda node: node.signal("x", "go", {"n": 1}, start="job")),
    "refused signal": (live, refused_signal),
    "pause": (live, lambda node: node.pause("x")),
    "cancel": (live, lambda node: node.cancel("x")),
    "retry": (failed, lambda node: node.retry("x")),
    "fork": (failed, lambda node: node.fork("x", 1)),
    "delete": (failed, lambda node: node.delete("x")),
    "receipt": (live, receipts(lambda service: service.receipt("x"))),
    "restores": (live, receipts(lambda service: service.restores())),
    "show a schedule": (scheduled, lambda node: node.schedule("x")),
    "put a schedule": (scheduled, scheduled),
    "trigger a schedule": (scheduled, lambda node: node.trigger_schedule("x")),
    "drop a schedule": (scheduled, lambda node: node.drop_schedule("x")),
}


def leaves_during(prepare, request, moment):
    """Send a request to a follower, once, and return whether it left the group at the chosen moment.

    The moments are the start and the end of each read barrier, proposal and peer call.
    """
    stage, moments, left = ClusterStage(1), itertools.count(), []

    async def main():
        await stage.start(Registry(activities=[divide]))
        await stage.node.deploy(SOURCE)
        await asyncio.sleep(5)
        await prepare(stage.node)
        await asyncio.sleep(1)
        group = stage.members[0].engine.services.routing.group_of("x")
        member = next(
            each
            for each in stage.members
            if group not in each.engine.host.led_groups and not each.owns_runs()
        )
        engine = member.engine

        def maybe_leave():
            if next(moments) == moment:
                engine.open_group = lambda _group: None
                engine.close_group(group)
                left.append(group)

        def interrupted(wait):
            async def wrapper(*args, **kwargs):
                maybe_leave()
                result = await wait(*args, **kwargs)
                maybe_leave()
                return result

            return wrapper

        engine.host.read_barrier = interrupted(engine.host.read_barrier)
        engine.host.propose = interrupted(engine.host.propose)
        engine.transport.call = interrupted(engine.transport.call)
        stage.node._with_engine = member.ask
        async with asyncio.timeout(2):
            await request(stage.node)

    assert stage.run(main()) == []
    return bool(left)


@pytest.mark.parametrize("name", REQUESTS)
def test_a_request_continues_on_another_member(name):
    """The caller sees no error and no long delay, whenever the replica is closed."""
    moment = 0
    while leaves_during(*REQUESTS[name], moment):
        moment += 1
    assert moment, "the request never waited"
