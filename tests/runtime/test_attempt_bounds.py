"""Every repetition of a step is bounded, and failed attempts do not fill a history."""

import asyncio

import pytest

from raftoral import (
    Compute,
    Flow,
    ForEach,
    Registry,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
    remember,
)
from raftoral.owner import capacity
from raftoral.replay.history import AttemptFailed, Remembered
from raftoral.testing.world import World
from raftoral.values.limits import LARGE_BYTES_MAX, VALUE_BYTES_MAX


def world_of(work, flow=None):
    """Return a world whose run calls ``work`` with three attempts, or else runs ``flow``."""
    step = activity("work")(work)

    @durable
    def only() -> Flow[object]:
        return (yield from (flow(step) if flow else Compute("work", step).retry(3)))

    world = World(Registry(workflows=[only], activities=[step]), real=True)
    world.start("only")
    return world


def crash_after_each(world, kind):
    """Lose the owner after every event of one kind."""
    world.settled = lambda _run, event: isinstance(event, kind) and world.crash_soon()


@pytest.mark.sampled
@pytest.mark.parametrize("stable", [0, 2])
@pytest.mark.parametrize("period", [1, 2])
@pytest.mark.parametrize("crashes", [False, True])
def test_parts_with_changing_names_renew_no_attempts(stable, period, crashes):
    """A new owner knows how far earlier attempts got."""

    async def work() -> None:
        for number in range(stable):
            await remember(f"stable-{number}", int)
        await remember(f"at-{current_attempt().attempt // period}", int)
        raise OSError

    world = world_of(work)
    if crashes:
        crash_after_each(world, AttemptFailed)
    world.run()
    world.resolve("run", "work", "fail")
    world.run()
    with pytest.raises(WorkflowFailed) as failed:
        world.result()
    assert (len(world.attempts_made), failed.value.details) == (3, {})


def test_nested_parts_and_parts_out_of_order_are_progress():
    """Each attempt fills the first gap, before it recalls the later parts."""

    async def book() -> None:
        for page in range(5):
            await remember(f"page-{page}", int)

    async def work() -> int:
        attempt = current_attempt().attempt
        await remember("book", book)
        for number in range(8 - attempt, 8):
            await remember(f"n-{number}", int)
        if attempt < 8:
            raise OSError
        return attempt

    world = world_of(work)
    world.run()
    assert world.result() == 8


@pytest.mark.parametrize(("continues", "status"), [(True, "completed"), (False, "parked")])
def test_only_progress_excuses_lost_owners(continues, status):
    """The activity ends its process after each part."""

    async def work() -> None:
        attempt = current_attempt().attempt
        for number in range(10) if attempt < 20 else ():
            await remember(f"n-{number}" if continues else f"n-{attempt}-{number}", int)

    def settled(_run, event):
        if isinstance(event, Remembered):
            world.clock += 10
            world.crash_soon()

    world = world_of(work)
    world.settled = settled
    world.run()
    assert world.status("run") == status


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["directly", "wrapped", "in a group", "handled"])
def test_a_part_that_cannot_be_stored_is_done_once(way):
    """Only an activity that handles the refusal, and then fails for another reason, is retried."""
    calls = []

    async def draw() -> bytes:
        calls.append(way)
        return bytes(LARGE_BYTES_MAX)

    async def work() -> None:
        if way == "in a group":
            async with asyncio.TaskGroup() as group:
                group.create_task(remember("image", draw))
        try:
            await remember("image", draw)
        except WorkflowFailed as error:
            if way == "directly":
                raise
            if way == "wrapped":
                raise RuntimeError from error
        raise OSError

    world = world_of(work)
    world.run()
    assert (world.events()[-1].held, len(calls)) == ("work", 3 if way == "handled" else 1)


def test_a_part_for_which_the_history_has_no_room_is_done_once(monkeypatch):
    """The refusal depends on the size of the result, so it comes after the work."""
    monkeypatch.setattr("raftoral.replay.history.LARGE_HISTORY_BYTES_MAX", VALUE_BYTES_MAX + 5_000)
    calls = []

    async def work() -> None:
        await remember("image", lambda: calls.append(1) or bytes(6_000))

    world = world_of(work)
    world.run()
    assert (world.events()[-1].held, calls) == ("work", [1])


@pytest.mark.parametrize(
    ("limit", "value", "recorded"), [("FAILURE_EVENTS_MAX", 4, 4), ("LARGE_FAN_OUT", 5, 0)]
)
def test_failures_beyond_their_share_stay_out_of_the_history(monkeypatch, limit, value, recorded):
    """A new owner still continues the count of each step."""
    monkeypatch.setattr(capacity, limit, value)

    def work() -> None:
        raise OSError

    def flow(step):
        yield from ForEach(
            "rows", range(6), lambda _: Compute("row", step).raises(OSError).retry(3), limit=2
        ).tolerate()

    world = world_of(work, flow)
    world.at("1500ms", world.crash)
    world.run()
    assert world.status("run") == "completed"
    assert len(world.attempts_made) == 18
    assert sum(isinstance(event, AttemptFailed) for event in world.events()) == recorded
