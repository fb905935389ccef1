"""Labels are set by the first start, inherited, and found through the index."""

import asyncio
import uuid

import pytest

from raftoral import (
    CallWorkflow,
    Checkpoint,
    Compute,
    InvalidInput,
    ReceiveSignal,
    Registry,
    activity,
    current_attempt,
    durable,
)
from raftoral.interface.explanations import literal
from raftoral.interface.operations.runs import Start
from raftoral.machines import keyspace
from raftoral.machines.records import runs
from raftoral.runtime.visibility import listing
from raftoral.runtime.visibility.filters import where_of
from raftoral.testing import World
from tests.runtime.remote.rig import cluster, in_virtual_time
from tests.runtime.virtual_node import virtual_node

ACME, OTHER = {"tenant": "acme"}, {"tenant": "other"}


@activity("read")
async def read() -> dict:
    """Return the labels of the run."""
    return current_attempt().labels


@durable
def child():
    """Return what its activity sees."""
    return (yield from Compute("read", read))


@durable(search=("labels",))
def parent(labels: str = ""):
    """Call a child after a signal. A parameter and a checkpoint have the name of the option."""
    yield from Checkpoint("labels", labels)
    yield from ReceiveSignal("go")
    return (yield from CallWorkflow("child", child))


REGISTRY = Registry(workflows=[parent, child], activities=[read])


async def found(node, where):
    """Return the ids of the runs that match."""
    return {each.id for each in await node.list(where=where)}


@pytest.mark.warns("joined an existing run")
@in_virtual_time
async def test_the_first_labels_outlast_every_transition_and_go_with_the_run():
    """A join, a replacement, a retry, a restart by a signal, and a fork."""
    async with virtual_node(REGISTRY) as node:
        await node.start_run("parent", id="r", labels=ACME, request="first")
        for options in ({"request": "first"}, {}):
            await node.start_run("parent", id="r", labels=OTHER, **options)
        await node.terminate("r")
        await node.start_run("parent", id="r", labels=OTHER, policy="retry_failed")
        await node.terminate("r")
        await node.retry("r")
        await node.fork("r", 1, new_id="f")
        for run in "rrf":
            await node.signal(run, "go", start="parent", labels=OTHER)
            assert (await node.wait(run)).result == ACME
        assert len(await found(node, 'labels.tenant == "acme"')) == len(await node.list()) == 5
        index = keyspace.LISTS + runs.label_facet("tenant", "acme")
        states = [each.state for group, each in node.engine.host.groups.items() if group]
        assert len([row for state in states for row in state.scan(index)]) == 5
        for run in "rf":
            await node.delete(run)
        await asyncio.sleep(5)
        assert [row for state in states for row in state.scan(index)] == []


@in_virtual_time
async def test_filters_read_only_the_runs_with_the_label(monkeypatch):
    """Also while they wait in a queue. A run without the label matches no comparison."""
    odd = {
        "workflow": '<b>"{x}\\ =\u00a0\u2028é',
        "in": "",
        "true": "1",
        "Id_2": "x",
        "checkpoints": "y",
    }
    async with virtual_node(REGISTRY) as node:
        await node.set_queue("q", concurrency=1)
        for run, labels in (("odd", odd), ("a", ACME), ("o", OTHER)):
            await node.start_run("parent", id=run, labels=labels, queue="q")
        await node.start("parent", labels="an argument", id="none")
        await asyncio.sleep(1)
        assert await found(node, 'checkpoints.labels == "an argument"') == {"none"}
        assert await found(node, 'labels.tenant != "acme"') == {"o"}
        assert await found(node, 'not labels.tenant > "b"') == {"a"}
        assert (await node.count(where='labels.tenant in ["acme", "other"]'))[0].runs == 2
        for name, value in odd.items():
            assert await found(node, f"labels.{name} == {literal(value)}") == {"odd"}
        examined = []
        monkeypatch.setattr(
            listing, "find", lambda state, id: examined.append(id) or runs.find(state, id)
        )
        assert await found(node, 'labels.tenant == "acme" and status == "paused"') == {"a"}
        assert examined == ["a"]
    with pytest.raises(InvalidInput, match="a label must be compared with"):
        where_of("labels.tenant == 7")


@pytest.mark.parametrize(
    ("labels", "message"),
    [
        ("tenant=acme", "must be a mapping"),
        ({f"n{n}": "" for n in range(17)}, "at most 16 items, not 17"),
        ({"tenant-id": "a"}, "must be named by a letter"),
        ({7: "a"}, "must be named by a letter"),
        ({"tenant": 7}, "tenant must be a string"),
        ({"tenant": "a" * 201}, "at most 200 characters"),
        ({"tenant": "a\nadmin=yes"}, "without control characters"),
        ({"tenant": "\ud800"}, "surrogates"),
    ],
)
def test_invalid_labels_are_refused_by_the_caller(labels, message):
    """The error names the cause."""
    with pytest.raises(InvalidInput, match=f"labels.*{message}"):
        Start("parent", labels=labels)


def test_the_world_has_labels():
    """A UUID counts as its string."""
    world, tenant = World(REGISTRY, real=True), uuid.uuid4()
    world.signal("r", "go", start=parent, labels={"tenant": tenant})
    world.run()
    assert world.result("r") == {"tenant": str(tenant)}


@in_virtual_time
async def test_a_worker_is_sent_the_labels(tmp_path):
    """Its activity reads them."""
    async with cluster(tmp_path) as site:
        await site.worker(read)
        run = await site.client.start_run("one", ["read", []], labels=ACME)
        assert await run.result() == ACME
