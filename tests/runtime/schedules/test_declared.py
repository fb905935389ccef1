"""A `Schedule` comes, changes and goes with the releases of one node."""

import asyncio
from datetime import UTC, datetime
from types import ModuleType

import pytest

from raftoral import (
    Flow,
    InvalidInput,
    ReceiveSignal,
    Registry,
    Schedule,
    Sleep,
    ThisRun,
    UsageError,
    durable,
)
from raftoral.advice import slips
from raftoral.replay.history import decode
from raftoral.runtime.schedules.declared import DeclaredSchedules
from raftoral.storage.memory import MemoryDisk, MemoryNodeStore
from raftoral.testing import World
from tests.runtime.virtual_node import virtual_node
from tests.virtual import in_virtual_time


@durable
def report(team: str = "all") -> Flow[datetime | None]:
    """Return the scheduled time."""
    yield from Sleep("1ms")
    return (yield from ThisRun()).scheduled


@durable
def hanging() -> Flow[None]:
    """Stay live."""
    yield from ReceiveSignal("go", unattended=True)


EARLY = Schedule("s", report, ["sales"], when="0 3 * * *", zone="Asia/Tokyo")
LATE = Schedule("s", report, when="0 4 * * *")
OFTEN = Schedule("s", report, when="every 2s")


def releases():
    """Return a function that starts a node with some schedules, always on one disk."""
    disk = MemoryDisk()
    return lambda *schedules: virtual_node(
        Registry(workflows=[report, hanging], schedules=schedules), store=MemoryNodeStore(disk)
    )


@pytest.mark.long
@in_virtual_time
async def test_a_schedule_follows_the_releases_and_keeps_its_pause():
    """A declaration is whole, a restart changes nothing, and a rollback restores the pause too."""
    release = releases()
    async with release(EARLY) as node:
        await node.pause_schedule("s", reason="audit")
        first = await node.schedule("s")
        assert (first.declared, first.spec.zone) == (True, "Asia/Tokyo")
    async with release(EARLY) as node:
        assert (await node.schedule("s")).revision == first.revision
    async with release(LATE) as node:
        view = await node.schedule("s")
        assert (view.spec.when, view.spec.zone, view.paused) == ("0 4 * * *", "UTC", True)
    async with release() as node:
        assert await node.schedules() == []
    async with release(EARLY) as node:
        view = await node.schedule("s")
        assert (view.spec, view.paused) == (first.spec, True)


@pytest.mark.long
@in_virtual_time
async def test_a_time_during_the_downtime_of_a_release_follows_that_release(monkeypatch):
    """The check of the code takes a while, and the old schedule must not fire meanwhile."""
    start, release = DeclaredSchedules.start, releases()

    async def after_a_check(self):
        await asyncio.sleep(3)
        await start(self)

    async with release(OFTEN) as node:
        await node.put_schedule("s", report, when="", catch_up="1h", edit=True)
        assert (await node.schedule("s")).spec.when == "every 2s"
        await asyncio.sleep(0.5)
        before = len(await node.list())
    await asyncio.sleep(20)
    monkeypatch.setattr(DeclaredSchedules, "start", after_a_check)
    async with release() as node:
        assert len(await node.list()) <= before + 1  # One may have started during the stop.


@pytest.mark.long
@in_virtual_time
@pytest.mark.parametrize("down_s", [1.5, 3, 20])
async def test_a_time_during_the_downtime_takes_the_new_input(down_s):
    """Whether it has just passed, or long ago."""
    release = releases()
    async with release(Schedule("s", report, ["old"], when="every 2s")) as node:
        await asyncio.sleep(0.5)
        before = {each.id for each in await node.list()}
    await asyncio.sleep(down_s)
    async with release(Schedule("s", report, ["new"], when="every 2s")) as node:
        await asyncio.sleep(10)
        later = [await node.history(each.id) for each in await node.list() if each.id not in before]
        assert {decode(each.events[0]).input["team"] for each in later} == {"new"}


@pytest.mark.long
@in_virtual_time
async def test_an_edit_lasts_until_the_declaration_changes():
    """Code that is no operator can neither replace nor drop the schedule."""
    release = releases()
    async with release(EARLY) as node:
        with pytest.raises(UsageError, match="declared by a `Schedule`"):
            await node.put_schedule("s", report, ["x"], when="@daily", zone="UTC")
        with pytest.raises(UsageError, match="declared by a `Schedule`"):
            await node.drop_schedule("s")
        await node.put_schedule("s", report, when="@weekly", edit=True)
    async with release(EARLY) as node:
        view = await node.schedule("s")
        assert (view.spec.when, view.spec.zone, view.edited) == ("@weekly", "Asia/Tokyo", True)
    async with release(LATE) as node:
        view = await node.schedule("s")
        assert (view.spec.when, view.edited) == ("0 4 * * *", False)


