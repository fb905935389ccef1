"""Runs that once hung now end. With those bugs put back they park with the reason, and healthy runs never do."""

import asyncio

import pytest

from raftoral import CallWorkflow, Compute, Registry, durable
from raftoral.cli.runs.inspecting import _suggested_commands
from raftoral.errors import ProposalDropped
from raftoral.interface.explanations import why
from raftoral.machines.children import children
from raftoral.machines.commands import HandOver, Many, Migrate, Settle, decode
from raftoral.machines.records import runs
from raftoral.machines.records.park_kinds import Kind
from raftoral.owner import stalls
from raftoral.owner.core import RunOwner
from raftoral.runtime.control.sweeps.stalled_parents import OVERDUE_MS
from raftoral.runtime.execution.driver.alarms import Alarms
from raftoral.runtime.group_port import GroupPort
from tests.harness.runs import regressions
from tests.harness.sim.mutants import planted
from tests.runtime import executors
from tests.runtime.executors import run
from tests.runtime.hanging import SLOW, counter, echo, job, patient, registry, silent
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run as run_virtually

PARKS_WITHIN_S = 45


async def start_counter(node):
    """Start a run that continues on the newest version."""
    await node.start(counter, id="r")


async def start_jobs(node):
    """Start three runs in a queue with a rate."""
    for run_id in ("first", "r", "last"):
        await node.start_run(job, id=run_id, queue=SLOW)


async def start_silent(node):
    """Start a run whose callback nobody completes."""
    await node.start(silent, id="r")


HANGS = {
    "on_newest": (regressions.on_newest_waits_for_idle, start_counter, "does not record"),
    "rate": (regressions.leader_forgets_queued_runs, start_jobs, "queue slow admits no runs"),
    "callback": (regressions.owner_names_the_earlier_timeout, start_silent, "`reply` is not due"),
}


@run
async def test_a_generation_that_starts_with_a_checkpoint_continues_on_the_newest_version():
    """Its first event is yielded before the version is chosen."""
    async with virtual_node(registry) as node:
        await start_counter(node)
        assert (await node.reaches("r", "completed")).result == 2


@pytest.mark.long
@run
async def test_a_rate_admits_all_queued_runs_also_if_it_is_set_while_they_wait():
    """A closed queue is no stall, and no later request is needed to admit them."""
    async with virtual_node(registry) as node:
        await node.set_queue("slow", concurrency=0)
        await start_jobs(node)
        await asyncio.sleep(PARKS_WITHIN_S)
        await node.reaches("r", "paused")
        await node.set_queue("slow", concurrency=None)
        await node.reaches("last", "completed")


@run
async def test_the_first_checkpoint_of_a_queued_run_is_no_work_in_flight():
    """So it delays neither a stop of the node nor a migration."""
    async with virtual_node(registry) as node:
        await node.set_queue("slow", concurrency=0)
        await start_jobs(node)
        await asyncio.sleep(1)
        (executor,) = node.engine.executors.values()
        assert executor.is_free()
        assert executor.cached["r"].core.may_change_code()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("timeout", "heartbeat", "error"),
    [("1s", "1s", "Timeout"), ("1s", "2s", "Timeout"), ("2s", "1s", "HeartbeatTimeout")],
)
def test_a_callback_with_two_limits_fails(timeout, heartbeat, error):
    """The timeout has precedence if both expire together."""

    async def main():
        async with virtual_node(registry) as node:
            await node.start(silent, timeout, heartbeat, id="r")
            assert (await node.reaches("r", "failed")).error.name == error

    run_virtually(main())


@run
async def test_a_callback_fails_if_both_limits_expire_during_a_pause():
    """The group expects `Timeout`, although the heartbeat expired first."""
    async with virtual_node(registry) as node:
        await node.start(silent, "3s", "2s", id="r")
        await asyncio.sleep(1)
        await node.pause("r")
        await asyncio.sleep(3)
        await node.resume("r")
        assert (await node.reaches("r", "failed")).error.name == "Timeout"


