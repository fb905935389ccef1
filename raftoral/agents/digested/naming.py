"""Names the parts of a turn without ``by``.

The names are those of release 0.4, since idempotency keys contain them::

    desk-DIGEST/request-2-DIGEST                  the first response of step 2
    desk-DIGEST/request-2-DIGEST/response-2       the next one, after a hook rejected the first
    desk-DIGEST/request-2-DIGEST/refund-DIGEST    the result of a tool that the response called
    desk-DIGEST/request-0/refund-DIGEST           the result of a *resumed* call, with which the given history ends

*Internal* parts are nested in a request or a call. ``~defaults-DIGEST`` is that of the module `defaults`, and
``~in-doubt`` marks a call that has read its idempotency key and then lost a response.

A turn's *prefix* is the first segment. It digests the arguments of the run and the name of its first part. A
*fingerprint* has one digest for each input of a request, so that a difference can be named.

Resumed calls arrive in any order, so the first one of their response stands for all in the prefix. Release 0.5 took the
first to arrive. Its runs still do, since its nodes may make the next attempt, unless another call has a prefix.
"""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from pydantic_ai.messages import ModelResponse

from raftoral.agents.digested import hazards
from raftoral.agents.digested.origins import Outcome, origin_of
from raftoral.agents.digested.parts import IN_DOUBT, RESUMED, Part, is_outcome, parse
from raftoral.agents.digested.twins import Twins
from raftoral.agents.digests import digest, digest_and_opaque, normalize_messages, request_digests
from raftoral.agents.steering import Order
from raftoral.agents.turn import Fingerprint, Turn, entered
from raftoral.errors import RaftoralError, UsageError
from raftoral.replay.activity.agent_parts import actions_of, fingerprint_of, notes_of
from raftoral.replay.history import is_inside
from raftoral.replay.rules import RELEASE_0_4, RELEASE_0_5, RELEASE_0_7

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from pydantic_ai import RunContext
    from pydantic_ai.messages import ModelMessage
    from pydantic_ai.models import ModelRequestContext

    from raftoral.replay.activity.context import ActivityContext

_enclosing: ContextVar[tuple[NamedTurn, ...]] = ContextVar("enclosing", default=())
"""The turns in whose tools, hooks or output functions the current code runs."""


class _Shared:
    """What the turns of one attempt share."""

    def __init__(self, _memory: object) -> None:
        self.twins = Twins()
        self.ended: list[Outcome] = []


