"""Ids and results that differ from what a caller expects."""

import pytest

from raftoral import (
    CallWorkflow,
    ContinueAsNew,
    Flow,
    ReceiveSignal,
    Registry,
    Sleep,
    durable,
)
from raftoral.errors import InvalidInput, UnknownDefinition, UnknownRun, WorkflowFailed
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run


@durable
def two() -> Flow[list[str]]:
    """Return two signals."""
    first = yield from ReceiveSignal("go", str)
    return [first, (yield from ReceiveSignal("go", str))]


@durable
def moving() -> Flow[int]:
    """Continue on a version with another result type."""
    return (yield from ContinueAsNew().on_newest())


@durable("moving", version=2, since=2)
def moved() -> Flow[str]:
    """Return text."""
    yield from Sleep("1s")
    return "done"


@durable
def parent() -> Flow[None]:
    """Call a workflow that does not exist."""
    yield from CallWorkflow("child", "missing").raises(UnknownDefinition)


def on_node(test):
    """Run ``test`` with a node that has these workflows."""

    async def main():
        async with virtual_node(Registry(workflows=[two, moving, moved, parent])) as node:
            await test(node)

    run(main())


def test_the_id_of_a_signal_may_contain_slashes():
    """Idempotency keys do, and so do ids in base64. An id that extends another one is distinct."""

    async def test(node):
        started = await node.start(two, id="r")
        for payload, key in (("a", "o-1/0/send"), ("again", "o-1/0/send"), ("b", "o-1/0/send/2")):
            await node.signal("r", "go", payload, id=key)
        assert await started.result() == ["a", "b"]

    on_node(test)


def test_a_result_of_another_type_names_the_version_and_the_way_to_read_it():
    """The run has moved to a version that the caller does not know."""

    async def test(node):
        with pytest.raises(InvalidInput, match=r"run m has completed on version 2 .*`show"):
            await node.run(moving.at(1), id="m")
        assert (await node.show("m")).result == "done"

    on_node(test)


def test_a_child_that_was_refused_is_not_only_described_as_deleted():
    """Its parent has declared the refusal, and has the reason."""

    async def test(node):
        with pytest.raises(WorkflowFailed):
            await node.run(parent, id="p")
        with pytest.raises(UnknownRun, match="see the parent's history"):
            await node.show("p/child")

    on_node(test)
