"""`Saga`: steps that are taken back, newest first, when what is around them fails.

Pure bookkeeping on top of the other effects. The interpreter notes each `Compute` with a compensation
in the innermost saga around it, in the order of the log, if it is done or may be. Each of them is taken
back by a branch of its own: so a compensation that fails again and again is tried until it succeeds,
and the older ones do not wait for it.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from raftoral.errors import Cancelled, UsageError, WorkflowFailed
from raftoral.replay.effects.activities import RetryPolicy
from raftoral.replay.effects.base import Effect, Flow
from raftoral.replay.effects.compute import ONCE, Compute, needs_result, undoing
from raftoral.replay.effects.scopes import current_scopes
from raftoral.replay.failures import failure_of
from raftoral.values import INT_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable

    from raftoral.replay.effects.activities import Invocation

T = TypeVar("T")

UNDO: Final = "undo/"
"""What the path of a compensation begins with; behind it is that of the step."""

OUTCOME: Final = "#outcome"
"""How the path ends of a step that finds out whether another one was done."""

UNKNOWN: Final = "OutcomeUnknown"
"""The failure to take back a step that may have been done, and must not be attempted again."""

DONE: Final = "done"
"""The ``outcome`` in the details of a ``BadResult`` whose activity has returned."""

PATIENCE: Final = 3
"""After how many failed attempts of a compensation older ones, and the winner of a race, go on."""

UNTIL_DONE: Final = RetryPolicy(attempts=INT_MAX)
"""How a compensation is repeated that has no policy of its own: pauses grow to a minute."""


class TakeBack(Effect[None]):
    """Take back the step at ``path``; answered once that is over, or has failed `PATIENCE` times.

    When it is ``over``, ``error`` says why the step could not be taken back. The branch that asked
    leaves it ``alone`` if it goes on before that; then the end of the run waits for it.
    """

    __slots__ = ("alone", "compensation", "error", "in_turn", "over", "path")

    def __init__(self, path: str, compensation: Compute[Any] | Doubt) -> None:
        self.path = path
        self.compensation = compensation
        self.over = False
        self.alone = False
        self.in_turn = False
        """Whether the run's rules lack ``compensates_concurrently``."""
        self.error: BaseException | None = None

    def flow(self) -> Flow[None]:
        """Run the compensation, at `UNDO` and the path of the step."""
        *inside, key = f"{UNDO}{self.path}".split("/")
        current_scopes.get().moved(inside)
        if isinstance(self.compensation, Doubt):
            found = yield from self.compensation.found_out(self.path, f"{key}{OUTCOME}")
            if found is None:
                return
            self.compensation = found
        options = self.compensation.options
        if options.policy is ONCE and not options.once:
            options = replace(options, policy=UNTIL_DONE)
        yield from Compute.of(key, self.compensation.call, options)


@dataclass(frozen=True, slots=True)
class Doubt:
    """A step that may have worked, though it ended in ``failure``."""

    step: Compute[Any]
    failure: WorkflowFailed

    def found_out(self, path: str, key: str) -> Flow[Compute[Any] | None]:
        """Attempt the step again, with its idempotency key; return its compensation if it worked."""
        options, undo = self.step.options, self.step.options.undo
        assert undo is not None, "a step without a compensation is not in doubt"
        if is_done(self.failure):
            return _without_result(undo, self.failure)
        again_allowed = not options.once or options.policy.repeats(
            self.failure.name, 1, self.failure.classes
        )
        if not again_allowed or self.failure.name == "BadResult":
            why = (
                "it may be attempted once only"
                if not again_allowed
                else "its result, which the compensation may need, cannot be used"
            )
            raise WorkflowFailed(UNKNOWN, f"outcome unknown ({self.failure}), and {why}")
        again = replace(options, deadline=None, undo=None, outcome_of=(path, self.failure.attempts))
        try:
            result = yield from Compute.of(key, self.step.call, again)
        except WorkflowFailed as failure:
            # Any other failure says that it has not worked.
            return _without_result(undo, failure) if is_done(failure) else None
        return undoing(undo, result)


def is_done(failure: WorkflowFailed) -> bool:
    """Return whether a step has done its work, and failed only because its result cannot be stored."""
    return failure.name == "BadResult" and failure.details.get("outcome") == DONE


def _without_result(
    undo: Invocation | Callable[[Any], Compute[Any]], failure: WorkflowFailed
) -> Compute[Any]:
    """Return the compensation of a step whose result is lost, or raise that it needs the result."""
    if needs_result(undo):
        raise WorkflowFailed(
            UNKNOWN,
            f"the step is done, but its compensation needs the result ({failure}). Undo it by hand, and "
            "have the activity return a reference to its data",
        )
    return undoing(undo, None)


class TakenBack(Effect[None]):
    """Wait until these steps are taken back, unless the branch was cancelled: it leaves them alone."""

    __slots__ = ("steps",)

    def __init__(self, steps: list[TakeBack]) -> None:
        self.steps = steps

    @property
    def over(self) -> bool:
        """Return whether nothing is left to wait for."""
        return all(step.over for step in self.steps)


