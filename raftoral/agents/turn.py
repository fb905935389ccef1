"""Names the parts of one agent run (a *turn*), and finds the finished tools that a later attempt would repeat.

The names are those of release 0.4, since idempotency keys contain them::

    desk-DIGEST/request-2-DIGEST                  the first response of step 2
    desk-DIGEST/request-2-DIGEST/response-2       the next one, after a hook rejected the first
    desk-DIGEST/request-2-DIGEST/refund-DIGEST    the result of a tool that the response called

A turn's *prefix* is the first segment. It digests the arguments of the run and the name of its first part. A
*fingerprint* has one digest for each input of a request, so that a difference can be named.
"""

from __future__ import annotations

import re
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn, TypeAlias

from raftoral.agents.digests import digest
from raftoral.agents.steering import Order
from raftoral.errors import UsageError
from raftoral.replay.agent_parts import RETRY, actions_of, fingerprint_of
from raftoral.replay.context import attempt_context
from raftoral.replay.rules import RELEASE_0_4
from raftoral.runtime.remembering import remember

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral.replay.context import ActivityContext

Fingerprint: TypeAlias = "dict[str, str]"

_PART: Final = re.compile(
    r"(?P<digest>[\w-]{22})(?P<number>#\d+)?/(?P<request>request-(?P<step>\d+)(?:-[\w-]{22})?)"
    r"(?:/(?P<call>(?P<tool>.+?)-[\w-]{22})(?:/.+)?|/.+)?"
)
_RESPONSE: Final = re.compile(r".*/(request-\d+-[\w-]{22}|response-\d+|compaction-\d+)")
"""Matches the responses inside a tool or a hook, which are no work of a tool."""


class _Part(NamedTuple):
    """The parsed ``name`` of a stored part. ``call`` and ``tool`` are empty unless it holds work of a tool."""

    name: str
    prefix: str
    digest: str
    request: str
    step: int
    call: str
    tool: str


