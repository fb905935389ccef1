"""Workflows that put their input into every place where a value can be."""

import asyncio
from collections.abc import Mapping
from typing import Any

from raftoral import (
    Callback,
    CallWorkflow,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    Log,
    ReceiveSignal,
    Registry,
    Update,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
    remember,
)

SEEN: dict[str, Any] = {}


@activity("secrets.echo")
async def echo(text: str) -> str:
    """Give it back."""
    return text


async def _part(text: str) -> str:
    SEEN[text] = SEEN.get(text, 0) + 1
    return text


@activity("secrets.long", idempotent=True)
async def long(text: str, token: str) -> str:
    """Go on until the owner is lost; then answer with what the first attempt left."""
    SEEN["token"], attempt = token, current_attempt()
    part = await remember("part", _part, f"{text}-part")
    if attempt.last_heartbeat is None:
        attempt.heartbeat(f"{text}-beat")
        await asyncio.sleep(60)
    return f"{part} {attempt.last_heartbeat!s}"


@activity("secrets.refuse", raises="Refused")
async def refuse(text: str) -> str:
    """Fail until it is mended."""
    SEEN.setdefault("keys", set()).add(current_attempt().idempotency_key)
    kept = await remember("part", _part, f"{text}-kept")
    if "mended" not in SEEN:
        raise WorkflowFailed("Refused", f"{text}-error", {"why": f"{text}-field"})
    return kept


@durable("secrets.child")
def child(text: str, again: bool = True) -> Flow[str]:
    """Begin anew once."""
    if again:
        yield from ContinueAsNew(f"{text}-anew", False)
    return (yield from Compute("echo", echo, text))


def _asked(cells: Mapping[str, Any]) -> str:
    return f"{cells['who']}-query"


def _answer(text: str) -> str:
    return f"{text}-answer"


@durable("secrets.all", queries={"who": _asked}, search=("who", "stage"))
def everything(text: str) -> Flow[list[str]]:
    """Take each kind of step."""
    yield from Checkpoint("who", f"{text}-cell")
    yield from Checkpoint("stage", "open")
    yield from Log(f"{text}-log")
    pending = yield from Callback("back", str)
    done = yield from Compute("long", long, text, pending.token)
    signal = yield from ReceiveSignal("go", str)
    update = yield from Update("ask", str, _answer)
    back = yield from pending.wait()
    called = yield from CallWorkflow("child", child, f"{text}-child")
    return [done, signal, update, back, called, f"{text}-result"]


@durable("secrets.failing")
def failing(text: str) -> Flow[str]:
    """Fail by a step."""
    return (yield from Compute("refuse", refuse, text))


@durable("secrets.buggy")
def buggy(text: str) -> Flow[int]:
    """Have a bug that quotes a value."""
    yield from Compute("echo", echo, f"{text}-argument")
    return {"": 1}[f"{text}-parked"]


@durable("secrets.waiting")
def waiting(text: str) -> Flow[str]:
    """Wait for a signal."""
    first = yield from Compute("echo", echo, text)
    return first + (yield from ReceiveSignal("go", str))


@durable("secrets.waiting", version=2, since=2)
def waiting_2(text: str) -> Flow[str]:
    """The same, with another end."""
    first = yield from Compute("echo", echo, text)
    return first + (yield from ReceiveSignal("go", str)) + "2"


registry = Registry(
    workflows=[child, everything, failing, buggy, waiting, waiting_2],
    activities=[echo, long, refuse],
)
