"""A graceful stop is no crash: it neither drops a known outcome nor repeats a step that is not safe to repeat."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from raftoral import Registry, activity, remember
from raftoral.ids import GroupId
from raftoral.machines.records import runs
from raftoral.machines.runs.unsafe_losses import AWAITED_MS
from raftoral.security.keys import KeyRing, create_ring
from tests.runtime.pods import eventually
from tests.runtime.remote.rig import app, cluster, in_virtual_time, one

pytestmark = pytest.mark.long

SHORT = timedelta(seconds=1)
SECRET = "receipt-4711"


def charging(calls, **options):
    """Return an activity that does its work at once, and responds after five seconds."""

    async def charge() -> str:
        calls.append("charge")
        await asyncio.sleep(5)
        return SECRET

    return activity("charge", **options)(charge)


def in_two_parts(calls, outside=None, **options):
    """Return an activity with two parts, each like `charging`. Before them, it adds to ``outside``."""

    async def page(number: int) -> int:
        calls.append(number)
        await asyncio.sleep(5)
        return number

    async def charge() -> list[int]:
        if outside is not None:
            outside.append("fee")
        return [await remember(f"page{number}", page, number) for number in (1, 2)]

    return activity("charge", **options)(charge)


async def stop(site, pod):
    await site.engines[pod].wind_down()
    await site.stop(pod)


async def start_charge(site, calls):
    """Start a run, and return the pods once it charges. Its owner is the last."""
    await site.client.start("one", "charge", [], id="r")
    await eventually(lambda: calls)
    owner = await site.owner("r")
    return sorted(site.engines, key=lambda pod: pod == owner)


async def result_of(site):
    return await site.client.handle(one, "r").result()


async def start(site, pods, code, **settings):
    for pod in pods:
        site.start(pod, registry=code, **settings)
    await site.ready(*pods)


async def stop_while_starting(site, pods, code, until):
    """Start nodes whose registration hangs, and stop them as soon as ``until(engine)`` is true for all."""
    for pod in pods:
        site.start(pod, registry=code)
        site.engines[pod]._register = lambda _identity: asyncio.Event().wait()
    engines = [site.engines[pod] for pod in pods]
    await eventually(lambda: all(1 in each.executors and until(each) for each in engines))
    await asyncio.gather(*(stop(site, pod) for pod in pods))


def is_published(engine):
    members = runs.members(engine.host.groups[GroupId(1)].state)
    return members[engine.node] == (engine.incarnation, True)


@in_virtual_time
async def test_idle_nodes_stay_until_a_stopping_peer_has_stored_its_result(tmp_path):
    calls = []
    code = app(charging(calls))
    async with cluster(tmp_path, 3, lambda *_: code) as site:
        pods = await start_charge(site, calls)
        await asyncio.gather(*(stop(site, pod) for pod in pods))
        await start(site, pods[:2], code)
        assert (await result_of(site), calls) == (SECRET, ["charge"])


@pytest.mark.parametrize("is_encrypted", [False, True])
@in_virtual_time
async def test_a_result_without_a_majority_is_stored_after_the_next_start(tmp_path, is_encrypted):
    """The others wait for its node, although that starts later. Then the folder's copy is deleted."""
    create_ring(keys := tmp_path / "keys")
    calls, settings = [], {"encryption": KeyRing(keys)} if is_encrypted else {}
    code = app(charging(calls))
    async with cluster(tmp_path, 3, lambda *_: code, **settings) as site:
        pods = await start_charge(site, calls)
        store = site.engines[pods[-1]].host.store
        for pod in pods:
            await stop(site, pod)
        assert (SECRET in repr(store.unstored_outcomes(GroupId(1)))) is not is_encrypted
        await start(site, pods[:2], code)
        await asyncio.sleep(3)
        await start(site, pods[2:], code)
        assert (await result_of(site), calls) == (SECRET, ["charge"])
        await eventually(lambda: not site.engines[pods[-1]].host.store.unstored_outcomes(1))


