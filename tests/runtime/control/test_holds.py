"""Held steps and verdicts on whole nodes."""

import asyncio

import pytest

from raftoral import InvalidInput, Queue, RunConflict, RunHeld, UnknownDefinition, UsageError
from raftoral.cli.deploy.canary import _row
from raftoral.interface.explanations import resolve_commands
from raftoral.owner import holds
from raftoral.replay.history import StepResolved, decode
from raftoral.replay.rules import RELEASE_2_0
from raftoral.runtime.control.retry import retry_versions
from raftoral.runtime.control.starts import Starts
from raftoral.runtime.visibility.lookup import Lookup
from tests.harness.runs.cluster_stage import ClusterStage
from tests.harness.runs.player import _key_ring
from tests.runtime.control.asks import virtual
from tests.runtime.control.hold_flows import (
    CALLS,
    DONE,
    FAULTS,
    REGISTRY,
    beside,
    loop,
    many,
    parent,
    pay,
    reset,
    serving,
    state,
    tolerant,
)
from tests.runtime.definitions.releases import Project


async def causes(node):
    """Return the kinds and sizes of what needs attention, and check that each filter finds its runs."""
    found = (await node.attention()).causes
    for each in found:
        assert {*each.examples} <= {run.id for run in await node.list(where=each.where)}
    return [(each.kind, each.runs) for each in found]


@pytest.mark.long
@pytest.mark.parametrize(
    ("how", "fault", "during", "afterwards"),
    [
        ("", "down", "running", "card"),
        ("", "declined", "Declined", "Declined"),
        ("", "bug", "held", "held"),
        ("", "lost", "in doubt", "in doubt"),
        ("keyed", "lost", "running", "card"),
        ("undo", "lost", "in doubt", "in doubt"),
        ("keyed undo", "lost", "running", "card"),
        ("retry", "down", "held", "held"),
        ("undo retry", "lost", "in doubt", "in doubt"),
        ("once", "down", "held", "held"),
        ("best", "lost", "ConnectionResetError", "ConnectionResetError"),
        ("best deadline", "slow", "DeadlineExceeded", "DeadlineExceeded"),
        ("deadline", "down", "DeadlineExceeded", "DeadlineExceeded"),
        ("deadline", "bug", "DeadlineExceeded", "DeadlineExceeded"),
        ("deadline", "lost", "in doubt", "in doubt"),
        ("deadline", "slow", "in doubt", "in doubt"),
        ("once deadline", "slow", "in doubt", "in doubt"),
        ("keyed deadline", "lost", "running", "card"),
        ("keyed undo deadline", "slow", "running", "card"),
    ],
)
@virtual
async def test_a_fault_and_its_end(how, fault, during, afterwards):
    """A temporary fault needs nobody, and one verdict completes a held step under its key."""
    async with serving(card=fault) as node:
        await node.start(pay, how, id="r")
        assert await state(node, after=8) == during
        FAULTS.clear()
        assert await state(node, after=30 if during == "running" else 1) == afterwards
        if afterwards in ("held", "in doubt"):
            assert await causes(node) == [("held", 1)]
            await node.resolve("r", "card", "again")
            assert await state(node) == "card"
            assert [*DONE.values()] == ["card", "ship"]
        assert await causes(node) == []


@pytest.mark.long
@virtual
async def test_a_day_of_retries_warns_and_ends_in_a_hold(caplog):
    """The history stays short, and a verdict grants another day."""
    async with serving(card="down") as node:

        async def warnings():
            return {each.code for each in (await node.status()).warnings}

        await node.start(pay, id="r")
        for hour in range(23):
            assert await state(node) == "running"
            assert ("steps_retrying" in await warnings()) == (hour > 0)
            await node.advance_clock("1h")
        await node.advance_clock("1h")
        assert await state(node) == "held"
        assert (await node.show("r")).events < 15 < len(CALLS)
        assert caplog.text.count("Traceback") == 1
        assert await warnings() & {"runs_held", "steps_retrying"} == {"runs_held"}
        assert 'raftoral_held_runs{workflow="pay"} 1' in await node.metrics()
        await node.resolve("r", "card", "again")
        assert await state(node) == "running"


