"""Random agents, and a ledger of what their models, tools and listeners saw.

A model's response depends on all that it reads, and its ids on how often it has responded to that. So any change to a
request, and any repetition, spreads to the later requests and to the idempotency keys.

All callbacks are coroutines. Pydantic AI runs other functions in threads, whose order would decide what is in flight
at a crash.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from decimal import Decimal
from hashlib import sha256
from random import Random

from pydantic import BaseModel, Field, TypeAdapter
from pydantic_ai import (
    Agent,
    BinaryContent,
    DeferredToolResults,
    ModelRetry,
    RunContext,
    TextOutput,
    Tool,
    ToolReturn,
)
from pydantic_ai.capabilities import (
    AbstractCapability,
    Capability,
    CompactionResult,
    HandleDeferredToolCalls,
    ModelFallback,
    ProcessHistory,
    durable_operation,
)
from pydantic_ai.exceptions import (
    ApprovalRequired,
    ModelHTTPError,
    RunCancelled,
    ToolFailed,
    UnexpectedModelBehavior,
)
from pydantic_ai.messages import (
    BaseToolReturnPart,
    CompactionPart,
    CustomEvent,
    ModelRequest,
    ModelResponse,
    TextPart,
    ToolCallPart,
    UserPromptPart,
)
from pydantic_ai.models import ModelRequestParameters
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.usage import RunUsage

from raftoral import Cancelled
from raftoral.agents import Durable
from raftoral.replay.activity.context import attempt_context
from tests.agents.playing import chunks_of

HOOKS = ("trim", "redact", "inject", "reject", "rewrite", "fallback", "compact", "listen")
TOOLS = (
    *("value", "value", "retry", "failed", "invalid", "enqueue", "idle", "dequeue", "delegate"),
    *("emit", "load", "compact", "approve", "submit", "cancel"),
)
EARLIER = [
    message
    for n in range(3)
    for message in (ModelRequest([UserPromptPart(f"q{n}")]), ModelResponse([TextPart(f"a{n}")]))
]


class Order(BaseModel):
    """A result that is serialized by alias."""

    order_id: int = Field(alias="orderId")


@dataclass(kw_only=True)
class Progress(CustomEvent, name="random_agents_progress"):
    """An event of a tool."""

    text: str


IMAGE = BinaryContent(b"\xff\x00", media_type="image/png")
VALUES = (
    *(
        "text",
        None,
        {"z": 1.0, "a": [Decimal("1.10")]},
        Order(orderId=1),
        b"\xff\x00",
        (1, "a"),
        (),
    ),
    *(["see", IMAGE], {"kind": "image-url", "url": "https://a.test/", "media_type": "image/png"}),
    ToolReturn((Order(orderId=2), b"\xfe"), content=["more", IMAGE], metadata={"n": 1}),
)


@dataclass(frozen=True)
class Keying:
    """How an agent uses ``by``. ``varying`` names the inputs that differ in each attempt."""

    by: tuple[str, ...]
    varying: frozenset[str]
    stores_notes: bool
    repeats_download: bool

    @classmethod
    def of(cls, seed):
        """Return a random one."""
        random = Random(f"keying {seed}")
        by = random.choice([("deps.id",), ("deps.id", "metadata.round")])
        varying = frozenset(
            each for each in ("prompt", "instructions", "token") if random.random() < 0.5
        )
        return cls(by, varying, random.random() < 0.5, random.random() < 0.4)

    @property
    def varies_requests(self):
        """Whether a response may be requested again."""
        return bool(self.varying - {"token"})


@dataclass
class Deps:
    """Tools add to ``notes`` and ``files``. Only the notes are stored."""

    id: int
    token: str
    notes: list[str]
    files: list[str]


def _timeless(text):
    return re.sub(r"@\d+", "@", text)


class Ledger:
    """What happened in all attempts. The point with the number ``fails_at`` raises, once."""

    def __init__(self, fails_at=None):
        self.fails_at, self.points = fails_at, 0
        self.requests = Counter()
        self.started = Counter()
        self.finished = Counter()
        self.keys = {}
        self.validated = {}

    def point(self):
        """Count a place where the attempt can fail."""
        self.points += 1
        if self.points == self.fails_at:
            raise OSError("injected")


def transcript(messages):
    """Return the messages as a model reads them."""

    def read(part):
        if isinstance(part, BaseToolReturnPart):
            items = [getattr(each, "data", each) for each in part.content_items(mode="str")]
            return part.tool_call_id, part.outcome, part.model_response_str(), items
        if isinstance(part, ToolCallPart):
            return part.tool_call_id, part.tool_name, part.args_as_dict()
        content = getattr(part, "content", None)
        items = content if isinstance(content, list) else [content]
        return part.part_kind, [getattr(each, "data", each) for each in items]

    return repr(
        [(getattr(each, "instructions", ""), [*map(read, each.parts)]) for each in messages]
    )


class Reordering(Durable):
    """Lets the calls with which a turn resumes arrive in another order after a failure."""

    async def wrap_tool_execute(self, ctx, *, args, **rest):
        """Delay all calls but one."""
        context = attempt_context.get(None)
        if context and ctx.run_step == 0 and args["n"] != context.attempt:
            await asyncio.sleep(0)
        return await super().wrap_tool_execute(ctx, args=args, **rest)


class Hooks(AbstractCapability):
    """The hooks of a random agent around its requests."""

    def __init__(self, names, ledger):
        self.names, self.ledger = names, ledger

    async def before_model_request(self, ctx, request_context):
        """Add a message to this request only."""
        self.ledger.point()
        if "inject" in self.names:
            last = request_context.messages[-1]
            extended = replace(last, parts=[*last.parts, UserPromptPart(f"step {ctx.run_step}")])
            request_context.messages = [*request_context.messages[:-1], extended]
        return request_context

    async def after_model_request(self, ctx, *, request_context, response):
        """Reject the second response, or change each text."""
        self.ledger.point()
        if "reject" in self.names and ctx.run_step == 2 and response.tool_calls:
            raise ModelRetry("think again")
        if "rewrite" in self.names:
            return replace(response, parts=[*response.parts, TextPart("!")])
        return response


@dataclass
class Meter(AbstractCapability):
    """Numbers the requests with an operation, and counts the calls on its copy for the run."""

    agent: RandomAgent | None = None
    id: str | None = "meter"
    calls: int = 0

    async def for_run(self, ctx):
        """Return the copy."""
        return replace(self)

    @durable_operation("charge")
    async def charge(self, ctx: RunContext) -> int:
        """Return how often this step has been charged."""
        key = self.agent.seed, self.agent.depth, "charge", ctx.run_step
        self.agent.ledger.finished[key] += 1
        return self.agent.ledger.finished[key]

    async def before_model_request(self, ctx, request_context):
        """Tell the model both numbers."""
        *earlier, last = request_context.messages
        numbers = UserPromptPart(f"{await self.charge(ctx)} {self.calls}")
        request_context.messages = [*earlier, replace(last, parts=[*last.parts, numbers])]
        return request_context

    async def after_tool_execute(self, ctx, *, call, tool_def, args, result):
        """Count the call."""
        self.calls += 1
        return result


class Summarize(AbstractCapability):
    """Compacts the history with a request to the conversation's model."""

    async def compact_history(self, ctx, request):
        """Replace all before the last exchange by a summary."""
        prompt = ModelRequest.user_text_prompt(f"summarize {transcript(request.messages)}")
        summary = await request.conversation_request.model.request(
            [prompt], None, ModelRequestParameters()
        )
        part = CompactionPart(summary.text)
        messages = [ModelRequest([part]), *request.messages[-2:]]
        return CompactionResult(messages=messages, part=part, handler="test", usage=summary.usage)