@pytest.mark.parametrize("is_idempotent", [False, True])
@in_virtual_time
async def test_a_node_that_stopped_unseen_and_stays_away_has_its_step_held(tmp_path, is_idempotent):
    calls = []
    code = app(charging(calls, idempotent=is_idempotent))
    async with cluster(tmp_path, 3, lambda *_: code) as site:
        pods = await start_charge(site, calls)
        for pod in pods:
            await stop(site, pod)
        await start(site, pods[:2], code)
        if is_idempotent:
            assert await result_of(site) == SECRET
        else:
            await asyncio.sleep(AWAITED_MS / 1000)
            assert await site.held("r") == ("Interrupted", "its node was stopped while it ran")
        assert len(calls) == 1 + is_idempotent


@pytest.mark.parametrize("until", [is_published, lambda engine: engine._manager.has_proposed_start])
@in_virtual_time
async def test_a_stop_during_the_start_is_no_crash(tmp_path, until):
    """The others are started and stopped again at once, while the node with the result stays away."""
    calls = []
    code = app(charging(calls))
    async with cluster(tmp_path, 3, lambda *_: code) as site:
        pods = await start_charge(site, calls)
        for pod in pods:
            await stop(site, pod)
        for _ in range(2):
            await stop_while_starting(site, pods[:2], code, until)
        await start(site, pods[:2], code)
        await asyncio.sleep(60)
        assert calls == ["charge"]


@in_virtual_time
async def test_a_stop_during_the_start_waits_for_a_step_that_has_begun(tmp_path):
    """The node executes its runs before it has finished its registration."""
    calls = []
    code = app(charging(calls))
    async with cluster(tmp_path, 1, lambda *_: code) as site:
        await site.client.start_run("one", ["charge", []], id="r", delay=2 * SHORT)
        await stop(site, 0)
        await stop_while_starting(site, [0], code, lambda _: calls)
        await start(site, [0], code)
        assert (await result_of(site), calls) == (SECRET, ["charge"])


@in_virtual_time
async def test_a_late_node_frees_the_steps_that_it_had_not_begun(tmp_path):
    """One step was running. The others waited for a worker."""
    calls, waiting = [], [f"w{number}" for number in range(6)]
    code = app(charging(calls))

    @activity("mail")
    async def mail() -> None:
        calls.append("mail")

    async with cluster(tmp_path, 3, lambda *_: code, stop_grace=SHORT) as site:
        await site.offer(mail)
        for run_id in waiting:
            await site.client.start("one", "mail", [], id=run_id)
        pods = await start_charge(site, calls)
        for pod in pods:
            await stop(site, pod)
        await start(site, pods[:2], code)
        await asyncio.sleep(20)
        await start(site, pods[2:], code)
        await site.worker(mail)
        for run_id in waiting:
            await site.client.reaches(run_id, "completed")
        assert (await site.held("r"))[0] == "Interrupted"
        assert calls == ["charge"] + ["mail"] * len(waiting)


@pytest.mark.parametrize("how", ["alone", "one of three", "in turn", "killed"])
@in_virtual_time
async def test_an_attempt_that_a_stop_cuts_off_is_held(tmp_path, how):
    """That is so even if a supervisor kills the node while it waits. A verdict continues the step."""
    calls = []
    code = app(charging(calls))
    settings = {} if how == "killed" else {"stop_grace": SHORT}
    async with cluster(tmp_path, 1 if how == "alone" else 3, lambda *_: code, **settings) as site:
        pods = await start_charge(site, calls)
        stopped = pods if how == "in turn" else pods[-1:]
        if how == "killed":
            stopping = asyncio.create_task(site.engines[pods[-1]].wind_down())
            await asyncio.sleep(1)
            await site.stop(pods[-1])
            await stopping
        else:
            for pod in stopped:
                await stop(site, pod)
            await start(site, stopped, code)
        assert await site.held("r") == ("Interrupted", "its node was stopped while it ran")
        (hold,) = (await site.client.show("r")).holds
        assert (hold.in_doubt, calls) == (True, ["charge"])
        await site.client.resolve("r", "s", "again")
        assert (await result_of(site), len(calls)) == (SECRET, 2)


