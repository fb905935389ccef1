"""Durable agents for Pydantic AI: ``Agent(..., capabilities=[Durable()])``.

Inside an activity, each model response and each tool result is stored as a *part*: a named result in the run's
history (see `raftoral.remember`). When the activity is attempted again, on any node, the agent runs from the start
and reads those parts. Nothing else about the agent is stored, so it can use any tools, streams and dependencies.

Requires ``pip install 'raftoral[pydantic-ai]'``. Only this package and the demo import Pydantic AI.
"""

from __future__ import annotations

from contextlib import contextmanager
from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

try:
    from pydantic import TypeAdapter
    from pydantic_ai.capabilities import AbstractCapability
    from pydantic_ai.exceptions import ModelRetry, ToolFailed, UnexpectedModelBehavior
    from pydantic_ai.messages import (
        ModelMessagesTypeAdapter,
        ModelResponse,
        ToolReturn,
        ToolReturnContent,
    )
except ImportError as missing:
    raise ImportError(
        "durable agents need a recent Pydantic AI: pip install -U 'raftoral[pydantic-ai]'"
    ) from missing

from raftoral.agents import metering
from raftoral.agents.digests import digest, normalize_messages
from raftoral.errors import UsageError
from raftoral.replay.context import attempt_context
from raftoral.runtime.remembering import remember

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from pydantic_ai import RunContext
    from pydantic_ai.messages import ToolCallPart
    from pydantic_ai.models import ModelRequestContext

    from raftoral.replay.context import ActivityContext

__all__ = ["Durable"]

_RESPONSE: Final = TypeAdapter(ModelResponse)
_RESULTS: Final[dict[str, TypeAdapter[Any]]] = {
    "": TypeAdapter(ToolReturnContent),
    "ToolReturn": TypeAdapter(ToolReturn),
}
_REFUSALS: Final[dict[str, Callable[[str], Exception]]] = {
    "ModelRetry": ModelRetry,
    "ToolFailed": ToolFailed,
}
"""The exceptions that a tool raises for the model to read. They are stored like results."""


class Durable(AbstractCapability[Any]):
    """Preserves model responses and tool results across the attempts of an activity.

    Outside an activity it does nothing. Give each agent a ``name``. Stored parts are looked up by that name and
    by a digest of everything that determines the response: prompt, history, ``deps``, instructions, model,
    settings and tools. If any of these differs in a later attempt, such as a prompt that contains the time of
    day, the model is called again, so take changing values from a part or from the workflow.

    A response is limited to 256 KiB. If the last response was unusable (`UnexpectedModelBehavior`), or a hook of
    another capability rejected it, the next attempt requests it again.
    """

    _request = ""
    """The part name of the last model request in this agent run."""

    _run: tuple[ActivityContext, str, str]
    """The context in which this agent run started, the agent's name, and the digest of the run's arguments."""

    _parts: ActivityContext | None = None
    """The context that stores requests and tool results. Set on first use, when the instructions are known."""

    async def for_run(self, ctx: RunContext[Any]) -> Durable:
        """Return a copy of the capability for one agent run."""
        return copy(self)

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Any) -> Any:
        """Run the agent, prefixing its parts with the name of this agent run."""
        if attempt_context.get(None) is None:
            return await handler()
        agent = None if ctx.agent is None else ctx.agent.name
        input_digest = digest(
            ctx.prompt, normalize_messages(ctx.messages), ctx.deps, ctx.user_id, ctx.metadata
        )
        self._run = attempt_context.get(), agent or "agent", input_digest
        with _prefix_parts(*self._run):
            try:
                return await handler()
            except UnexpectedModelBehavior:
                if self._request and self._parts is not None:
                    self._parts.forget(self._request)
                raise

    async def _remember(self, part: str, function: Callable[[], Any]) -> Any:
        """Return the stored result named ``part`` of this agent run; if there is none, call and store ``function``."""
        if self._parts is None:
            outer, agent, input_digest = self._run
            name = outer.inside(f"{agent}-{digest(input_digest, part)}").part
            self._parts = replace(outer, part=outer.memory.claim_next(name))
        token = attempt_context.set(self._parts)
        try:
            return await remember(part, function)
        finally:
            attempt_context.reset(token)

    async def wrap_model_request(
        self, ctx: RunContext[Any], *, request_context: Any, handler: Any
    ) -> ModelResponse:
        """Call the model once for each step of the agent run, or return the stored response."""
        if attempt_context.get(None) is None:
            result: ModelResponse = await handler(request_context)
            return result

        was_called = False

        async def call_model() -> list[Any]:
            nonlocal was_called
            was_called = True
            with metering.measure(ctx.usage) as spent:
                response = await handler(request_context)
            # The agent counts a stored response's own usage, but not that of rejected responses or compactions.
            own = [each.usage for each in (response, *(response.failed_attempts or ()))]
            extra_usage = metering.encode_counters(spent, *filter(None, own))
            return [_RESPONSE.dump_json(response, exclude_none=True), extra_usage]

        self._request = f"request-{ctx.run_step}-{_request_digest(request_context)}"
        response, extra_usage = await self._remember(self._request, call_model)
        if not was_called:
            metering.restore(ctx.usage, extra_usage)
        return _RESPONSE.validate_json(response)

    async def wrap_tool_execute(
        self, ctx: RunContext[Any], *, call: ToolCallPart, tool_def: Any, args: Any, handler: Any
    ) -> Any:
        """Execute a tool once for each call by the model, or return the stored result."""
        if attempt_context.get(None) is None:
            return await handler(args)

        was_called = False

        async def call_tool() -> list[Any]:
            nonlocal was_called
            was_called = True
            with metering.measure(ctx.usage) as spent:
                outcome = await _call_tool(handler, args)
            return [*outcome, metering.encode_counters(spent), _new_messages(ctx, call)]

        # Nested in the request, so that forgetting a response also forgets the results of its tools.
        request = self._request or f"request-{ctx.run_step}"
        part = f"{request}/{call.tool_name}-{digest(call.tool_call_id, call.args)}"
        kind, result, spent, enqueued = await self._remember(part, call_tool)
        if not was_called:
            metering.restore(ctx.usage, spent)
            for messages, priority, placement in enqueued:
                content = ModelMessagesTypeAdapter.validate_json(messages)
                ctx.enqueue(*content, priority=priority, placement=placement)
        if kind in _REFUSALS:
            raise _REFUSALS[kind](result)
        return _RESULTS[kind].validate_json(result)


