"""What groups tell each other arrives once, whatever is lost, late or led by another node."""

from __future__ import annotations

import asyncio

import pytest

from raftoral.codec import pack
from raftoral.ids import Index, RunId, Version
from raftoral.machines import commands, send_queue
from raftoral.machines.children.children import Parent
from raftoral.machines.placement import owned_slots
from raftoral.machines.records import runs
from raftoral.replay.history import (
    ChildEnded,
    RunStarted,
)
from tests.machines.checks import check_indexes
from tests.runtime.control.send_queues import Group, World, ending, goes_on
from tests.virtual import run

pytestmark = pytest.mark.long


async def story(world: World, parents: int, *, leave_early: bool = False) -> dict[str, str]:
    """Play until everything has come to rest; return how each run ended."""
    for number in range(parents):
        world.start(f"p{number}", "parent")
    for turn in range(3_000):
        await asyncio.sleep(0)
        world.play(leave_early)
        if world.loss and turn % 50 == 0:
            world.change_leader(world.chance.choice(sorted(world.logs)))
            world.down = {world.chance.choice(sorted(world.logs))} if turn % 100 else set()
            world.move_slots()
    world.down, world.loss = set(), 0.0
    for group in world.logs:
        world.commit(group, commands.OwnSlots(owned_slots((world.count,), group)).encode())
    async with asyncio.timeout(30):
        while not all(at_rest(group) for group in world.logs.values()):
            world.play(leave_early)
            await asyncio.sleep(0.001)
    world.close()
    for group in world.logs.values():
        check_indexes(group.state)
        assert set(group.began.values()) <= {1}, "a run began twice"
    return {
        run_id: run.status
        for group in world.logs.values()
        for run_id in group.began
        if (run := world.find(run_id)) is not None
    }


def at_rest(group: Group) -> bool:
    """Tell whether a group has told everything, and nothing goes on but what was abandoned."""
    started = [runs.find(group.state, RunId(run_id)) for run_id in group.began]
    return send_queue.count(group.state) == 0 and not any(
        run is not None and (run.is_referenced or (run.live and not run.id.endswith("/c2")))
        for run in started
    )


def check_parents(world: World, parents: int, *, leave_early: bool) -> None:
    """Check that each awaited child is told once, with its own end."""
    for number in range(parents):
        events = world.history(f"p{number}")
        told = [event for event in events if isinstance(event, ChildEnded)]
        assert len({event.path for event in told}) == len(told), "an end was told twice"
        assert {event.path for event in told} <= {"c0", "c1", "c4", "c5"}, "nobody awaited it"
        for event in told:
            if event.path == "c4":
                assert event.value == ["UnknownDefinition", "no workflow is called 'unknown'", {}]
            elif event.path == "c5":
                assert event.value == ["InvalidInput", "input.n: expected a text", {}]
            else:
                end = ending(f"p{number}/0/{event.path}")
                assert (event.ok, event.value) == (end.status == "completed", end.value)
        if not leave_early:
            never = {f"c{n}" for n in (0, 1) if goes_on(f"p{number}/0/c{n}")}
            assert {event.path for event in told} == {"c0", "c1", "c4", "c5"} - never


@pytest.fixture(autouse=True)
def _hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RETRY_FIRST_S", "RETRY_MAX_S", "LOW_MARK_INTERVAL_S"):
        monkeypatch.setattr(f"raftoral.runtime.control.delivery.send_queues.{name}", 0.001)


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("leave_early", [False, True], ids=["waiting", "leaving"])
@pytest.mark.parametrize("seed", range(6))
def test_children_begin_once_and_their_ends_are_told_once(seed: int, leave_early: bool) -> None:
    """With lost, late and repeated commands and new leaders, each child begins and is told once."""

    async def main() -> None:
        world = World(3, seed, loss=0.1)
        await story(world, 6, leave_early=leave_early)
        check_parents(world, 6, leave_early=leave_early)

    run(main())


def test_whether_parent_and_child_share_a_group_makes_no_difference() -> None:
    """Over one group and over four, every run ends in the same way."""

    async def ends(groups: int) -> dict[str, str]:
        return await story(World(groups, seed=1), 8)

    assert asyncio.run(ends(1)) == asyncio.run(ends(4))


def test_a_started_run_says_from_whom_it_is() -> None:
    """A child's history begins with its parent; its input is that of the ask."""

    async def main() -> None:
        world = World(2, seed=3)
        await story(world, 1)
        started = world.history("p0/0/c1")[0]
        assert isinstance(started, RunStarted)
        assert (started.name, started.version, started.parent) == ("child", 1, "p0")
        assert started.input == {"n": 1}

    run(main())


def test_a_leader_that_has_not_heard_of_the_groups_carries_once_it_has() -> None:
    """After a start a node may lead one group before it knows of group 0's: nothing fails by it."""

    async def main() -> None:
        world = World(2, seed=3)
        world.start("p0", "parent")
        world.play(leave_early=False)
        world.knows_groups = False
        for group in world.logs:
            world.change_leader(group)
        await asyncio.sleep(1)
        world.knows_groups = True
        await story(world, 1)
        check_parents(world, 1, leave_early=False)

    run(main())


def test_a_refusal_with_an_id_of_its_own_is_recorded_in_the_group_of_that_id() -> None:
    """The ids of eight detached children are taken, so their records get a suffix."""

    async def main() -> None:
        world = World(4, seed=3)
        for number in range(8):
            world.start(f"p{number}", "parent")
            parent = Parent(f"p{number}", 0, "c2", False, Index(1_000_000))
            taken = commands.StartRun(
                parent.child(), "child", Version(1), "m", pack([]), Index(1), parent=parent.encode()
            )
            world.commit(world.group_of(taken.run_id), taken.encode())
        await story(world, 0)
        settled = [each for group in world.logs.values() for each in group.settled]
        assert sum("~refused-" in each for each in settled) == 8

    run(main())