@pytest.mark.parametrize(
    ("place", "grace_s", "is_idempotent", "expected"),
    [
        ("owner", 0, False, "held"),
        ("owner", 1, False, "held"),
        ("worker", 1, False, "held"),
        ("peer", 1, False, "held"),
        ("owner", 1, True, "repeated"),
        ("peer", 1, True, "repeated"),
        ("owner", 60, False, "finished"),
        ("peer", 60, False, "finished"),
    ],
)
@in_virtual_time
async def test_an_attempt_that_a_removal_cuts_off_is_held(
    tmp_path, place, grace_s, is_idempotent, expected
):
    """The run's owner is removed from the cluster, or a peer that runs the step for that owner."""
    calls = []
    charge = charging(calls, idempotent=is_idempotent)
    code = app(charge) if place == "owner" else app()
    async with cluster(tmp_path, 3, lambda *_: code) as site:
        if place == "worker":
            await site.worker(charge)
        elif place == "peer":
            await site.add(3, registry=Registry(activities=[charge]))
        pods = await start_charge(site, calls)
        removed = 3 if place == "peer" else pods[-1]
        site.engines[removed] = site.engines.pop(removed)  # The client calls the first node.
        await site.client.remove_node(site.engines[removed].node, grace=timedelta(seconds=grace_s))
        if place == "peer":
            await site.worker(charge)
        if expected == "held":
            await asyncio.sleep(10)
            assert calls == ["charge"]
            (hold,) = (await site.client.show("r")).holds
            assert (hold.in_doubt, (await site.held("r"))[0]) == (True, "Interrupted")
            await site.client.resolve("r", "s", "again")
        assert (await result_of(site), len(calls)) == (SECRET, 1 if expected == "finished" else 2)
        await eventually(site.engines[removed].failed.done)


@pytest.mark.parametrize("after_s", [0, 0.05, 0.1, 0.2])
@in_virtual_time
async def test_a_node_that_is_removed_right_after_its_join_strands_no_run(tmp_path, after_s):
    """Its group has yet to report that it is a member."""
    calls = []
    charge = charging(calls, idempotent=True)
    async with cluster(tmp_path, 3, lambda *_: app()) as site:
        await site.add(3, registry=app(charge))
        await asyncio.sleep(after_s)
        await start_charge(site, calls)
        await site.client.remove_node(site.engines[3].node, grace=timedelta(seconds=60))
        await site.worker(charge)
        assert (await result_of(site), calls) == (SECRET, ["charge"])


@in_virtual_time
async def test_a_declaration_in_the_next_release_comes_too_late_for_the_attempt(tmp_path):
    """The service has never seen the key on which it relies."""
    calls = []
    async with cluster(tmp_path, 1, lambda *_: app(charging(calls))) as site:
        await start_charge(site, calls)
        stopping = asyncio.create_task(site.engines[0].wind_down())
        await asyncio.sleep(1)
        await site.stop(0)
        await stopping
        await start(site, [0], app(charging(calls, idempotent=True)))
        await asyncio.sleep(10)
        assert ((await site.held("r"))[0], calls) == ("Interrupted", ["charge"])


@pytest.mark.parametrize("on_worker", [False, True])
@in_virtual_time
async def test_a_result_counts_if_the_attempt_has_finished_despite_the_stop(tmp_path, on_worker):
    calls = []

    @activity("charge")
    async def charge() -> str:
        calls.append("charge")
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(5)
        return SECRET

    code = app() if on_worker else app(charge)
    async with cluster(tmp_path, 1, lambda *_: code, stop_grace=SHORT) as site:
        worker = await site.worker(charge) if on_worker else None
        await start_charge(site, calls)
        if worker:
            await worker.stop(1)
        else:
            await stop(site, 0)
            await start(site, [0], code)
        assert (await result_of(site), calls) == (SECRET, ["charge"])