class Turn:
    """The parts of one run of the agent ``agent``, which started in the context ``outer``."""

    def __init__(self, outer: ActivityContext, agent: str, input_digest: str) -> None:
        self._outer = outer
        self._memory = outer.memory
        self._agent = agent
        self._input_digest = input_digest
        self._context: ActivityContext | None = None
        """The context that stores the parts. Set on first use, when the instructions are known."""
        self._requests: dict[str, tuple[int, Fingerprint]] = {}
        """The step and the fingerprint of each request of this attempt."""
        self._calls: dict[str, bool] = {}
        """The tool calls of this attempt, and whether each may have had an effect."""
        self._orders: dict[str, Order] = {}
        self.is_cancelled = False
        """Whether a stored tool call has cancelled the agent run."""
        self.has_old_readers = outer.rules.number <= RELEASE_0_4.number
        """Whether a node of release 0.4 may make the next attempt."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """Scope the parts that hooks remember in this block to the turn.

        A second run with the same arguments uses ``name#2``. Raises `UsageError` if the two run concurrently.
        """
        memory, name = self._memory, self._outer.inside(f"{self._agent}-{self._input_digest}").part
        if name in memory.running_names:
            raise UsageError(
                f"two runs of agent {self._agent!r} with the same prompt and deps are running concurrently, and a "
                "retry could not tell them apart; put each into a part: `remember(f'city-{city}', ask, city)`"
            )
        memory.running_names.add(name)
        try:
            with _entered(replace(self._outer, part=memory.claim_next(name))):
                yield
        finally:
            memory.running_names.discard(name)

    # -------------------------------------------------------------- parts
    def _scope(self, part: str) -> ActivityContext:
        """Return the context of the turn's parts. The first ``part`` determines it."""
        if self._context is None:
            name = self._outer.inside(f"{self._agent}-{digest(self._input_digest, part)}").part
            self._context = replace(self._outer, part=self._memory.claim_next(name))
        return self._context

    @contextmanager
    def inside(self, part: str) -> Iterator[None]:
        """Run a block with the idempotency key of ``part``, and nest the parts that it remembers there."""
        with _entered(self._scope(part).inside(part)):
            yield

    def peek(self, part: str) -> Any:
        """Return what an earlier attempt stored as ``part``, or None. The part does not count as used."""
        return self._memory.peek(self._scope(part).inside(part).part)

    async def use(self, part: str) -> None:
        """Count a stored part as used by this attempt."""
        await self.save(part, None)

    @contextmanager
    def producing(self, part: str) -> Iterator[None]:
        """Mark ``part`` as in progress. Raises before the work starts if its result could not be stored."""
        name = self._scope(part).inside(part).part
        self._raise_if_parked()
        self._memory.recall(name)
        with self._memory.in_progress(name):
            yield

    async def save(self, part: str, value: Any) -> None:
        """Store ``value`` as ``part``, unless an earlier attempt has stored that part."""
        self._raise_if_parked()
        with _entered(self._scope(part)):
            await remember(part, lambda: value)

    def park(self, reason: str) -> NoReturn:
        """End the attempt, and park the run instead of failing the step."""
        self._memory.unreadable = f"cannot resume agent {self._agent!r}: {reason}"
        raise UsageError(self._memory.unreadable)

    def _raise_if_parked(self) -> None:
        """Stop an agent whose code has caught the error of `park`, perhaps that of another agent."""
        if self._memory.unreadable:
            raise UsageError(self._memory.unreadable)

    # -------------------------------------------------------------- the course of this attempt
    def note_request(self, request: str, step: int, fingerprint: Fingerprint) -> None:
        """Record that this attempt has reached a request."""
        self._requests[request] = step, fingerprint
        stored = fingerprint_of(self.peek(request))
        if stored and stored.get("deps") != fingerprint["deps"]:
            self._memory.has_skipped_changes = True

    def note_call(self, call: str, *, has_effect: bool) -> None:
        """Record that this attempt has reached a tool call, or has learned that the call had no effect."""
        self._calls[call] = has_effect

    def order(self, request: str, call: str) -> Order:
        """Return the order of the actions of ``call`` and of the other calls after a request."""
        if request not in self._orders:
            key = self._scope(call).part, request
            calls = (
                each for each in self._stored if each.tool and (each.prefix, each.request) == key
            )
            own = (each.name for each in calls if _is_outcome(each))
            self._orders[request] = Order(
                action for name in own for action in actions_of(self._memory.peek(name))
            )
        return self._orders[request]

    def forget(self, request: str) -> None:
        """Make the next attempt send a request again, unless a tool that its response called may have had an effect."""
        scope = self._scope(request)
        name = scope.inside(request).part
        has_started = any(
            has_effect and call.startswith(f"{request}/")
            for call, has_effect in self._calls.items()
        )
        if self._memory.is_claimed(name) and not has_started:
            parts = self._parse(each for each in self._memory.names() if each.startswith(name))
            if not self._finished_tools(parts):
                scope.forget(request)

    # -------------------------------------------------------------- tools that would repeat
    def check_new_response(self, request: str) -> None:
        """Park if the model is about to replace a response whose tools have finished."""
        prefix = self._scope(request).part
        parts = (each for each in self._stored if (each.prefix, each.request) == (prefix, request))
        if tools := self._finished_tools(parts):
            self._park_for(tools, "a hook now rejects the response that called them")

    def check_new_call(self, request: str, step: int) -> None:
        """Park if a tool is about to run although this attempt has passed over tools that an earlier one finished."""
        prefix = self._scope(request).part
        own = [each for each in self._stored if each.prefix == prefix]
        known = {*self._requests, request, *(call.partition("/")[0] for call in self._calls)}
        others = [each for each in own if each.request not in known]
        if any(each.step <= step for each in others):
            self._check_abandoned(others)
        visited = {request, *(call.partition("/")[0] for call in self._calls)}
        skipped = (each for each in own if each.step < step and each.request not in visited)
        if tools := self._finished_tools(skipped):
            self._park_for(tools, "a hook now rejects or changes the response that called them")
        if not any(each.tool for each in own):
            for parts in self._unvisited_turns(prefix):
                self._check_abandoned(parts)

    def _unvisited_turns(self, prefix: str) -> Iterator[list[_Part]]:
        """Yield the parts of each stored turn that may be this one, as it was before something changed."""
        turns: dict[str, list[_Part]] = {}
        for each in self._stored:
            is_twin = each.prefix.partition("#")[0] == prefix.partition("#")[0]
            if not (is_twin or self._memory.is_claimed(each.prefix)):
                turns.setdefault(each.prefix, []).append(each)
        for parts in turns.values():
            first = min(parts, key=lambda each: each.step)
            has_same_input = first.digest == digest(self._input_digest, first.request)
            if has_same_input or self._memory.has_skipped_changes:
                yield parts

    def _check_abandoned(self, parts: list[_Part]) -> None:
        """Park if ``parts``, which this attempt will not use, include a finished tool."""
        if not (tools := self._finished_tools(parts)):
            return
        first = min(parts, key=lambda each: each.step)
        old = fingerprint_of(self._memory.peek(f"{first.prefix}/{first.request}"))
        new = next((each for step, each in self._requests.values() if step == first.step), {})
        self._park_for(tools, f"request {first.step} now differs in {_differences(old, new)}")

    def _park_for(self, tools: list[str], cause: str) -> NoReturn:
        self.park(
            f"it could repeat finished tools ({', '.join(tools)}), because {cause}. Undo the change to continue "
            "from the stored results, rename the agent to start the turn again and repeat them, or cancel the run"
        )

    def _finished_tools(self, parts: Iterable[_Part]) -> list[str]:
        """Return the names of the tools that have stored work among ``parts``. A refusal is no work."""
        return sorted({each.tool for each in parts if each.tool and not self._is_refusal(each)})

    def _is_refusal(self, part: _Part) -> bool:
        """Return whether a part says that its tool requested a retry or approval."""
        if not _is_outcome(part):
            return False
        stored = self._memory.peek(part.name)
        if stored is None:
            return self._calls.get(f"{part.request}/{part.call}") is False
        return isinstance(stored, list) and stored[:1] in ([RETRY], ["ApprovalRequired"])

    @cached_property
    def _stored(self) -> list[_Part]:
        """The parts that earlier attempts stored for runs of this agent in the same context."""
        return self._parse(self._memory.earlier_names())

    def _parse(self, names: Iterable[str]) -> list[_Part]:
        start = self._outer.inside(f"{self._agent}-").part
        parts = []
        for name in names:
            if name.startswith(start) and (found := _PART.fullmatch(name, len(start))):
                prefix = name[: found.start("request") - 1]
                is_work = found["call"] and not _RESPONSE.fullmatch(name)
                call, tool = (found["call"], found["tool"]) if is_work else ("", "")
                step = int(found["step"])
                parts.append(
                    _Part(name, prefix, found["digest"], found["request"], step, call, tool)
                )
        return parts


def _is_outcome(part: _Part) -> bool:
    """Return whether a part holds how its tool call ended, and not something that was remembered inside the call."""
    call = f"{part.prefix}/{part.request}/{part.call}"
    return part.name in (call, f"{call}/deferred", f"{call}/deferred-again")


def _differences(old: Fingerprint, new: Fingerprint) -> str:
    """Name the inputs in which two requests differ."""
    names = [name for name in new if old.get(name) != new[name]]
    if not old or not names:
        return "its instructions, model, settings, tools or history"  # Release 0.4 stored no fingerprints.
    if "instructions" in names and "history" in names:
        names.remove("history")  # It contains the instructions.
    text = " and ".join(names).replace("history", "history or system prompt")
    return f"its {text}" + " (a stored tool does not change deps again)" * ("deps" in names)


@contextmanager
def _entered(context: ActivityContext) -> Iterator[None]:
    token = attempt_context.set(context)
    try:
        yield
    finally:
        attempt_context.reset(token)
