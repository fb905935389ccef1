"""A stop is planned unless an activity has caused it."""

import asyncio
import signal
import sys
from contextlib import suppress
from contextvars import Context

import pytest

from raftoral import BlockingNode, Compute, Flow, Node, Registry, RunHeld, activity, durable
from raftoral.owner.decisions import OWNERS_MAX
from raftoral.replay.activity.context import attempt_context
from raftoral.runtime.cluster.loop_exit import crash_of_loop


def _interrupt():
    raise KeyboardInterrupt


async def _exit():
    sys.exit()


def _exit_on_signal():
    # The application sets its handlers outside of any attempt.
    Context().run(asyncio.get_running_loop().add_signal_handler, signal.SIGHUP, sys.exit)
    signal.raise_signal(signal.SIGHUP)


def _is_crash(end, in_activity, loop_factory=None):
    """End a loop by calling ``end`` in a callback, and return whether a node would count that as a crash."""
    crashes, kept, context = [], [], Context()
    if in_activity:
        context.run(attempt_context.set, None)

    async def main():
        asyncio.get_running_loop().call_soon(lambda: kept.append(end()), context=context)
        try:
            await asyncio.Event().wait()
        finally:
            crashes.append(await crash_of_loop(None) is not None)

    previous = signal.signal(signal.SIGHUP, lambda *_: sys.exit())
    with (
        suppress(SystemExit, KeyboardInterrupt, RuntimeError, asyncio.CancelledError),
        asyncio.Runner(loop_factory=loop_factory) as runner,
    ):
        runner.run(main())
    signal.signal(signal.SIGHUP, previous)
    for task in filter(asyncio.isfuture, kept):
        task.exception()
    (is_crash,) = crashes
    return is_crash


@pytest.mark.sampled
@pytest.mark.parametrize("in_activity", [False, True])
@pytest.mark.parametrize(
    ("end", "counts"),
    [
        (sys.exit, True),
        (_interrupt, True),
        (lambda: asyncio.create_task(_exit()), True),
        (_exit_on_signal, False),
        (lambda: asyncio.get_running_loop().stop(), False),
        (lambda: signal.raise_signal(signal.SIGHUP), False),
        (lambda: signal.default_int_handler(signal.SIGINT, None), False),
        (lambda: [task.cancel() for task in asyncio.all_tasks()], False),
    ],
)
def test_the_end_of_a_loop_is_a_crash_only_if_an_activity_raised_it(end, counts, in_activity):
    """The application may stop in any way, and a signal may interrupt an activity."""
    assert _is_crash(end, in_activity) == (counts and in_activity)


@pytest.mark.long
@pytest.mark.parametrize("in_activity", [False, True])
def test_uvloop_also_shows_whose_task_has_exited(in_activity):
    """Its callbacks leave no frame in the traceback."""
    factory = pytest.importorskip("uvloop").new_event_loop
    assert _is_crash(lambda: asyncio.create_task(_exit()), in_activity, factory) == in_activity
    assert not _is_crash(_exit_on_signal, in_activity, factory)


@activity("leave")
async def leave(in_task: bool) -> None:
    """Exit outside of the attempt's own task."""
    if in_task:
        await asyncio.create_task(asyncio.to_thread(sys.exit, 3))
    asyncio.get_running_loop().call_later(0.05, sys.exit, 3)
    await asyncio.Event().wait()


@durable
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
    """Only the step is held. The process would otherwise live on with a node that no longer responds."""
    held = pytest.raises(RunHeld, match="after SystemExit")
    with BlockingNode(APP, data=":memory:", listen="127.0.0.1:0", groups=1) as node, held:
        node.run(leaving, True, timeout=20)
