"""An application whose activities emit, and what a reader does with the items."""

import asyncio
import threading
from dataclasses import dataclass
from typing import Any

from raftoral import Compute, ReceiveSignal, activity, durable, emit


@dataclass
class Usage:
    """An application's class."""

    tokens: int


@activity("say")
async def say(values: list[Any], every: float = 0.0) -> int:
    """Emit the values."""
    for value in values:
        emit(value)
        await asyncio.sleep(every)
    return len(values)


_left_behind = []


@activity("say_in_process", process=True)
def say_in_process(values: list[Any]) -> int:
    """Let the threads of earlier calls emit, emit the values, and leave such a thread behind."""
    from contextvars import copy_context

    while _left_behind:
        thread = _left_behind.pop()
        thread.start()
        thread.join()
    for value in values:
        emit(value)
    _left_behind.append(threading.Thread(target=copy_context().run, args=(emit, "late")))
    return len(values)


@durable
def speech(values: list[Any], waits: bool = False):
    """Say the values. If it ``waits``, emit the signal ``more`` too."""
    count = yield from Compute("say", say, values)
    if waits:
        yield from Compute("more", emit, (yield from ReceiveSignal("more")))
    return count


@durable
def computed(values: list[Any]):
    """Say the values in a worker process."""
    return (yield from Compute("say", say_in_process, values))


async def read(node, run="r", after=None):
    """Return the items of a run, once it has ended."""
    return [item async for item in node.stream(run, after=after)]


def values(items):
    """Return the values of items."""
    return [item.value for item in items]


def texts(items):
    """Return the text of each source, as a reader that resets by source has it."""
    result = {}
    for item in items:
        result[item.source] = ("" if item.first else result[item.source]) + item.value
    return result