@pytest.mark.sampled
@pytest.mark.parametrize("action", ["resume", "cancel", "terminate"])
@pytest.mark.parametrize("hang", HANGS)
def test_a_hanging_run_parks_with_its_reason_and_obeys_the_operator(hang, action):
    """`cancel` and `terminate` work while the bug is there, and `resume` once it is gone."""
    mutant, start, reason = HANGS[hang]

    async def main():
        async with virtual_node(registry) as node:
            with planted(mutant()):
                await start(node)
                view = await node.reaches("r", "parked", PARKS_WITHIN_S)
                assert view.reason.startswith(stalls.REASON)
                assert reason in view.reason
                assert "bug in Raftoral" in why(view, 0).then
                await asyncio.sleep(2)
                assert [cause.kind for cause in (await node.attention()).causes] == ["parked"]
                assert "runs_parked" in [each.code for each in (await node.status()).warnings]
                if action == "cancel":
                    await node.cancel("r")
                    await node.reaches("r", "cancelled")
                elif action == "terminate":
                    await node.terminate("r")
                    await node.reaches("r", "terminated")
            if action == "resume":
                await node.resume("r")
                await node.reaches("r", "failed" if hang == "callback" else "completed")

    run_virtually(main())


@pytest.mark.long
@run
async def test_a_run_that_is_resumed_while_the_cause_remains_parks_again():
    """It does not go back to hanging in silence."""
    with planted(regressions.owner_names_the_earlier_timeout()):
        async with virtual_node(registry) as node:
            await start_silent(node)
            await node.reaches("r", "parked", PARKS_WITHIN_S)
            await node.resume("r")
            await node.reaches("r", "running")
            await node.reaches("r", "parked", PARKS_WITHIN_S)


@pytest.mark.long
@run
async def test_a_parked_run_continues_by_itself_once_its_queue_admits_it():
    """It has kept its place in the queue."""
    async with virtual_node(registry) as node:
        with planted(regressions.leader_forgets_queued_runs()):
            await start_jobs(node)
            await node.reaches("last", "parked", PARKS_WITHIN_S)
        await node.set_queue("slow", concurrency=5, rate=None)
        await node.reaches("last", "completed")


@pytest.mark.long
@pytest.mark.parametrize("lost", [(Alarms, "add"), (RunOwner, "_mark")], ids=["timer", "signal"])
def test_a_lost_wake_up_parks_the_run(lost, monkeypatch):
    """`resume` rebuilds the run, which then continues."""

    async def main():
        async with virtual_node(registry) as node:
            with monkeypatch.context() as patch:
                patch.setattr(*lost, lambda *_: None)
                await node.start(patient, 0.5, id="r")
                await asyncio.sleep(2)
                await node.signal("r", "go", "after")
                assert "which is due" in (await node.reaches("r", "parked", PARKS_WITHIN_S)).reason
            await node.resume("r")
            assert (await node.reaches("r", "completed")).result == "before after"

    run_virtually(main())


@pytest.mark.long
@run
async def test_long_steps_sleeps_waits_and_pauses_park_nothing():
    """Each lasts longer than it takes to detect a stall."""
    async with virtual_node(registry) as node:
        for run_id in ("r", "paused"):
            await node.start(patient, PARKS_WITHIN_S, id=run_id)
        await node.pause("paused")
        await asyncio.sleep(3 * PARKS_WITHIN_S)
        assert [(await node.show(each)).status for each in ("r", "paused")] == ["running", "paused"]


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("trouble", ["election", "lagging replica", "full disk"])
def test_trouble_of_the_group_parks_nothing(trouble, monkeypatch):
    """The run continues by itself afterwards."""
    submit = GroupPort.submit

    def refuse_settlements(port, command, on_result, quiet=False):
        if not isinstance(settle := decode(command), Settle):
            submit(port, command, on_result, quiet)
            return
        stale = ["refused", "stale", "the history went on", settle.epoch, settle.base + 1]
        response = ProposalDropped("no leader") if trouble == "election" else stale
        submit(port, Many([]).encode(), lambda _: on_result(response))

    async def main():
        async with virtual_node(registry) as node:
            await node.start(patient, id="r")
            await asyncio.sleep(1)
            with monkeypatch.context() as patch:
                if trouble == "full disk":
                    patch.setattr(GroupPort, "_is_full", lambda _: True)
                else:
                    patch.setattr(GroupPort, "submit", refuse_settlements)
                await node.signal("r", "go", "after")
                await asyncio.sleep(PARKS_WITHIN_S)
                assert (await node.show("r")).status == "running"
            await node.reaches("r", "completed")

    run_virtually(main())


@pytest.mark.long
@run
async def test_an_owner_whose_clock_is_far_ahead_only_waits():
    """Its timer is refused as early until the group reaches the due time."""
    async with executors.cluster(registry) as made:
        made.start("r", patient, seconds=PARKS_WITHIN_S)
        await asyncio.sleep(PARKS_WITHIN_S + 1)
        made.clock_error = 60_000
        await asyncio.sleep(PARKS_WITHIN_S + 1)
        assert len(made.log) > stalls.REFUSALS_MIN
        assert made.find("r").status == runs.RUNNING