async def _call_tool(handler: Any, args: Any) -> tuple[str, str | bytes]:
    """Call a tool. Return the kind of its result or refusal, and its stored form."""
    try:
        result = await handler(args)
    except Exception as error:
        # The agent wraps the tool's exception in one of its own.
        refusal = error if isinstance(error, ModelRetry | ToolFailed) else error.__cause__
        if not isinstance(refusal, ModelRetry | ToolFailed):
            raise
        return "ModelRetry" if isinstance(refusal, ModelRetry) else "ToolFailed", refusal.message
    kind = "ToolReturn" if isinstance(result, ToolReturn) else ""
    return kind, _RESULTS[kind].dump_json(result)


def _new_messages(ctx: RunContext[Any], call: ToolCallPart) -> list[list[Any]]:
    """Return the messages that a tool call added to the conversation with ``ctx.enqueue``."""
    return [
        [ModelMessagesTypeAdapter.dump_json(each.messages), each.priority, each.placement]
        for each in ctx.pending_messages or ()
        if getattr(each, "_tool_call", None) == (call.tool_call_id, ctx.run_step)
    ]


def _request_digest(request: ModelRequestContext) -> str:
    """Return the digest of a model request."""
    parameters = request.model_request_parameters
    tools = [*parameters.function_tools, *parameters.output_tools]
    return digest(
        request.model.system,
        request.model.model_name,
        request.model.settings,
        request.model_settings,
        normalize_messages(request.messages),
        [part.content for part in parameters.instruction_parts or ()],
        {tool.name: (tool.description, tool.parameters_json_schema) for tool in tools},
        parameters.native_tools,
        parameters.output_mode,
        parameters.output_object,
    )


@contextmanager
def _prefix_parts(outer: ActivityContext, agent: str, input_digest: str) -> Iterator[None]:
    """Prefix the names of parts remembered in this block with the agent's name and ``input_digest``.

    A second run with the same prefix uses ``prefix#2``. Raises `UsageError` if the two run concurrently.
    """
    memory, full = outer.memory, outer.inside(f"{agent}-{input_digest}").part
    if full in memory.running_names:
        raise UsageError(
            f"two runs of agent {agent!r} with the same prompt and deps are running concurrently, and a retry "
            "could not tell them apart; put each into a part: `remember(f'city-{city}', ask, city)`"
        )
    memory.running_names.add(full)
    token = attempt_context.set(replace(outer, part=memory.claim_next(full)))
    try:
        yield
    finally:
        attempt_context.reset(token)
        memory.running_names.discard(full)
