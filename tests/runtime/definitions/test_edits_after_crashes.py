"""An attempt that a crash has cut off is repeated only by the code that made it."""

import asyncio

import pytest

from raftoral import activity
from raftoral.registry.apps import load_app
from tests.runtime.definitions.editing import RENAMED_STEP, WITH_TOUR, Hotel
from tests.runtime.pods import eventually
from tests.runtime.remote.rig import cluster, in_virtual_time

SLOW = {"    return Quote(5)": "    import asyncio\n    await asyncio.sleep(3600)"}


@pytest.mark.long
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(("edit", "is_held"), [(RENAMED_STEP, True), (WITH_TOUR, False)])
@in_virtual_time
async def test_a_step_is_held_if_its_workflow_was_edited(tmp_path, nodes, edit, is_held):
    """The node restarts on a release, or its peers do and take its run. Another workflow's code does not count."""
    async with Hotel(tmp_path) as hotel:
        await hotel.open(nodes, SLOW, runs={"quoted": 1})
        owner = (await hotel.node().show("quoted")).owner - 1
        await hotel.stop(*hotel.engines)
        pods, code = (
            [each for each in range(nodes) if nodes == 1 or each != owner],
            hotel.code(edit),
        )
        for pod in pods:
            hotel.start(pod, registry=code)
        assert not any([await hotel.outcome(pod) for pod in pods])
        await asyncio.sleep(15)
        view = await hotel.node(pods[0]).show("quoted")
        assert [(each.path, each.in_doubt) for each in view.holds] == [("offer", True)] * is_held
        assert is_held or "accept" in view.waiting_for


def _release(folder, label):
    """Return an application whose workflow retries its step after 20 s. ``label`` is part of its code."""
    path = folder / f"release_{label}.py"
    path.write_text(
        "from raftoral import Compute, Flow, Registry, durable\n"
        "@durable\n"
        "def job() -> Flow[str]:\n"
        "    yield from Compute('s', 'charge').retry(5, first='20s')\n"
        f"    return {label!r}\n"
        "registry = Registry(workflows=[job])\n"
    )
    return load_app(f"{path}:registry")


@pytest.mark.long
@pytest.mark.parametrize("has_retried", [False, True])
@in_virtual_time
async def test_a_retry_that_came_due_after_the_crash_is_not_held(tmp_path, has_retried):
    """One that was running is."""
    calls = []

    @activity("charge", retry=True)
    async def charge() -> None:
        calls.append("charge")
        if len(calls) == 1:
            raise ConnectionRefusedError
        await asyncio.sleep(5)

    old = _release(tmp_path, "old")
    async with cluster(tmp_path, 1, lambda *_: old) as site:
        await site.worker(charge)
        await site.client.start("job", id="r")
        await eventually(lambda: len(calls) == 1 + has_retried, 60)
        await asyncio.sleep(1)
        await site.stop(0)
        await asyncio.sleep(60)
        site.start(0, registry=_release(tmp_path, "new"))
        await site.ready(0)
        await asyncio.sleep(30)
        view = await site.client.show("r")
        assert (view.status == "completed", bool(view.holds)) == (not has_retried, has_retried)
        assert len(calls) == 2


@pytest.mark.long
@in_virtual_time
async def test_only_the_code_of_the_next_owner_counts(tmp_path):
    """One of the two nodes that take the runs over has the next release."""

    @activity("charge")
    async def charge() -> None:
        await asyncio.sleep(3600)

    old, ids = _release(tmp_path, "old"), [f"r{number}" for number in range(24)]
    async with cluster(tmp_path, 3, lambda *_: old) as site:
        await site.engines[1].wind_down()
        await site.stop(1)
        site.start(1, registry=_release(tmp_path, "new"))
        await site.ready(1)
        await site.worker(charge, slots=60)
        for run_id in ids:
            await site.client.start("job", id=run_id)
        await asyncio.sleep(2)
        lost = [each for each in ids if await site.owner(each) == 2]
        await site.stop(2)
        await asyncio.sleep(20)
        found = {(await site.owner(e), bool((await site.client.show(e)).holds)) for e in lost}
        assert found == {(0, False), (1, True)}
