"""Keeps track of the compensations of one replay: which run, which have failed, and which were skipped.

A *compensation* undoes a completed step when the saga around it fails. A saga has booked a flight and a hotel, and then
fails to rent a car. It cancels the hotel first, but the hotel's service is down for a day. If the saga ran that
compensation inline, the flight would stay booked all day too.

So each compensation runs in a *branch* of its own: a generator that runs concurrently with the rest of the workflow.
The saga (`raftoral.replay.effects.sagas`) yields one `Compensate` for each step, newest first, and then
`AwaitCompensations`. The saga's branch is the compensation's *caller*. The caller can start older compensations while
one keeps failing. If the caller is cancelled, it leaves them running; they are then *detached*. The run ends only after
the last one, and its error reports those that have failed.

A `Compensate` (``step``) also holds its own state: whether it is ``over``, its ``error``, and whether it is
``detached``. A branch's ``blocked`` is what it waits for.

This is only bookkeeping. `raftoral.replay.scheduler` resumes the branches that these methods return.
`open_calls` lists the compensations that are registered, so that a check can compare them between two versions of code.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.replay import origins
from raftoral.replay.calls.packing import call_bytes
from raftoral.replay.effects import Scopes, Work
from raftoral.replay.effects.sagas import AwaitCompensations, final_error
from raftoral.replay.joins import Branch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.ids import Position
    from raftoral.replay.effects.sagas import Compensate
    from raftoral.replay.rules import Rules


class Compensations:
    """The compensations of one run. All collections are keyed by the path of the compensated step."""

    __slots__ = (
        "_deferred_end",
        "failed",
        "in_doubt",
        "parts_in_doubt",
        "running",
        "skipped",
        "unwound",
    )

    def __init__(self) -> None:
        self.running: dict[str, Branch] = {}
        """The branch of each compensation that has started and not ended."""
        self.failed: dict[str, Compensate] = {}
        """The compensations that have ended with an error."""
        self.skipped: set[str] = set()
        """The compensations that an operator has given up."""
        self.unwound: set[str] = set()
        """The activity steps, with a compensation or without, of the sagas that have run their compensations."""
        self.in_doubt: dict[str, Compensate] = {}
        """The compensations of steps that have failed, but may have done their work, as after a timeout."""
        self.parts_in_doubt: dict[str, dict[str, Position]] = {}
        """For each such step, the history positions of the results that its activity has saved with `remember`.

        The saga attempts the step again to learn its outcome, and that attempt reuses them.
        """
        self._deferred_end: Callable[[], None] | None = None

    def request(self, caller: Branch, step: Compensate, rules: Rules) -> Branch | None:
        """Block a branch on a compensation, and return the branch that runs that; None if it is skipped."""
        if step.path in self.skipped:
            step.over = True
            return None
        caller.blocked = step
        # `rules` is the replay behaviour of the release that started the run. Early releases ran compensations strictly
        # one after another, and recorded no failed step if the function that builds a compensation raised.
        step.sequential = not rules.compensates_concurrently
        step.records_failure = rules.records_unbuilt_compensations
        return self.new_branch(caller, step)

    def new_branch(self, caller: Branch, step: Compensate) -> Branch:
        """Return a branch for a compensation, which no cancellation interrupts."""
        branch = Branch(
            Scopes(), step.path, compensation=step, caller=caller, variables=caller.variables.copy()
        )
        # `Scopes` is the state of the blocks that a branch is in. A cancellation is deferred while its `shield` is
        # positive.
        branch.scopes.shield = 1
        # `flow` is the generator that takes the compensating step.
        branch.generator = step.flow()
        self.running[step.path] = branch
        return branch

    def wait(self, caller: Branch, effect: AwaitCompensations) -> None:
        """Block a branch until its compensations have ended. A cancelled branch does not wait."""
        # ``effect.unwound`` has the paths of the saga's activity steps, and ``effect.over`` says that its compensations
        # have all ended.
        self.unwound.update(effect.unwound)
        if caller.cancelling:
            detach(effect)
        elif not effect.over:
            caller.blocked = effect

    def end(self, step: Compensate, caller: Branch | None, error: BaseException | None) -> bool:
        """Record how a compensation has ended, and return whether its caller can continue."""
        step.over, step.error = True, error
        del self.running[step.path]
        if error is not None:
            self.failed[step.path] = step
            # Unless the compensation is detached, the saga will raise this failure in the caller. The error's `origin`
            # says which step has failed. Note that, for a later retry of the run.
            if caller is not None and not step.detached and (origin := origins.origin_of(error)):
                caller.add_failures([origin])
        # The caller continues if it waits for this very compensation, or for several that have now all ended.
        blocked = None if caller is None else caller.blocked
        return blocked is step or (isinstance(blocked, AwaitCompensations) and blocked.over)

    # -------------------------------------------------------------- the end of the run
    def defer_end(self, end: Callable[[], None]) -> None:
        """Keep the function that ends the run or its generation, until no compensation is running."""
        # A *generation* is one history of the run. It also ends when the workflow continues as new, with an empty one.
        self._deferred_end = end

    def end_run_if_due(self) -> None:
        """Call the function of `defer_end`, unless a compensation is running."""
        if self._deferred_end is not None and not self.running:
            end, self._deferred_end = self._deferred_end, None
            end()

    def final_error(self, error: BaseException | None) -> BaseException | None:
        """Return the error of a run whose code has ended with ``error``, including the failed compensations."""
        # This is the function of the same name in `raftoral.replay.effects.sagas`.
        return final_error(error, self.failed.values())

    def raise_if_failed(self) -> None:
        """Raise the failures of detached compensations in the code, which is about to continue as new.

        The run then restarts with an empty history, so its end would never report them.
        """
        if (error := self.final_error(None)) is not None:
            for step in self.failed.values():
                # The code gets this failure now, so the run's end must not add it a second time.
                step.detached = False
            raise error

    def restart_failed(self, caller: Branch) -> list[Branch]:
        """Return a new branch for each compensation that has failed, when an operator retries the ended run."""
        steps, self.failed = self.failed, {}
        return [self.new_branch(caller, step) for step in steps.values()]


def detach(effect: AwaitCompensations) -> None:
    """Detach unfinished compensations from their branch, so that the end of the run waits for them instead."""
    for step in effect.steps:
        step.detached = not step.over


def open_calls(
    branches: Iterable[Branch], rules: Rules, pause: Callable[[], bool] | None
) -> dict[str, bytes]:
    """Return the packed call that would compensate each step in the sagas of these branches, by path.

    The call is empty if it is not known yet, as for a step with an unknown outcome.
    """
    # These are the calls that the run would make if it were cancelled now.
    calls, seen = {}, set[int]()
    for branch in branches:
        undo = branch.scopes.undo
        # `undo` is a saga's state, and `entries` has its compensations. Walk from the branch's innermost saga outwards.
        # Several branches can share a saga.
        while undo is not None and id(undo) not in seen:
            seen.add(id(undo))
            for step in undo.entries:
                if pause is not None:
                    # A watchdog aborts code that runs too long without calling `pause`. Packing one call counts
                    # towards that limit, and not packing all of them together.
                    pause()
                # A `Work` is a ready-made call, such as a `Compute`. Any other compensation has yet to be built.
                calls[step.path] = (
                    call_bytes(step.compensation, rules)
                    if isinstance(step.compensation, Work)
                    else b""
                )
            undo = undo.outer
    return calls
