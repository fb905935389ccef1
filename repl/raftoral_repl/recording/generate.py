"""Generates a test from a history: a `test` block for a `.rwf` workflow, a pytest function for a Python one.

After an incident, the user types `record-test "a declined card"`. Each activity becomes a mock that returns the
recorded outcomes, and each signal is sent at its recorded time. That alone may not repeat the run. A mock returns its
outcomes in call order: if two branches called `charge`, and the cluster's first call was declined, a test in which the
other branch calls first declines the wrong card.

So `generate_test` searches for a test that works:

- It writes the test in the simplest way, a `_Variant`, and runs it.
- It compares the `_outcomes` of that run with the history's: how each step ended, and which run got each message.
- If they differ, it reorders the mocks to match the calls that the test made, and runs it again (`_try_variant`).
- If a few such rounds do not help, it tries a more specific variant, such as one with the durations of the calls.

A test stops where its history does: at the run's end, at continue-as-new, at a pending step, or at a bug, which *parks*
(blocks) a run.

A `Tree` holds the calls and messages of the run and of its descendants, and ``settled`` is a list of such runs' events,
each with its run's id. A *writer* turns a tree into source, and runs it. A *held* step waits for an operator. An
*outage* is a series of failed attempts that only time ends, as when a step is retried until its deadline.

The REPL command also uses three helpers from here: `with_testable_children`, `edited_values` and `untested_branches`.
"""

from __future__ import annotations

import re
from collections import Counter
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.errors import UsageError, WorkflowFailed
from raftoral.lang.branches import describe_branch
from raftoral.lang.compile import compile_source
from raftoral.registry.files import import_loader
from raftoral.replay import history as h
from raftoral.replay.display.text import text_of
from raftoral.replay.errors.failures import as_error
from raftoral.replay.waits import (
    AskWait,
    ChildWait,
)
from raftoral.testing import run_trial
from raftoral.testing.coverage import Coverage
from raftoral_repl.history import NEXT, strip_restarts
from raftoral_repl.languages.python import PythonCode
from raftoral_repl.languages.rwf import RwfCode, read_source
from raftoral_repl.recording.python_writer import PythonWriter
from raftoral_repl.recording.retiming import Outage, find_outages, moved_before, with_outages
from raftoral_repl.recording.rwf_writer import RwfWriter
from raftoral_repl.recording.stand_ins import leaves_doubt
from raftoral_repl.recording.tree import SettledEvents, Step, Tree
from raftoral_repl.trace import path_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftoral.ids import RunId
    from raftoral_repl.history import History
from raftoral_repl.recording.tree import TimedEvent

# How often the mocks of one variant are adjusted before the next variant is tried.
ROUNDS_MAX: Final = 8


class _Variant(NamedTuple):
    """One way to write the test. False, the simpler choice, is tried first."""

    omits: bool
    """Whether the test leaves out the checkpoints and responses that differ from the history's."""
    stop: int | None
    """After how many milliseconds the test stops, or None to let it run until nothing is left to do."""
    outages: Mapping[Step, Outage]
    """The steps whose mocks keep failing until the test's clock ends them."""
    replaces_errors: bool
    """Whether each failed attempt gets an error that forces the recorded decision: to retry or to hold."""
    timed: bool
    """Whether the mocks take as long as the recorded calls."""
    by_arguments: bool
    """Whether a mock chooses its outcome by a call's arguments, and not only by the order of calls."""
    selects: bool
    """Whether a message names its child by that child's arguments."""
    spread: bool
    """Whether each message is sent a millisecond after what preceded it, to force their order."""


class _Difference(NamedTuple):
    """How a test differs from the history: in how many outcomes, and a description of the first."""

    outcomes: int
    description: str


def generate_test(history: History, title: str, file: Path | None) -> str:
    """Return the source of a test, to append to ``file``. It passes, unless a bug has parked the run.

    Raises `UsageError` if mocks cannot reproduce the run.
    """
    code = history.trace.code
    tree = Tree(history)
    _check_recordable(history)
    assert isinstance(code, RwfCode | PythonCode)
    writer = (
        RwfWriter(tree, code, file) if isinstance(code, RwfCode) else PythonWriter(tree, code, file)
    )
    # One entry for each failed round. If no variant works, the user is shown the round that came closest.
    differences: list[_Difference] = []
    for variant in _variants(tree, writer, is_rwf=isinstance(code, RwfCode)):
        if _try_variant(variant, tree, writer, title, differences):
            return writer.finish()
    advice = "Save it with `export FILE.rhx`, and test that file with `raftoral replay` or `raftoral.testing.replay`"
    # That advice is useless if a bug has stopped the run: a test that only replays it would pass on the faulty code.
    if tree.is_parked:
        advice = "Correct the code, `reload`, and complete the run in the fork; then record that"
    if obstacle := writer.find_obstacle():
        raise UsageError(obstacle)
    closest = min(differences, key=lambda each: each.outcomes)
    raise UsageError(f"mocks cannot reproduce this run: {closest.description}. {advice}")


