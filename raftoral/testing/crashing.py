"""Crashes a run at every point where a process can die, and checks that the outcome is unchanged.

A workflow that reads a global counter passes an ordinary test, since its generator never restarts. In production, the
first crash replays it, and it takes another path. So these functions run a test once for each crash point, and compare
each history with that of a run without a crash.

A crash discards the generators and the attempts in flight, then rebuilds the run by replaying its committed
events. Crashes are injected after each event and in the middle of each activity attempt.

`crash_at_every_event` does this for a workflow in a Python test, and `crash_trial` for a test block (a *trial*) of
a `.rwf` file. The *baseline* is the run without a crash. An event is *settled* once it is committed.

A crash may cause two differences that are no bugs:

- An *at-most-once* step must not be repeated, so a crash in its attempt fails it with ``Interrupted``, or leaves it
  waiting for an operator.
- A *saga* undoes its steps if it fails. It may add a step to find out whether a lost attempt has taken effect.
"""

from __future__ import annotations

import warnings
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar, Unpack

from raftoral.errors import NonDeterminismError, RunHeld
from raftoral.ids import Millis
from raftoral.lang.primitives import text
from raftoral.replay.activity.agent_parts import is_keyed_response
from raftoral.replay.activity.questions import is_wait, questions_of
from raftoral.replay.checking.divergence import compare, explain, render
from raftoral.replay.checking.steps import recorded_steps
from raftoral.replay.display.describe import describe
from raftoral.replay.effects.sagas import OUTCOME
from raftoral.replay.errors.failures import WAS_DUE_AGAIN
from raftoral.replay.history import (
    ActivityEnded,
    AttemptClaimed,
    AttemptFailed,
    ChildEnded,
    Event,
    Remembered,
    RunEnded,
    decode,
    encode,
)
from raftoral.replay.stored_failures import without_origin
from raftoral.testing.blocks import run_trial
from raftoral.testing.histories import begin_of
from raftoral.testing.running import DEFAULT_RUN_ID, Options, Plan, Tested, build_plan
from raftoral.values import span_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftoral.ids import RunId
    from raftoral.lang.check.test_blocks import CheckedTest
    from raftoral.lang.compile import Compiled
    from raftoral.testing.blocks import Verdict
    from raftoral.testing.running import Mocks, Testable
    from raftoral.testing.world import World
    from raftoral.values import Value

R = TypeVar("R")


def crash_at_every_event(
    workflow: Testable[R], /, *args: Any, **options: Unpack[Options]
) -> Tested[R]:
    """Run ``workflow`` without a crash, then once for each crash point. Return the first run.

    Takes the arguments of `run`. If a crash changes the result or the history, raises `AssertionError` with the
    crash point and a table of both histories.

    A lost attempt is repeated and ends when it would have ended, so that branches keep their order; only its
    attempt number changes. Two differences are expected and allowed: an at-most-once step that crashes during its
    attempt ends in ``Interrupted`` or is held, and a saga may check the outcome of a lost attempt, provided that
    the run ends the same way.
    """
    # A `Plan` is a test that can be run many times, each time in a new `World`, an in-memory cluster. `plan.run` first
    # calls its argument with that world and the test's mocks.
    plan: Plan[R] = build_plan(workflow, args, options)
    settled: list[tuple[str, Event]] = []

    def record_events(world: World, _mocks: Mocks) -> None:
        _listen(world, lambda run, event: settled.append((run, event)))

    baseline = plan.run(record_events)
    try:
        _crash_everywhere(plan, baseline, settled)
    except AssertionError as error:
        if _varies_without_a_crash(plan, baseline):
            error.add_note(
                "Two runs without a crash differ too. If an activity returns times or ids, as in an agent's "
                "messages, mock it"
            )
        raise
    return baseline


def _crash_everywhere(plan: Plan[R], baseline: Tested[R], settled: list[tuple[str, Event]]) -> None:
    """Repeat the plan with a crash after each of the baseline's ``settled`` events, and then in each attempt."""
    for number, (run, event) in enumerate(settled, 1):
        # `AttemptClaimed` only announces a step's call or attempt. The second loop covers a crash in that attempt.
        if not isinstance(event, AttemptClaimed):
            where = f"following event {number} ({describe(event)} of {run})"
            _require_same(baseline, _run_with_crash(plan, where, after_event=number), where)
    for number, (name, _) in enumerate(baseline.calls):
        where = f"in attempt {number + 1} of an activity ({name})"
        _require_same(baseline, _run_with_crash(plan, where, attempt=number), where)


def _varies_without_a_crash(plan: Plan[R], baseline: Tested[R]) -> bool:
    """Return whether another run has another history. An error of that run must not hide the crash's."""
    with suppress(Exception):
        again = plan.run(lambda _world, _mocks: None)
        return encode_for_comparison(again.events) != encode_for_comparison(baseline.events)
    return False


