"""`MockRun`: a stand-in for a run that a workflow signals, updates, cancels or awaits through a `RunRef`.

An order sends the update ``acquire`` to the run ``pool``, and waits for the response. The order's test has no such run.
With ``runs={"pool": MockRun({"acquire": "seat-1"})}``, the test's `World` does not deliver that message, and applies
the reply that `MockRuns.reply` builds instead.

The code calls such a step an *ask*, and its *verb* is ``signal``, ``update``, ``cancel`` or ``result``. `Takes` is an
outcome with a duration on the virtual clock.
"""

from __future__ import annotations

import inspect
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.codec import pack
from raftoral.convert import EXACT_VALUES, result_as
from raftoral.errors import Cancelled, UsageError
from raftoral.machines import commands
from raftoral.machines.topics import subscriptions
from raftoral.replay.asks import mocked_outcome
from raftoral.replay.errors.failures import failure_of
from raftoral.runtime.execution.activities import django_support
from raftoral.testing.mocks import Outcomes, Takes, as_takes, check_mocks, to_mock_function

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftoral.replay.effects import Span
    from raftoral.replay.history import RunAsked

Choose: TypeAlias = "Callable[[str, RunAsked], Callable[..., Any] | None]"
"""Returns the mock function for a run's step on another run, or None to deliver it."""

_UNSET: Final = object()


@dataclass(frozen=True, slots=True)
class MockRun:
    """The mocks of another run: ``MockRun({"acquire": "seat-1"}, result=Takes("1h", "done"))``.

    ``messages`` has the outcome of each update or signal by name, and a function gets the payload as plain data.
    Signals and cancellations need no mock. An error such as `UnknownRun` or `RunEnded` fails the delivery; any other
    is the run's refusal or failure.
    """

    messages: Mapping[str, Any] = field(default_factory=dict)
    result: Any = _UNSET
    cancel: Any = None

    def __post_init__(self) -> None:
        check_mocks([*self.messages.values(), self.result, self.cancel])


class MockRuns:
    """The mocked runs of one world."""

    def __init__(self, by_id: Mapping[str, MockRun]) -> None:
        for run_id, mock in by_id.items():
            if not isinstance(mock, MockRun):
                raise UsageError(f"the mock of run {run_id} must be a MockRun, not {mock!r:.60}")
        self._by_id = dict(by_id)
        self._turns = Outcomes()
        """How far each `InTurn`, a sequence of outcomes, has been used."""
        self._outcomes: dict[str, Takes] = {}
        """The outcome of each ask, by its id. A retried run may repeat an ask, and must then get the same outcome."""

    def reply(
        self, number: int, ask: commands.AskRun, request: RunAsked, choose: Choose
    ) -> tuple[Span, commands.ReplyToAsk] | None:
        """Return the delay of the reply to a message, and that reply; None if its target is not mocked.

        ``request`` is the event in the sender's history, and ``ask`` the command that would deliver it. ``number`` is
        that of the message in the group's send queue.
        """
        if ask.id not in self._outcomes:
            if (function := choose(ask.sender, request)) is None:
                return None
            self._outcomes[ask.id] = _call(function, request)
        takes = self._outcomes[ask.id]
        if isinstance(takes.result, BaseException):
            value: Any = failure_of(takes.result)
            # `outcome` says whether the failed step may have had an effect. It is empty for a success.
            outcome = mocked_outcome(value)
        else:
            # Only an update and a wait for the result return a value. `EXACT_VALUES` converts it to plain data.
            has_value = ask.verb in ("update", "result")
            value, outcome = EXACT_VALUES.encode(takes.result) if has_value else None, ""
        data = pack(value, floats=True)
        return takes.span, commands.ReplyToAsk(
            ask.sender, ask.path, ask.id, number, ok=not outcome, value=data, outcome=outcome
        )

    def choose(self, _sender: str, request: RunAsked) -> Callable[..., Any] | None:
        """Implement `Choose`."""
        if request.target not in self._by_id:
            return None
        run, verb, name = self._by_id[request.target], request.verb, request.name
        # A signal or an update has a name, under which `messages` has its mock. A signal without a mock just succeeds.
        # The mocks for the verbs "result" and "cancel" are the fields of those names.
        mock = (
            run.messages.get(name, _UNSET if verb == "update" else None)
            if name
            else getattr(run, verb)
        )
        if mock is _UNSET:
            argument = f"{{{name!r}: ...}}" if name else "result=..."
            raise UsageError(
                f"step `{request.path}` needs a mock for this {verb} of run {request.target}: MockRun({argument})"
            )
        return to_mock_function(self._turns.take(mock, request.target, verb, name))


def without_topics(choose: Choose) -> Choose:
    """Return ``choose`` with a success for each step that subscribes to a topic or unsubscribes.

    A test of one run has no topics, and sends their events straight to the run as signals.
    """

    def with_default(sender: str, request: RunAsked) -> Callable[..., Any] | None:
        mock = choose(sender, request)
        return (lambda *_: None) if mock is None and subscriptions.step_name(request) else mock

    return with_default


def _call(function: Callable[..., Any], request: RunAsked) -> Takes:
    """Call a mock function with the message's payload, if there is one. Return its value or its error as a `Takes`."""
    try:
        outcome = function(result_as(request.value)) if request.name else function()
        if inspect.iscoroutine(outcome):
            outcome = django_support.run_coroutine(outcome)
    except (Exception, Cancelled) as error:
        outcome = error
    return as_takes(outcome)