def _check_recordable(history: History) -> None:
    """Raise `UsageError` if a history does not replay on its code, or if a message has restarted a completed run."""
    if history.trace.problem:
        raise UsageError(
            "this code diverges from the history; type `reload` to continue on it in a fork, or `export` the run"
        )
    # A run's next history is among its `children`, under the key `NEXT`. Only a restart gives a completed run one.
    if any(each.has_completed and NEXT in each.children for _, each in history.tree()):
        raise UsageError(
            "cannot record a run that a message has started again; write the test with "
            "`Signal(..., start=True)` or `Request(..., start=True)`"
        )


def _variants(tree: Tree, writer: RwfWriter | PythonWriter, *, is_rwf: bool) -> Iterator[_Variant]:
    """Yield the ways to write a test, from the simplest to the most specific one."""
    # `replaces_errors` matters only if an attempt was retried or held. Only such a call has a `kind`, the sort of error
    # that leads to the same decision in a test.
    has_kinds = any(call.kind for call in tree.calls(tree.settled))
    for omits, stop, outages, replaces_errors, (timed, by_arguments), selects, spread in product(
        # Only `RwfWriter` supports `omits`.
        (False, True) if is_rwf else (False,),
        tree.stop_times(),
        # First let each outage last until the test's clock ends it. Then try its recorded attempts instead.
        (tree.outages, {}) if tree.outages else ({},),
        (False, True) if has_kinds else (False,),
        # The values of `timed` and `by_arguments`.
        ((False, False), (True, False), (True, True)),
        writer.child_selections(),
        # The values of `spread`.
        (False, True),
    ):
        yield _Variant(omits, stop, outages, replaces_errors, timed, by_arguments, selects, spread)


def _try_variant(
    variant: _Variant,
    tree: Tree,
    writer: RwfWriter | PythonWriter,
    title: str,
    differences: list[_Difference],
) -> bool:
    """Run and adjust a test until it reproduces the history, and return whether it does.

    Each round that fails adds its `_first_difference` to ``differences``.
    """
    stop = variant.stop
    outages = variant.outages
    calls = tree.calls_to_mock(timed=variant.timed, stops=stop is not None)
    sent = tree.external_events(spread=variant.spread)
    # How many attempts each outage has in the test, once a round has shown that.
    in_test: dict[Step, Outage] = {}
    expected = _outcomes(tree.settled, tree, stops=stop is not None)
    for _ in range(ROUNDS_MAX):
        if stop is not None and sent:
            # The test must not stop before its last message.
            stop = max(stop, sent[-1].after)
        problem, settled = writer.attempt(
            title,
            tree.by_name(with_outages(calls, outages, in_test)),
            sent,
            stop,
            by_arguments=variant.by_arguments,
            selects=variant.selects,
            omits=variant.omits,
            replaces_errors=variant.replaces_errors,
        )
        actual = _comparable_outcomes(settled, tree, expected, stops=stop is not None)
        if not problem and actual == expected:
            return True
        differences.append(_first_difference(expected, actual, problem))

        # Suppose that branch A called `charge` first in the history, but B did in the test, and so got A's outcome.
        # Sort the outcomes by the test's order of calls, and last those that it has not made.
        before = calls, in_test
        made = tree.calls(settled)
        order = {(call.step, call.attempt): at for at, call in enumerate(made)}
        calls = sorted(calls, key=lambda call: order.get((call.step, call.attempt), len(order)))
        # Give each outage as many attempts as the test had time for.
        if outages:
            in_test = in_test | find_outages(made, outages)
        if (calls, in_test) != before:
            continue
        # Another round would be the same, so the last resort is to send the messages earlier.
        retimed = _before_early_timeout(tree, settled, sent, stop, timed=variant.timed)
        if retimed is None:
            break
        sent, stop = retimed
    return False


def _comparable_outcomes(
    settled: SettledEvents, tree: Tree, expected: Mapping[str, tuple[Any, ...]], *, stops: bool
) -> dict[str, tuple[Any, ...]]:
    """Return the `_outcomes` of a test. If it may go further than the history, only those that are ``expected``."""
    actual = _outcomes(settled, tree, stops=stops)
    # The history has stopped at a bug, or waits for nothing. The test may then take steps that the history lacks.
    if tree.may_go_further:
        return {subject: actual[subject] for subject in expected if subject in actual}
    return actual


