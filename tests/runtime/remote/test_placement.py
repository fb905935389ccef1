"""Where a step runs: on its owner, on a member that its run moves to, or on a taker."""

import asyncio
from collections import Counter

import pytest

from raftoral import Compute, Flow, Registry, activity, durable
from raftoral.machines.records import runs
from tests.runtime.definitions.editing import Hotel
from tests.runtime.pods import eventually
from tests.runtime.remote.placement import WRITE_AND_READ, beside, importing, on_disk
from tests.runtime.remote.rig import app, cluster, in_virtual_time


@pytest.mark.long
@in_virtual_time
async def test_two_steps_that_share_a_file_move_with_their_run(tmp_path):
    """Two workers offer them too, but a member has them."""
    async with cluster(
        tmp_path, 3, lambda _, pod: app(*on_disk("c")) if pod == 2 else app()
    ) as site:
        for name in "vw":
            await site.worker(*on_disk(name))
        assert await site.client.run("series", ["write", "read"], id="r") == ["c", "c"]
        assert await site.owner("r") == 2


@pytest.mark.long
@in_virtual_time
async def test_an_rwf_run_moves_to_the_member_with_all_its_activities_before_its_first_step(
    tmp_path,
):
    """Its first owner could write the file, but not read it."""
    async with cluster(
        tmp_path, 3, lambda _, pod: app(*on_disk("abc"[pod])[: 1 + (pod == 2)])
    ) as site:
        await site.worker(*on_disk("w"))
        await site.client.deploy(WRITE_AND_READ)
        assert [await site.client.run("both") for _ in range(3)] == ["cc"] * 3


@pytest.mark.long
@in_virtual_time
async def test_equal_nodes_open_no_session(tmp_path):
    """Nor does a restart with the same code write any offer."""
    async with cluster(tmp_path, 3, lambda site, pod: app(site.work(str(pod)))) as site:
        assert {*await site.client.run("fan", 5, id="r")} == {str(await site.owner("r"))}
        assert site.sessions() == []
        assert not any(each.loader.offers.elsewhere for each in site.engines.values())
        await site.stop(2)
        await site.add(2, registry=app(site.work("2")))
        assert site.engines[2].remote.offering._recording is None


@durable("one", version=2, since=2)
def other_version() -> Flow[None]:
    """Stand for code that cannot continue version 1."""
    yield from Compute("s", "work")


@pytest.mark.sampled
@pytest.mark.parametrize("workflows", [[], [other_version]])
@in_virtual_time
async def test_a_member_without_the_workflow_takes_the_step(tmp_path, caplog, workflows):
    """If the run is first sent there, it returns without parking."""

    def registry(site, pod):
        return Registry(workflows=workflows, activities=[site.work("b")]) if pod else app()

    async with cluster(tmp_path, 2, registry, allow_incompatible_runs=True) as site:
        assert await site.client.run("one", "work", [], version=1, id="r") == "b"
        assert await site.owner("r") == 0
    assert "parked" not in caplog.text


@pytest.mark.long
@in_virtual_time
async def test_remote_spreads_a_fan_out_over_the_nodes(tmp_path, monkeypatch):
    """They end their sessions when they have been idle."""
    monkeypatch.setattr("raftoral.runtime.execution.remote.service.IDLE_S", 2)
    async with cluster(
        tmp_path, 3, lambda site, pod: app(site.work("abc"[pod], remote=True))
    ) as site:
        assert Counter(await site.client.run("fan", 30)) == {"a": 10, "b": 10, "c": 10}
        await eventually(lambda: not site.sessions(), 5)
        assert len(await site.client.run("fan", 1)) == 1


@in_virtual_time
async def test_a_run_parks_until_its_activity_is_offered(tmp_path):
    """By name, as an imported function with `remote=True`, and in `.rwf`."""
    async with cluster(tmp_path, 1, lambda *_: app(workflows=[importing])) as site:
        await site.client.deploy(WRITE_AND_READ)
        calls = ("one", "work", []), ("importing",), ("both",)
        ids = [(await site.client.start(*each)).id for each in calls]
        views = [await site.client.reaches(each, "parked") for each in ids]
        assert "no worker or node registers it" in views[1].reason
        await site.worker(site.work("w"), site.work("w", "imported"), *on_disk("w"))
        assert [(await site.client.reaches(each, "completed")).result for each in ids] == [
            "w",
            "w",
            "ww",
        ]


