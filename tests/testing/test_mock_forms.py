"""Mocks, options and registries of a test: each has the effect that it states, or is refused."""

from __future__ import annotations

from typing import Any

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    ContinueAsNew,
    Flow,
    InvalidInput,
    Parallel,
    Registry,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.errors import UsageError
from raftoral.testing import InTurn, Takes, World, crash_at_every_event, run, run_twice
from raftoral.testing.world import START_TIME


@activity("mail.send")
def send(to: str) -> str:
    """Return a receipt."""
    return f"sent to {to}"


@durable
def notify(to: str = "ann") -> Flow[str]:
    """Call the activity, with two attempts."""
    return (yield from Compute("send", send, to).raises(ConnectionError).retry(2))


@durable
def campaign() -> Flow[str]:
    """Call a child by name."""
    return (yield from CallWorkflow("child", "notify"))


@durable
def careless() -> Flow[str]:
    """Leave out the activity's argument, and catch every failure."""
    try:
        return (yield from Compute("send", "mail.send").best_effort())
    except WorkflowFailed:
        return "caught"


async def shout(to):
    """Mock the activity with a coroutine."""
    return to.upper()


def refuse(_to):
    """Mock the activity with a function that raises."""
    raise ConnectionError


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("mock", "outcome"),
    [
        ("ok", "ok"),
        (ConnectionError, "ConnectionError"),
        (InTurn(ConnectionError, "ok"), "ok"),
        (InTurn(InTurn(ConnectionError, "unused"), "ok"), "ok"),
        (Takes("1h", ConnectionError), "ConnectionError"),
        (Takes("1h", InTurn(ConnectionError(), "ok")), "ok"),
        (Takes("1h", refuse), "ConnectionError"),
        (Takes("1h", shout), "ANN"),
        (Takes("1h", Takes("1h", lambda to: to)), "ann"),
    ],
)
def test_every_form_of_mock_works_in_run_and_in_a_world(mock: Any, outcome: str) -> None:
    """`Takes` and `InTurn` may hold any mock, and a key may be the activity."""
    world = World(Registry(workflows=[notify]), mocks={send: mock}, real=True)
    world.start(notify)
    world.run()
    tested = run(notify, mocks={send: mock})
    for result in (world.result, lambda: tested.result):
        try:
            actual = result()
        except WorkflowFailed as error:
            actual = error.name
        assert actual == outcome


def test_nested_durations_add_up() -> None:
    """The attempt lasts as long as both `Takes` together."""
    tested = run(notify, mocks={send: Takes("1s", InTurn(Takes("2s", shout)))})
    assert tested.times[-1] - START_TIME == 3_000


def test_an_exception_class_that_needs_arguments_is_refused() -> None:
    """Otherwise the step would fail with a `TypeError`."""
    mocks = {send: Takes("1s", InTurn(UnicodeDecodeError))}
    with pytest.raises(UsageError, match="UnicodeDecodeError needs arguments"):
        run(notify, mocks=mocks)
    with pytest.raises(UsageError, match="UnicodeDecodeError needs arguments"):
        World(mocks=mocks)


@pytest.mark.parametrize("runner", [run, crash_at_every_event, run_twice])
def test_an_unknown_option_is_refused(runner: Any) -> None:
    """The message lists the options, and shows how to pass an argument by name."""
    with pytest.raises(UsageError, match=r"unknown option `to`.* mocks, .*input=\{'to'"):
        runner(notify, to="bob", real=True)


@pytest.mark.parametrize("version", [1, 2])
def test_a_replaced_child_leaves_the_registry_unchanged(version: int) -> None:
    """A later test gets the application's own child."""

    @durable("notify", version=version, since=version)
    def replacement() -> Flow[str]:
        return (yield from Compute("send", send, "bob"))

    registry = Registry(workflows=[campaign, notify])
    replaced = run(campaign, registry=registry, children=[replacement], real=True)
    assert replaced.result == "sent to bob"
    assert run(campaign, registry=registry, real=True).result == "sent to ann"
    assert [*registry.workflows] == [*registry.mailboxes] == [("campaign", 1), ("notify", 1)]


def test_a_call_that_would_park_a_run_is_reported() -> None:
    """The workflow cannot catch it, and a mock does not hide it."""
    registry = Registry(activities=[send])
    message = "a node would park the run: activity mail.send .* does not take the arguments"
    with pytest.raises(UsageError, match=message):
        run(careless, registry=registry, real=True)
    with pytest.warns(UserWarning, match=message):
        assert run(careless, registry=registry, mocks={send: "ok"}).result == "ok"


@pytest.mark.long
def test_an_interrupted_step_of_a_child_or_an_earlier_generation_is_expected() -> None:
    """The last generation of the tested run has no at-most-once step of its own."""

    @durable
    def once(again: bool) -> Flow[str]:
        if again:
            yield from Compute("send", send, "ann").at_most_once()
            return (yield from ContinueAsNew(False))
        return "done"

    @durable
    def parent() -> Flow[str]:
        return (yield from CallWorkflow("child", once, True))

    assert crash_at_every_event(once, True, real=True).result == "done"
    assert crash_at_every_event(parent, children=[once], real=True).result == "done"


@pytest.mark.long
@pytest.mark.parametrize("second", ["a", "b"])
@pytest.mark.parametrize("span", ["0s", "1m"])
def test_a_lost_attempt_does_not_use_up_an_outcome(second: str, span: str) -> None:
    """A crash in one branch also loses the attempt of the other."""

    @durable
    def both(name: str) -> Flow[int]:
        yield from Parallel("p", Compute("a", "a").retry(3), Compute("b", name).retry(3))
        return 1

    mock = Takes(span, InTurn(OSError, OSError, 1))
    assert crash_at_every_event(both, second, mocks={"a": mock, "b": mock}).result == 1


def test_a_child_that_returns_another_type_ends_the_test() -> None:
    """A node would park the child."""

    @durable
    def count() -> Flow[int]:
        return (yield from Compute("count", "count"))

    @durable
    def parent() -> Flow[int]:
        return (yield from CallWorkflow("child", count))

    with pytest.raises(InvalidInput, match="a bug in workflow count: its result cannot be stored"):
        run(parent, children=[count], mocks={"count": None})
