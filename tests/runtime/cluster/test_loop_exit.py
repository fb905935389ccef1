"""Only a requested stop is planned."""

import asyncio
import signal
import sys
from contextlib import suppress

import pytest

from raftoral import BlockingNode, Compute, Flow, Node, Registry, activity, workflow
from raftoral.owner.decisions import OWNERS_MAX
from raftoral.runtime.cluster.loop_exit import crash_of_loop


def _interrupt():
    raise KeyboardInterrupt


@pytest.mark.parametrize(
    ("end", "is_crash"),
    [
        (sys.exit, True),
        (_interrupt, True),
        (lambda: asyncio.get_running_loop().stop(), True),
        (lambda: signal.raise_signal(signal.SIGHUP), False),
        (lambda: signal.default_int_handler(signal.SIGINT, None), False),
        (lambda: [task.cancel() for task in asyncio.all_tasks()], False),
    ],
)
def test_the_end_of_a_loop_is_a_crash_unless_it_was_requested(end, is_crash):
    """A signal's handler may exit, or cancel all tasks."""
    crashes = []

    async def main():
        asyncio.get_running_loop().call_soon(end)
        try:
            await asyncio.Event().wait()
        finally:
            crashes.append(await crash_of_loop(None) is not None)

    previous = signal.signal(signal.SIGHUP, lambda *_: sys.exit())
    with suppress(SystemExit, KeyboardInterrupt, RuntimeError, asyncio.CancelledError):
        asyncio.run(main())
    signal.signal(signal.SIGHUP, previous)
    assert crashes == [is_crash]


@activity("leave")
async def leave(in_task: bool) -> None:
    """Exit outside of the attempt's own task."""
    if in_task:
        await asyncio.create_task(asyncio.to_thread(sys.exit, 3))
    asyncio.get_running_loop().call_later(0.05, sys.exit, 3)
    await asyncio.Event().wait()


@workflow("leaving", version=1)
def leaving(in_task: bool) -> Flow[None]:
    """One step."""
    yield from Compute("leave", leave, in_task)


APP = Registry(workflows=[leaving], activities=[leave])


@pytest.mark.long
def test_a_step_that_ends_the_loop_of_each_owner_parks(tmp_path):
    """The node still closes its folder, but the lost attempts count."""

    async def serve():
        async with Node(APP, data=str(tmp_path), listen="127.0.0.1:0", groups=1) as node:
            await node.start(leaving, False, id="r")
            return await node.wait("r", 20, or_parked=True)

    for _ in range(OWNERS_MAX):
        with pytest.raises(SystemExit):
            asyncio.run(serve())
    assert "lost 5 owners in a row" in asyncio.run(serve()).reason


def test_the_loop_of_a_blocking_node_survives_an_exit():
    """Only the step fails. The process would otherwise live on with a node that no longer responds."""
    with BlockingNode(APP, listen="127.0.0.1:0", groups=1) as node:
        assert node.wait(node.start(leaving, True).id, 20).error.name == "SystemExit"
