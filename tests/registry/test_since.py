"""One function that serves several versions: its declaration, and its runs in tests and in the debugger."""

import pytest

from raftoral import (
    CallWorkflow,
    Checkpoint,
    Compute,
    DefinitionRefused,
    Parallel,
    Registry,
    Saga,
    Update,
    UsageError,
    Workflow,
    WorkflowFailed,
    activity,
    durable,
    run_version,
    undo_now,
)
from raftoral.errors import UnknownDefinition
from raftoral.ids import RunId
from raftoral.registry.definition import python_definition
from raftoral.registry.loader import Loader
from raftoral.replay.history import AttemptFailed, UpdateAnswered, decode, encode
from raftoral.replay.interpreter import advance
from raftoral.replay.recorded_calls import ChangedCall
from raftoral.testing import InTurn, Request, run, run_twice
from raftoral.testing.histories import begin_of, find_divergence
from raftoral_repl.languages.python import PythonCode
from raftoral_repl.serving import DeployedVersion


@activity
def echo(value: int) -> int:
    """Return the argument."""
    return value


@durable(version=3, since=2)
def ranged():
    """Use the version in a branch and in a compensation."""

    def branch():
        step = Compute("a", echo, run_version())
        yield from step.undone_by(lambda _: Compute(None, echo, -run_version()))
        yield from undo_now()

    yield from Parallel("both", Saga(branch()))
    return run_version()


def test_a_test_takes_the_highest_version_or_the_pinned_one():
    """`run_version` is the same everywhere in a run."""
    assert run(ranged, real=True).calls == (("echo", (3,)), ("echo", (-3,)))
    assert run(ranged.at(2), real=True).calls == (("echo", (2,)), ("echo", (-2,)))


def test_children_and_handlers_know_their_own_versions():
    """A parent's version is not its child's."""

    @durable(version=7, since=7)
    def parent():
        yield from Update("ask", int, lambda _: run_version())
        return (
            yield from Parallel("all", CallWorkflow("a", ranged), CallWorkflow("b", ranged.at(2)))
        )

    tested = run(parent, real=True, children=[ranged], updates=[Request("ask", 0)])
    assert [*tested.result] == [3, 2]
    assert [each.answer for each in tested.events if isinstance(each, UpdateAnswered)] == [7]


def test_a_history_selects_its_version():
    """In a replay, and in the debugger and the console."""
    history = run(ranged.at(2), real=True).histories[0]
    assert find_divergence(history, ranged) is None
    assert find_divergence(history, Registry(workflows=[ranged])) is None
    assert find_divergence(history, ranged.at(3)).cause == "arguments"
    assert PythonCode(ranged).sibling("ranged", 2).workflow is ranged.at(2)
    first_code = python_definition(Workflow("ranged", 2, _steps))
    shown = DeployedVersion(first_code, {}, [], __name__, __file__, "ranged", 1)
    assert shown.code.workflow is ranged.at(2)


@pytest.mark.release
@pytest.mark.processes
def test_a_pinned_version_replays_in_other_processes():
    """They find it by its function."""
    assert run_twice(ranged.at(2), real=True).result == 2


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda: Workflow("w", 2, _steps, since=3), "from 1 to 2, not 3"),
        (lambda: Workflow("w", 2, _steps, since=0), "from 1 to 2, not 0"),
        (lambda: Workflow("w", 2, _steps, since="1"), "not '1'"),
        (lambda: Workflow("w", 20270101, _steps, since=1), "at most 10,000 versions"),
        (lambda: ranged.at(1), "versions 2 to 3, not 1"),
        (lambda: Registry(workflows=[ranged, Workflow("ranged", 2, _steps)]), "twice; a function"),
        (run_version, "only in workflow code"),
    ],
)
def test_misuse_is_refused(misuse, message):
    """The error says what is allowed."""
    with pytest.raises(UsageError, match=message):
        misuse()


def test_a_registry_has_each_version_once():
    """A pinned copy stands for its function, and an older version may keep a function of its own."""
    registry = Registry(workflows=[ranged.at(2), ranged, Workflow("ranged", 1, _steps)])
    registry.add_workflow(durable("other", version=2)(_steps))
    assert [version for _, version in sorted(registry.workflows)] == [1, 2, 1, 2, 3]
    assert all(code.version == version for (_, version), code in registry.workflows.items())


def test_a_bare_activity_has_the_name_of_the_undecorated_function():
    """So adding the decorator changes no history. The lint knows it as an activity."""

    class Shop:
        @activity
        def price(self) -> int:
            return 5

    registry = Registry(activities=[Shop().price])
    registry.activity(echo.function)
    assert [*registry.activities] == [Shop.price.function.__qualname__, "echo"]
    assert Compute("a", echo, 1).call == Compute("a", echo.function, 1).call
    assert activity(queue="mail")(echo.function).name == "echo"
    assert Shop().price() == 5

    def direct():
        yield from Checkpoint("a", echo(1))

    with pytest.raises(DefinitionRefused, match="is called directly"):
        registry.add_workflow(durable(direct))


def test_a_marked_step_needs_a_name():
    """An inserted step would take its number, and with it its result."""

    def unnamed():
        yield from Compute(None, echo, 1).allow_changed_arguments()

    with pytest.raises(UsageError, match="needs a name"):
        run(Workflow("w", 1, unnamed, since=1), real=True)


def _steps(value: int = 1):
    yield from Compute("claimed", echo, value).at_most_once()
    yield from Saga(Compute("retried", echo, 2).retry(2).compensate(echo, 3))


def _history():
    mocks = {"echo": InTurn(1, WorkflowFailed("Busy"), 2)}
    return run(Workflow("w", 1, _steps), mocks=mocks).history


def test_a_claim_and_a_failure_outside_the_history_are_compared_too():
    """Each may be the only record of an attempt."""
    started, claim, *_ = map(decode, _history())
    omitted = AttemptFailed(
        "claimed", 1, ["Busy", "", {}], 0, omitted=True, attempted=claim.attempted
    )
    begin = begin_of(Workflow("w", 1, _steps, since=1))
    for attempt in claim, omitted:
        assert advance(RunId("r"), begin, map(encode, (started, attempt))).waiting
        with pytest.raises(ChangedCall, match=r"has attempted echo\(1\).* to echo\(9\)"):
            advance(RunId("r"), begin, map(encode, (started._replace(input={"value": 9}), attempt)))


@pytest.mark.parametrize("effect", [Checkpoint, lambda key, n: CallWorkflow(key, "w", n)])
def test_checkpoints_and_inputs_of_children_are_compared(effect):
    """They have no mark."""

    def release(value):
        def flow():
            yield from effect("a", value)

        return Workflow("outer", 1, flow, since=1)

    history = run(release(1), real=True, children=[Workflow("w", 1, _steps)]).histories[0]
    assert find_divergence(history, release(2)).cause == "arguments"


def test_queries_serve_the_versions_below_since():
    """Their runs cannot be executed, and the reason names `since`. A newer version is left to other nodes."""

    def stock():
        yield from Checkpoint("left", 4)

    queries = {"left": lambda cells: cells["left"]}
    old, current, new = (
        durable("stock", version=n, since=n, queries=queries)(stock) for n in (1, 2, 3)
    )
    loader = Loader(Registry(workflows=[current]))
    assert loader.evaluate_query(python_definition(old), "left", {"left": 4}) == 4
    assert "since=2" in loader.missing(python_definition(old))
    with pytest.raises(UnknownDefinition, match="raftoral migrate stock --from 3 --to 2"):
        loader.evaluate_query(python_definition(new), "left", {"left": 4})