def _before_early_timeout(
    tree: Tree, settled: SettledEvents, sent: list[TimedEvent], stop: int | None, *, timed: bool
) -> tuple[list[TimedEvent], int | None] | None:
    """Return ``sent`` and ``stop``, moved before a timeout that came too early in the test. None if nothing moves."""
    times = [each.after for each in sent]
    if stop is not None:
        times.append(stop)
    # A message that came just before a timeout in the history may come just after it in the test. That can happen if
    # the mocks take time, which is only approximate, or if the run was paused, which a test is not.
    due = tree.early_timeout(settled) if timed or tree.has_pause else None
    if due is None or (moved := moved_before(times, due)) == times:
        return None
    # `moved` has the times of the messages, and then that of the stop, if there is one.
    moved_events = [each._replace(after=at) for each, at in zip(sent, moved, strict=False)]
    moved_stop = moved[-1] if stop else stop
    return moved_events, moved_stop


def with_testable_children(top: History) -> History:
    """Return a copy of a run's tree of descendants with only the children whose code a test can run.

    The test mocks the others. A mock stands for a workflow by its name, so if one child needs a mock, all children of
    the same workflow get it.
    """
    # A *local* run was started in the debugger, and not recorded on a cluster.
    steps = () if top.is_local else Tree(top).mocked_steps.values()
    mocked = {each.name for each in steps if isinstance(each.wait, ChildWait)}

    def is_testable(parent: History, child: History) -> bool:
        code, name = parent.trace.code, child.started.name
        if name in mocked:
            return False
        # A Python test can run only Python children. A `.rwf` test can run those that its file declares or imports.
        if isinstance(code, PythonCode):
            return isinstance(child.trace.code, PythonCode)
        return bool(code.sibling(name, version=0)) or name in code.importable()

    kept = top.copy(is_testable)
    runs = [each for _, each in kept.tree()]
    all_ids = {each.trace.run_id for _, each in top.tree()}
    if mocked_ids := all_ids - {each.trace.run_id for each in runs}:
        _supply_events_from(mocked_ids, top, runs)
    return kept


def _supply_events_from(mocked_ids: set[RunId], top: History, runs: list[History]) -> None:
    """Make the test itself supply the events that ``runs`` got from the mocked descendants of ``top``.

    Suppose that child A has signalled child B. That event of B is marked as `derived`: a test need not send the signal,
    since A will. But if A is mocked, it sends nothing, so the mark must go.
    """
    mocked_events = (
        e for _, run in top.tree() if run.trace.run_id in mocked_ids for e in run.trace.events
    )
    # `RunAsked` records a message to another run.
    sent = {each.id for each in mocked_events if isinstance(each, h.RunAsked)}
    for each in runs:
        each.derived -= {*_exchanged_with(each, mocked_ids, sent)}


def _exchanged_with(run: History, others: set[RunId], sent: set[str]) -> Iterator[int]:
    """Yield the positions of the ``derived`` events in ``run`` that depend on the runs ``others``.

    Those belong to its requests to these runs, or to the messages from them, whose ids are in ``sent``.
    """
    for position in run.derived:
        event = run.trace.events[position]
        _, wait = run.trace.steps.get(path_of(event), (0, None))
        # An *ask* is a step that is addressed to another run, its `target`.
        if isinstance(wait, AskWait):
            if wait.effect.target in others:
                yield position
        elif isinstance(event, h.MailReceived):
            message_id = event.signal_id if isinstance(event, h.SignalReceived) else event.update_id
            if message_id in sent:
                yield position


def edited_values(top: History) -> list[str]:
    """Return the steps whose time, random value or id the user has edited."""
    return [
        "/".join((*strip_restarts(route), path))
        for route, each in top.tree()
        for path in sorted(each.edited & each.trace.finished_at.keys())
    ]


def untested_branches(file: str) -> list[str]:
    """Return the branches of a `.rwf` file that none of its tests takes."""
    compiled = compile_source(read_source(file), import_loader(Path(file)))
    coverage = Coverage(compiled)
    for test in compiled.tests:
        run_trial(test, compiled, coverage=coverage)
    return [
        describe_branch(word, line) for each in coverage.covered() for line, word in each.skipped
    ]


def _describe_step(step: Step) -> str:
    """Name a step in a message. A child's relative id starts with a slash, which is dropped.

    A *generation* is one history of a run. The first has the number 0, and each continue-as-new starts another.
    """
    child, generation, path = step
    text = f"step `{path}` of the child {child[1:]}" if child else f"step `{path}`"
    return f"{text} in generation {generation}" if generation else text


