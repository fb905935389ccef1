"""`show` counts the items of each open `ForEach`."""

import asyncio
from dataclasses import astuple
from types import SimpleNamespace

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    ForEach,
    Parallel,
    ReceiveSignal,
    Registry,
    Sleep,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.machines.cluster import planner
from tests.harness.sim.stack.service import Service
from tests.runtime import executors
from tests.runtime.virtual_node import virtual_node


def item(how):
    """Return, fail, or wait for a signal."""
    if how == "fail":
        raise WorkflowFailed("Chosen")
    if how == "wait":
        yield from ReceiveSignal("go")


@durable
def flat(items: list[str]) -> Flow[None]:
    """Run two items at a time, and then wait."""
    yield from ForEach("items", items, item, limit=2).tolerate()
    yield from ReceiveSignal("end")


ITEMS = ["return", "fail", "return", "wait", "wait", "wait"]


async def progress(node, run="r"):
    """Return (path, total, done, failed, running, cancelled) of each group, after the run has come to rest."""
    await asyncio.sleep(1)
    return [*map(astuple, (await node.show(run)).progress)]


@pytest.mark.long
@pytest.mark.parametrize("is_evicted", [False, True])
@executors.run
async def test_the_counts_follow_the_items_until_the_group_ends(is_evicted):
    """A run that was evicted from the cache keeps them."""
    async with virtual_node(Registry(workflows=[flat])) as node:
        for executor in node.engine.executors.values() if is_evicted else ():
            executor.cached_runs_max = 0
        await node.start(flat, ITEMS, id="r")
        assert await progress(node) == [("items", 6, 2, 1, 2, 0)]
        assert any("r" in each.evicted for each in node.engine.executors.values()) == is_evicted
        for expected in ([("items", 6, 3, 1, 2, 0)], [("items", 6, 4, 1, 1, 0)], []):
            await node.signal("r", "go")
            assert await progress(node) == expected


@pytest.mark.long
@executors.run
async def test_nested_and_concurrent_groups_are_listed_outermost_first():
    """Other groups are not listed, and neither is the twenty-first."""

    @durable
    def nested(books: int) -> Flow[None]:
        def book(_number):
            return ForEach("pages", ["return", "wait"], item)

        shelf = ForEach("books", range(books), book, by=lambda n: f"b{n}")
        yield from Parallel("both", left=shelf, right=ForEach("other", ["wait"], item))

    async with virtual_node(Registry(workflows=[nested])) as node:
        await node.start(nested, 2, id="r")
        assert await progress(node) == [
            ("both/left/books", 2, 0, 0, 2, 0),
            ("both/right/other", 1, 0, 0, 1, 0),
            ("both/left/books[b0]/pages", 2, 1, 0, 1, 0),
            ("both/left/books[b1]/pages", 2, 1, 0, 1, 0),
        ]
        await node.start(nested, 30, id="many")
        assert len(await progress(node, "many")) == 20


@executors.run
async def test_an_item_runs_until_its_child_ends():
    """The child's own groups are in its own view."""

    @durable
    def parent() -> Flow[None]:
        yield from ForEach("kids", [["wait"], []], lambda items: CallWorkflow("kid", flat, items))

    async with virtual_node(Registry(workflows=[parent, flat])) as node:
        await node.start(parent, id="r")
        assert await progress(node) == [("kids", 2, 0, 0, 2, 0)]
        assert await progress(node, "r/0/kids[0]/kid") == [("items", 1, 0, 0, 1, 0)]
        await node.signal("r/0/kids[1]/kid", "end")
        assert await progress(node) == [("kids", 2, 1, 0, 1, 0)]


@pytest.mark.long
@executors.run
async def test_a_retried_attempt_is_running_and_a_retried_run_forgets_the_failure():
    """Items that the failure stopped are cancelled, and run again after the retry."""
    broken = True

    @activity("work", raises=ValueError)
    async def work() -> None:
        if broken:
            raise ValueError(current_attempt().attempt)

    def careful():
        try:
            yield from item("wait")
        finally:
            yield from Sleep("10s")

    @durable
    def fragile() -> Flow[None]:
        flaky = Compute("work", work).retry(2, first="5s")
        yield from ForEach("items", [item("return"), flaky, item("wait"), careful()], lambda x: x)

    async with virtual_node(Registry(workflows=[fragile], activities=[work])) as node:
        await node.start(fragile, id="r")
        assert await progress(node) == [("items", 4, 1, 0, 3, 0)]
        await asyncio.sleep(7)
        assert await progress(node) == [("items", 4, 1, 1, 1, 1)]
        assert (await node.reaches("r", "failed", 20)).progress == []
        broken = False
        await node.retry("r")
        await asyncio.sleep(7)
        assert await progress(node) == [("items", 4, 2, 0, 2, 0)]


@pytest.mark.long
@executors.run
async def test_a_parallel_loop_of_the_language_is_counted():
    """It has the path of its variable."""
    async with virtual_node(Registry()) as node:
        await node.deploy(
            "workflow w version 1 () { for n in [0, 1, 2] parallel limit 1 { sleep 1h * n } }"
        )
        await node.start_run("w", {}, id="r")
        assert await progress(node) == [("n", 3, 1, 0, 1, 0)]


class Flat(Service):
    """Nodes that have the workflow."""

    def registry(self):
        """Return the application."""
        return Registry(workflows=[flat])


@pytest.mark.long
def test_every_node_shows_the_same_counts_also_after_a_takeover(monkeypatch):
    """Two of the five nodes are not members of the run's group."""
    monkeypatch.setattr(planner, "next_move", lambda *_: SimpleNamespace(move=None))
    cluster = Flat(nodes=5)

    def check(numbers, expected):
        for number in numbers:
            views = cluster.ask(number, lambda engine: engine.services.lookup.show("r"))
            cluster.until(views.__len__)
            assert [*map(astuple, views[0].progress)] == [expected]

    cluster.begin(1, "r", "flat", ITEMS)
    cluster.until(lambda: cluster.find("r").length > 1)
    check(range(1, 6), ("items", 6, 2, 1, 2, 0))
    owner = cluster.find("r").owner
    cluster.nodes[owner].stand_still(100, asleep=False)
    cluster.until(lambda: cluster.find("r").owner not in (0, owner), 60)
    check({*range(1, 6)} - {owner}, ("items", 6, 2, 1, 2, 0))


@pytest.mark.long
def test_a_member_without_the_code_asks_the_owner(monkeypatch):
    """It still responds while the owner is frozen."""
    cluster = Flat()
    cluster.begin(1, "r", "flat", ITEMS)
    cluster.until(lambda: cluster.find("r").length > 1)
    owner = cluster.find("r").owner
    number = min({1, 2, 3} - {owner})
    monkeypatch.setattr(cluster, "registry", Registry)
    cluster.start_again(number)
    cluster.lead_elsewhere(owner)

    def shown():
        views = cluster.ask(number, lambda engine: engine.services.lookup.show("r"))
        cluster.until(views.__len__)
        assert (views[0].owner, bool(views[0].standing)) == (owner, bool(views[0].progress))
        return [*map(astuple, views[0].progress)]

    assert shown() == [("items", 6, 2, 1, 2, 0)]
    cluster.nodes[owner].stand_still(100, asleep=False)
    assert shown() == []
