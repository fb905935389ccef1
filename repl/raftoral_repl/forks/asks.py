"""Ends the steps on runs outside a fork, whose outcomes are recorded, mocked or typed by the user.

A *fork* is the debugger's in-memory copy of a history with a change applied (`builder`). An *ask* is a step on another
run: a signal, an update, a cancellation, or a wait for its result. Suppose that the forked order sends to `stock-1`,
which exists only on the cluster. A fork must not change that run, so nothing is sent:

- A signal or a cancellation has no result, so it succeeds at once, unless it has a mock.
- An update or a wait for a result stays pending, until a mock or the user supplies the outcome.

`delivery` handles a target inside the fork. `mock_runs` turns recorded asks into the mocks of a generated test.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.owner.attempt_events import STOPPED
from raftoral.owner.decisions import Begin, Settle
from raftoral.replay.asks import mocked_outcome
from raftoral.replay.errors.failures import as_error, failure_of
from raftoral.replay.history import AskEnded, AttemptOutcome
from raftoral.replay.waits import AskWait
from raftoral.testing import InTurn, MockRun, Takes
from raftoral.testing.running import DEFAULT_RUN_ID
from raftoral.values import format_span, span_of

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from raftoral_repl.history import History, Outcome


def end_of(wait: AskWait, outcome: Outcome) -> AskEnded:
    """Return the event that gives an ask a result or an error."""
    # The event has the fields of an activity's end, but an ask has no attempts. `cleanup` says that code such as a
    # `finally` block has made the call. For a failure, the field `outcome` says whether the ask had an effect.
    if not isinstance(outcome, BaseException):
        return AskEnded(
            wait.path, wait.call, ok=True, value=outcome, attempts=0, cleanup=wait.cleanup
        )
    failure = failure_of(outcome)
    return AskEnded(
        wait.path,
        wait.call,
        ok=False,
        value=failure,
        attempts=0,
        cleanup=wait.cleanup,
        outcome=mocked_outcome(failure),
    )


def decide(wait: AskWait, mocked: Container[str]) -> Begin | Settle:
    """Return the next action for an ask. ``mocked`` has the names for which the user has set a mock.

    `Settle` ends the ask with an event: it is cancelled, or has no result. `Begin` means that it needs a mock or the
    user, like the attempt of an activity.
    """
    ask = wait.effect
    if wait.cancelling:
        # Nothing was sent, so the ask has had no effect. `partial` marks it as stopped by its cancellation.
        outcome = AttemptOutcome.NOT_STARTED.value
        return Settle(
            AskEnded(
                wait.path,
                wait.call,
                ok=False,
                value=STOPPED,
                attempts=0,
                cleanup=wait.cleanup,
                partial=True,
                outcome=outcome,
            )
        )
    if ask.verb in ("update", "result") or ask.subject in mocked:
        return Begin()
    return Settle(end_of(wait, None))


def mock_runs(runs: Sequence[History], never_ms: int) -> dict[str, MockRun]:
    """Return the mocks, by target id, that repeat the asks of a run and of its descendants.

    The run is the first of ``runs``. ``never_ms`` is a duration that no test reaches.
    """
    own_children = f"{runs[0].trace.run_id}/{runs[0].started.generation}/"
    # Target id -> (verb, message name) -> the outcomes, in order.
    outcomes: dict[str, dict[tuple[str, str], list[Any]]] = {}
    for run in runs:
        ends = {each.path: each for each in run.trace.events if isinstance(each, AskEnded)}
        # `spans` has the (start time, end time) of each step.
        spans, delivered = run.spans(), run.delivered_steps()
        for path, (_, wait) in run.trace.steps.items():
            # A delivered ask went to a run of the tree, which also runs in the test.
            if not isinstance(wait, AskWait) or path in delivered:
                continue
            ask, end, target = wait.effect, ends.get(path), wait.effect.target
            # A child's id starts with its parent's id and generation, which are different in a test.
            if target.startswith(own_children):
                target = f"{DEFAULT_RUN_ID}/0/{target.removeprefix(own_children)}"
            outcome: Any = None
            # An ask without a reply in the history must get none in the test either.
            millis = never_ms
            if end is not None and not end.is_stopped:
                outcome = end.value if end.ok else as_error(end.value)
                millis = spans[path][1] - spans[path][0]
            # `Takes` makes the mock respond only after that time.
            if millis:
                outcome = Takes(format_span(span_of(millis)), outcome)
            outcomes.setdefault(target, {}).setdefault((ask.verb, ask.name), []).append(outcome)
    return {target: _mock_run(each) for target, each in outcomes.items()}


def _mock_run(outcomes: dict[tuple[str, str], list[Any]]) -> MockRun:
    # Each key is (verb, message name). A cancellation and a wait for the result have no name. `InTurn` gives its
    # outcomes to successive asks.
    mocks = {key: InTurn(*each) if len(each) > 1 else each[0] for key, each in outcomes.items()}
    return MockRun(
        {name: mock for (_, name), mock in mocks.items() if name},
        **{verb: mock for (verb, name), mock in mocks.items() if not name},
    )
