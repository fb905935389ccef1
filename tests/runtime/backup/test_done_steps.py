"""A restored run continues after a step that the lost cluster has done, and passes its mark to other runs."""

import asyncio
from dataclasses import replace

import pytest

from raftoral import (
    Compute,
    ReceiveSignal,
    Registry,
    RunRef,
    Saga,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.machines.children import lineage
from raftoral.machines.records import runs
from raftoral.replay.attempt_outcomes import unknown_steps
from raftoral.replay.history import decode
from raftoral.security.keys import create_ring
from tests.harness.runs.cluster_stage import ClusterStage
from tests.runtime.virtual_node import compiled

CALLS = []
SOURCE = """
activity gate.open() -> int timeout 5s
activity book(leg: string) timeout 5s
workflow gate version 1 () -> int {
  compute booked = book("in") at_most_once
  compute opened = gate.open() at_most_once
  return opened
}
"""


@activity("book", raises="SoldOut")
async def book(leg: str) -> None:
    """Book a seat, unless it is for the way back."""
    CALLS.append(leg)
    if leg == "back":
        raise WorkflowFailed("SoldOut")


@activity("release")
async def release(seat: int) -> None:
    """Compensate a booking."""
    CALLS.append(seat)


@activity("gate.open")
async def open_gate() -> int:
    """Return a result, which a skip cannot know."""
    CALLS.append("open")
    return 0


def legs():
    """Book both ways."""
    out = Compute("out", book, "out").at_most_once()
    yield from out.undone_by(lambda _: Compute(None, release, 7))
    yield from Compute("back", book, "back").at_most_once()


@durable
def trip():
    """Release the first seat if there is no second."""
    yield from Saga(legs())


@durable
def entry():
    """Call an activity by name, and handle the interruption of another."""
    yield from Compute("booked", "book", "in").at_most_once()
    try:
        yield from Compute("opened", open_gate).at_most_once()
    except WorkflowFailed as failure:
        return failure.name


@durable
def desk():
    """Book one leg."""
    yield from Compute("book", book, (yield from ReceiveSignal("leg", str))).at_most_once()


@durable
def agent():
    """Order a booking from another run."""
    yield from RunRef("desk").signal("leg", "ordered", start="desk")


def play(story, **options):
    """Run a story on a simulated cluster. It gets the stage, and a function that starts the marked run `r`."""
    stage = ClusterStage(1)
    CALLS.clear()

    async def start_marked(name):
        async def start(engine):
            request = lineage.as_request("same")
            command = await engine.services.starts.command("r", name, 1, {}, request=request)
            await engine.services.routing.propose_for_run(
                "r", replace(command, restored=True).encode()
            )

        await stage.members[0].ask(start)
        await asyncio.sleep(1)

    async def main():
        activities = [book, release, open_gate]
        await stage.start(
            Registry(workflows=[trip, entry, desk, agent], activities=activities, lint=False),
            **options,
        )
        await asyncio.sleep(5)
        await story(stage, start_marked)

    assert stage.run(main()) == []


@pytest.mark.sampled
@pytest.mark.parametrize(("encrypted", "at_owner"), [(False, True), (True, False)])
def test_a_skipped_step_without_a_result_completes_and_is_compensated(
    tmp_path, encrypted, at_owner
):
    """The next step parks again, and a repeated request has no effect."""
    create_ring(tmp_path / "keys")

    async def story(stage, start_marked):
        await start_marked("trip")
        node = stage.node
        node._with_engine = next(
            each for each in stage.members if bool(each.owns_runs()) == at_owner
        ).ask
        with pytest.raises(UsageError, match="can be skipped"):
            await node.skip("r", "back")
        for _ in range(2):
            await node.skip("r", "out", request="q")
            await asyncio.sleep(1)
        assert (await node.show("r")).reason.endswith("book (back)")
        assert CALLS == []
        await node.resume("r")
        assert (await node.wait("r", 30)).error.name == "SoldOut"
        assert CALLS == ["back", 7]

    play(story, encryption=tmp_path / "keys" if encrypted else None)


@pytest.mark.long
def test_a_skipped_step_with_a_result_is_interrupted():
    """The code gets no invented value, and can continue."""

    async def story(stage, start_marked):
        await start_marked("entry")
        for step in ("booked", "opened"):
            await stage.node.skip("r", step)
            await asyncio.sleep(1)
        assert ((await stage.node.wait("r", 30)).result, CALLS) == ("Interrupted", [])
        assert unknown_steps([*map(decode, (await stage.node.history("r")).events)]) == {"opened"}

    play(story)


@pytest.mark.long
def test_a_skip_follows_an_rwf_declaration():
    """Also in a run that was terminated at that step, and retried."""

    async def story(stage, start_marked):
        node = stage.node
        await node.deploy(SOURCE)
        await start_marked("gate")
        await node.terminate("r")
        await node.retry("r")
        await asyncio.sleep(1)
        for step in ("booked", "opened"):
            await node.skip("r", step)
            await asyncio.sleep(1)
        assert ((await node.wait("r", 30)).error.name, CALLS) == ("Interrupted", [])

    play(story)


@pytest.mark.long
def test_a_run_that_a_marked_run_restarts_parks_and_keeps_its_lineage():
    """The keys of transactional steps contain the lineage, so it must not depend on the time of the restart."""
    delays, lineages = [1, 2], set()

    async def story(stage, start_marked):
        await stage.node.signal("desk", "leg", "first", start="desk")
        await asyncio.sleep(delays.pop())
        await start_marked("agent")
        assert ((await stage.node.show("desk")).status, CALLS) == ("parked", ["first"])
        state = stage.members[0].engine.services.routing.state_of("desk")
        lineages.add(lineage.of_run(runs.find(state, "desk")))

    play(story)
    play(story)
    assert len(lineages) == 1


@pytest.mark.long
def test_a_live_run_parks_on_the_message_of_a_marked_run():
    """It was started after the restore, so it had no mark of its own."""

    async def story(stage, start_marked):
        await stage.node.start_run("desk", id="desk")
        await start_marked("agent")
        assert ((await stage.node.show("desk")).status, CALLS) == ("parked", [])

    play(story)


@pytest.mark.long
@pytest.mark.parametrize(
    ("verdict", "result", "end", "calls"),
    [("done", 7, 7, []), ("again", None, 0, ["open"]), ("fail", None, "failed", [])],
)
def test_a_verdict_continues_a_restored_run(verdict, result, end, calls):
    """The workflow is in `.rwf`."""

    async def story(stage, start_marked):
        await stage.node.deploy_all(compiled(SOURCE))
        await asyncio.sleep(1)
        await start_marked("gate")
        await stage.node.resolve("r", "booked", "done")
        await asyncio.sleep(1)
        await stage.node.resolve("r", "opened", verdict, result=result)
        view = await stage.node.wait("r", 30)
        assert (view.status if view.error else view.result, CALLS) == (end, calls)

    play(story)