@virtual
async def test_a_result_is_checked_recorded_once_and_compensated():
    """A refused verdict changes nothing."""
    async with serving(card="lost", ship="declined") as node:
        await node.start(pay, "undo retry", id="r")
        await state(node)
        before = await node.show("r")
        with pytest.raises(InvalidInput, match="not a result of work"):
            await node.resolve("r", "card", "done", result=[1])
        with pytest.raises(InvalidInput, match="only the verdict `done`"):
            await node.resolve("r", "card", "fail", result=1)
        with pytest.raises(UsageError, match="has changed since"):
            await node.resolve("r", "card", "again", held_since=1)
        for verdict in ("again", "done", "fail"):
            with pytest.raises(UsageError, match="no held step `ship`; it has `card`"):
                await node.resolve("r", "ship", verdict)
        assert (await node.show("r")).events == before.events
        for _ in range(2):
            await node.resolve(
                "r", "card", "done", result={"what": "x"}, request="1", by="ops", reason="seen"
            )
            assert await state(node) == "failed"
        with pytest.raises(RunConflict):
            await node.resolve(
                "r", "card", "done", result={"what": "y"}, request="1", reason="seen"
            )
        events = map(decode, (await node.history("r")).events)
        assert [(e.by, e.reason) for e in events if isinstance(e, StepResolved)] == [
            ("ops", "seen")
        ]
        assert [each.what for each in (await node.show("r")).actions] == ["resolve card done"]
    assert CALLS == ["card", "ship", "revert x"]


@virtual
async def test_only_one_of_two_verdicts_counts():
    """`fail` raises the last error, here after the end of a pause."""
    async with serving(card="lost") as node:
        await node.start(pay, id="r")
        await state(node)
        await node.pause("r")
        await node.resolve("r", "card", "fail")
        with pytest.raises(UsageError, match="no held step"):
            await node.resolve("r", "card", "done", result={"what": "x"})
        await node.resume("r")
        assert await state(node) == "ConnectionResetError"


@pytest.mark.sampled
@pytest.mark.parametrize("fault", ["bug", "down", "slow"])
@pytest.mark.parametrize(
    ("verdict", "error"), [("done", "Declined"), ("fail", "CompensationFailed"), ("", "Declined")]
)
@virtual
async def test_a_compensation_is_resolved_or_skipped(fault, verdict, error):
    """Whether it is held, waits for its next attempt or is in flight."""
    async with serving(ship="declined", **{"revert card": fault}) as node:
        await node.start(pay, "undo", id="r")
        assert await state(node) == ("held" if fault == "bug" else "running")
        await (node.resolve("r", "undo/card", verdict) if verdict else node.skip("r", "undo/card"))
        view = await node.reaches("r", "failed")
        listed = [(each.path, each.ended) for each in view.holds]
        assert (view.error.name, listed) == (error, [("undo/card", True)] * (verdict == "fail"))
        assert ("either retry the run" in str(resolve_commands(view))) == (verdict == "fail")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("how", "fault", "stop", "is_listed"),
    [
        ("", "lost", "cancel", True),
        ("", "lost", "terminate", True),
        ("", "slow", "cancel", True),
        ("keyed", "lost", "cancel", True),
        ("", "bug", "cancel", False),
        ("", "bug", "terminate", False),
        ("best", "slow", "cancel", False),
        ("keyed undo", "lost", "cancel", False),
        ("keyed undo retry", "lost", "cancel", False),
    ],
)
@virtual
async def test_a_stopped_step_in_doubt_stays_listed(how, fault, stop, is_listed):
    """Unless it accepts doubt, or its saga finds out."""
    async with serving(card=fault) as node:
        await node.start(pay, how, id="r")
        await state(node)
        FAULTS.clear()
        await getattr(node, stop)("r")
        assert await state(node) in ("cancelled", "terminated", "failed")
        assert (("in_doubt", 1) in await causes(node)) == is_listed
        assert ("revert card" in CALLS) == ("undo" in how)
        if is_listed:
            with pytest.raises(UsageError, match="cannot be attempted again"):
                await node.resolve("r", "card", "again")
            await node.resolve("r", "card", "done")
        assert not await node.list(where="held == true")


@virtual
async def test_doubt_outlasts_its_generation_and_goes_with_its_run(monkeypatch):
    """A run of 2.0 continues as new without a verdict. Its next step of the same name does not close the entry."""
    monkeypatch.setattr(Starts, "rules", lambda _: RELEASE_2_0)
    async with serving(card="lost", check="declined") as node:
        for run in "rs":
            await node.start(loop, True, id=run)
        await state(node, after=3)
        FAULTS.clear()
        for run in "rs":
            await node.signal(run, "go")
        assert await state(node, after=3) == "completed"
        assert await causes(node) == [("in_doubt", 2)]
        await node.resolve("r", "both/card/card@0", "fail")
        await node.delete("s")
        assert await causes(node) == []


