"""Presents an activity to Pydantic AI as a durable engine, which stores only operations and waits.

A *capability* is a plug-in of an agent. Suppose that one of them pays a model to summarize the conversation, in a
``@durable_operation`` method. A later attempt of the activity runs all hooks again, and would pay again, for another
summary. Pydantic AI lets only a durable engine store such results, so ``stored_capabilities=True`` adds one.

A *durable engine* is itself a capability. Pydantic AI passes it the *operations* of the other capabilities: their
``@durable_operation`` methods, and their calls of the agent's workspace. It also passes it their waits for external
events. This engine stores each result as a *part*: a named result that later attempts of the activity reuse. In this
module, a *run* or *turn* is one run of an agent, not of a workflow.

Two capabilities enclose the application's:

- `OperationScope` is the outermost. It creates the run's `Operations`, which stores the results. If the run fails, that
  object forgets the results on which the agent has not acted yet, so that the next attempt computes them anew.
- `StoredCapabilities`, the engine, is the innermost. It tells `Operations` when the model or a tool is called, and
  gives the run the same id in each attempt.

Outside an activity, they store nothing.

The model's responses and the tools' results are not stored here, but by `Durable`, the capability that has the option
``stored_capabilities``. Pydantic AI's base class for engines would store them by wrapping the model and the toolsets.
But its wrappers buffer streamed responses, and refuse ``ctx.cancel``. So `SPEC` wraps no toolset, and
`StoredCapabilities` overrides the hooks that would wrap the model.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import nullcontext
from contextvars import Context, copy_context
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    CapabilityOperationId,
    CapabilityOperationParams,
    DurabilityEngineSpec,
    DurableOperationBackend,
    ExternalEventError,
    ExternalEventWaiter,
    conversation_id_from_run_id,
    durable_unit_scope,
)
from pydantic_ai.external_events import wait_for_external_event
from pydantic_ai.messages import CapabilityEvent, CustomEvent, ModelResponse
from pydantic_ai.models import Model

from raftoral.agents.capabilities.operations import Operations, running
from raftoral.agents.capabilities.state import has_state
from raftoral.agents.digests import digest, digest_arguments
from raftoral.agents.outer_hooks import outermost_first
from raftoral.agents.turn import agent_name
from raftoral.replay.activity.context import attempt_context, current, is_in_attempt

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import timedelta

    from pydantic_ai import RunContext
    from pydantic_ai.durable_exec import DurableOperation

SPEC: Final = DurabilityEngineSpec(
    engine_name="Raftoral",
    durable_unit_noun="operation",
    durable_container_noun="activity",
    codec=JSON_CODEC,
    wrapped_toolset_kinds=frozenset(),
    replays_orchestrator_code=False,  # Hooks may read the clock.
    accepts_cancellation_token=True,
)


class OperationScope(AbstractCapability[Any]):
    """Encloses the hooks of the other capabilities, so that it sees their operations and their errors."""

    def __init__(self, id_of: Callable[[RunContext[Any]], str]) -> None:
        self._id_of = id_of
        """Returns the turn's id, as ``Durable(by=...)`` defines it."""

    def get_ordering(self) -> CapabilityOrdering:
        """Place this capability outside all others."""
        return CapabilityOrdering(position="outermost")

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Any) -> Any:
        """Run the agent. Tools run one at a time if there is state, so that none stores half of another's changes."""
        if not is_in_attempt() or ctx.agent is None:
            return await handler()
        # Operations are stored under the model request that they follow. Those before the first request need another
        # name, which must be the same in each attempt. It is a digest of the turn's id and of the conversation's
        # earlier responses, so that two turns of one conversation get different names.
        responses = [each for each in ctx.messages if isinstance(each, ModelResponse)]
        identity = digest_arguments([self._id_of(ctx), responses])
        operations = Operations(ctx.run_id, f"{agent_name(ctx)}~start.{identity[:16]}")
        sequential = ctx.agent.parallel_tool_call_execution_mode("sequential")
        with operations.active(), sequential if has_state(ctx) else nullcontext():
            return await handler()


