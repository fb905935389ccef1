"""Durable agents of Pydantic AI: ``Agent(..., capabilities=[Durable()])``. The only pydantic-ai.

Owns the names of an agent's parts. In an activity, each answer of the model and each result of a tool is a
part of the work (`raftoral.remember`). When the activity is attempted again, on any node, the agent runs from
its beginning and gets all of them from the history. The agent is ordinary code: it can have any tools, streams
and dependencies, and nothing else of it is stored. Needs ``pip install 'raftoral[pydantic-ai]'``.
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
from raftoral.agents.digests import conversation, digest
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

_ANSWER: Final = TypeAdapter(ModelResponse)
_RESULTS: Final[dict[str, TypeAdapter[Any]]] = {
    "": TypeAdapter(ToolReturnContent),
    "ToolReturn": TypeAdapter(ToolReturn),
}
_REFUSALS: Final[dict[str, Callable[[str], Exception]]] = {
    "ModelRetry": ModelRetry,
    "ToolFailed": ToolFailed,
}
"""What a tool raises for the model to read. It is a result like any other."""


class Durable(AbstractCapability[Any]):
    """Keeps the model's answers and the results of tools, from one attempt of an activity to the next.

    Outside an activity it does nothing. Give each agent a ``name``: its parts are found by that and by a digest
    of all that decides the response: prompt, history, ``deps``, instructions, model, settings and tools. So an
    attempt in which one of them differs, such as a prompt with the time of day in it, asks anew; get what changes
    from a part, or from the workflow. An answer can have 256 KiB. When the last answer was useless
    (`UnexpectedModelBehavior`), the next attempt asks for it again; so it does for one that a hook of another
    capability rejects.
    """

    _request = ""
    """The name of the last request of this run."""

    _run: tuple[ActivityContext, str, str]
    """Where this run was started, the agent's name, and the digest of the run's arguments."""

    _parts: ActivityContext | None = None
    """Where requests and tool results are stored. It is named at the first one: only then are the instructions known."""

    async def for_run(self, ctx: RunContext[Any]) -> Durable:
        """Return the capability of one run of the agent."""
        return copy(self)

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Any) -> Any:
        """Run the agent; its parts have the name of the run."""
        if attempt_context.get(None) is None:
            return await handler()
        agent = None if ctx.agent is None else ctx.agent.name
        question = digest(
            ctx.prompt, conversation(ctx.messages), ctx.deps, ctx.user_id, ctx.metadata
        )
        self._run = attempt_context.get(), agent or "agent", question
        with _named(*self._run):
            try:
                return await handler()
            except UnexpectedModelBehavior:
                if self._request and self._parts is not None:
                    self._parts.forget(self._request)
                raise

    async def _remember(self, part: str, function: Callable[[], Any]) -> Any:
        if self._parts is None:
            around, agent, question = self._run
            name = around.inside(f"{agent}-{digest(question, part)}").part
            self._parts = replace(around, part=around.memory.claim_next(name))
        token = attempt_context.set(self._parts)
        try:
            return await remember(part, function)
        finally:
            attempt_context.reset(token)

    async def wrap_model_request(
        self, ctx: RunContext[Any], *, request_context: Any, handler: Any
    ) -> ModelResponse:
        """Ask the model once for each step of the run."""
        if attempt_context.get(None) is None:
            answer: ModelResponse = await handler(request_context)
            return answer

        asked = False

        async def ask() -> list[Any]:
            nonlocal asked
            asked = True
            with metering.measured(ctx.usage) as spent:
                response = await handler(request_context)
            # The agent counts what a stored response says of itself, but not rejected responses or compactions.
            own = [each.usage for each in (response, *(response.failed_attempts or ()))]
            more = metering.stored(spent, *filter(None, own))
            return [_ANSWER.dump_json(response, exclude_none=True), more]

        self._request = f"request-{ctx.run_step}-{_question(request_context)}"
        response, more = await self._remember(self._request, ask)
        if not asked:
            metering.restore(ctx.usage, more)
        return _ANSWER.validate_json(response)

    async def wrap_tool_execute(
        self, ctx: RunContext[Any], *, call: ToolCallPart, tool_def: Any, args: Any, handler: Any
    ) -> Any:
        """Use a tool once for each call that the model makes."""
        if attempt_context.get(None) is None:
            return await handler(args)

        used = False

        async def use() -> list[Any]:
            nonlocal used
            used = True
            with metering.measured(ctx.usage) as spent:
                outcome = await _outcome(handler, args)
            return [*outcome, metering.stored(spent), _enqueued(ctx, call)]

        # Inside the request: an answer that is forgotten takes the results of its tools with it.
        request = self._request or f"request-{ctx.run_step}"
        part = f"{request}/{call.tool_name}-{digest(call.tool_call_id, call.args)}"
        kind, result, spent, enqueued = await self._remember(part, use)
        if not used:
            metering.restore(ctx.usage, spent)
            for messages, priority, placement in enqueued:
                content = ModelMessagesTypeAdapter.validate_json(messages)
                ctx.enqueue(*content, priority=priority, placement=placement)
        if kind in _REFUSALS:
            raise _REFUSALS[kind](result)
        return _RESULTS[kind].validate_json(result)


async def _outcome(handler: Any, args: Any) -> tuple[str, str | bytes]:
    """Call a tool; return the kind of its result or refusal, and that as it is stored."""
    try:
        result = await handler(args)
    except Exception as error:
        # The agent has put what the tool raised into an error of its own.
        refusal = error if isinstance(error, ModelRetry | ToolFailed) else error.__cause__
        if not isinstance(refusal, ModelRetry | ToolFailed):
            raise
        return "ModelRetry" if isinstance(refusal, ModelRetry) else "ToolFailed", refusal.message
    kind = "ToolReturn" if isinstance(result, ToolReturn) else ""
    return kind, _RESULTS[kind].dump_json(result)


def _enqueued(ctx: RunContext[Any], call: ToolCallPart) -> list[list[Any]]:
    """Return the messages that a call of a tool has added to the conversation by ``ctx.enqueue``."""
    return [
        [ModelMessagesTypeAdapter.dump_json(each.messages), each.priority, each.placement]
        for each in ctx.pending_messages or ()
        if getattr(each, "_tool_call", None) == (call.tool_call_id, ctx.run_step)
    ]


def _question(request: ModelRequestContext) -> str:
    """Return the digest of what a model is asked."""
    asked = request.model_request_parameters
    tools = [*asked.function_tools, *asked.output_tools]
    return digest(
        request.model.system,
        request.model.model_name,
        request.model.settings,
        request.model_settings,
        conversation(request.messages),
        [part.content for part in asked.instruction_parts or ()],
        {tool.name: (tool.description, tool.parameters_json_schema) for tool in tools},
        asked.native_tools,
        asked.output_mode,
        asked.output_object,
    )


@contextmanager
def _named(around: ActivityContext, agent: str, question: str) -> Iterator[None]:
    """Name the parts that an agent's hooks remember in one run; the second run of a name is ``name#2``."""
    memory, full = around.memory, around.inside(f"{agent}-{question}").part
    if full in memory.under_way:
        raise UsageError(
            f"two runs of agent {agent!r} with the same prompt and deps go on at once, and the next "
            "attempt could not tell them apart: put each into a part, `remember(f'city-{city}', ask, city)`"
        )
    memory.under_way.add(full)
    token = attempt_context.set(replace(around, part=memory.claim_next(full)))
    try:
        yield
    finally:
        attempt_context.reset(token)
        memory.under_way.discard(full)