@virtual
async def test_callers_learn_of_a_hold_and_of_its_end_at_once():
    """Also through several ancestors."""
    async with serving(card="bug") as node:
        run = await node.start(parent, 2, id="r")
        for _ in range(2):
            with pytest.raises(RunHeld, match="awaits the held run r/0/c/0/c, whose step `card`"):
                await run.result(5)
            with pytest.raises(UsageError, match="resolve the step of that run"):
                await run.resolve("card", "again")
            await node.resolve("r/0/c/0/c", "card", "again")
        await state(node)
        FAULTS.clear()
        await node.resolve("r/0/c/0/c", "card", "again")
        assert await run.result(5) == "card"


@virtual
async def test_a_run_is_held_only_if_nothing_else_continues_it():
    """A timer does, and so does a message that has arrived."""
    async with serving(card="bug") as node:
        runs = {
            each: await node.start(beside, each, id=each) for each in ("timer", "signal", "update")
        }
        await asyncio.sleep(1)
        assert [(await node.show(each)).held for each in runs] == ["", "signal", "update"]
        with pytest.raises(RunHeld, match="after KeyError"):
            await runs["timer"].result(10)
        await runs["signal"].signal("stop")
        assert await runs["signal"].result(5) == "stop"
        await runs["update"].update("note")
        with pytest.raises(TimeoutError, match="is held after KeyError"):
            await runs["update"].update("note", id="second")
        FAULTS.clear()
        await runs["update"].resolve((await node.show("update")).holds[0].path, "again")
        await runs["update"].update("note", id="second")
        assert await runs["update"].result(5) == "update"


@pytest.mark.warns("does not limit a start")
@pytest.mark.sampled
@pytest.mark.parametrize("end", ["resolve", "pause", "cancel", "terminate"])
@virtual
async def test_held_runs_return_their_permits_and_keep_their_keys(end):
    """A resolved run waits for a permit, ahead of the others with its key."""
    queue = Queue("q", concurrency=1, per_key=1)
    async with serving(a="bug", b="bug", d="slow") as node:
        for run, key, priority in ("a", "k", 9), ("b", "", 5), ("c", "k", 1), ("d", "", 5):
            await node.start_run(pay, ["", run], id=run, queue=queue, key=key, priority=priority)
            await asyncio.sleep(1)
        FAULTS.clear()
        await node.resolve("b", "b", "again")
        if end != "resolve":
            await getattr(node, end)("a")
        if end in ("resolve", "pause"):
            await node.resolve("a", "a", "again")
        if end == "pause":
            await node.resume("a")
        await asyncio.sleep(5)
        assert CALLS == ["a", "b", "d"]
        await node.reaches("b", "completed", 40)
        order = [each for each in CALLS[3:] if each != "ship"]
        assert order == ["a"] * (end in ("resolve", "pause")) + ["c", "b"]
        await asyncio.sleep(1)
        assert [(each.running, each.waiting) for each in await node.queues()] == [(0, 0)]


@pytest.mark.long
@pytest.mark.parametrize(("flow", "arguments"), [(pay, []), (parent, [1])], ids=["own", "child"])
@virtual
async def test_a_bad_night_stops_no_schedule(flow, arguments):
    """A resolved run counts for the overlap rule again."""
    async with serving(card="bug") as node:
        await node.put_schedule("n", flow, arguments, when="every 5s")
        await asyncio.sleep(16)
        schedule = await node.schedule("n")
        assert (schedule.fired, schedule.left_out) == (3, 0)
        FAULTS["card"] = "slow"
        await node.resolve((await node.list(name="pay"))[-1].id, "card", "again")
        await asyncio.sleep(10)
        schedule = await node.schedule("n")
        assert (schedule.fired, schedule.left_out) == (3, 2)


@pytest.mark.long
@virtual
async def test_a_canary_whose_runs_are_held_is_rolled_back():
    """The comparison names the error."""
    source = 'activity work(what: string) -> json timeout 1m\nworkflow w version %d () { compute work("%s") }'
    async with serving(bad="bug") as node:
        await node.deploy(source % (1, "good"))
        await node.deploy(source % (2, "bad"), percent=50, max_failed=10, min_runs=5)
        for number in range(40):
            await node.start("w", id=f"r{number}")
        await asyncio.sleep(5)
        comparison = await node.compare_versions("w", 2)
        assert comparison.rolled_back
        assert [each.error for each in comparison.only_in_canary] == ["KeyError"]
        assert comparison.canary.held == comparison.canary.failed > 0
        assert _row("w", comparison.canary)[4:6] == ("0 (0 %)", str(comparison.canary.held))


