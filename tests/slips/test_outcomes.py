"""Advice never changes an outcome, however the application's objects respond to being read."""

from dataclasses import dataclass

import pytest

from raftoral import BlockingNode, Checkpoint, Compute, Registry, WorkflowFailed, activity, durable
from raftoral.registry.app import unchecked
from raftoral.replay.effects.wrapped import wrapped_in
from raftoral.replay.slips.reporting import definition_of
from raftoral.testing import run


def refuse(*_):
    """Stand for a member that cannot be read."""
    raise LookupError("not now")


class Refused(Exception):
    """The declared error."""


ODD_MEMBERS = {
    "details": {"details": property(refuse)},
    "outcome": {"outcome": property(refuse)},
    "any attribute": {"__getattr__": refuse},
    "truth": {"__bool__": refuse},
    "length": {"__len__": refuse},
    "unhashable outcome": {"outcome": type("Text", (str,), {"__hash__": None})("lost")},
}
calls = []


@activity(raises=Refused)
async def pay(odd: str) -> None:
    """Raise a declared error with an odd member. It is not idempotent."""
    calls.append(odd)
    raise type("Odd", (Refused,), ODD_MEMBERS[odd])("refused")


@durable
def order(odd: str):
    """Catch that error."""
    try:
        yield from Compute("pay", pay, odd)
    except WorkflowFailed as error:
        return error.name


def test_an_odd_exception_reaches_the_workflow_after_one_call():
    """On a node."""
    calls.clear()
    with BlockingNode(
        Registry.of(order, pay), data=":memory:", listen="127.0.0.1:0", groups=1
    ) as node:
        assert {node.run(order, odd, timeout=60) for odd in ODD_MEMBERS} == {"Odd"}
    assert calls == [*ODD_MEMBERS]


@dataclass
class Box:
    """A class to look for."""

    size: int


def test_an_odd_callable_has_no_location_and_wraps_nothing():
    """As a client whose `__getattr__` looks up remote methods."""
    odd = type("Odd", (), {"__getattr__": refuse, "__call__": print})()
    assert definition_of(odd) is None
    assert [*wrapped_in(odd, Box)] == []


@pytest.mark.warns("changed in place")
def test_an_odd_object_in_a_checkpoint_fails_no_run():
    """The test world reads a checkpoint's value, to warn of a change in place."""

    @durable
    def collect():
        items = yield from Checkpoint("items", [])
        items.value.append(type("Odd", (), {"__class__": property(refuse)})())
        return "done"

    with unchecked():
        assert run(collect).result == "done"
