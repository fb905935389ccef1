"""Which steps of a terminated run get a bar from a member that has no current replay."""

import asyncio

import pytest

from raftoral import Compute, Flow, Parallel, ReceiveSignal, activity, durable
from raftoral.codec import pack
from raftoral.machines.commands import Delete, Park, RetryRun, Settle, StartRun, Terminate
from raftoral.owner.stalls import CRASH_REASON
from raftoral.replay import transactional
from raftoral.replay.history import RunEnded, encode
from raftoral.runtime.execution.driver import terminations
from raftoral.runtime.execution.driver.fences import Fences
from tests.runtime.executors import cluster, registry, run


@activity("post")
async def post(seconds: int) -> None:
    """Stand in for a transactional function."""
    await asyncio.sleep(seconds)


@pytest.mark.parametrize("state", ["not replayed", "lagging", "looping", "crashing"])
@run
async def test_another_member_bars_the_open_steps_of_a_frozen_owner(state, monkeypatch):
    """Code that loops in one branch hides no step of another, and code that crashes nodes is not run."""
    bars, loops = [], []
    monkeypatch.setattr(transactional, "DECLARED", {"post"})
    monkeypatch.setattr(Fences, "applies", lambda *_: not owner.alive)
    monkeypatch.setattr(Fences, "_enqueue", lambda _, probe, **__: bars.append(probe.context.path))

    def listen():
        yield from ReceiveSignal("go")
        made.watchdog.forever += loops
        while loops:
            pass

    @durable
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
        assert bars == ([] if state == "crashing" else ["both/a/open"])


@pytest.mark.sampled
@pytest.mark.parametrize("when", ["in one batch", "while the job waits", "over budget"])
@pytest.mark.parametrize("change", ["replaced", "retried", "deleted"])
@run
async def test_a_run_that_changes_before_its_replay_is_barred(change, when, monkeypatch, caplog):
    """The bar has the key of the terminated generation. Only a deletion over the budget loses it, with a warning."""
    bars, keys = [], 0
    monkeypatch.setattr(transactional, "DECLARED", {"post"})
    monkeypatch.setattr(Fences, "applies", lambda *_: not owner.alive)
    monkeypatch.setattr(Fences, "_enqueue", lambda _, probe, **__: bars.append(probe))
    if when == "over budget":
        monkeypatch.setattr(terminations, "COPIED_BYTES_MAX", 0)

    @durable
    def w() -> Flow[None]:
        yield from Compute("open", post, 1_000)

    async with cluster(registry(w), registry(w)) as made:
        made.start("r", w)
        if when == "while the job waits":
            first, end = made.find("r"), encode(RunEnded("failed", ["Broken", "", {}]))
            made.do(Settle("r", first.epoch, first.length, first.chain, [end]))
            made.do(RetryRun("r", 0, new_keys=True))
            keys = 1
        owner = made.owner("r")
        other = next(each for each in made.members if each is not owner)
        await asyncio.sleep(1)
        owner.alive = other.alive = False
        made.do(Terminate("r", ""))
        commands = {
            "replaced": StartRun("r", "w", 1, "m", pack({}), 0, "retry_failed"),
            "retried": RetryRun("r", keys),
            "deleted": Delete("r", len(made.log), "request", 1),
        }
        made.do(commands[change])
        entries = made.log[-2:]
        for batch in [entries] if when == "in one batch" else [entries[:1], entries[1:]]:
            other.apply(batch)
        await asyncio.sleep(1)
        is_lost = (change, when) == ("deleted", "over budget")
        found = [
            (each.context.path, each.context.generation)
            for each in bars
            if each.results.info.terminated
        ]
        assert found == ([] if is_lost else [("open", keys)])
        assert ("may not have listed or barred" in caplog.text) == is_lost
        waiting = other.executor._terminations
        assert (waiting._jobs, waiting._copied_bytes) == ({}, 0)
