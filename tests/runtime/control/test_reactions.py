"""Updates and consistent queries wait, for a bounded time, until the code has reacted to earlier messages."""

import asyncio
from contextlib import ExitStack

import pytest

from raftoral import (
    BlockingNode,
    Callback,
    Checkpoint,
    Client,
    Compute,
    ContinueAsNew,
    Now,
    Race,
    ReceiveSignal,
    Registry,
    Sleep,
    Update,
    activity,
    durable,
)
from raftoral.interface.operations import runs as ops
from raftoral.runtime.control.reactions import Reactions
from raftoral.runtime.handlers import Handlers
from tests import virtual
from tests.harness.bench.processes import free_port
from tests.harness.runs.cluster_stage import ClusterStage
from tests.runtime.non_members import without_seats
from tests.runtime.virtual_node import virtual_node

QUERIES = {"level": lambda cells: cells["level"]}
tokens = []


def heater(cools: str):
    """Take that long to stop, or until the update ``off``."""
    try:
        yield from Sleep("1d")
    finally:
        if cools:
            yield from Update("off") if cools == "off" else Sleep(cools)


@durable(queries=QUERIES)
def oven(cools: str, start: int = 0):
    """Set the level that a message names, after a race and a value."""
    level = yield from Checkpoint("level", start)
    for _ in range(3):
        won = yield from Race(None, Update("set", int), ReceiveSignal("turn", int), heater(cools))
        yield from Now()
        yield from level.set(won.value)
    yield from ContinueAsNew(cools, level.value)


@activity("publish")
async def publish(token: str) -> None:
    """Give the test a callback's token."""
    tokens.append(token)


@durable(queries=QUERIES)
def probe():
    """Set the level from a callback."""
    level = yield from Checkpoint("level", 0)
    reading = yield from Callback("reading", int)
    yield from Compute(None, publish, reading.token)
    yield from level.set((yield from Race(None, reading.wait(), heater("2s"))).value)
    yield from Sleep("1d")


RWF = """
workflow stove version 1 (cools: duration) {
  update set(to: int) -> int
  query level -> int = heat
  checkpoint heat = 0
  race {
    on set as wish answer wish.to { heat = wish.to }
    branch heater { try { sleep 1d } finally { sleep cools } }
  }
  sleep 1d
}
"""
REGISTRY = Registry(workflows=[oven, probe], activities=[publish])


def on_node(test, cools):
    """Run an async test with a node that has the run ``o``."""

    async def main():
        async with virtual_node(REGISTRY) as node:
            await node.start(oven, cools, id="o")
            await test(node)

    virtual.run(main())


async def timed(call):
    """Return a call's result, and its whole seconds of virtual time."""
    clock = asyncio.get_running_loop().time
    started = clock()
    return await call, round(clock() - started)


def level(node, run_id="o"):
    """Time a consistent query."""
    return timed(node.query(run_id, "level", consistent=True))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("cools", "timeout", "seconds", "seen"),
    [("", None, 0, 4), ("3s", None, 3, 4), ("1h", None, 10, 0), ("1h", 4, 2, 0)],
)
def test_an_update_waits_for_the_losers_of_its_race(cools, timeout, seconds, seen):
    """So does its duplicate. At the limit both respond, and do not time out."""

    async def test(node):
        first = asyncio.create_task(timed(node.update("o", "set", 4, id="u", timeout=timeout)))
        await asyncio.sleep(0.1)
        again = await timed(node.update("o", "set", 4, id="u", timeout=timeout))
        assert (await first)[1] == again[1] == seconds
        assert await level(node) == (seen, 0)

    on_node(test, cools)


@pytest.mark.long
def test_a_loser_can_take_another_update_meanwhile():
    """The run itself waits for no response."""

    async def test(node):
        first = asyncio.create_task(timed(node.update("o", "set", 4)))
        await asyncio.sleep(1)
        await node.update("o", "off")
        assert ((await first)[1], await level(node)) == (1, (4, 0))

    on_node(test, "off")


