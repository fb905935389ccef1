"""An application whose runs hung on release 0.4."""

import asyncio

from raftoral import (
    Callback,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    Queue,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    activity,
    durable,
)

SLOW = Queue("slow", rate=1, per="2s")


@activity("echo")
async def echo(text: str, seconds: float = 0) -> str:
    """Return the text after a while."""
    await asyncio.sleep(seconds)
    return text


@durable
def counter(count: int = 0) -> Flow[int]:
    """Set a checkpoint first, and continue on the newest version twice."""
    yield from Checkpoint("count", count)
    if count == 1:
        yield from Sleep("10ms")
    if count == 2:
        return count
    return (yield from ContinueAsNew(count + 1).on_newest())


@durable
def job() -> Flow[str]:
    """Set a checkpoint first, and take one step."""
    yield from Checkpoint("stage", "new")
    return (yield from Compute("work", echo, "done"))


@durable
def silent(timeout: str = "1s", heartbeat: str = "1s") -> Flow[str]:
    """Wait for a callback with two time limits, and clean up in two steps."""
    reply = yield from Callback("reply", str).timeout(timeout).heartbeat(heartbeat)

    def body() -> Flow[str]:
        yield from Compute("a", echo, "a").compensate(echo, "undo a")
        yield from Compute("b", echo, "b").compensate(echo, "undo b")
        return (yield from reply.wait())

    return (yield from Saga(body()))


@durable
def patient(seconds: float = 0) -> Flow[str]:
    """Take a step and sleep for ``seconds`` each, then wait for a signal."""
    first = yield from Compute("first", echo, "before ", seconds)
    yield from Sleep(f"{int(seconds * 1000) + 1}ms")
    text = yield from ReceiveSignal("go", str)
    return (yield from Compute("second", echo, first + text))


registry = Registry(workflows=[counter, job, silent, patient], activities=[echo], queues=[SLOW])
