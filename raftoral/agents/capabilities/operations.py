"""Stores the results of an agent run's ``@durable_operation`` calls, and forgets those that led to its error.

A capability, which is a plug-in of the agent, reads a budget in an operation, and then raises because that is used up.
An operator raises the budget, and the step is attempted again. If the stored reading were reused, it would fail for
ever. But a reading on which the agent has already acted must stay, or the attempt would take another course.

An *operation* is a call of a capability's ``@durable_operation`` method or of the workspace, or a wait for an external
event. Its result is stored as a *part*, an intermediate result of the activity that a later attempt reuses. Parts
nest, and forgetting one makes the next attempt repeat its work. A *request* goes to the model, a *call* goes to a
tool, and the *turn* is the whole agent run.

The part of an operation is named ``~operation.NAME.ARGUMENTS.NUMBER``. It is nested in another part, its *scope*: the
tool call that made the operation, or else the latest request. So if the model's response to a request is forgotten, the
operations that followed it are too. Before the first request, the scope is ``AGENT~start.DIGEST``.

Only the result is stored under that name; the operation's code does not run inside the part. So its idempotency key,
and the names of the parts that it stores itself, do not depend on whether the agent stores operations (the option
``stored_capabilities``).

A stored operation is in one of three states:

- *pending*, from when it returns its result;
- *kept*, once the agent has acted on it, by calling the model or a tool;
- *forgotten*, if the turn fails while it is pending. `Operations._forget` has the exceptions.

`Operations` also lets a tool call wait until the capabilities that listen to the agent's events have handled one.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from traceback import walk_tb
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote

from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import ModelAPIError

from raftoral.agents import inner_calls
from raftoral.agents.digests import digest_arguments
from raftoral.agents.turn import entered
from raftoral.errors import LimitExceeded
from raftoral.replay.activity.context import current
from raftoral.replay.errors import outcomes
from raftoral.replay.errors.error_kinds import TEMPORARY, ErrorKind, kinds_of
from raftoral.replay.errors.failures import kind_of_failure, to_stored_failure
from raftoral.replay.errors.tracebacks import causes_of
from raftoral.replay.history import is_inside
from raftoral.runtime.remembering import remember

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator


LISTENER_WAIT_S: Final = 5.0
_OUTAGES: Final = (OSError, ModelAPIError)

running: ContextVar[Operations | None] = ContextVar("operations", default=None)
"""The `Operations` of the innermost agent run that has any. None where operations are not stored."""


class _Pending(NamedTuple):
    part: str
    scope: str
    capability: str | None
    """The id of the capability whose operation it is; None for a wait."""


class Operations:
    """The operations of the agent run ``run_id``. ``start`` names their scope before the first request."""

    def __init__(self, run_id: str | None, start: str) -> None:
        self.run_id = run_id
        # `current()` is the context of the running code. Its `part` is the name of the part that this code runs in, and
        # its `memory` holds the activity's stored parts. `_outer` is the context in which the agent has started.
        self._outer = current()
        self._scope = self._outer.inside(start)
        """The scope of the operations outside requests and calls."""
        self._turn_parts = {self._outer.part}
        """The parts that enclose the whole turn: the one in which the agent was started, and any from `note_turn`."""
        self._pending: list[_Pending] = []
        """The operations on which the agent has not acted yet, the oldest first."""
        self._returned: set[str] = set()
        """The calls whose tools have returned."""
        self._handled: dict[int, object] = {}
        """The events that the listeners have handled since the last call of the model, by their ``id``."""
        self._has_handled = asyncio.Event()

    @contextmanager
    def active(self) -> Iterator[None]:
        """Run the agent in this block."""
        try:
            with storing_in(self):
                yield
        except Exception as error:
            self._forget(error)
            raise

    def note_turn(self) -> None:
        """Record that the current context is that of the turn."""
        self._turn_parts.add(current().part)

    def note_request(self) -> None:
        """Record that the current context is that of a new request."""
        self._scope = current()

    def note_model_call(self) -> None:
        """Record that the agent acts on all operations so far."""
        self._pending.clear()
        self._handled.clear()

    def note_handled(self, event: object) -> None:
        """Record that the listeners have handled an event."""
        self._handled[id(event)] = event
        self._has_handled.set()

    async def wait_for_listeners(self, event: object) -> None:
        """Wait until the capabilities that listen to events have handled ``event``.

        A tool call waits for that before it stores their state. The wait is limited, since the reader of the agent
        run's stream can hold the listeners up.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(LISTENER_WAIT_S):
                while id(event) not in self._handled:
                    self._has_handled.clear()
                    await self._has_handled.wait()

    def note_tool_call(self) -> None:
        """Record that a call acts on the operations so far, except for those of parallel calls."""
        in_request, this_call = f"{self._scope.part}/", current().part
        # Suppose that a response calls the tools `a` and `b` at once, and this is the call of `a`. An operation with
        # the scope ``request-2/b`` stays pending, since `a` does not act on it. Those with the scopes ``request-2`` and
        # ``request-2/a`` are kept.
        self._pending = [
            each
            for each in self._pending
            if each.scope.startswith(in_request) and not is_inside(this_call, [each.scope])
        ]

    def note_tool_result(self) -> None:
        """Record that the current call's tool has returned. Later operations of that call get no parts of their own.

        A node that stops may end an attempt after a part. If it did so between the tool's return and the storing of its
        result, the next attempt would run the tool again.
        """
        self._returned.add(current().part)

    async def run(
        self,
        capability: str | None,
        name: str,
        arguments: object,
        body: Callable[[], Awaitable[Any]],
    ) -> Any:
        """Return the stored JSON data of an operation, or else run and store it. A wait has no ``capability``."""
        # Store nothing between a tool's return and the storing of its result; see `note_tool_result`.
        if current().part in self._returned:
            return await body()
        is_outside_request_and_call = current().part in self._turn_parts
        scope = self._scope if is_outside_request_and_call else current()
        name = f"~operation.{quote(name, safe='')}.{digest_arguments(arguments)[:16]}"
        # Number equal operations in one scope. `shared` returns the same counter throughout an attempt.
        numbers = scope.memory.shared(_numbers)
        numbers[scope.part, name] += 1
        name += f".{numbers[scope.part, name]}"
        part, memory = scope.inside(name).part, scope.memory
        stored: Any = memory.peek(part)
        if stored is None:
            # "inner" lists the tool calls that the operation makes itself, which store parts of their own.
            stored = {"inner": []}
            # A node that is shutting down waits for the parts that are `in_progress`. A wait for an external event may
            # take days, so it is not marked as such.
            is_wait = capability is None
            with nullcontext() if is_wait else memory.in_progress(part):
                # The value of `recall` is not needed. It raises if no result could be stored, so the body does not run
                # in vain.
                memory.recall(part)
                with inner_calls.collect(part, stored["inner"]):
                    stored["result"] = json.dumps(await body(), separators=(",", ":"))
        else:
            # An earlier attempt has stored the result, so the operation's own tool calls are skipped too. Mark their
            # parts as used, or it would look as if this attempt had taken another course.
            inner_calls.count_as_reached(stored["inner"])
        # `remember` stores a new result, or marks the stored one as used by this attempt. `entered` makes the scope the
        # current context, so that the part is nested in it.
        with memory.in_progress(part), entered(scope):
            await remember(name, lambda: stored)
        self._pending.append(_Pending(part, scope.part, capability))
        return json.loads(stored["result"])

    def _forget(self, error: Exception) -> None:
        """Forget the pending operations after the turn has failed, so that the next attempt runs them again.

        If a capability has raised the error, only its own operations are forgotten. None are after an *outage*, where a
        service was down or busy: their results are then not what made the turn fail.
        """
        of_raiser = self._pending_of_raiser(error)
        if _failed_by_outage(error, is_from_capability=bool(of_raiser)):
            return
        # Forgetting may reach a limit, so start with the latest operations, which are the likeliest causes.
        with suppress(LimitExceeded):
            for each in reversed(of_raiser or self._pending):
                # The part stays after all if the activity catches this error and goes on.
                self._outer.memory.forget_unless_handled(each.part, self._outer.part, error)

    def _pending_of_raiser(self, error: Exception) -> list[_Pending]:
        """Return the pending operations of the capability that has raised an error; none if other code has."""
        # A capability has raised the error if it is `self` in the traceback's innermost frame.
        *_, (frame, _) = walk_tb(error.__traceback__)
        raiser = frame.f_locals.get("self")
        if not isinstance(raiser, AbstractCapability):
            return []
        return [each for each in self._pending if each.capability == raiser.id]


