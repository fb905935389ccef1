"""Runs an agent's activity in the test world, and builds models that follow a script."""

from __future__ import annotations

import asyncio
import json
from concurrent.futures import Future
from contextlib import contextmanager
from itertools import count

import pytest
from pydantic_ai import capabilities
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from raftoral import Compute, Registry, activity, current_attempt, durable
from raftoral.replay.activity.context import ActivityContext, attempt_context
from raftoral.replay.activity.remembered import Memory
from raftoral.replay.history import Remembered, encode
from raftoral.replay.rules import CURRENT
from raftoral.testing.world import World

needs_engine = pytest.mark.skipif(
    not hasattr(capabilities, "CapabilityState"), reason="it needs Pydantic AI 2.85"
)


def world_of(function, attempts=3):
    """Return a world in which a run has started that calls the async ``function`` as its only step."""

    @activity("work", idempotent=True)
    async def work() -> object:
        return await function()

    @durable
    def w():
        return (yield from Compute("work", work).retry(attempts))

    world = World(Registry(workflows=[w], activities=[work]), real=True)
    world.start("w")
    return world


def play(function, attempts=3):
    """Return the result of a run of `world_of`."""
    world = world_of(function, attempts)
    world.run()
    return world.result()


def play_after_verdict(function):
    """Like `play`, for a step that is held once, and then resolved with ``again``."""
    world = world_of(function)
    world.run()
    world.resolve("run", "work", "again")
    world.run()
    return world.result()


def output_of(agent, attempts=3, **options):
    """Return the output of an agent that runs as a step."""

    async def work():
        return (await agent.run("hi", **options)).output

    return play(work, attempts)


@contextmanager
def attempt_with(parts, rules=CURRENT, number=1):
    """Run a block as an attempt that finds the values in ``parts``, by name, and adds its own to them."""

    def settle(part, value):
        parts[part] = value
        settled = Future()
        settled.set_result(None)
        return settled

    memory = Memory(
        {
            name: encode(Remembered("work", name, 0, value), floats=True)
            for name, value in parts.items()
        }
    )
    memory.settle = settle
    token = attempt_context.set(
        ActivityContext("run", 0, "work", number, 1, memory=memory, rules=rules)
    )
    try:
        yield
    finally:
        attempt_context.reset(token)


def attempt(parts, work):
    """Run a coroutine as an attempt on ``parts``."""
    with attempt_with(parts):
        return asyncio.run(work)


def is_first():
    """Return whether this is the first attempt."""
    return current_attempt().attempt == 1


def fail_first():
    """Fail the first attempt."""
    if is_first():
        raise OSError("the first attempt fails")


def after_outage(entry):
    """Return an entry of a script whose request fails in the first attempt."""
    return lambda _messages: fail_first() or entry


def chunks_of(parts):
    """Yield the parts of a response as `FunctionModel` streams them."""
    for index, part in enumerate(parts):
        if isinstance(part, TextPart):
            yield from (part.content[:2], part.content[2:])
        else:
            call = DeltaToolCall(
                part.tool_name, json.dumps(part.args), tool_call_id=part.tool_call_id
            )
            yield {index: call}


class Scripted(FunctionModel):
    """Gives the entry of ``script`` for the number of responses so far: a text, or names of tools to call.

    Like a provider, it gives each call a new id. ``requests`` has the messages of each request.
    """

    def __init__(self, *script, name="scripted"):
        self.requests = []
        ids = count()

        async def respond(messages, _info):
            self.requests.append(messages)
            step = sum(isinstance(message, ModelResponse) for message in messages)
            entry = script[min(step, len(script) - 1)]
            entry = entry(messages) if callable(entry) else entry
            if isinstance(entry, str):
                return ModelResponse([TextPart(entry)])
            return ModelResponse([ToolCallPart(tool, {}, f"{name}-{next(ids)}") for tool in entry])

        async def stream(messages, info):
            for chunk in chunks_of((await respond(messages, info)).parts):
                yield chunk

        super().__init__(respond, stream_function=stream, model_name=name)