@durable
def parent(seconds: float = 0):
    """Wait for a child."""
    return (yield from CallWorkflow("child", patient, seconds))


@durable
def elsewhere():
    """Call an activity that no node has."""
    return (yield from Compute("step", "unregistered"))


FAMILY = Registry(workflows=[parent, patient, elsewhere], activities=[echo])
PARENT_PARKS_WITHIN_S = 2 * OVERDUE_MS // 1000 + PARKS_WITHIN_S


@pytest.mark.release
@run
async def test_a_parent_parks_only_if_the_end_of_its_child_was_lost():
    """The documented way out completes it."""
    async with virtual_node(FAMILY) as node:
        for run_id in ("r", "healthy"):
            await node.start(parent, id=run_id)
        await asyncio.sleep(2)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(children, "report_end", lambda _context, run, _event: run)
            await node.signal("r/0/child", "go", "after")
            await node.reaches("r/0/child", "completed")
        await asyncio.sleep(PARENT_PARKS_WITHIN_S)
        view = await node.reaches("r", "parked")
        assert (
            view.reason
            == f"{stalls.REASON}it waits for child r/0/child, whose end has not reached it"
        )
        assert (await node.show("healthy")).status == "running"
        await node.terminate("r")
        await node.retry("r")
        assert (await node.reaches("r", "completed")).result == "before after"


@pytest.mark.long
@pytest.mark.parametrize(
    ("refused", "flow", "reason"),
    [(Migrate, counter, "its change of code"), (HandOver, patient, "its handover")],
)
def test_a_run_parks_if_its_move_is_refused_again_and_again(refused, flow, reason, monkeypatch):
    """Such a run proposes no settlement, so only these refusals show that it is stuck."""
    submit = GroupPort.submit

    def refuse(port, command, on_result, quiet=False):
        if isinstance(decode(command), refused):
            submit(port, Many([]).encode(), lambda _: on_result(["refused", "stale", "no"]))
        else:
            submit(port, command, on_result, quiet)

    async def main():
        async with virtual_node(registry) as node:
            monkeypatch.setattr(GroupPort, "submit", refuse)
            if refused is HandOver:
                monkeypatch.setattr(
                    RunOwner,
                    "begin",
                    lambda core, *_: core.obstacles.add(Kind.FAILED_REPLAY, "broken"),
                )
            await node.start(flow, id="r")
            view = await node.reaches("r", "parked", PARKS_WITHIN_S)
            assert view.reason == f"{stalls.REASON}the group keeps refusing {reason}: no"

    run_virtually(main())


@run
async def test_an_evicted_run_whose_alarm_was_lost_continues():
    """The check loads it in its turn."""
    async with virtual_node(registry) as node:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Alarms, "add", lambda *_: None)
            for executor in node.engine.executors.values():
                executor.cached_runs_max = 1
            await node.start(patient, 0.5, id="r")
            await node.signal("r", "go", "after")
            await asyncio.sleep(1)
            await node.start(patient, id="newer")
            await asyncio.sleep(0.1)
            assert "r" in executor.evicted
        await node.reaches("r", "completed", PARKS_WITHIN_S)


@run
async def test_a_run_without_an_owner_is_counted_and_says_how_it_can_be_ended():
    """`cancel` is offered only where it takes effect."""
    async with virtual_node(FAMILY) as node:
        await node.start(elsewhere, id="r")
        view = await node.reaches("r", "parked")
        assert not view.owner
        assert [(row.workflow, row.runs) for row in await node.count("workflow", "step")] == [
            ("elsewhere", 1)
        ]
        assert _suggested_commands(view) == [
            "`raftoral cancel r` ends the run, and compensates the sagas that are still open"
        ]
        await node.cancel("r")
        await node.reaches("r", "cancelled")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                RunOwner,
                "begin",
                lambda core, *_: core.obstacles.add(Kind.FAILED_REPLAY, "its code diverges"),
            )
            await node.start(patient, id="stuck")
            await node.cancel("stuck")
            await asyncio.sleep(2)
            view = await node.reaches("stuck", "parked")
        assert "Cancelling the run does not end it" in why(view, 0).then
        assert _suggested_commands(view) == [
            "start a node that can run it, such as a fix of the release that you rolled back",
            "`raftoral terminate stuck` ends the run without compensating its steps",
        ]