@pytest.mark.long
@in_virtual_time
async def test_an_offered_step_waits_until_its_offer_is_forgotten(tmp_path):
    """Its deadline counts meanwhile. A live worker's offer returns."""
    async with cluster(tmp_path) as site:
        await site.offer(site.work("w"))
        await site.client.start("one", "work", [], id="r")
        await site.client.start("one", "work", [], "deadline", id="late")
        assert "had not started" in (await site.client.reaches("late", "failed")).error.message
        view = await site.client.show("r")
        assert (view.status, view.attempts[0].waits_for, site.demand()) == ("running", "worker", 1)
        await site.engines[0].remote.offering.forget("work")
        await site.client.reaches("r", "parked")
        assert site.demand() == 0
        await site.worker(site.work("w"))
        await site.engines[0].remote.offering.forget("work")
        await site.client.start("one", "work", [], id="next")
        await site.client.reaches("next", "completed")


@in_virtual_time
async def test_a_call_goes_to_a_signature_that_takes_its_arguments(tmp_path):
    """Only if none does, its run parks."""

    async def newer(seconds: int, note: str) -> str:
        return note

    async with cluster(tmp_path) as site:
        await site.worker(site.work("old"))
        await site.client.start("one", "work", [0, "new"], id="r")
        assert "too many positional arguments" in (await site.client.reaches("r", "parked")).reason
        await site.worker(activity("work")(newer))
        assert (await site.client.reaches("r", "completed")).result == "new"
        assert {*await site.client.run("fan", 8)} == {"old"}


@pytest.mark.long
@in_virtual_time
async def test_a_nodes_offers_are_replaced_at_its_start_and_leave_with_it(tmp_path):
    """It is not ready before they are recorded."""
    async with cluster(tmp_path, 3) as site:
        offers = site.engines[0].loader.offers
        for name in "first", "second":
            await site.stop(2)
            await site.add(2, registry=app(site.work("c", name)))
            assert [*site.engines[2].loader.offers.by_node[3].activities] == [name]
            await eventually(lambda name=name: [*offers.by_name] == [name], 1)
        await site.client.remove_node(3)
        await eventually(lambda: not offers.by_name)


@pytest.mark.long
@in_virtual_time
async def test_growing_to_seven_nodes_parks_no_run(tmp_path, caplog):
    """Only one node has the activity, and it leaves most groups."""

    def registry(site, pod):
        return app(site.work("a")) if pod == 0 else app()

    async with cluster(tmp_path, 3, registry, groups=6) as site:
        started = []
        for pod in range(3, 7):
            await site.add(pod, registry=app())
            started += [await site.client.start("one", "work", [1]) for _ in range(5)]
        while len(site.engines[0].executors) > 3:
            started.append(await site.client.start("one", "work", [1]))
            await asyncio.sleep(1)
        started += [await site.client.start("one", "work", [1]) for _ in range(20)]
        views = [await site.client.reaches(each.id, runs.COMPLETED) for each in started]
        assert {each.result for each in views} == {"a"}
        assert {each.owner for each in views} > {1}
        assert len(site.started) == len(started)
    assert "parked" not in caplog.text


@pytest.mark.long
@in_virtual_time
async def test_a_step_without_a_worker_does_not_keep_its_run_from_moving(tmp_path):
    """Its sibling runs on the member that has it."""

    def registry(site, pod):
        return app(*[site.work("b")] * pod, workflows=[beside])

    async with cluster(tmp_path, 2, registry) as site:
        await site.offer(site.work("w", "absent"))
        runs = [await site.client.start("beside") for _ in range(6)]
        await eventually(lambda: len(site.started) == 6, 2)
        await site.worker(site.work("w", "absent"))
        assert [[*await each.result()] for each in runs] == [["w", "b"]] * 6


@pytest.mark.long
@in_virtual_time
async def test_code_that_the_release_check_refuses_offers_nothing(tmp_path):
    """The node's earlier offers stay."""
    async with Hotel(tmp_path) as hotel:
        await hotel.open(3, runs={"quoted": 1})
        assert await hotel.restart(hotel.code({'@activity("quote")': '@activity("price")'}), 2)
        offers = hotel.engines[0].loader.offers
        assert ("price" in offers.by_name, "quote" in offers.by_node[3].activities) == (False, True)
