"""During a rollout, some takers have a class without a field that the step's argument has."""

import asyncio
from dataclasses import make_dataclass

import pytest

from raftoral import Compute, Flow, ForEach, activity, current_attempt, durable
from tests.runtime.remote.rig import app, cluster, in_virtual_time
from tests.runtime.remote.unreadable_arguments import Parcel

OldParcel = make_dataclass("Parcel", [("grams", int)])


@activity("post", remote=True, arguments="converted")
async def post(parcel: Parcel, seconds: int = 0) -> list:
    """Return the new field and the number of the attempt."""
    await asyncio.sleep(seconds)
    return [parcel.insured, current_attempt().attempt]


@activity("post", remote=True, arguments="converted")
async def old_post(parcel: OldParcel, seconds: int = 0) -> list:
    """Return nothing that the new function could."""
    return []


@durable
def ship(seconds: int = 1) -> Flow[list]:
    """Post a parcel that uses the new field."""
    return (yield from Compute("s", post, Parcel(20, 7), seconds).at_most_once())


@durable
def ship_both() -> Flow[list]:
    """Post a parcel that uses the new field, beside a long step."""
    steps = Compute("s", post, Parcel(20, 7)), Compute("s", "work", 20)
    return (yield from ForEach("both", [0, 1], lambda n: steps[n], by=str))


def shipping(_site, _pod):
    """Return a node's registry."""
    return app(workflows=[ship, ship_both])


@pytest.mark.long
@in_virtual_time
async def test_another_worker_gets_the_same_attempt(tmp_path):
    """Nothing is recorded, although that worker is busy. Raw data that none can read holds the step as on a node."""
    async with cluster(tmp_path, registry=shipping) as site:
        for each in (old_post, old_post, post):
            await site.worker(each, slots=1)
        runs = [site.client.run("ship", id=f"r{n}") for n in range(4)]
        runs += [site.client.run("one", "post", [{"grams": None, "insured": 7}]) for _ in range(3)]
        assert await asyncio.gather(*runs) == [[7, 1]] * 7
        assert [len(await site.events(f"r{n}")) for n in range(4)] == [3] * 4
        await site.client.start("one", "post", [{"grams": "many"}], id="raw")
        assert "grams" in (await site.held("raw"))[1]
        await asyncio.sleep(1)
        assert site.demand() == 0


@in_virtual_time
async def test_the_run_parks_until_a_worker_can_read_them(tmp_path):
    """Also if the one for which its step waited is gone. A step that waits can be cancelled."""
    async with cluster(tmp_path, registry=shipping) as site:
        busy = await site.worker(post, slots=1)
        await site.client.start("ship", 99)
        await site.worker(old_post)
        for run in ("r", "cancelled"):
            await site.client.start("ship", id=run)
        await asyncio.sleep(1)
        await site.client.cancel("cancelled")
        await busy.stop(1)
        await asyncio.sleep(2)
        assert (await site.client.show("cancelled")).status == "cancelled"
        view = await site.client.show("r")
        assert (view.status, "node can read" in view.reason) == ("parked", True)
        await site.worker(post)
        assert (await site.client.wait("r")).result[0] == 7


@pytest.mark.long
@in_virtual_time
async def test_a_worker_that_starts_before_the_run_has_parked_resumes_it(tmp_path):
    """A run parks only when its other steps have ended."""
    async with cluster(tmp_path, registry=shipping) as site:
        await site.worker(old_post, site.work("old"))
        await site.client.start("ship_both", id="r")
        await asyncio.sleep(1)
        await site.worker(post)
        await asyncio.sleep(35)
        assert (await site.client.show("r")).result == [[7, 1], "old"]
