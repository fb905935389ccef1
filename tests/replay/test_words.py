"""How a divergence is put into words: each kind of change by its transcript, and laws over a corpus."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

import pytest

from raftoral import CallWorkflow, ContinueAsNew, StartWorkflow, WorkflowFailed
from raftoral.errors import NonDeterminismError
from raftoral.ids import RunId
from raftoral.registry.app import Registry
from raftoral.replay.checking.divergence import compare, explain
from raftoral.replay.checking.steps import Step, recorded_steps, yielded_steps
from raftoral.replay.display.describe import describe
from raftoral.replay.effects import Flow, Workflow, durable
from raftoral.replay.history import RunEnded, RunStarted, decode
from raftoral.replay.interpreter import advance
from raftoral.testing import World
from tests import transcript
from tests.replay import diverging, forest, shapes
from tests.replay.shapes import RUN, start_of

if TYPE_CHECKING:
    from collections.abc import Callable

TRANSCRIPT = Path(__file__).parent / "transcripts" / "divergence.txt"


def made(body: Callable[..., Flow[Any]], name: str = "w") -> Workflow[Any, Any]:
    """Return a function as a workflow."""
    return durable(name)(body)


def recorded(body: Callable[[], Flow[Any]]) -> list[bytes]:
    """Return the history of a run of ``body``, up to the end of its first generation."""
    child = made(diverging.child, "child")
    world = World(Registry(workflows=[made(body), child], lint=False), real=True)
    histories: list[list[bytes]] = []

    def kept(run: str, event: object) -> None:
        if run != "run":
            return
        if isinstance(event, RunStarted):
            histories.append([])
        histories[-1].append(shapes.encode(event, floats=True))  # type: ignore[arg-type]

    world.settled = kept
    world.start("w")
    world.run(until=lambda: len(histories) > 1)
    world.close()
    return histories[0]


@pytest.mark.long
def test_each_change_is_named_with_its_table(rewrite: bool) -> None:
    """What was changed is told by its cause, the values that differ, and both sides with the line."""

    def handle(block: transcript.Block) -> str:
        (name,) = block.words()
        before = getattr(diverging, f"{name}_before", diverging.before)
        found = explain(RUN, start_of(made(getattr(diverging, name))), recorded(before))
        return "it fits" if found is None else f"{found.cause}: {found}"

    transcript.run(TRANSCRIPT, handle, rewrite=rewrite)


CALL, START = CallWorkflow("k", "child", 1).at(1), StartWorkflow("k", "child", 1).at(1)


def doing(action: Any) -> Callable[[], Flow[Any]]:
    """Return a workflow that yields an effect, raises an error or returns a value."""

    def body() -> Flow[Any]:
        if isinstance(action, Exception):
            raise action
        return action if isinstance(action, int) else (yield from action)

    return body


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("before", "after", "words"),
    [
        (CALL, CALL.at(2), "`k` called child version 1, and calls child version 2 now"),
        (
            CALL,
            CallWorkflow("k", "child", 2),
            "`k` called child version 1, and calls child by name now; it is called with a different input",
        ),
        (CALL, CallWorkflow("k", "other", 1).at(2), "`k` called child, and calls other now"),
        (CALL, START, "`k` waited for its child, and only starts it now"),
        (START, CALL, "`k` only started its child, and waits for it now"),
        (
            START,
            START.on_close("cancel"),
            "`k` had the close policy `abandon`, and has `cancel` now",
        ),
        (
            ContinueAsNew(),
            ContinueAsNew().on_newest(),
            "the code continues as new on the newest version now",
        ),
        (
            1,
            ContinueAsNew(),
            "the recorded run ended with `return 1`, and the code ends with `restart with {}`",
        ),
        (
            1,
            WorkflowFailed("No", "x"),
            "the recorded run ended with `return 1`, and the code ends with `failed No: x`",
        ),
    ],
)
def test_a_changed_step_is_named_by_what_changed(before: Any, after: Any, words: str) -> None:
    """A difference in one part of a step is not reported as one in another."""
    found = explain(RUN, start_of(made(doing(after))), recorded(doing(before)))
    assert found is not None
    assert found.words == words


def test_the_recorded_id_of_a_child_is_no_difference() -> None:
    """After a fork or a retry, a child has the id of another run or generation."""
    assert explain(RunId("fork"), start_of(made(doing(START))), recorded(doing(START))) is None


CORPUS = [
    *((flow, RUN, lambda flow=flow: shapes.recorded(flow)) for flow in shapes.EVERY),
    *(
        (
            flow,
            forest.RUN,
            lambda flow=flow, seed=seed: forest.grown(flow, Random(seed), cancel=seed % 2 / 9),
        )
        for flow in forest.FOREST
        for seed in range(8)
    ),
]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("flow", "run", "history"), CORPUS, ids=lambda part: getattr(part, "name", "")
)
def test_code_that_fits_is_never_said_to_diverge(
    flow: Workflow[Any, Any], run: RunId, history: Callable[[], list[bytes]]
) -> None:
    """Of the code that wrote a history, nothing is told, at whatever length the history is cut."""
    whole = history()
    for length in range(len(whole) + 1):
        assert explain(run, start_of(flow), whole[:length]) is None, length


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("flow", "run", "history"), CORPUS, ids=lambda part: getattr(part, "name", "")
)
def test_what_replay_refuses_is_explained(
    flow: Workflow[Any, Any], run: RunId, history: Callable[[], list[bytes]]
) -> None:
    """A history that lacks an event which the code yields is refused, and the words name a step."""
    whole = history()
    for position in range(1, len(whole)):
        cut = [*whole[:position], *whole[position + 1 :]]
        if len(steps_of(cut)) == len(steps_of(whole)):
            continue  # Another event of the same step is still there.
        try:
            advance(run, start_of(flow), cut)
        except NonDeterminismError:
            found = explain(run, start_of(flow), cut)
            assert found is not None, describe(decode(whole[position]))
            assert found.words
            assert str(found).count("\n> ") == 1


def steps_of(history: list[bytes]) -> list[Step]:
    """Return the steps of a history."""
    return recorded_steps([decode(data) for data in history])


def test_a_terminated_run_and_an_empty_history_fit() -> None:
    """What the group ended is no divergence, and neither is nothing."""
    history = shapes.recorded(shapes.line)
    cut = shapes.encode(RunEnded("terminated", ["HistoryTooLong", "too long", {}]))
    assert explain(RUN, start_of(shapes.line), [*history[:3], cut]) is None
    assert explain(RUN, start_of(shapes.line), []) is None
    assert compare([], []) is None
    assert yielded_steps(RUN, start_of(shapes.line), history[:1])[1] is False