def crash_trial(trial: CheckedTest, compiled: Compiled, whole: Verdict) -> Iterator[str]:
    """Rerun a test block once for each event of ``whole`` (the crash-free run), with a crash after that event.

    Yields one string per run: how its history or duration differs from ``whole``, or empty if neither does. A
    lost attempt is repeated with the same outcome and end time. An at-most-once step ends in ``Interrupted``,
    which is allowed.
    """
    for number, (run, event) in enumerate(whole.settled, 1):
        report = _compare_verdicts(whole, run_trial(trial, compiled, crash_behind=number))
        where = f"after a crash following event {number} ({describe(event)} of {run})"
        yield f"{where}\n{report}" if report else ""


def _compare_verdicts(baseline: Verdict, crashed: Verdict) -> str:
    """Describe how a crashed run differs from the baseline; empty if it does not, or only as expected."""
    # An error has ended the test, and `wrong` describes it.
    if not crashed.history:
        return "\n".join(f"  {message}" for _, message in crashed.wrong)
    if encode_for_comparison(crashed.events) == encode_for_comparison(baseline.events):
        usual, actual = (text(span_of(verdict.elapsed)) for verdict in (baseline, crashed))
        if usual == actual:
            return ""
        return f"  the run takes {usual} without the crash, {actual} with it"
    # `settled` has the events of the children too, each with the id of its run.
    baseline_events = [event for _, event in baseline.settled]
    crashed_events = [event for _, event in crashed.settled]
    if _was_interrupted(baseline_events, crashed_events) or _has_checked_lost_outcome(
        baseline.events, crashed.events
    ):
        return ""
    return _describe_difference(baseline.events, crashed.events)


def _run_with_crash(
    plan: Plan[R], where: str, *, after_event: int = 0, attempt: int = -1
) -> Tested[R] | None:
    """Run the plan with one crash. Raises `AssertionError` if the rebuilt run diverges from its history.

    The crash follows event number ``after_event`` (from 1), or interrupts attempt number ``attempt`` (from 0).
    ``where`` describes that point for the error message. Returns None if the crash holds an at-most-once step.
    """
    # `plan.run` creates the world, so `prepare` saves it here for the error message.
    worlds: list[World] = []
    events: list[Event] = []

    def prepare(world: World, mocks: Mocks) -> None:
        worlds.append(world)

        def settled(_run: str, event: Event) -> None:
            events.append(event)
            if len(events) == after_event:
                # With `rejoin`, a repeated attempt ends when the lost one would have, so the order of events is kept.
                world.crash_soon(rejoin=True)

        has_crashed = False

        def on_attempt(number: int) -> None:
            nonlocal has_crashed
            if number == attempt and not has_crashed:
                has_crashed = True
                world.die()

        _listen(world, settled)
        mocks.on_attempt = on_attempt

    try:
        return plan.run(prepare)
    except RunHeld as held:
        # A step is *held* when it waits for an operator. That is correct if the crash has interrupted an at-most-once
        # step. The crashed run's own events show which steps are such, so they stand in for the baseline.
        if _was_interrupted(baseline=events, crashed=events):
            return None
        raise AssertionError(f"after a crash {where}: {held}") from None
    except NonDeterminismError as error:
        # Replay the history once more, to find the step at which the code takes another path.
        divergence = explain(
            error.run_id, begin_of(plan.workflow), worlds[0].history(DEFAULT_RUN_ID)
        )
        report = str(error) if divergence is None else "\n".join(render(divergence))
        raise AssertionError(
            f"after a crash {where}, the code diverges from its history\n{report}"
        ) from None


def _listen(world: World, callback: Any) -> None:
    """Call ``callback(run_id, event)`` after each settled event, in addition to the world's existing hook."""
    before = world.settled

    def settled(run: RunId, event: Event) -> None:
        before(run, event)
        callback(run, event)

    world.settled = settled


def encode_for_comparison(events: Iterable[Event]) -> list[bytes]:
    """Encode events for comparison, omitting everything that a crash may change.

    `Remembered` events are dropped. They record the intermediate results that an activity saves with `remember`, so
    they are not workflow steps, and their values may contain times and ids.
    """
    steps = (event for event in events if not isinstance(event, Remembered))
    return [encode(strip_lost_attempts(event), floats=True) for event in steps]


def strip_lost_attempts(event: Event) -> Event:
    """Return an event without the traces of attempts that were lost in a crash.

    A lost attempt increments the next attempt's number, changes the backoff, and marks the outcome of a later
    failure as unknown, even where that failure propagates to a parent or ends the run.
    """
    match event:
        case ActivityEnded(ok=True):
            return event._replace(attempts=0)
        case ActivityEnded() if is_wait(event.value):
            # An AI agent's attempt has ended to ask a person for approvals. The stored value depends on the ids that
            # the model has given its tool calls, so only the sorted questions are compared.
            return event._replace(
                attempts=0, value=repr(sorted(questions_of(event.value))), outcome=""
            )
        case ActivityEnded():
            return event._replace(attempts=0, value=_strip_failure(event.value), outcome="")
        case AttemptFailed():
            # Besides the error, this event has the counts of attempts and the times of the backoff.
            error = _strip_failure(event.error)
            return event._replace(
                attempt=0, lost=0, next_at=Millis(0), error=error, failing_since=0
            )
        case ChildEnded(ok=False):
            return event._replace(value=_strip_failure(event.value))
        case RunEnded() if event.status != "completed":
            return event._replace(value=_strip_failure(event.value))
        case _:
            return event