@pytest.mark.long
@virtual
async def test_a_canary_whose_descendants_are_parked_is_rolled_back():
    """Its own runs only wait."""
    source = """
    workflow leaf version 1 (j: json) { log decode(int, j) }
    workflow middle version 1 (j: json) { call leaf(j) }
    workflow w version %d () { call middle(%s) }
    """
    async with serving() as node:
        await node.deploy(source % (1, "1"))
        await node.deploy(source % (2, '"x"'), percent=50, max_failed=10, min_runs=5)
        for number in range(30):
            await node.start("w", id=f"r{number}")
        await asyncio.sleep(5)
        assert (await node.compare_versions("w", 2)).rolled_back


@pytest.mark.long
@virtual
async def test_held_steps_are_shown_first_and_their_run_is_evicted():
    """A verdict loads it again."""
    async with serving(**{f"item{n}": "slow" for n in range(25)}, item25="bug") as node:
        (executor,) = node.engine.executors.values()
        executor.cached_runs_max = 0
        await node.start(many, 26, id="r")
        await state(node)
        first = (await node.show("r")).standing[0]
        assert (first.path, first.held, first.attempt, first.due) == (
            "items[25]/item25",
            "failed",
            1,
            0,
        )
        await asyncio.sleep(31)
        assert "r" in executor.evicted
        await node.resolve("r", first.path, "done", result={"what": "x"})
        assert await state(node) == "completed"


@virtual
async def test_a_verdict_does_not_visit_the_other_held_steps(monkeypatch):
    """Neither for the run's view, nor for their declarations."""
    async with serving(**{f"item{n}": "bug" for n in range(20)}) as node:
        await node.start(many, 20, id="r")
        assert await state(node) == "held"
        visits, is_now_retried, standing = [], holds.is_now_retried, Lookup.standing
        with monkeypatch.context() as patch:
            patch.setattr(
                holds, "is_now_retried", lambda *given: visits.append(1) or is_now_retried(*given)
            )
            patch.setattr(
                Lookup, "standing", lambda *given: visits.extend(found := standing(*given)) or found
            )
            for n in range(20):
                await node.resolve("r", f"items[{n}]/item{n}", "done", result={"what": "x"})
                await asyncio.sleep(1)
        assert await state(node) == "completed"
        assert len(visits) <= 2 * 20


@pytest.mark.long
@pytest.mark.parametrize("error", [KeyError, ConnectionResetError])
def test_a_release_changes_a_held_call_only_without_doubt(tmp_path, error):
    """The hold outlasts a restart."""
    app = Project(tmp_path)
    body = 'return (yield from Compute("s", "send", "bad"))'

    @app.play
    async def _():
        app.fail("bad", error=error)
        await app.release(body)
        assert (await app.start()).held
        await app.release(body)
        assert (await app.view()).held
        assert "another idempotency key" in await app.refusal(
            body[:-1] + ".idempotency_key(str(7)))"
        )
        if error is KeyError:
            await app.release(body.replace("bad", "good"))
        else:
            assert "has attempted" in await app.refusal(body.replace("bad", "good"))
            app.fail()
        await app.node.resolve("r", "s", "again")
        assert (await app.view()).result == ("good" if error is KeyError else "bad")
        assert app.keys == [app.keys[0]] * 2


@pytest.mark.long
def test_an_encrypted_hold_outlasts_crashes():
    """On three nodes. The stated result is not on their disks."""
    stage, keys = ClusterStage(1), _key_ring()

    async def story():
        reset(card="lost")
        await stage.start(REGISTRY, encryption=keys)
        await stage.node.start(parent, 1, id="r")
        await asyncio.sleep(3)
        await stage.stop(crash=True, everyone=True)
        await stage.start(REGISTRY, encryption=keys)
        assert await state(stage.node, "r/0/c", 20) == "in doubt"
        await stage.node.resolve("r/0/c", "card", "done", result={"what": "s3cret"})
        assert (await stage.node.wait("r", 60)).result == "s3cret"
        assert b"s3cret" not in stage.stored()

    assert stage.run(story()) == []
    assert CALLS == ["card", "ship"]


@pytest.mark.long
@pytest.mark.parametrize("how", ["undo", "undo once", "undo retry"])
@virtual
async def test_a_cancelled_saga_awaits_the_verdict_on_a_step_that_it_may_not_repeat(how):
    """It then compensates the step."""
    async with serving(card="lost") as node:
        await node.start(pay, how, id="r")
        await state(node)
        FAULTS.clear()
        await node.cancel("r")
        assert (await state(node), CALLS) == ("in doubt", ["card"])
        await node.resolve("r", "undo/card#outcome", "done", result={"what": "card"})
        assert (await state(node), CALLS) == ("cancelled", ["card", "revert card"])
        assert not await node.list(where="held == true")


