"""A test hands errors to the workflow in the form that a node does."""

from __future__ import annotations

import asyncio

import pytest

from raftoral import Callback, Compute, Update, WorkflowFailed, durable
from raftoral.errors import RunHeld, UpdateRefused
from raftoral.registry.app import Registry
from raftoral.testing import Takes, World, run


class Rejected(Exception):
    """An error with a declared field."""

    page: int = 3


@durable
def called_back():
    """Return the failure of a callback."""
    pending = yield from Callback("verdict", str)
    try:
        yield from pending.wait()
    except WorkflowFailed as failure:
        return [failure.name, failure.message, failure.details]


@pytest.mark.parametrize("error", [WorkflowFailed("Rejected", "no", {"page": 3}), Rejected("no")])
def test_the_error_of_a_callback_keeps_its_name_and_fields(error):
    """Both for a `WorkflowFailed` and for an application's own class."""
    for outcome in (error, Takes("1h", error)):
        tested = run(called_back, callbacks={"verdict": outcome})
        assert tested.result == ["Rejected", "no", {"page": 3}]


@pytest.mark.parametrize("error", [SystemExit(1), asyncio.CancelledError()])
def test_an_activity_that_exits_fails_its_attempt(error):
    """The exception does not end the test."""

    @durable
    def w():
        yield from Compute("step", "tool.run")

    with pytest.raises(RunHeld, match=f"held after 1 attempt: {type(error).__name__}"):
        _ = run(w, mocks={"tool.run": error}).result


def test_a_rejected_update_raises_update_refused():
    """It has the name and details of the handler's error."""

    def refuse(_amount: int) -> int:
        raise WorkflowFailed("TooMuch", "no", {"limit": 5})

    @durable
    def w():
        yield from Update("withdraw", int, refuse)

    world = World(Registry(workflows=[w]), real=True)
    world.start(w)
    update = world.update("run", "withdraw", 9)
    world.run()
    with pytest.raises(UpdateRefused) as refused:
        world.answer("run", update)
    assert (refused.value.name, refused.value.details) == ("TooMuch", {"limit": 5})