async def _last_exchanges(messages):
    return messages if len(messages) <= 3 else [messages[0], *messages[-2:]]


async def _redacted(messages):
    def redact(part):
        is_text = isinstance(part, UserPromptPart) and isinstance(part.content, str)
        return replace(part, content=part.content.replace("4111", "****")) if is_text else part

    return [replace(each, parts=[*map(redact, each.parts)]) for each in messages]


class RandomAgent:
    """The agent of one seed. ``mode`` says how it is run."""

    stores_capabilities = False

    def __init__(self, seed, ledger, *, durable, depth=0, keying=None):
        self.seed, self.ledger, self.durable, self.depth = seed, ledger, durable, depth
        random = Random(seed)
        self.steps = random.randint(1, 2) if depth else random.randint(2, 3)
        self.mode = random.choice(["run", "run", "events", "stream"])
        self.hooks = {name for name in HOOKS if random.random() < 0.35}
        self.has_output_function, self.has_triage = (random.random() < 0.5 for _ in range(2))
        self.is_resumed, self.has_validator = (random.random() < 0.5 for _ in range(2))
        self.events, self.step = [], 0
        self.keying = keying
        self.is_varying = bool(keying and keying.varies_requests)
        """If so, a request may be repeated, and then gets the same response."""
        self.has_validator &= not self.is_varying
        self.deps = keying and Deps(seed, self._time("token"), [], [])
        self.identity = {"deps": self.deps, "metadata": {"round": 1}}

    def _time(self, place):
        """Return a text that differs in each attempt, if ``place`` varies. Models ignore it."""
        if not (self.keying and place in self.keying.varying):
            return ""
        context = attempt_context.get(None)
        return f" @{context.attempt if context else 0}"

    def _durable(self):
        if not self.keying:
            return Reordering(by="metadata.round", stored_capabilities=self.stores_capabilities)
        return Reordering(
            by=self.keying.by,
            stored_capabilities=self.stores_capabilities,
            stored_deps="deps.notes" if self.keying.stores_notes else None,
            repeated_tools=["download"] * self.keying.repeats_download,
        )

    async def run(self):
        """Run the agent, and return all that its caller can see."""
        agent, usage = self._agent(), RunUsage()
        options = {"message_history": EARLIER, "usage": usage, **self.identity}
        prompt = "pay with 4111" + self._time("prompt")
        if self.is_resumed and not self.depth:
            options |= self._approved_calls()
        if self.has_triage:
            await self._triage()
        try:
            if self.mode == "stream":
                async with agent.run_stream(prompt, **options) as result:
                    output = await result.get_output()
                    self.ledger.point()
            else:
                handler = self._consume if self.mode == "events" else None
                result = await agent.run(prompt, event_stream_handler=handler, **options)
                output = result.output
            seen = _timeless(f"{output} {transcript(result.all_messages())}")
            if self.deps:
                seen += f" {self.deps.notes} {self.deps.files}"
        except RunCancelled:
            seen = "cancelled"
        self.ledger.point()
        counts = usage.requests, usage.input_tokens, usage.output_tokens, usage.tool_calls
        return seen if seen == "cancelled" else f"{seen} {counts} {sorted(self.events)}"

    def _approved_calls(self):
        """Return the options for a turn that starts with two approved calls."""
        calls = [
            ToolCallPart("parallel", {"kind": "value", "n": n}, f"{self.seed}.{n}") for n in (1, 2)
        ]
        approvals = {each.tool_call_id: True for each in calls}
        return {
            "message_history": [*EARLIER[:-1], ModelResponse(calls)],
            "deferred_tool_results": DeferredToolResults(approvals=approvals),
        }

    async def _validate(self, ctx: RunContext, kind: str, n: int) -> None:
        """Reject a call that has finished, and some others until the model has read that."""
        if kind != "value" or not self.has_validator:
            return
        if self.ledger.finished[ctx.tool_call_id, kind, ctx.tool_call_approved]:
            raise ModelRetry("done already")
        requests = self.ledger.requests.total()
        if n % 3 == 0 and self.ledger.validated.setdefault(ctx.tool_call_id, requests) == requests:
            raise ModelRetry("not yet")

    async def _triage(self):
        """Run an agent whose response is unusable, and handle that."""
        model, capabilities = self._model("triage"), [self._durable()] * self.durable
        agent = Agent(model, name="triage", output_type=int, retries=0, capabilities=capabilities)
        with suppress(UnexpectedModelBehavior):
            await agent.run("how urgent?" + self._time("prompt"), **self.identity)

    async def _publish(self, ctx: RunContext, text: str) -> object:
        """Return an output that shows how often the function has returned."""
        if ctx.partial_output:
            return text
        self.ledger.point()
        self.ledger.finished[self.seed, text] += 1
        return text, Order(orderId=self.ledger.finished[self.seed, text])

    async def _consume(self, _ctx, events):
        async for _ in events:
            pass

    def _agent(self):
        async def approve(_ctx, requests):
            return requests.build_results(approve_all=True)

        optional = {
            "trim": ProcessHistory(_last_exchanges),
            "redact": ProcessHistory(_redacted),
            "fallback": ModelFallback(self._model("spare")),
            "compact": Summarize(),
        }
        capabilities = [
            Hooks(
                self.hooks - ({"reject", "rewrite"} if self.mode == "stream" else set()),
                self.ledger,
            ),
            Capability(
                id="extra", description="More.", instructions="Be brief.", defer_loading=True
            ),
            HandleDeferredToolCalls(approve),
            *(each for name, each in optional.items() if name in self.hooks),
        ]
        if self.stores_capabilities:
            capabilities.append(Meter(agent=self))
        if self.durable:
            capabilities.insert(self.seed % len(capabilities), self._durable())
        has_state = bool(self.keying and (self.keying.stores_notes or self.keying.repeats_download))
        tools = [
            Tool(
                self._tool,
                name="parallel",
                args_validator=self._validate,
                sequential=has_state and not self.durable,
            ),
            Tool(self._tool, name="alone", sequential=True),
        ]
        if self.keying and self.keying.repeats_download:
            tools.append(Tool(self._download, name="download", sequential=True))
        agent = Agent(
            self._model("main"),
            name="random",
            output_type=TextOutput(self._publish) if self.has_output_function else str,
            tools=tools,
            capabilities=capabilities,
            retries=9,
        )

        @agent.instructions
        async def instruct(ctx: RunContext) -> str:
            self.step = ctx.run_step
            return "Be kind." + self._time("instructions")

        @agent.output_validator
        async def validate(ctx: RunContext, output: str) -> str:
            if not (ctx.partial_output or ctx.tool_call_id or self.has_output_function):
                self.ledger.point()
            return output

        if "listen" in self.hooks:

            @agent.on_event(Progress)
            async def listen(_ctx, event):
                self.events.append(event.text)

        return agent

    def _request(self, model, messages, info):
        text = f"{self.seed} {model} {info.instructions} {transcript(messages)}"
        return sha256(_timeless(text).encode()).hexdigest()[:8]

    def _model(self, name):
        def plan(messages, info):
            self.ledger.point()
            request = self._request(name, messages, info)
            repeats = 0 if self.is_varying else self.ledger.requests[request]
            random, own_id = Random(request), f"{request}.{repeats}"
            if not info.function_tools:
                return request, [TextPart(f"summary {own_id}")]
            step = self.step
            # The outage lasts until the spare model has responded.
            is_down = (
                "fallback" in self.hooks
                and step == 2
                and (
                    self.is_varying
                    or not self.ledger.requests[self._request("spare", messages, info)]
                )
            )
            if name == "main" and is_down:
                raise ModelHTTPError(503, name)
            if step > self.steps:
                return request, [TextPart(f"answer {own_id}")]
            if step == 1 and self.keying and self.keying.repeats_download:
                return request, [ToolCallPart("download", {}, own_id)]
            kinds = random.choices(
                TOOLS[: None if step == self.steps else -2], k=random.randint(1, 3)
            )
            if self.keying and "cancel" in kinds:
                # A plain run may still start the next call, and a durable one never does.
                del kinds[kinds.index("cancel") + 1 :]
            if {"cancel", "submit"} & {
                *kinds
            }:  # These race with parallel calls, also in a plain run.
                return request, [
                    ToolCallPart("alone", {"kind": kind, "n": n}, f"{own_id}.{n}")
                    for n, kind in enumerate(kinds)
                ]
            return request, [
                ToolCallPart(
                    random.choice(["parallel", "parallel", "alone"]),
                    {"kind": kind, "n": random.randrange(1000)},
                    f"{own_id}.{n}",
                )
                for n, kind in enumerate(kinds)
            ]

        async def respond(messages, info):
            request, parts = plan(messages, info)
            self.ledger.requests[request] += 1
            return ModelResponse(parts)

        async def stream(messages, info):
            request, parts = plan(messages, info)
            for chunk in chunks_of(parts):
                yield chunk
            if (context := attempt_context.get(None)) and context.memory.is_ending:
                raise Cancelled  # The node has crashed, so this stream is still in flight.
            self.ledger.point()
            self.ledger.requests[request] += 1

        return FunctionModel(respond, stream_function=stream, model_name=name)

    def _start(self, call):
        self.ledger.started[call] += 1
        if context := attempt_context.get(None):
            assert (
                self.ledger.keys.setdefault(call, context.idempotency_key)
                == context.idempotency_key
            )
        self.ledger.point()

    async def _download(self, ctx: RunContext) -> None:
        """Do what a crash undoes."""
        self._start(ctx.tool_call_id)
        ctx.deps.files.append(ctx.tool_call_id)

    async def _tool(self, ctx: RunContext, kind: str, n: int) -> object:
        """Behave as ``kind`` says."""
        call, context = (ctx.tool_call_id, kind, ctx.tool_call_approved), attempt_context.get(None)
        if self.keying and self.keying.stores_notes:
            ctx.deps.notes.append(f"{ctx.deps.id} {kind}")
        self._start(call)
        for _ in range(n % 3):
            await asyncio.sleep(0)
        try:
            result = await self._act(ctx, kind, n)
        except ModelRetry, ToolFailed, ValueError, ApprovalRequired:
            self.ledger.finished[call] += 1
            raise
        if kind == "delegate" and context and context.memory.is_ending:
            raise Cancelled  # A cancelled sub-agent swallows the crash that the test world raises.
        self.ledger.finished[call] += 1
        return result

    async def _act(self, ctx, kind, n):
        match kind:
            case "retry":
                raise ModelRetry("again")
            case "failed":
                raise ToolFailed("no")
            case "invalid":
                TypeAdapter(Order).validate_python({"orderId": "x"})
            case "approve" if not ctx.tool_call_approved:
                raise ApprovalRequired({"n": n})
            case "enqueue":
                ctx.enqueue(f"note {n}")
            case "idle" if self.mode != "stream" and ctx.tool_name == "alone":
                ctx.enqueue(f"later {n}", priority="when_idle")
            case "dequeue":
                ctx.dequeue(ctx.enqueue("never"))
            case "delegate" if not self.depth:
                return await RandomAgent(
                    Random(ctx.tool_call_id).getrandbits(32),
                    self.ledger,
                    durable=self.durable,
                    depth=1,
                    keying=self.keying,
                ).run()
            case "emit":
                await ctx.emit(Progress(text=str(n)))
            case "load" if ctx.tool_name == "alone":
                ctx.load_capability("extra")
            case "compact" if "compact" in self.hooks:
                ctx.request_compaction()
            case "submit":
                await ctx.submit_output(*ctx.output_tools, {"response": f"submitted {n}"})
            case "cancel":
                ctx.cancel()
        return VALUES[n % len(VALUES)]