@pytest.mark.long
@in_virtual_time
async def test_a_declaration_takes_over_a_put_schedule_and_gives_it_back():
    """The previous release still makes its call at each start. Other schedules are not touched."""
    release = releases()
    async with release() as node:
        for each in ("s", "other"):
            await node.put_schedule(each, report, when="@daily")
    async with release(LATE) as node:
        with slips.capture() as told:
            assert (await node.put_schedule("s", report, when="@daily")).spec.when == "0 4 * * *"
        assert "keeps the settings of its `Schedule`" in told[0].message
    async with release() as node:
        await node.put_schedule("s", report, when="@daily")
        await asyncio.sleep(3)
        assert [(each.id, each.spec.when, each.declared) for each in await node.schedules()] == [
            ("other", "@daily", False),
            ("s", "@daily", False),
        ]


@pytest.mark.long
@in_virtual_time
async def test_a_node_without_an_application_removes_nothing():
    """An operator may start one to look at the data."""
    disk = MemoryDisk()
    for registry in (Registry(schedules=[LATE]), Registry()):
        async with virtual_node(registry, store=MemoryNodeStore(disk)) as node:
            assert [each.id for each in await node.schedules()] == ["s"]


@pytest.mark.long
@in_virtual_time
async def test_a_registry_of_schedules_alone_changes_and_removes_them():
    """Their workflow is in a `.rwf` file."""
    disk = MemoryDisk()
    async with virtual_node(Registry(), store=MemoryNodeStore(disk)) as node:
        await node.deploy("workflow nightly version 1 () {\n  sleep 1s\n}")
    for times in ({"a": "@daily", "b": "@daily"}, {"a": "@weekly"}):
        code = Registry.of(*(Schedule(key, "nightly", when=when) for key, when in times.items()))
        async with virtual_node(code, store=MemoryNodeStore(disk)) as node:
            assert {each.id: each.spec.when for each in await node.schedules()} == times


@pytest.mark.long
@in_virtual_time
async def test_a_run_reads_its_scheduled_time():
    """A run that a caller starts has none."""
    async with releases()(OFTEN) as node:
        await asyncio.sleep(2)
        at = datetime.fromisoformat((run_id := (await node.list())[-1].id).partition("@")[2])
        assert (await node.wait(run_id)).result == at
        assert await node.run(report, id="s@2021-05-01T00:00:00Z-mine") is None


@pytest.mark.long
@in_virtual_time
async def test_a_schedule_that_keeps_skipping_needs_attention():
    """The cause names the run that is in the way, and ends when the schedule starts another."""
    async with releases()(Schedule("s", hanging, when="every 2s")) as node:
        await asyncio.sleep(3)
        assert (await node.attention()).causes == []
        await asyncio.sleep(6)
        (cause,) = (await node.attention()).causes
        assert (cause.kind, cause.examples) == ("skipping", [(await node.schedule("s")).current])
        await node.signal(cause.examples[0], "go")
        await asyncio.sleep(3)
        assert (await node.attention()).causes == []


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"when": "61 * * * *"}, "61"),
        ({"zone": "Mars/Olympus"}, "Mars/Olympus"),
        ({"overlap": "queue"}, "overlap"),
        (
            {"start": datetime(2031, 1, 1, tzinfo=UTC), "end": datetime(2030, 1, 1, tzinfo=UTC)},
            "after",
        ),
        ({"input": [3]}, "team"),
        ({"input": {"taem": "a"}}, "taem"),
    ],
)
def test_a_wrong_declaration_is_refused_with_its_cause(options, cause):
    """No node is needed for that."""
    with pytest.raises(InvalidInput, match=f"schedule s: .*{cause}"):
        Registry(schedules=[Schedule("s", report, **{"when": "@daily"} | options)])


def test_a_module_that_has_lost_its_only_schedule_is_refused_with_the_way_on():
    """The release that removes the schedule still lists the module."""
    with pytest.raises(UsageError, match=r"remove the module from `Registry\.of`"):
        Registry.of(report, ModuleType("shop.app"))


def test_two_declarations_of_one_id_must_agree():
    """Otherwise the order of the modules would decide."""
    assert [*Registry.of(LATE, Schedule("s", report, when="0 4 * * *")).schedules] == ["s"]
    with pytest.raises(UsageError, match="declared twice"):
        Registry.of(EARLY, LATE)


def test_a_world_fires_schedules_as_its_clock_advances():
    """`run` alone returns, although the schedule never ends."""
    world = World(Registry.of(LATE, Schedule("stuck", hanging, when="@daily")))
    start = datetime.fromtimestamp(world.clock / 1000, UTC)
    world.run()
    world.advance("5d")
    assert (world.clock / 1000 - start.timestamp()) == 5 * 86_400
    at = start.replace(day=start.day + 2, hour=4, minute=0, second=0)
    assert world.result(f"s@{at:%Y-%m-%dT%H:%M:%SZ}") == at
    assert [each.kind for each in world.attention().causes] == ["skipping"]
