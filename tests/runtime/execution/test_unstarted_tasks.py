"""An attempt ends although its task was cancelled before its first step."""

import asyncio

import pytest

from raftoral import Compute, Node, Registry, activity, durable

attempts = []


@activity
async def backfill() -> str:
    """Count the attempt."""
    attempts.append(1)
    return "done"


@durable
def job():
    """Take one step."""
    return (yield from Compute("backfill", backfill))


@pytest.mark.long
def test_the_stop_ends_and_the_step_is_attempted_after_the_next_start(tmp_path):
    """`asyncio.run` cancels all tasks like this, once a signal handler has stopped its loop."""
    registry = Registry(workflows=[job], activities=[backfill])
    options = {"listen": "127.0.0.1:0", "groups": 1, "data": tmp_path, "stop_grace": 0}

    async def main():
        loop, cancelled = asyncio.get_running_loop(), asyncio.Event()

        def cancel_attempts(loop, coroutine, **options):
            task = asyncio.Task(coroutine, loop=loop, **options)
            if coroutine.__name__ == "_run_on_application_loop":
                task.cancel()
                cancelled.set()
            return task

        loop.set_task_factory(cancel_attempts)
        async with asyncio.timeout(120), Node(registry, **options) as node:
            await node.start(job, id="r")
            await cancelled.wait()
        assert not attempts
        loop.set_task_factory(None)
        async with Node(registry, **options) as node:
            assert (await node.wait("r", timeout=120)).result == "done"

    attempts.clear()
    asyncio.run(main())
    assert attempts == [1]
