"""Positional arguments across releases."""

import asyncio

import pytest

from raftoral import BlockingNode, Client, DefinitionRefused, InvalidInput, Registry, activity
from raftoral.cli import main
from raftoral.registry.positions import bind_by_name
from tests.runtime.remote.rig import Site, in_virtual_time
from tests.runtime.virtual_node import virtual_node


@activity("resize", task=True)  # raftoral: allow RPY38 because it is a caller of release 1
async def old(image: str, höhe: int = 1) -> list[int]:
    """Be the first release. Its second name does not fit a header."""
    return [0, höhe]


@activity("resize", task=2)  # raftoral: allow RPY38 because callers send the names
async def new(image: str, width: int = 0, höhe: int = 1) -> list[int]:
    """Insert a parameter."""
    return [width, höhe]


@pytest.mark.parametrize(
    ("sent", "now", "bound"),
    [
        ("a,b", "abc", [1, 2]),
        ("a,b", "ax", [1, 2]),
        ("a,b", "bc", {"a": 1, "b": 2}),
        ("a,b", "ba", {"a": 1, "b": 2}),
        ("a,b", "axb", {"a": 1, "b": 2}),
        ("a,b", "xyb", {"x": 1, "b": 2}),
        ("a,b,c", "ac", {"a": 1, "b": 2}),
        ("a,a", "xa", [1, 2]),
    ],
)
def test_names_decide_unless_they_were_renamed(sent, now, bound):
    """A removed name is kept for validation, and a malformed header loses no value."""
    assert bind_by_name([1, 2], sent, [*now], [*now]) == bound


@in_virtual_time
async def test_an_optional_parameter_may_take_the_name_of_a_renamed_one():
    """By name, the renamed one would have no value."""

    @activity("resize", task=2)
    async def renamed(file: str, höhe: int = 1, image: bytes = b"") -> list[int]:
        return [len(file), höhe]

    async with virtual_node(Registry(activities=[renamed])) as node:
        assert await node.run(old.task, "cat", 9) == [3, 9]


@in_virtual_time
async def test_a_newer_callers_value_reaches_no_other_parameter():
    """That is the other half of a rolling deploy."""
    async with virtual_node(Registry(activities=[old])) as node:
        with pytest.raises(InvalidInput, match="width"):
            await node.run(new.task, "cat", 9)
        assert await node.run(new.task, "cat") == [0, 1]


@in_virtual_time
async def test_names_alone_do_not_replace_a_schedule():
    """That would skip its missed times."""
    async with virtual_node(Registry(activities=[new])) as node:
        first = await node.put_schedule("s", "resize", ["cat", 9], when="every 10s")
        second = await node.put_schedule("s", new.task, ["cat", 9], when="every 10s")
        assert (second.revision, second.next_at) == (first.revision, first.next_at)
        assert second.spec.parameters
        await node.put_schedule("s", old.task, ["cat", 9], when="every 10s")
        await asyncio.sleep(12)
        assert [each.result for each in await node.list()] == [[0, 9]]


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_release_moves_no_argument(tmp_path, caplog, is_encrypted):
    """Repeats stay duplicates, and the check names only the schedules that have no names."""
    options = {"data": tmp_path / "data", "http": "127.0.0.1:0", "trust": "all", "groups": 1}
    if is_encrypted:
        options["encryption"] = str(tmp_path / "keys")
        main(["keys", "create", options["encryption"]])
    with BlockingNode(Registry(activities=[old]), **options) as node:
        node.start(old.task, "cat", 9, id="listed", request="q").result()
        node.run(old.task, image="cat", höhe=9, id="named")
        node.start_run(old.task, ["cat"], delay="1d")
        for name, target in (("known", old.task), ("bare", "resize"), ("idle", "resize")):
            node.put_schedule(name, target, ["cat", 9], when="@yearly")
        node.pause_schedule("idle")
    with pytest.raises(DefinitionRefused, match=r'keep `@activity\("resize", task=True\)`'):
        BlockingNode(
            Registry(activities=[activity("scale", task=True)(old.function)]), **options
        ).start()
    with BlockingNode(Registry(activities=[new]), **options) as node, Client(node.url) as client:
        for caller, task in (node, old.task.at(1)), (client, old.task):
            assert caller.start(task, "cat", 9, id="listed", request="q").result() == [0, 9]
            assert caller.run(task, "cat", 9, id="named") == [0, 9]
            assert caller.run(task, "dog", 7) == [0, 7]
            assert caller.run("resize", "dog", 7) == [7, 1]
        node.put_schedule("bare", "resize", {"image": "cat", "höhe": 9}, when="@yearly")
        for name in ("known", "bare"):
            assert node.wait(node.trigger_schedule(name)).result == [0, 9]
    assert [f"schedule {name} gives" in caplog.text for name in ("known", "bare", "idle")] == [
        False,
        True,
        True,
    ]


@activity("report", task=True)
async def two_names(customer: str = "", account: str = "") -> str:
    """Have a deprecated parameter before its successor."""
    return account or customer


@activity("report", task=2)
async def merged(account: str = "") -> str:  # raftoral: allow RPY38 because callers send names
    """Drop the deprecated one."""
    return account


@activity("report", task=3)
async def split(region: str = "", account: str = "") -> str:
    """Insert a parameter that no earlier version had."""
    return account or region


@in_virtual_time
async def test_the_value_of_a_dropped_parameter_is_refused(tmp_path):
    """By position it would go to another one. A schedule is paused, and put again after the release."""
    async with Site(tmp_path) as site:
        await site.add(0, registry=Registry(activities=[two_names]))
        await site.client.put_schedule("s", two_names.task, ["acme"], when="@yearly")
        await site.client.pause_schedule("s")
        await site.stop(0)
        await site.add(0, registry=Registry(activities=[merged]))
        node = site.client
        with pytest.raises(InvalidInput, match="customer"):
            await node.run(two_names.task, "acme")
        with pytest.raises(InvalidInput, match="region"):
            await node.run(split.task, "north")
        await node.put_schedule("s", merged.task, ["acme"], when="@yearly")
        assert (await node.wait(await node.trigger_schedule("s"))).result == "acme"
