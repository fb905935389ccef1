"""An attempt that a crash has cut off is repeated only by the code that made it."""

import asyncio

import pytest

from tests.runtime.definitions.editing import RENAMED_STEP, WITH_TOUR, Hotel
from tests.runtime.remote.rig import in_virtual_time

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
