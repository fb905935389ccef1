"""Signals with start on three simulated nodes, which are killed inside their writes, syncs and sends."""

import asyncio
from collections import Counter
from itertools import pairwise
from random import Random

import pytest

from raftoral import ReceiveSignal, Registry, Sleep, durable
from raftoral.interface.operations.runs import Show
from raftoral.replay import history as h
from raftoral.runtime.handlers import Handlers
from tests.harness.runs.cluster_stage import ClusterStage

pytestmark = pytest.mark.long


SENDERS = 2


@durable
def collect():
    """Collect events until none comes for 100 ms, and return them 50 ms later."""
    events = []
    while (event := (yield from ReceiveSignal("event", list[int]).timeout("100ms"))) is not None:
        events.append(event)
    yield from Sleep("50ms")
    return events


async def _generations(node, run_id):
    view = await node.wait(run_id, 60)
    assert (view.status, view.unread, view.set_aside) == ("completed", [], [])
    return [await node.history(run_id, generation=n) for n in range(view.generation + 1)]


@pytest.mark.release
@pytest.mark.parametrize(
    ("ids", "count"),
    [(4, 30), pytest.param(100, 50, marks=[pytest.mark.long, pytest.mark.timeout(900)])],
)
def test_each_signal_is_received_once_and_in_its_senders_order(ids, count):
    """Two senders for each id send ``count`` signals each, with gaps about as long as a run takes to end."""
    stage, random, seen = ClusterStage(1), Random(1), Counter()
    registry = Registry(workflows=[collect])

    async def send(run_id, sender):
        start = collect if sender else "collect"  # With a version, and without.
        for number in range(count):
            await asyncio.sleep(random.uniform(0, 0.5))
            for _ in range(1 + (random.random() < 0.05)):
                await stage.node.signal(
                    run_id, "event", [sender, number], id=f"{sender}-{number}", start=start
                )

    async def main():
        await stage.start(registry)
        sending = asyncio.gather(
            *[send(f"r{n}", each) for n in range(ids) for each in range(SENDERS)]
        )
        while not (await asyncio.wait([sending], timeout=random.uniform(0.5, 2)))[0]:
            await stage.stop(crash=True, everyone=seen["kills"] % 4 == 3)
            seen["kills"] += 1
            await asyncio.sleep(random.choice((0, 0.5)))
            await stage.start(registry)
        await sending
        for n in range(ids):
            histories = await _generations(stage.node, f"r{n}")
            events = [event for each in histories for event in h.decode(each.events[-1]).value]
            for sender in range(SENDERS):
                assert [number for who, number in events if who == sender] == [*range(count)]
            seen["received"] += len(events)
            for one, following in pairwise(histories):
                seen["at the end" if one.times[-1] == following.times[0] else "after the end"] += 1

    assert stage.run(main()) == []
    print(dict(seen))
    assert seen["received"] == ids * SENDERS * count
    assert min(seen["kills"], seen["at the end"], seen["after the end"]) >= 3


def test_no_node_shows_a_run_as_completed_after_its_restart_is_acknowledged():
    """That holds for the first restart too, before which members read the run without a barrier."""
    stage = ClusterStage(1)

    async def main():
        await stage.start(Registry(workflows=[collect]))
        for run_id in "abc":
            await stage.node.run(collect, id=run_id)
            for generation in (1, 2):
                await asyncio.sleep(1)
                await stage.node.signal(run_id, "event", [generation], start=collect)
                reads = [
                    member.ask(lambda engine, op=op: Handlers(engine).call(op))
                    for member in stage.members
                    for op in (Show(run_id), Show(run_id, 5))
                ]
                assert {view.generation for view in await asyncio.gather(*reads)} == {generation}

    assert stage.run(main()) == []