def _strip_failure(failure: Any) -> list[Value]:
    """Return a stored failure without what a repeated attempt may change in it."""
    # The *origin* is the source line and the traceback, which grows when a mock raises the same error again.
    return [_strip_unknown_marks(each) for each in without_origin(failure)]


def _strip_unknown_marks(part: Value) -> Value:
    """Recursively remove the marks that a lost attempt leaves from a failure and its causes."""
    if isinstance(part, list):
        return [_strip_unknown_marks(each) for each in part]
    if isinstance(part, dict):
        # These entries in a failure's details say that an attempt may have worked, and that another one was due.
        marks = ("outcome", "unknown"), (WAS_DUE_AGAIN, True)
        return {k: _strip_unknown_marks(v) for k, v in part.items() if (k, v) not in marks}
    return part


def _has_checked_lost_outcome(baseline: Sequence[Event], crashed: Sequence[Event]) -> bool:
    """Return whether a saga checked the outcome of a lost attempt, and the run still ended the same way.

    A saga must know whether to undo a step whose attempt was lost. It finds out with an extra step, whose path ends in
    `OUTCOME`. The baseline has no such step.
    """

    def checked(events: Sequence[Event]) -> set[str]:
        return {e.path for e in events if isinstance(e, ActivityEnded) and e.path.endswith(OUTCOME)}

    extra = checked(crashed) - checked(baseline)
    if not extra:
        return False
    # The extra step shifts the events after it, so compare only the last ones, which have the run's result.
    return encode_for_comparison(baseline[-1:]) == encode_for_comparison(crashed[-1:])


def _was_interrupted(baseline: Sequence[Event], crashed: Sequence[Event]) -> bool:
    """Return whether the crash interrupted an at-most-once step, given the events of all runs."""
    # An at-most-once step is recognized by the `AttemptClaimed` that it records before each attempt. A few other steps
    # record one too, such as those in a queue, and are treated alike.
    claimed = {event.path for event in baseline if isinstance(event, AttemptClaimed)}
    return any(
        getattr(event, "path", "") in claimed and _error_name(event) == "Interrupted"
        for event in crashed
    )


def _error_name(event: Event) -> str:
    match event:
        case ActivityEnded(ok=False, value=[str(name), *_]) | AttemptFailed(error=[str(name), *_]):
            return name
        case _:
            return ""


def _all_events(tested: Tested[Any]) -> list[Event]:
    """Return the events of every history of the run and of its descendants."""
    return [decode(data) for history in tested.histories for data in history.events]


def _count_parts(tested: Tested[Any]) -> int:
    """Count the intermediate results (*parts*) that activities have saved with `remember`.

    An attempt that finds its saved results stores none of them again, so a higher count after a crash suggests repeated
    work.
    """
    parts = (each.part for each in _all_events(tested) if isinstance(each, Remembered))
    # Do not count what an AI agent with `Durable(by=...)` saves of its model's responses.
    return sum(not is_keyed_response(part) for part in parts)


def _require_same(baseline: Tested[Any], crashed: Tested[Any] | None, where: str) -> None:
    """Raise `AssertionError` if a crashed run differs from the baseline in more than the expected ways.

    ``crashed`` is None if the crash has left an at-most-once step waiting for an operator, which is accepted.
    """
    if crashed is None:
        return
    if _count_parts(crashed) > _count_parts(baseline):
        warnings.warn(
            "after a crash, an activity stored more parts than without it, so it may have repeated finished work. "
            "The names of its parts must be the same in each attempt, and its agents need a stable `Durable(by=...)`",
            stacklevel=4,
        )
    same = encode_for_comparison(baseline.events) == encode_for_comparison(crashed.events)
    if same or _has_checked_lost_outcome(baseline.events, crashed.events):
        return
    if _was_interrupted(_all_events(baseline), _all_events(crashed)):
        return
    difference = _describe_difference(baseline.events, crashed.events)
    raise AssertionError(
        f"after a crash {where}, run {DEFAULT_RUN_ID} had a different history\n{difference}"
    )


def _describe_difference(baseline: Sequence[Event], crashed: Sequence[Event]) -> str:
    """Describe the first significant difference between two histories."""
    divergence = compare(recorded_steps(baseline), recorded_steps(crashed))
    if divergence is not None:
        return "\n".join(render(divergence))
    # The steps are the same, so look for the first event that differs in a detail.
    expected, actual = (
        [e for e in each if not isinstance(e, Remembered)] for each in (baseline, crashed)
    )
    for left, right in zip(expected, actual, strict=False):
        if encode_for_comparison([left]) != encode_for_comparison([right]):
            # If the short descriptions hide the difference, show the whole events.
            left_text, right_text = (describe(strip_lost_attempts(each)) for each in (left, right))
            show = repr if left_text == right_text else describe
            return f"  without it: {show(left)}\n  with it:    {show(right)}"
    return f"  {len(expected)} events without the crash, {len(actual)} with it"
