"""A request succeeds even if its node gives up the group's replica while the request waits."""

import asyncio
import itertools
from contextlib import aclosing

import pytest

from raftoral import InvalidInput, Registry, activity
from raftoral.security.keys import create_ring
from tests.harness.runs.cluster_stage import ClusterStage
from tests.runtime.cluster.reads_in_flight import leave

pytestmark = pytest.mark.long


SOURCE = """
error ZeroDivisionError
activity math.divide(by: int) -> int raises ZeroDivisionError
workflow job version 1 () -> int {
    signal go(n: int)
    checkpoint turns = 0
    query count -> int = turns
    await go as sent
    compute share = math.divide(sent.n) retry 1
    return share
}
"""
OTHERS = """
activity desk.open(token: string) -> int
workflow talk version 1 () -> int {
    update add(n: int) -> int
    checkpoint total = 0
    for _ in range(5) {
        await add as sent answer total + sent.n
        total = total + sent.n
    }
    return total
}
workflow quick version 1 () -> int {
    compute desk.open("")
    return 1
}
workflow ticket version 1 () -> string {
    callback verdict: string timeout 2d heartbeat 1h
    compute desk.open(verdict.token)
    await verdict as said
    return said
}
"""
TOKENS = []


@activity("math.divide")
async def divide(by: int) -> int:
    """Fail for zero."""
    return 10 // by


@activity("desk.open")
async def open_ticket(token: str) -> int:
    """Keep a callback's token."""
    TOKENS[:] = [token]
    return 1


async def live(node):
    """Start a run that waits for its signal."""
    await node.start_run("job", id="x")


async def failed(node):
    """Start a run and let its step fail."""
    await live(node)
    await node.signal("x", "go", {"n": 0})
    assert (await node.wait("x")).status == "failed"


async def talking(node):
    """Start a run that waits for updates."""
    await node.start_run("talk", id="x")


async def called_back(node):
    """Start a run that waits for its callback."""
    await node.start_run("ticket", id="x")


async def paused(node):
    """Start a run and pause it."""
    await live(node)
    await node.pause("x")


async def outdated(node):
    """Start a run, and deploy a newer version."""
    await live(node)
    await node.deploy(SOURCE.replace("version 1", "version 2"))


async def updated_once(node):
    """Send an update, which must be handled only once."""
    assert await node.update("x", "add", {"n": 2}) == 2


async def counted(node):
    """Count the one run by its step."""
    assert [each.runs for each in await node.count("step")] == [1]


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
    "resume": (paused, lambda node: node.resume("x")),
    "update": (talking, updated_once),
    "update with start": (scheduled, lambda node: node.update("x", "add", {"n": 1}, start="talk")),
    "complete a callback": (called_back, lambda node: node.complete_callback(*TOKENS, "yes")),
    "fail a callback": (called_back, lambda node: node.fail_callback(*TOKENS, OSError("no"))),
    "beat a callback": (called_back, lambda node: node.beat_callback(*TOKENS)),
    "run": (scheduled, lambda node: node.run("quick", id="x")),
    "count": (live, counted),
    "attention": (failed, lambda node: node.attention()),
    "migrate": (outdated, lambda node: node.migrate("x", 2)),
    "terminate": (live, lambda node: node.terminate("x")),
    "cancel": (live, lambda node: node.cancel("x")),
    "retry": (failed, lambda node: node.retry("x")),
    "fork": (failed, lambda node: node.fork("x", 1)),
    "delete": (failed, lambda node: node.delete("x")),
    "receipt": (live, receipts(lambda service: service.receipt("x"))),
    "restores": (live, receipts(lambda service: service.restores())),
    "show a schedule": (scheduled, lambda node: node.schedule("x")),
    "pause a schedule": (scheduled, lambda node: node.pause_schedule("x")),
    "put a schedule": (scheduled, scheduled),
    "trigger a schedule": (scheduled, lambda node: node.trigger_schedule("x")),
    "drop a schedule": (scheduled, lambda node: node.drop_schedule("x")),
}


async def follower_after(stage, prepare, keys):
    """Start a cluster and prepare "x". Return its group, and a member that neither leads that nor owns a run."""
    await stage.start(Registry(activities=[divide, open_ticket]), encryption=keys)
    await stage.node.deploy(SOURCE + OTHERS)
    await asyncio.sleep(5)
    await prepare(stage.node)
    await asyncio.sleep(1)
    group = stage.members[0].engine.services.routing.group_of("x")
    return group, next(
        each
        for each in stage.members
        if group not in each.engine.host.led_groups and not each.owns_runs()
    )


@pytest.fixture(params=["plain", "encrypted"])
def keys(request, tmp_path):
    """Return the cluster's key file, if any."""
    create_ring(tmp_path / "keys.json")
    return tmp_path / "keys.json" if request.param == "encrypted" else None


def leaves_during(prepare, request, moment, keys):
    """Send a request to a follower, once, and return whether it left the group at the chosen moment.

    The moments are the start and the end of each read barrier, proposal and peer call.
    """
    stage, moments, left = ClusterStage(1), itertools.count(), []

    async def main():
        group, member = await follower_after(stage, prepare, keys)
        engine = member.engine

        def maybe_leave():
            if next(moments) == moment:
                leave(engine, group)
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


@pytest.mark.in_ci("plain-show")
@pytest.mark.parametrize("name", REQUESTS)
def test_a_request_continues_on_another_member(name, keys):
    """The caller sees no error and no long delay, whenever the replica is closed."""
    moment = 0
    while leaves_during(*REQUESTS[name], moment, keys):
        moment += 1
    assert moment, "the request never waited"


async def last(items):
    """Return the last item of a stream."""
    return (await collect(items))[-1]


async def until_completed(node):
    """Follow the changes of the list until it shows the run as completed."""
    async with aclosing(node.changes()) as changes:
        async for views in changes:
            if views and views[0].status == "completed":
                return views[0]
    return None


WAITS = {
    "wait": (lambda node: node.wait("x"), lambda view: view.result == 5),
    "watch": (lambda node: last(node.watch("x")), lambda view: view.result == 5),
    "follow": (lambda node: last(node.follow("x")), lambda steps: steps.events),
    "stream": (lambda node: collect(node.stream("x")), lambda items: items == []),
    "changes": (until_completed, lambda view: view.id == "x"),
}


@pytest.mark.parametrize("name", WAITS)
def test_a_caller_that_waits_for_a_run_learns_its_end_from_another_member(name, keys):
    """Its subscription was to the replica that is closed."""
    stage, (wait, is_right) = ClusterStage(1), WAITS[name]

    async def main():
        group, member = await follower_after(stage, live, keys)
        stage.node._with_engine = member.ask
        waiting = asyncio.ensure_future(wait(stage.node))
        await asyncio.sleep(1)

        async def close(engine):
            leave(engine, group)

        await member.ask(close)
        await asyncio.sleep(1)
        await stage.node.signal("x", "go", {"n": 2})
        async with asyncio.timeout(3):
            assert is_right(await waiting)

    assert stage.run(main()) == []
