"""The lines of a recorded `.rwf` test that mock and count a run's steps on other runs.

The debugger can write a run's history out as a test in `.rwf`, Raftoral's workflow language. Suppose that an order has
sent the update `reserve` to a run of the workflow `stock`. The test has no such run, so it must mock the response, and
should check the request.

An *ask* is such a step: it sends a message to another run, or waits for that run's result. Its *subject* names the
other workflow and the message, if any, as in `stock.reserve`. The asks of one subject share their lines:

    mock NAME returns A times 2    one line for each series of equal outcomes; the last has no `times`
    mock NAME takes SPAN           the shortest of their durations, unless that is zero
    expect calls(NAME) == 3        and one more line for each recorded set of arguments that the test sends

An ask whose target runs in the test is *delivered*, and gets no mock. A wait for a result gets no expectation. A
subscription to a topic gets neither.
"""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

from raftoral.lang.inspecting import Typed
from raftoral.lang.primitives import same
from raftoral.owner.asks import is_subscription
from raftoral.replay.errors.failures import as_error
from raftoral.replay.history import AskEnded
from raftoral.replay.waits import AskWait
from raftoral.testing.block_runs import arguments_of
from raftoral.values import format_span, span_of
from raftoral_repl.languages.rwf import RwfCode

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.lang.inspecting import Inspector
    from raftoral_repl.history import History


class _Asked(NamedTuple):
    """One ask of ``run``. ``wait`` is the replay's record of the step, and ``millis`` its duration.

    ``end`` is the event with its outcome, or None if it was cancelled or never ended.
    """

    run: History
    code: RwfCode
    wait: AskWait
    end: AskEnded | None
    millis: int
    is_delivered: bool


class AskLines:
    """Writes those lines for a run and its descendants, with the names of the file that ``inspector`` reads.

    ``never_ms`` is a duration that no test reaches. An ask that never ended takes that long.
    """

    def __init__(self, runs: Sequence[History], inspector: Inspector, never_ms: int) -> None:
        self._inspector = inspector
        self._by_subject: dict[str, list[_Asked]] = {}
        for run in runs:
            for step in _asks_of(run, never_ms):
                self._by_subject.setdefault(step.wait.effect.subject, []).append(step)

    def mocks(self, clause_of: Callable[[History, AskWait, Any], str]) -> Iterator[str]:
        """Yield the `mock` lines. ``clause_of`` formats a result or an error as `returns ...` or `fails ...`."""

        def clause(step: _Asked) -> str:
            if (end := step.end) is None:
                return 'fails "it never ended"'
            return clause_of(step.run, step.wait, end.value if end.ok else as_error(end.value))

        for asked in self._by_subject.values():
            if not (steps := [step for step in asked if not step.is_delivered]):
                continue
            name = self._name(steps[0])
            # The outcomes A, A, B become [(A, 2), (B, 1)]. The last line needs no count, since it answers all further
            # asks.
            series = [(text, len([*equal])) for text, equal in groupby(map(clause, steps))]
            yield from (f"mock {name} {text} times {count}" for text, count in series[:-1])
            last, _ = series[-1]
            yield f"mock {name} {last}"
            if millis := min(step.millis for step in steps):
                yield f"mock {name} takes {format_span(span_of(millis))}"

    def expectations(self, calls: Sequence[tuple[str, Any]]) -> Iterator[str]:
        """Yield an expectation for each recorded message that the test sends too, and one for each subject's total.

        ``calls`` has the (subject, arguments) of each message and cancellation that the test sends.
        """
        for subject, steps in self._by_subject.items():
            # This subject's asks send nothing, and only wait for the other run's result.
            if steps[0].wait.effect.verb == "result":
                continue
            name = self._name(steps[0])
            sent = [arguments for called, arguments in calls if called == subject]
            # The text of each call, such as `stock.reserve(count: 2)`, with how often the test has made it.
            counts = {}
            for step in steps:
                recorded = arguments_of(step.wait.effect)
                # Expect a recorded call only if the test has made it too, since the expectation would otherwise fail.
                if count := sum(same(each, recorded) for each in sent):
                    counts[name + _selector(step, recorded, self._inspector)] = count
            counts[name] = len(sent)
            yield from (f"expect calls({call}) == {count}" for call, count in counts.items())

    def _name(self, step: _Asked) -> str:
        """Return an ask's subject as the test's file writes it, with the alias of its import if it has one."""
        ask = step.wait.effect
        message = f".{ask.name}" if ask.name else ""
        workflow = ask.subject.removesuffix(message)
        # Look the workflow up in each imported file. "children" is the name of a file's table of workflows.
        return self._inspector.qualified_name("children", workflow) + message


def _asks_of(run: History, never_ms: int) -> Iterator[_Asked]:
    """Yield the asks of a `.rwf` run, except its subscriptions. One without an outcome takes ``never_ms``."""
    # `spans` has the start and end time of each step, by its path, which is its unique name within the run.
    code, spans, delivered = run.trace.code, run.spans(), run.delivered_steps()
    events = (each for each in run.trace.events if isinstance(each, AskEnded))
    # An ask that was stopped by a cancellation has got no response, so it is mocked like one that never ended.
    ends = {each.path: each for each in events if not each.is_stopped}
    if not isinstance(code, RwfCode):
        return
    for path, (_, wait) in run.trace.steps.items():
        if not isinstance(wait, AskWait) or is_subscription(wait):
            continue
        millis = never_ms
        if path in ends:
            started_at, ended_at = spans[path]
            millis = ended_at - started_at
        yield _Asked(run, code, wait, ends.get(path), millis, is_delivered=path in delivered)


def _selector(step: _Asked, arguments: dict[str, Any], file: Inspector) -> str:
    """Format the arguments of a step, as in ``(count: 2)``; empty if there are none.

    ``arguments`` has the message's fields by name. Under the key "", it has the whole payload, or else the target's id.
    """
    # An `Inspector` knows the declarations of one file. Take the types from the file of the step's workflow, but write
    # their names as the test's `file` must. `sent` has the declaration of each message that the workflow sends.
    inspector = step.code.inspector.with_names_of(file)
    message = inspector.workflow.sent.get(step.wait.effect.subject)
    if message is None:
        # An ask without a message, such as a cancellation, has only the target's id.
        values = {"id": Typed(arguments[""])}
    else:
        values = {
            # If a message `is_bare`, its whole payload is its only parameter, and is no map of fields.
            name: Typed(arguments.get("" if message.is_bare else name), param.type)
            for name, param in message.params.items()
        }
    pairs = [f"{name}: {''.join(inspector.literal(value))}" for name, value in values.items()]
    return f"({', '.join(pairs)})" if pairs else ""