@pytest.mark.long
@pytest.mark.parametrize(
    ("how", "fault"), [("undo", "slow"), ("keyed undo", "down"), ("keyed undo", "slow")]
)
@virtual
async def test_a_step_whose_check_is_terminated_is_listed_and_undone_only_once(how, fault):
    """The saga repeats the step after a verdict, or because it is idempotent. A first attempt leaves no event."""
    async with serving(card="lost") as node:
        await node.start(pay, how, id="r")
        await state(node)
        FAULTS["card"] = fault
        await node.cancel("r")
        if how == "undo":
            await state(node)
            await node.resolve("r", "undo/card#outcome", "again")
        await asyncio.sleep(2)
        await node.terminate("r")
        (hold,) = (await node.show("r")).holds
        await node.resolve("r", hold.path, "done")
        with pytest.raises(UsageError, match="done by hand"):
            await node.retry("r")
        with pytest.raises(UsageError, match="done by hand"):
            await node.retry("r", dry_run=True)


async def close_as_done(node, step, monkeypatch, *, has_code):
    """Give the verdict, perhaps while no node can replay the run."""

    async def lack_code(*_):
        raise UnknownDefinition("this node lacks the code")

    with monkeypatch.context() as patch:
        if not has_code:
            patch.setattr(retry_versions, "inspect_run", lack_code)
        await node.resolve("r", step, "done")


@pytest.mark.long
@pytest.mark.parametrize("has_code", [True, False])
@virtual
async def test_a_terminated_run_is_retried_after_a_verdict_on_a_step_outside_a_saga(
    has_code, monkeypatch
):
    """Nothing could undo that step again."""
    async with serving(card="lost", check="declined") as node:
        await node.start(loop, True, id="r")
        await state(node, after=5)
        await node.terminate("r")
        await close_as_done(node, "both/card/card", monkeypatch, has_code=has_code)
        assert await node.retry("r") == 1


@pytest.mark.long
@pytest.mark.parametrize(("is_kept", "has_code"), [(True, True), (False, True), (False, False)])
@virtual
async def test_a_step_undone_by_hand_prevents_a_retry_only_while_its_saga_is_open(
    is_kept, has_code, monkeypatch
):
    """Without the run's code, the saga may be open."""
    async with serving(card="lost", check="declined") as node:
        await node.start(tolerant, is_kept, id="r")
        await state(node, after=5)
        await node.terminate("r")
        await close_as_done(node, "both/card/card", monkeypatch, has_code=has_code)
        if is_kept:
            assert await node.retry("r") == 1
        else:
            with pytest.raises(UsageError, match="done by hand"):
                await node.retry("r")


@pytest.mark.long
@virtual
async def test_nobody_is_told_to_undo_what_a_saga_will_compensate():
    """The run is cancelled during an outage. It needs no verdict while its saga retries the step."""
    async with serving(card="lost") as node:
        await node.start(pay, "keyed undo", id="r")
        await state(node)
        FAULTS["card"] = "slow"
        await node.cancel("r")
        await state(node)
        assert resolve_commands(await node.show("r"))[0].startswith("do not undo step card")
        FAULTS.clear()
        await node.reaches("r", "cancelled", 3600)
        assert await state(node, after=60) == "cancelled"
        assert ([*DONE.values()], await causes(node)) == (["card", "revert card"], [])


@pytest.mark.long
@pytest.mark.parametrize("end", ["recovery", "terminate", "bug"])
@virtual
async def test_a_step_that_its_saga_retries_needs_no_verdict(end):
    """It does once the run is terminated, or the saga's own attempt is held."""
    async with serving(card="lost") as node:
        await node.start(pay, "keyed undo", id="r")
        await state(node)
        FAULTS["card"] = "down"
        await node.cancel("r")
        await state(node, after=10)
        assert (await causes(node), await node.list(where="held == true")) == ([("failing", 1)], [])
        if end != "recovery":
            FAULTS["card"] = "bug"
            await (node.terminate("r") if end == "terminate" else state(node, after=60))
            assert await causes(node) == [("in_doubt" if end == "terminate" else "held", 1)]
            return
        FAULTS.clear()
        assert await state(node, after=60) == "cancelled"
        assert ([*DONE.values()], await causes(node)) == (["card", "revert card"], [])
