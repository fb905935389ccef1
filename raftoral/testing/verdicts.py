"""Plays the operator in a test: gives verdicts on held steps.

A step is *held* if it has failed in a way that the workflow must not decide alone, for example after its work may have
been done. In production, an operator then gives a *verdict*: try again, count it as done, or fail it. A test gives that
in advance, as ``verdicts=[Resolve("payment", "again")]``. An event is *settled* once it is committed.

A test names a step by its path. The path of a child's step follows that of the child: ``parcel/label``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raftoral.errors import UsageError
from raftoral.replay.history import (
    ActivityEnded,
    AttemptFailed,
    BranchesClosed,
    ChildRequested,
    RunEnded,
)

if TYPE_CHECKING:
    from raftoral.replay.effects import Span
    from raftoral.replay.history import Event, Verdict
    from raftoral.testing.world import World


@dataclass(frozen=True, slots=True)
class Resolve:
    """A verdict on the held ``step``, as in `Node.resolve`: ``again``, ``done`` with a ``result``, or ``fail``.

    It is given at the time ``after``, measured from the start of the run, or as soon as the step is held after that.
    """

    step: str
    verdict: Verdict
    result: Any = None
    after: Span = "0s"

    def __post_init__(self) -> None:
        if self.verdict not in ("again", "done", "fail"):
            raise UsageError(f"a verdict is again, done or fail, not {self.verdict!r:.60}")
        if self.result is not None and self.verdict != "done":
            raise UsageError(f"only the verdict `done` has a result, not `{self.verdict}`")


class Operator:
    """Resolves the steps of the run ``top`` and its descendants. Pass every settled event to `on_settled`."""

    def __init__(self, world: World, top: str) -> None:
        self._world = world
        self._prefixes = {top: ""}
        """What precedes the paths of each run's steps, by run id."""
        self._waiting: list[Resolve] = []
        """The verdicts whose steps are not held yet."""

    def on_settled(self, run_id: str, event: Event) -> None:
        """Note a child, or schedule the verdicts that have waited for a hold."""
        if isinstance(event, ChildRequested):
            self._prefixes[event.id] = f"{self._prefixes.get(run_id, '')}{event.path}/"
        elif self._waiting and _may_start_a_wait(event):
            # Not at once: the world is still handling the command that has committed this event.
            self._world.at("0s", self._give_waiting)

    def held(self) -> dict[str, tuple[str, str]]:
        """Return the run id and the path of each step that waits for a verdict, by its name in the test, sorted."""
        # A step that has ended, as by a cancellation, counts only if its run waits to learn whether it did its work.
        awaited = self._world.awaited_verdict()
        steps = {
            prefix + hold.path: (run_id, hold.path)
            for run_id, prefix in self._prefixes.items()
            for hold in self._world.holds(run_id)
            if not hold.ended or (run_id, hold.path) == awaited
        }
        return dict(sorted(steps.items()))

    def give(self, verdict: Resolve) -> None:
        """Give a verdict as soon as its step is held. A test cannot know that time, since delays have jitter."""
        self._waiting.append(verdict)
        self._give_waiting()

    def _give_waiting(self) -> None:
        for each in [*self._waiting]:
            if (step := self.held().get(each.step)) is not None:
                self._waiting.remove(each)
                self._world.resolve(*step, each.verdict, result=each.result)

    def problems(self) -> list[str]:
        """Describe each verdict whose step was never held."""
        return [
            f"the test resolves `{each.step}`, which is not held then or later; "
            f"the held steps are: {', '.join(self.held()) or 'none'}"
            for each in self._waiting
        ]


def _may_start_a_wait(event: Event) -> bool:
    """Return whether a run may need a verdict after this event.

    Either a step is now held, or something has ended after which the code must know whether a step did its work.
    """
    is_held = isinstance(event, AttemptFailed) and bool(event.held)
    return is_held or isinstance(event, ActivityEnded | BranchesClosed | RunEnded)