class CompensationFailed(WorkflowFailed):
    """Some steps could not be taken back; ``cause`` is why they were to be, None if on purpose."""

    def __init__(self, steps: Iterable[TakeBack], cause: BaseException | None) -> None:
        self.steps = [step for step in steps if step.error is not None]
        self.cause = cause
        told = "; ".join(f"`{step.path}` is not taken back: {step.error}" for step in self.steps)
        super().__init__(
            "CompensationFailed",
            told if cause is None else f"{_named(cause)}; then {told}",
            {
                "cause": None if cause is None else failure_of(cause),
                "steps": {step.path: failure_of(step.error) for step in self.steps if step.error},
            },
        )


def not_undone(failure: BaseException, error: BaseException | None) -> BaseException:
    """Return the ``failure`` of a branch to take back what it had done, where it hides ``error``."""
    steps: list[TakeBack] = []
    inner: BaseException | None = failure
    for each in (failure, error):
        inner = each
        while isinstance(inner, CompensationFailed):
            steps += inner.steps
            inner = inner.cause
    return CompensationFailed(steps, inner) if steps else failure


def remaining(error: BaseException | None, failed: Iterable[TakeBack]) -> BaseException | None:
    """Return what a run ends with: what it raised, and what was left alone and ``failed`` since.

    Compensations that failed and were made up for later no longer count; then it ends with what
    they were the consequence of.
    """
    while isinstance(error, CompensationFailed):
        if any(step.error is not None for step in error.steps):
            error = CompensationFailed(error.steps, error.cause)
            break
        if error.cause is None:
            error = WorkflowFailed(
                error.name, "it took more than one go, but all is taken back now"
            )
            break
        error = error.cause
    alone = [step for step in failed if step.alone]
    return CompensationFailed(alone, error) if alone else error


def _named(cause: BaseException) -> str:
    name, message, _ = map(str, failure_of(cause))
    return f"{name}: {message}" if message else name


@dataclass(slots=True)
class Undo:
    """What a saga has to take back, in the order in which it was done. ``outer`` is the saga around it."""

    outer: Undo | None = None
    entries: list[TakeBack] = field(default_factory=list)

    def add(self, path: str, compensation: Compute[Any] | Doubt) -> None:
        """Note how the step at ``path`` is taken back, or that it may have to be."""
        self.entries.append(TakeBack(path, compensation))

    def run(self, cause: BaseException | None = None) -> Flow[None]:
        """Take the steps back, newest first, and forget them; ``cause`` is why.

        A cancellation waits until all are begun. One that fails does not keep the others from
        running; afterwards `CompensationFailed` is raised.
        """
        scopes = current_scopes.get()
        scopes.shield += 1
        steps = []
        while self.entries:
            steps.append(self.entries.pop())
            yield steps[-1]
        yield TakenBack(steps)
        scopes.shield -= 1
        failed = [step for step in steps if step.error is not None]
        if failed and failed[0].in_turn:
            reasons = "; ".join(f"{step.path}: {step.error}" for step in failed)
            raise WorkflowFailed("CompensationFailed", reasons)
        if failed:
            raise CompensationFailed(steps, cause)


class Broken(Effect[None]):
    """The code has a bug here: the run stands still until it is cancelled, or has other code."""

    __slots__ = ("error",)

    def __init__(self, error: BaseException) -> None:
        self.error = error


class Saga(Effect[T], Generic[T]):
    """Run ``body``; if it fails or is cancelled, run the compensations of its completed steps.

    ``result = yield from Saga(book(trip))``, where ``book`` yields computes with ``.compensate(...)``.
    They run newest first; then the error is raised again. When a saga inside another one succeeds,
    the outer one can still compensate its steps.
    """

    __slots__ = ("_body",)

    def __init__(self, body: Flow[T] | Effect[T]) -> None:
        if not hasattr(body, "__iter__"):
            raise UsageError("a saga is made of a generator of effects: Saga(book(trip))")
        self._body = body

    def __iter__(self) -> Generator[Effect[Any], Any, T]:
        """Run the body here; ``yield from`` is the only way to run a saga."""
        scopes = current_scopes.get(None)
        if scopes is None:
            raise UsageError("a saga belongs inside a workflow")
        outer = scopes.undo
        mine = scopes.undo = Undo(outer)
        try:
            result = yield from self._body
        except (Exception, Cancelled) as error:
            cause: BaseException = error
            if scopes.is_bug(error):
                # Nothing is taken back for a bug: only a cancellation goes on from here.
                try:
                    yield from Broken(error)
                except Cancelled as cancelled:
                    cause = cancelled
            scopes.undo = outer
            yield from mine.run(cause)
            if cause is not error:
                raise cause from error
            raise
        scopes.undo = outer
        if outer is not None:
            outer.entries.extend(mine.entries)
        return result


def undo_now() -> Flow[None]:
    """Run the compensations of the steps that the current saga has completed so far."""
    scopes = current_scopes.get(None)
    if scopes is None or scopes.undo is None:
        raise UsageError("there is nothing to undo outside of a saga")
    yield from scopes.undo.run()
