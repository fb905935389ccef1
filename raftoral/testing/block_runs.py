"""Decides which steps on other runs a `.rwf` test block mocks, and counts them for ``calls(...)``.

`.rwf` is Raftoral's own workflow language. A workflow may signal, update, cancel or await another run; the code calls
such a step an *ask*. Suppose that an order sends an update to the run ``stock``, and waits for the response. In the
order's test that run does not exist, so the step needs a `mock` line.

A step that the test does not mock is delivered if its target really runs in the test. Otherwise it succeeds if it has
no result (it is *void*), and fails the test if it needs one. A step's *subject* is the name by which a `mock` line or
``calls(...)`` refers to it. `raftoral.testing.blocks` runs the test, and passes each committed event to `on_settled`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.errors import UsageError
from raftoral.lang.evaluate.requests import DeclaredAsk
from raftoral.replay.history import RunAsked, RunEnded, RunStarted

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from raftoral.replay.effects.asks import Ask
    from raftoral.replay.history import Event
    from raftoral.testing.world import World


class OtherRuns:
    """The steps on other runs in one test.

    ``real`` names the workflows that run their own code. ``mock_of(subject, arguments, is_void)`` returns the mock
    function for a step, or None.
    """

    def __init__(
        self,
        world: World,
        real: Collection[str],
        mock_of: Callable[[str, dict[str, Any], bool], Callable[..., Any] | None],
    ) -> None:
        self._world, self._real, self._mock_of = world, real, mock_of
        self._effects: dict[str, DeclaredAsk] = {}
        """Each step as the `.rwf` code has declared it, by the id of its request."""
        self._workflows: dict[str, str] = {}
        """The workflow of each run that has started in the test, by run id."""
        self._ended: set[str] = set()
        self.calls: list[tuple[str, Any]] = []
        """The subject and arguments of each message and cancellation so far."""

    def on_settled(self, run_id: str, event: Event) -> None:
        """Track the runs of the test, and their steps on other runs. Called for each committed event."""
        if isinstance(event, RunStarted):
            self._workflows[run_id] = event.name
        elif isinstance(event, RunEnded):
            self._ended.add(run_id)
        elif isinstance(event, RunAsked):
            # `RunAsked` is the event that sends an ask. `wait_at` finds its pending step, whose `effect` is what the
            # code has yielded.
            effect = getattr(self._world.wait_at(run_id, event.path), "effect", None)
            if isinstance(effect, DeclaredAsk):
                self._effects[event.id] = effect
                # The verb is "signal", "update", "cancel", or "result" for awaiting the run. Awaiting is no call.
                if effect.verb != "result":
                    self.calls.append((effect.subject, arguments_of(effect)))

    def choose(self, _sender: str, request: RunAsked) -> Callable[..., Any] | None:
        """Return the mock function for a step, or None to deliver it."""
        effect, target = self._effects.get(request.id), request.target
        exists = target in self._workflows
        if effect is None or (exists and effect.verb == "result"):
            # A run that exists gives its own result. That holds for a mocked child too: it runs as a stand-in workflow,
            # which ends as the mock says.
            return None
        if mock := self._mock_of(effect.subject, arguments_of(effect), effect.is_void):
            return mock
        # The target runs its own code. If it does not exist yet, `request.start` is the workflow that this step starts.
        if self._workflows.get(target, request.start) in self._real:
            return None
        # A stand-in that is still running can really be cancelled.
        if effect.verb == "cancel" and exists and target not in self._ended:
            return None
        if effect.is_void:
            return lambda *_: None
        raise UsageError(
            f"run {target} does not run in this test; add `mock {effect.subject} returns ...`"
        )


def arguments_of(effect: Ask[Any]) -> dict[str, Any]:
    """Return the fields of a step's message. The empty name has the whole payload, or else the target's id."""
    fields = effect.payload if isinstance(effect.payload, dict) else {}
    return {**fields, "": effect.payload if effect.name else effect.target}