def test_a_query_waits_for_earlier_signals_only():
    """A signal that arrives after the query does not prolong the wait."""

    async def test(node):
        await node.signal("o", "turn", 1)
        await node.signal("o", "turn", 2)
        query = asyncio.create_task(level(node))
        await asyncio.sleep(0.5)
        await node.signal("o", "turn", 3)
        assert await query == (2, 2)

    on_node(test, "1s")


def test_a_query_waits_half_its_timeout_and_nothing_waits_for_a_paused_run():
    """That holds for an evicted run too, which a query leaves evicted while it has no message."""

    async def test(node):
        (executor,) = node.engine.executors.values()
        executor.cached_runs_max = 0
        await node.start(oven, "1h", id="other")
        await asyncio.sleep(1)
        summary = executor.evicted["o"]
        assert await level(node) == (0, 0)
        assert executor.evicted["o"] is summary
        await node.signal("o", "turn", 1)
        await asyncio.sleep(1)
        assert await timed(node._perform(ops.Query("o", "level", True, 2_000))) == (0, 1)
        assert await level(node) == (0, 5)
        waiting = asyncio.gather(level(node), timed(node.update("other", "set", 1)))
        await asyncio.sleep(1)
        await node.pause("o")
        await node.pause("other")
        assert [seconds for _, seconds in await waiting] == [1, 1]
        assert await level(node) == (0, 0)

    on_node(test, "1h")


@pytest.mark.long
def test_callbacks_and_rwf_workflows_are_waited_for_too():
    """Both decide a race whose loser cleans up."""

    async def test(node):
        await node.deploy(RWF)
        await node.start(probe, id="p")
        await node.start_run("stove", {"cools": "1s"}, id="s")
        assert await timed(node.update("s", "set", {"to": 6})) == (6, 1)
        assert await level(node, "s") == (6, 0)
        await node.complete_callback(tokens.pop(), 8)
        assert await level(node, "p") == (8, 2)

    on_node(test, "")


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("cools", ["", "100ms"])
def test_every_member_reads_what_any_member_has_acknowledged(cools):
    """The runs are new, so that standbys have yet to replay them, and they continue as new."""
    stage = ClusterStage(1)

    def ask(member, op):
        return stage.members[member % 3].ask(lambda engine: Handlers(engine).call(op))

    async def main():
        await stage.start(REGISTRY)
        for number in range(9):
            run_id = (await stage.node.start(oven, cools)).id
            for value in range(1, 7):
                message = (ops.Update, "set") if value in (1, 6) else (ops.Signal, "turn")
                await ask(number, message[0](run_id, message[1], value))
                if value != 3:
                    assert await ask(number // 3, ops.Query(run_id, "level", True)) == value

    assert stage.run(main()) == []


@pytest.mark.long
def test_a_client_waits_through_a_node_without_the_group_and_members_without_the_code(monkeypatch):
    """Its timeout reaches the member that waits for a query."""
    limits, wait = set(), Reactions.wait_for_signals

    def noting(self, group, run, seconds):
        limits.add(seconds)
        return wait(self, group, run, seconds)

    monkeypatch.setattr(Reactions, "wait_for_signals", noting)
    first = f"127.0.0.1:{free_port()}"
    with without_seats(), ExitStack() as stack:
        stack.enter_context(BlockingNode(data=":memory:", listen=first, groups=1, stop_grace=0))
        for registry, http in (REGISTRY, None), (Registry(), None), (Registry(), "127.0.0.1:0"):
            node = stack.enter_context(
                BlockingNode(registry, listen="127.0.0.1:0", http=http, join=[first], stop_grace=0)
            )
        client = stack.enter_context(Client(node.url, token=node.create_token("all"), timeout=18))
        run = client.start_run("oven", ["300ms"])
        run.update("set", 4)
        assert run.query("level", consistent=True) == 4
        run.signal("turn", 5)
        assert (run.query("level", consistent=True), limits) == (5, {9})