class StoredCapabilities(BaseDurabilityCapability[Any]):
    """The engine. Its hooks are the innermost ones, so they see when the model or a tool is called."""

    engine_spec = SPEC

    @property
    def in_durable_context(self) -> bool:
        """Whether the code runs in an activity."""
        return is_in_attempt()

    def get_durable_operation_backend(self) -> DurableOperationBackend[None]:
        """Return the backend that stores operations as parts."""
        return _Backend()

    def external_event_waiter(self) -> ExternalEventWaiter:
        """Return a waiter that stores the outcome of each wait."""
        return _Waiter(copy_context())

    def get_default_run_id(self) -> str | None:
        """Return an id for the agent's run that is the same in each attempt.

        Pydantic AI shows this hook none of the run's arguments, so the id cannot be derived from them. Instead, the
        runs of each agent are counted within the current part, and the id is a digest of the step and that number.
        """
        if not is_in_attempt():
            return None
        context = current()
        # `memory.shared` returns the same counter throughout one attempt, so each attempt numbers the agent's runs from
        # 1.
        numbers = context.memory.shared(_run_numbers)
        name_of_agent = self.agent and self.agent.name
        key = context.part, name_of_agent
        numbers[key] += 1
        # The first three values identify the activity's step: the id of the workflow's run, a number that tells apart
        # the uses of that id, and the step's name.
        name = digest(context.run_id, context.generation, context.path, key, numbers[key])
        return conversation_id_from_run_id(name)  # It makes a UUID, as other run ids are.

    def get_default_conversation_id(self, run_id: str) -> str | None:
        """Derive the id of a new conversation from that of its first run."""
        return conversation_id_from_run_id(run_id) if is_in_attempt() else None

    async def for_run(self, ctx: RunContext[Any]) -> AbstractCapability[Any]:
        """Return a bound copy if the engine or the model was given to the run, and not to the agent.

        The copy registers the run's model, since operations find a model by its id.
        """
        # An engine is *bound* to an agent by `for_agent`, and then has it as `self.agent`. A copy is of no use without
        # an agent to bind to, a model to register, or an attempt in which to store anything.
        if ctx.agent is None or not isinstance(ctx.model, Model) or not is_in_attempt():
            return self
        # No copy is needed if the engine is bound to the agent, and can find the run's model: that is the agent's own
        # model, or has an id.
        if self.agent is not None and (ctx.model is ctx.agent.model or ctx.model_id):
            return self
        bound = StoredCapabilities(name=self.name, models={"run": ctx.model}).for_agent(ctx.agent)
        # `for_agent` may return the engine combined with other capabilities, so pick it out.
        return next(each for each in outermost_first(bound) if isinstance(each, StoredCapabilities))

    @property
    def has_on_event(self) -> bool:
        """False, since a listener would make each run stream its responses.

        `on_event` is still called if another capability listens, and only then is it needed.
        """
        return False

    async def on_event(self, ctx: RunContext[Any], *, event: object) -> None:
        """Note that the other listeners have handled an event of a tool or a hook."""
        if isinstance(event, CustomEvent | CapabilityEvent) and (operations := _operations_of(ctx)):
            operations.note_handled(event)

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Any) -> Any:
        """Tell `Operations` which part the turn runs in, so that it can tell the turn's operations from a tool's."""
        if operations := _operations_of(ctx):
            operations.note_turn()
        return await super().wrap_run(ctx, handler=handler)

    async def wrap_model_request(
        self, ctx: RunContext[Any], *, request_context: Any, handler: Any
    ) -> Any:
        """Tell `Operations` to store the next operations under this request. Do not wrap the model."""
        if operations := _operations_of(ctx):
            operations.note_request()
        return await handler(request_context)

    async def before_model_request(self, ctx: RunContext[Any], request_context: Any) -> Any:
        """Return the request unchanged. The base class would wrap its model."""
        return request_context

    async def prepare_model_request(self, ctx: RunContext[Any], request_context: Any) -> Any:
        """Tell `Operations` to keep the results so far, since the model now acts on them. Do not wrap the model."""
        if operations := _operations_of(ctx):
            operations.note_model_call()
        return request_context

    async def before_tool_execute(
        self, ctx: RunContext[Any], *, call: Any, tool_def: Any, args: Any
    ) -> Any:
        """Tell `Operations` to keep the results on which this tool call acts."""
        if operations := _operations_of(ctx):
            operations.note_tool_call()
        return args

    async def after_tool_execute(
        self, ctx: RunContext[Any], *, call: Any, tool_def: Any, args: Any, result: Any
    ) -> Any:
        """Tell `Operations` that the tool has returned, so that the call's later operations get no parts."""
        if operations := _operations_of(ctx):
            operations.note_tool_result()
        return result


