"""Admission control: a burst waits before the node's loop, in order, and holds up nothing else."""

import asyncio

import pytest

from raftoral import Flow, Node, ReceiveSignal, Registry, Update, durable
from raftoral.errors import NodeStopped, Unavailable, UnknownRun
from raftoral.runtime.base import backpressure
from raftoral.runtime.base.backpressure import ADMITTED_MAX, WORK, Lane
from raftoral.runtime.node import Local
from tests.waiting import until_async


@durable
def asked() -> Flow[None]:
    """Take an update only after a signal."""
    yield from ReceiveSignal("open")
    yield from Update("ask", int)
    yield from ReceiveSignal("never")


def node():
    """Return a node in memory."""
    return Node(Registry(workflows=[asked]), data=":memory:", listen="127.0.0.1:0", groups=1)


def test_a_lane_admits_in_order_and_loses_no_place_to_a_cancelled_caller():
    """Callers are cancelled both while they wait and just after their admission."""

    async def story():
        lane, order = Lane(1), []

        async def call(number):
            ticket = await lane.admit()
            order.append(number)
            ticket.release()
            ticket.release()

        first = await lane.admit()
        calls = [asyncio.create_task(call(number)) for number in range(6)]
        await asyncio.sleep(0)
        calls[3].cancel()
        first.release()
        calls[0].cancel()  # It has been admitted, and has not run since.
        await asyncio.gather(*calls, return_exceptions=True)
        assert (order, lane.waiting) == ([1, 2, 4, 5], 0)
        await asyncio.wait_for(lane.admit(), 30)

    asyncio.run(story())


def test_a_full_lane_delays_python_refuses_the_network_and_lets_control_pass(monkeypatch):
    """A refused start has started nothing, and workers wait like the node itself."""
    monkeypatch.setattr(backpressure, "WAITING_MAX", 3)

    async def story():
        async with node() as here:
            await here.start(asked, id="old")
            lane = here._engine.lanes[WORK]
            taken = [await lane.admit() for _ in range(ADMITTED_MAX)]
            callers = [here] * 4 + [Local(here, workers=True)]
            starts = [asyncio.create_task(each.start(asked)) for each in callers]
            await until_async(lambda: lane.waiting == 5)
            assert 'raftoral_requests_waiting{lane="work"} 5.0' in await here.metrics()
            with pytest.raises(Unavailable, match="overloaded"):
                await Local(here).start(asked, id="refused")
            await Local(here).pause("old")
            await Local(here).terminate("old")
            assert (await here.wait("old")).status == "terminated"
            assert not any(each.done() for each in starts)
            taken[0].release()
            await asyncio.gather(*starts)
            with pytest.raises(UnknownRun):
                await here.show("refused")

    asyncio.run(story())


def test_an_update_that_waits_for_its_result_holds_no_place():
    """With one place only, the signal that unblocks the update still gets in."""

    async def story():
        async with node() as here:
            here._engine.lanes[WORK] = Lane(1)
            run = await here.start(asked)
            update = asyncio.create_task(run.update("ask", 1))
            await asyncio.sleep(0)
            await asyncio.wait_for(run.signal("open"), 30)
            await update

    asyncio.run(story())


def test_callers_that_wait_learn_that_the_node_has_stopped():
    """None of them waits for ever."""

    async def story():
        async with node() as here:
            lane = here._engine.lanes[WORK] = Lane(1)
            ticket = await lane.admit()
            starts = [asyncio.create_task(here.start(asked)) for _ in range(3)]
            await until_async(lambda: lane.waiting == 3)
        ticket.release()
        errors = await asyncio.gather(*starts, return_exceptions=True)
        assert [type(each) for each in errors] == [NodeStopped] * 3

    asyncio.run(story())
