"""Which steps of a terminated run get a bar from a member that has no current replay."""

import asyncio

import pytest

from raftoral import Compute, Flow, Parallel, ReceiveSignal, activity, workflow
from raftoral.machines.commands import Park, Terminate
from raftoral.owner.stalls import CRASH_REASON
from raftoral.replay import transactional
from raftoral.runtime.execution.driver.fences import Fences
from tests.runtime.executors import cluster, registry, run


@activity("post")
async def post(seconds: int) -> None:
    """Stand in for a transactional function."""
    await asyncio.sleep(seconds)


@pytest.mark.parametrize(
    "state", ["not replayed", "lagging", "looping", "crashing", "without tables"]
)
@run
async def test_another_member_bars_the_open_steps_of_a_frozen_owner(state, monkeypatch):
    """Code that loops in one branch hides no step of another, and code that crashes nodes is not run."""
    bars, loops = [], []
    monkeypatch.setattr(transactional, "DECLARED", set() if state == "without tables" else {"post"})
    monkeypatch.setattr(Fences, "applies", lambda *_: not owner.alive)
    monkeypatch.setattr(Fences, "_enqueue", lambda _, probe, **__: bars.append(probe.context.path))

    def listen():
        yield from ReceiveSignal("go")
        made.watchdog.forever += loops
        while loops:
            pass

    @workflow("w", version=1)
    def w() -> Flow[None]:
        yield from Compute("done", post, 1)
        yield from Parallel("both", a=Compute("open", post, 1_000), b=listen())

    async with cluster(registry(w), registry(w)) as made:
        made.start("r", w)
        owner = made.owner("r")
        other = next(each for each in made.members if each is not owner).executor
        await asyncio.sleep(0.5)
        if state == "lagging":
            assert other.attempted_steps("r")
            monkeypatch.setattr(other, "_process", lambda _: None)
        made.signal("r", "go", "1", None)
        await asyncio.sleep(2)
        owner.alive = False
        loops += [True] * (state == "looping")
        if state == "crashing":
            made.do(Park("r", made.find("r").epoch, f"{CRASH_REASON}twice"))
        made.do(Terminate("r", ""))
        await asyncio.sleep(1)
        assert bars == ([] if state in ("crashing", "without tables") else ["both/a/open"])
