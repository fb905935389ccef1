"""The application of the chaos over workers. Nodes have its workflows, and workers its activities.

Each call writes its start and its end to a ledger, with a token that no other call has.
"""

import asyncio
import json
import os
import time
from contextlib import contextmanager
from uuid import uuid4

from raftoral import (
    Compute,
    Flow,
    Parallel,
    Queue,
    Registry,
    activity,
    current_attempt,
    durable,
    remember,
)

INTERRUPTED = "interrupted"
"""The result that an operator gives a held step whose call has not ended."""
QUEUE = Queue("fleet", concurrency=16)


def _write(*fields):
    with open(os.environ["CHAOS_JOURNAL"], "ab", buffering=0) as file:  # noqa: PTH123
        file.write(f"{json.dumps([*fields, os.getpid(), time.monotonic()])}\n".encode())


@contextmanager
def _call(step, after=""):
    token, run = uuid4().hex, current_attempt().run_id
    _write("start", run, step, token, after)
    yield token
    _write("end", run, step, token, after)


async def _sleep(step: str, millis: int, after: str = "") -> str:
    with _call(step, after) as token:
        await asyncio.sleep(millis / 1000)
    return token


@activity("fleet.task")
async def task(step: str, millis: int) -> str:
    """Sleep on the worker's loop."""
    return await _sleep(step, millis)


@activity("fleet.thread", queue=QUEUE)
def thread(step: str, millis: int) -> str:
    """Sleep in a thread, with a permit."""
    with _call(step) as token:
        time.sleep(millis / 1000)
    return token


@activity("fleet.parts")
async def parts(millis: int) -> list[str]:
    """Sleep in two parts. The second one records which result of the first it has seen."""
    first = await remember("first", _sleep, "first", millis // 2)
    return [first, await remember("second", _sleep, "second", millis // 2, first)]


@durable("fleet.order")
def order(millis: int) -> Flow[dict[str, str]]:
    """Return the token of each step and part."""
    in_task, in_thread, (first, second) = yield from Parallel(
        "all",
        Compute("task", "fleet.task", "task", millis),
        Compute("thread", "fleet.thread", "thread", millis),
        Compute("parts", "fleet.parts", millis),
    )
    once = yield from Compute("once", "fleet.task", "once", millis).at_most_once()
    return {"task": in_task, "thread": in_thread, "first": first, "second": second, "once": once}


registry = Registry(workflows=[order], queues=[QUEUE])
activities = Registry(activities=[task, thread, parts])