@pytest.mark.parametrize("stops", ["worker", "owner"])
@pytest.mark.parametrize("is_idempotent", [False, True])
@in_virtual_time
async def test_a_remote_attempt_that_a_stop_cuts_off_is_held(tmp_path, stops, is_idempotent):
    calls = []
    charge = charging(calls, idempotent=is_idempotent)
    async with cluster(tmp_path, 1, lambda *_: app(), stop_grace=SHORT) as site:
        worker = await site.worker(charge)
        await start_charge(site, calls)
        if stops == "worker":
            await worker.stop(1)
            await site.worker(charge)
        else:
            await stop(site, 0)
            await start(site, [0], app())
        if is_idempotent:
            assert await result_of(site) == SECRET
        else:
            assert (await site.held("r"))[0] == "Interrupted"
        assert len(calls) == 1 + is_idempotent


@pytest.mark.parametrize("grace_s", [None, 7])
@in_virtual_time
async def test_a_stopping_worker_does_not_end_a_step_between_its_parts(tmp_path, grace_s):
    """The next attempt would repeat what the activity does outside its parts."""
    calls = []
    async with cluster(tmp_path, 1, lambda *_: app()) as site:
        worker = await site.worker(in_two_parts(calls))
        await start_charge(site, calls)
        await worker.stop(grace_s)
        assert calls == [1, 2]
        if grace_s is None:
            assert await result_of(site) == [1, 2]
        else:
            assert await site.held("r") == ("Interrupted", "its worker was stopped while it ran")


@pytest.mark.parametrize("together", [True, False])
@in_virtual_time
async def test_a_stop_between_two_parts_repeats_none(tmp_path, together):
    """Without a majority, the finished part cannot be stored. The stop ends all the same, and the step is held."""
    calls = []
    code = app(in_two_parts(calls))
    async with cluster(tmp_path, 3, lambda *_: code) as site:
        pods = await start_charge(site, calls)
        for batch in [pods] if together else [[pod] for pod in pods]:
            await asyncio.gather(*(stop(site, pod) for pod in batch))
        await start(site, pods, code)
        if together:
            assert (await result_of(site), calls) == ([1, 2], [1, 2])
        else:
            assert ((await site.held("r"))[0], calls) == ("Interrupted", [1])


@pytest.mark.parametrize("on_worker", [False, True])
@pytest.mark.parametrize("declared", ["", "retry", "idempotent"])
@in_virtual_time
async def test_only_a_declaration_lets_a_stop_repeat_the_code_outside_parts(
    tmp_path, declared, on_worker
):
    calls, outside = [], []
    charge = in_two_parts(calls, outside, **({declared: True} if declared else {}))
    code = app() if on_worker else app(charge)
    async with cluster(tmp_path, 1, lambda *_: code) as site:
        if on_worker:
            await site.worker(charge)
        await start_charge(site, calls)
        await stop(site, 0)
        assert calls == ([1] if declared else [1, 2])
        await start(site, [0], code)
        assert (await result_of(site), calls) == ([1, 2], [1, 2])
        assert outside == ["fee"] * (2 if declared else 1)


@pytest.mark.parametrize("retry", [False, True])
@in_virtual_time
async def test_a_stop_does_not_wait_for_a_paused_run_between_two_parts(tmp_path, retry):
    calls, outside = [], []
    code = app(in_two_parts(calls, outside, retry=retry))
    async with cluster(tmp_path, 1, lambda *_: code) as site:
        await start_charge(site, calls)
        await site.client.pause("r")
        await stop(site, 0)
        await start(site, [0], code)
        await site.client.resume("r")
        if retry:
            assert await result_of(site) == [1, 2]
        else:
            await asyncio.sleep(10)
            (hold,) = (await site.client.show("r")).holds
            assert (hold.in_doubt, outside) == (True, ["fee"])