def _call_outcomes(
    settled: SettledEvents, tree: Tree, *, is_python: bool
) -> dict[str, tuple[Any, ...]]:
    """Return the part of `_outcomes` that describes how each mocked step ends, and which attempts are held."""
    facts: dict[str, tuple[Any, ...]] = {}
    for call in tree.calls(settled):
        step = _describe_step(call.step)
        # An outage has another number of attempts in a test, so that number is not compared.
        attempt = "an attempt" if call.step in tree.outages else f"attempt {call.attempt}"
        if not isinstance(call.outcome, WorkflowFailed):
            facts[step] = f"ends in {attempt} with", call.outcome
        # The error's name is compared only for a mocked child in Python. Elsewhere a test may use another error.
        elif is_python and isinstance(tree.mocked_steps[call.step].wait, ChildWait):
            facts[step] = (f"fails with {call.outcome.name}",)
        else:
            facts[step] = (f"fails in {attempt}",)
        if call.failure and call.failure.held:
            wait = tree.mocked_steps[call.step].wait
            # In doubt: the attempt may have done its work.
            doubt = " in doubt" if leaves_doubt(call.failure, wait) else ""
            facts[f"{attempt} of {step}"] = (f"is held{doubt}",)
    return facts


def _ending(
    settled: SettledEvents, top: str, tree: Tree, *, is_python: bool
) -> tuple[Any, ...] | None:
    """Return how the run with the id ``top`` ends, in the form of `_outcomes`, or None if no end is to be compared."""
    own = [e for run_id, e in settled if run_id == top and not isinstance(e, h.RunStarted)]
    match own[-1] if own else None:
        case h.ContinuedAsNew(next_input) if tree.has_continued:
            return "continues as new with", next_input
        case h.RunEnded("completed", value):
            return "returns", value
        case h.RunEnded(status, value):
            error = f" ({as_error(value).name})" if is_python else ""
            return (f"ends as {status}{error}",)
        case _:
            return None


def _outcomes(settled: SettledEvents, tree: Tree, *, stops: bool) -> dict[str, tuple[Any, ...]]:
    """Return the facts about some runs' events that must be the same in the history and in the test.

    They are how each mocked step ends, which attempts are held, which messages reach the children, and how the run
    ends. The result maps a subject to a description and any value, as in ``{"the run": ("returns", 5)}``. The errors of
    activities are not named, since a test may use others with the same effect. A test that ``stops`` at a given time
    must also have received the same messages, and still wait for the same steps.
    """
    is_python = isinstance(tree.top.trace.code, PythonCode)
    facts = _call_outcomes(settled, tree, is_python=is_python)
    # The id of the top-level run, whose event comes first.
    top, _ = settled[0] if settled else ("", None)
    # Count the messages that each child has received, and with ``stops`` those of the top-level run too. A child's id
    # is "TOP/GENERATION/PATH". Compare only the path, since a test always starts in generation 0.
    messages = Counter(
        (re.sub(r"^/\d+/", "", run_id.removeprefix(top)), event.path)
        for run_id, event in settled
        if (stops or run_id != top) and isinstance(event, h.MailReceived | h.CallbackEnded)
    )
    for (child, path), count in messages.items():
        times = f" {count} times" if count > 1 else ""
        facts[f"`{path}` of the child {child}" if child else f"`{path}`"] = (f"arrives{times}",)
    # A step that was pending at the history's end must be pending when the test stops, too.
    ended = {step for step, event in tree.with_steps(settled) if isinstance(event, h.WaitResolved)}
    for each in tree.pending if stops else ():
        facts[f"at the end {_describe_step(each)}"] = ("has ended" if each in ended else "waits",)
    if ending := _ending(settled, top, tree, is_python=is_python):
        facts["the run"] = ending
    return facts


def _first_difference(
    expected: Mapping[str, tuple[Any, ...]], actual: Mapping[str, tuple[Any, ...]], problem: str
) -> _Difference:
    """Return the number of `_outcomes` in which a test differs from the history, and a description of the first.

    If the test has stopped with a ``problem`` before it got to that outcome, the problem is the description.
    """
    subjects = [each for each in {**expected, **actual} if expected.get(each) != actual.get(each)]
    has_reached_first = subjects and subjects[0] in actual
    if problem and not has_reached_first:
        return _Difference(len(subjects), problem)
    subject = subjects[0]
    old, new = _describe_outcome(expected, subject), _describe_outcome(actual, subject)
    return _Difference(len(subjects), f"in the history {subject} {old}, but in a test it {new}")


def _describe_outcome(outcomes: Mapping[str, tuple[Any, ...]], subject: str) -> str:
    """Put one of the `_outcomes` into words, such as "returns 5". A long value is cut short."""
    text, *values = outcomes.get(subject, ("does not get that far",))
    return " ".join([text, *(text_of(each)[:200] for each in values)])