def _operations_of(ctx: RunContext[Any]) -> Operations | None:
    """Return the `Operations` of this run; None if the code has none, or only those of an enclosing agent's run."""
    operations = running.get()
    return operations if operations is not None and operations.run_id == ctx.run_id else None


def _run_numbers(_memory: object) -> Counter[object]:
    """Create the count of agent runs by (part, agent's name), which ``memory.shared`` keeps for one attempt."""
    return Counter()


class _Backend(DurableOperationBackend[None]):
    """Routes each operation through `_BoundOperation`. Tools need no configuration, and nothing is registered."""

    def bind(self, operation: DurableOperation[Any, Any, Any]) -> Any:
        return _BoundOperation(operation)

    def config_for_tool(self, operation: object, *, tool: object, tool_name: str) -> None:
        return None

    def registrations(self) -> Sequence[Any]:
        return ()


@dataclass
class _BoundOperation:
    """A method of a capability, or a call of the run's workspace."""

    operation: DurableOperation[Any, Any, Any]

    async def __call__(self, params: Any, *, config: object = None) -> Any:
        operation, codec = self.operation.operation_id, self.operation.result_codec

        async def body() -> object:
            with durable_unit_scope():
                return codec.dump(await self.operation.handler(params))

        operations = _operations_of(params.run_context)
        # Store nothing outside a turn of an activity, or for an operation that belongs to no capability.
        if operations is None or not isinstance(operation, CapabilityOperationId):
            return codec.load(await body())
        # A method of a capability has `arguments`. For a call of the workspace, the `call` takes their place.
        arguments = (
            params.arguments if isinstance(params, CapabilityOperationParams) else params.call
        )
        name = f"{operation.capability_id}.{operation.operation}"
        return codec.load(await operations.run(operation.capability_id, name, arguments, body))


class _Waiter(ExternalEventWaiter):
    """Stores the outcome of each wait. The wait itself runs in ``outside``, a context that lacks this waiter."""

    def __init__(self, outside: Context) -> None:
        self._outside = outside

    async def wait(self, name: str, *, ask: Any, timeout: timedelta | None) -> Any:
        async def body() -> dict[str, Any]:
            variables = self._outside.copy()
            # `_outside` was copied earlier. Give the copy the current `ActivityContext`, which names the part in
            # progress.
            variables.run(attempt_context.set, current())
            # Pydantic AI passes this call to the waiter of the current context. So it runs in `variables`, which has no
            # such waiter, or it would come back to this method forever.
            waiting = wait_for_external_event(name, ask=ask, timeout=timeout)
            try:
                return {"payload": await asyncio.create_task(waiting, context=variables)}
            except ExternalEventError as error:
                return {"error": str(error)}

        operations = running.get()
        # A wait belongs to no capability (None). It is stored as the operation "wait", with its name as the argument.
        outcome = await (body() if operations is None else operations.run(None, "wait", name, body))
        if "error" in outcome:
            raise ExternalEventError(outcome["error"])
        return outcome["payload"]
