"""Which limits a queue has when versions, workflows, the registry and an operator state different ones."""

import asyncio

import pytest

from raftoral import CallWorkflow, Compute, Flow, Queue, Registry, activity, durable
from raftoral.runtime.queues.declarations import Declarations
from tests.machines.queued import Queues
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

OLD, NEW = Queue("shop", concurrency=10), Queue("shop", concurrency=2)


@activity("poll")
async def poll() -> None:
    """Do nothing."""


@durable
def kid() -> Flow[None]:
    """Make one call, which is in no queue."""
    yield from Compute("p", poll)


@durable("watch")
def watch_1(by_child: bool) -> Flow[None]:
    """Use the queue with its old limits."""
    yield from (CallWorkflow("p", kid) if by_child else Compute("p", poll)).queue(OLD)


@durable("watch", version=2, since=2)
def watch_2(by_child: bool) -> Flow[None]:
    """Use the queue with its new limits."""
    yield from (CallWorkflow("p", kid) if by_child else Compute("p", poll)).queue(NEW)


REGISTRY = Registry(workflows=[kid, watch_1, watch_2], activities=[poll])


async def limit_after(node, *workflows, by_child=False):
    """Start a run of each workflow in turn, and return the queue's concurrency."""
    for each in workflows:
        await node.start_run(each.at(each.version), [by_child])
        await asyncio.sleep(2)
    await asyncio.sleep(2)
    return (await node.queues())[0].concurrency


@pytest.mark.sampled
@pytest.mark.parametrize("by_child", [False, True])
@run
async def test_a_queue_has_the_limits_of_the_version_that_takes_the_new_runs(by_child):
    """A canary's apply once it is promoted, and a rollback restores the others without a further call."""
    async with virtual_node(REGISTRY) as node:
        await node.set_version("watch", 2, "active", percent=10)
        assert await limit_after(node, watch_1, watch_2, by_child=by_child) == 10
        await node.set_version("watch", 2, "active", percent=100)
        assert await limit_after(node) == 2
        await node.set_version("watch", 2, "retiring")
        assert await limit_after(node) == 10


@pytest.mark.warns("replace those that the registry has")
@run
async def test_a_rollback_restores_the_limits_of_the_registry():
    """Version 1 has made no call since the node started."""
    registry = Registry(workflows=[kid, watch_1, watch_2], activities=[poll], queues=[OLD])
    async with virtual_node(registry) as node:
        assert await limit_after(node, watch_2) == 2
        await node.set_version("watch", 2, "retiring")
        assert await limit_after(node) == 10


@pytest.mark.long
@pytest.mark.parametrize("order", [(watch_1, watch_2), (watch_2, watch_1)])
@run
async def test_a_hold_survives_the_repeated_declarations_of_two_versions(order):
    """A new process has no memory of what the previous one declared."""
    async with virtual_node(REGISTRY) as node:
        services = node.engine.services
        assert await limit_after(node, *order) == 2
        await node.set_queue("shop", concurrency=0)
        services.declarations = Declarations(
            services.routing, services.queues, services.starts.loader
        )
        assert await limit_after(node, *order) == 0


def declare(group, source, concurrency, *, defers=False):
    """Apply a declaration, and return whether it took effect."""
    result = group.set("shop", concurrency=concurrency, declared=True, source=source, defers=defers)
    return result == ["ok", "set"]


@pytest.mark.parametrize("held", [0, 3])
def test_only_new_limits_replace_those_of_an_operator(held):
    """That also holds if the operator's limits equal the last declaration."""
    group, places = Queues(), [("registry", 1), ("a@1", 2), ("caller", 4), ("b@1", 3)]
    assert all(declare(group, *each) for each in places * 2)
    group.set("shop", concurrency=held)
    assert not any(declare(group, *each) for each in places * 2)
    assert declare(group, "a@2", 5)


def test_a_registry_that_returns_to_earlier_limits_has_changed():
    """A process has only one declaration of a queue in its registry."""
    group = Queues()
    assert [declare(group, "registry", each) for each in (1, 2)] == [True, True]
    group.set("shop", concurrency=0)
    assert [declare(group, "registry", each) for each in (2, 1)] == [False, True]


def test_a_deferring_version_replaces_only_its_own_limits():
    """So an edit applies to an older version for as long as no other has used the queue."""
    group = Queues()
    assert declare(group, "a@1", 1, defers=True)
    assert declare(group, "a@1", 2, defers=True)
    assert not declare(group, "a@2", 2)
    assert [declare(group, "a@1", each, defers=True) for each in (2, 3)] == [False, False]