class NamedTurn(Turn):
    """A turn whose parts are named after its ``arguments`` and its requests."""

    def __init__(
        self, outer: ActivityContext, agent: str, arguments: tuple[object, ...], deps: object
    ) -> None:
        super().__init__(outer, agent)
        shared = self._memory.shared(_Shared)
        self._input_digest, opaque = digest_and_opaque(*arguments)
        self._first_name = outer.inside(f"{agent}-{self._input_digest}").part
        """The name of the first turn with these arguments."""
        self._twins = shared.twins
        self._twins.add(agent, self._first_name, opaque)
        self._deps = deps
        self._name = ""
        """The scope of the parts that are remembered outside requests and tools."""
        self._latest: tuple[str, object] = "", None
        """The latest request, and its response once the step has one."""
        self._resumed: list[str] = []
        """The tool calls in the last response of the given history."""
        self.output: object = None
        """The output of the agent run, once it has ended."""
        self._ended = shared.ended
        """The turns that have ended in this attempt."""
        around = [each._outcome() for each in _enclosing.get() if each._memory is self._memory]  # noqa: SLF001
        self._origin = origin_of(agent, outer.part, self._ended, around)
        self._context: ActivityContext | None = None
        """The context that stores the parts. Set on first use, when the instructions are known."""
        self._requests: dict[str, tuple[int, Fingerprint]] = {}
        """The step and the fingerprint of each request of this attempt."""
        self.has_old_readers = outer.rules.number <= RELEASE_0_4.number
        self._has_old_names = outer.rules.number <= RELEASE_0_5.number
        self.has_internal_parts = outer.rules.number > RELEASE_0_7.number
        """Release 0.7 would take those for finished tools."""
        self._content = self._twins.content_of(opaque) if self.has_internal_parts else ""

    @contextmanager
    def running(self) -> Iterator[None]:
        """Scope the parts that hooks remember in this block to the turn.

        A second run with the same arguments uses ``name#2``. Raises `UsageError` if the two run concurrently.
        """
        memory, name = self._memory, self._first_name
        if name in memory.running_names:
            raise UsageError(
                f"two runs of agent {self._agent!r} with the same prompt and deps are running concurrently, and a "
                "retry could not tell them apart; put each into a part: `remember(f'city-{city}', ask, city)`. "
                "A finished run that moves into a part is paid for again, so move only the equal runs until "
                "this step has ended"
            )
        memory.running_names.add(name)
        memory.note_start(self._outer.part)
        token = _enclosing.set((*_enclosing.get(), self))
        try:
            self._name = memory.claim_next(name)
            with entered(replace(self._outer, part=self._name)):
                yield
        except BaseException as error:
            self._ended.append(self._outcome()._replace(state=digest(type(error)), has_failed=True))
            raise
        else:
            self._ended.append(self._outcome())
        finally:
            _enclosing.reset(token)
            memory.running_names.discard(name)

    def _outcome(self) -> Outcome:
        """Return the state of the turn so far, from which the arguments of other turns may derive."""
        state = digest(self._latest, self._deps, self.output)
        return Outcome(self._agent, self._name, self._outer.part, state)

    # -------------------------------------------------------------- parts
    def _scope(self, part: str) -> ActivityContext:
        """Return the context of the turn's parts. The first ``part`` determines it."""
        if self._context is None:
            self._context = replace(self._outer, part=self._memory.claim_next(self._prefix(part)))
        return self._context

    def _prefix(self, first: str) -> str:
        """Return the prefix, without a number, for a turn that reaches the part ``first`` before any other."""
        if self._resumed and first.startswith(f"{RESUMED}/") and not self._has_old_names:
            first = self._resumed[0]
        digests = [digest(self._input_digest, each) for each in (first, *self._resumed)]
        stored = {each.digest for each in self._unclaimed()} if self._resumed else set()
        chosen = next((each for each in digests if each in stored), digests[0])
        return self._outer.inside(f"{self._agent}-{chosen}").part

    def _unclaimed(self) -> Iterator[Part]:
        """Return the stored parts of the turns that this attempt has not reached."""
        return (each for each in self._stored if not self._memory.is_claimed(each.prefix))

    def has_stored(self, call: str, deferral: str) -> bool:
        """Return whether an earlier attempt stored an outcome of ``call``. It determines no new prefix."""
        self._enter_if_stored(call)
        return self._context is not None and any(map(self.peek, (call, deferral)))

    def _enter_if_stored(self, first: str) -> None:
        """Determine the prefix by the part ``first``, if an earlier attempt has used that prefix."""
        if self._context is None:
            prefix = self._prefix(first)
            if any(each.prefix.startswith(prefix) for each in self._unclaimed()):
                self._scope(first)

    async def save_doubt(self, call: str) -> None:
        """Store that ``call`` may have done its work, if it relies on its idempotency key for the next attempt."""
        name = self._scope(call).inside(call).part
        is_keyed = any(is_inside(each, [name]) for each in tuple(self._memory.keyed_parts))
        if is_keyed and self.has_internal_parts:
            try:
                await self.save_outcome(call + IN_DOUBT, None)
            except RaftoralError as error:  # The tool's own error decides how the attempt ends.
                hazards.warn_of_unstored_doubt(self._outer.run_id, name, error)

    def _first_notes(self) -> dict[str, object]:
        """Return the turn's own notes if the next request is its first, whose response holds them."""
        if self._requests:
            return {}
        notes = {"origin": self._origin if self._origin.states else None, "content": self._content}
        return {name: each for name, each in notes.items() if each}

    # -------------------------------------------------------------- the course of this attempt
    def note_history(self, messages: Sequence[ModelMessage]) -> None:
        """Record the history with which the turn starts."""
        responses = (each for each in reversed(messages) if isinstance(each, ModelResponse))
        if (last := next(responses, None)) is not None:
            self._note_calls(RESUMED, last)
            self._resumed = [*self._latest_calls]

    def start_request(
        self, ctx: RunContext[Any], request: ModelRequestContext
    ) -> tuple[str, dict[str, object]]:
        """Name a request after all that decides its response."""
        whole, fingerprint = request_digests(request)
        fingerprint["deps"] = digest(ctx.deps)[:8]
        name, notes = f"request-{ctx.run_step}-{whole}", self._first_notes()
        self._note_request(name, ctx.run_step, fingerprint)
        return name, {"fingerprint": fingerprint, **notes}

    def _note_request(self, request: str, step: int, fingerprint: Fingerprint) -> None:
        if self._content and not self._requests:
            self._check_content(request)
        if self._requests and self._requests[self._latest[0]][1]["deps"] != fingerprint["deps"]:
            hazards.warn_of_changed_deps(self._agent)
        self._requests[request] = step, fingerprint
        self._latest = request, None
        stored = fingerprint_of(self.peek(request))
        if stored and stored.get("deps") != fingerprint["deps"]:
            self._memory.has_skipped_changes = True

    def _check_content(self, request: str) -> None:
        """Park if a twin has used the results that were stored for this turn's streams."""
        response = self.peek(request)
        stored = None if response is None else notes_of(response).get("content")
        if stored == self._content:
            return
        name = f"{self._first_name}/{request}"
        if self._twins.is_displaced(name, self._content):
            self.park(
                "its runs differ only in a stream, and now start in another order, so one has received the stored "
                "results of another. Check what the activity did with them. Add an id to deps to start the turns "
                "again and repeat their tools, or cancel the run"
            )
        if stored:
            self._twins.note_displaced(self._agent, name, stored)

    def note_response(self, request: str, response: ModelResponse) -> None:
        """Record the response on which the agent acts."""
        self._latest = request, normalize_messages([response])
        self._note_calls(request, response)

    def order(self, request: str, call: str) -> Order:
        """Return the order of the actions of ``call`` and of the other calls after a request."""
        if request not in self._orders:
            key = self._scope(call).part, request
            calls = (
                each for each in self._stored if each.tool and (each.prefix, each.request) == key
            )
            own = (each.name for each in calls if is_outcome(each))
            self._orders[request] = Order(
                action for name in own for action in actions_of(self._memory.peek(name))
            )
        return self._orders[request]

    @cached_property
    def _stored(self) -> list[Part]:
        """The parts that earlier attempts stored for runs of this agent in the same context."""
        return self._parse(self._memory.earlier_names())

    def _parse(self, names: Iterable[str]) -> list[Part]:
        return parse(self._outer.inside(f"{self._agent}-").part, names)