@contextmanager
def storing_in(operations: Operations | None) -> Iterator[None]:
    """Store the operations of a block in ``operations``, or not at all."""
    token = running.set(operations)
    try:
        yield
    finally:
        running.reset(token)


def kind_of_error(error: Exception) -> str:
    """Return the `ErrorKind` of an error, as it is classified for a step that does not list it in ``raises``."""
    # `kinds_of` returns the kind for a step that does not list the error, and then that for one that does.
    return kinds_of(error, kind_of_failure(to_stored_failure(error, explained=True)))[0]


def _failed_by_outage(error: Exception, *, is_from_capability: bool) -> bool:
    """Return whether a turn has failed because a service was down or busy.

    ``is_from_capability`` means that a capability with pending operations has raised the error.
    """
    kind = kind_of_error(error)
    # The error has a `retry_after`, and no `outcome` attribute that states what has become of the work.
    asks_for_retry = outcomes.asks_for_retry(error, finding="") and not outcomes.declared_outcome(
        error
    )
    # A *refusal* is the capability's own decision, such as "the budget is used up, try again in an hour". No
    # outage may be among its causes, which `causes_of` lists after the error itself.
    is_refusal = (
        is_from_capability and asks_for_retry and not any(map(_is_outage, causes_of(error)[1:]))
    )
    if isinstance(error, _OUTAGES):
        return True
    # `LOST` normally means that a service has not responded. But a refusal gets that kind too if it is raised while a
    # library reads a response.
    if kind == ErrorKind.LOST:
        return not is_refusal
    # A `TEMPORARY` kind normally means that a service was busy or was not reached. But a capability that raises such an
    # error may have derived it from a stored result, such as the budget.
    return kind in TEMPORARY and not is_from_capability


def _is_outage(error: BaseException) -> bool:
    """Return whether the cause of a capability's error says that a service is down or busy."""
    if isinstance(error, _OUTAGES):
        return True
    return isinstance(error, Exception) and kind_of_error(error) in (ErrorKind.LOST, *TEMPORARY)


def _numbers(_memory: object) -> Counter[tuple[str, str]]:
    """Return the attempt's count of equal operations in each scope."""
    return Counter()
