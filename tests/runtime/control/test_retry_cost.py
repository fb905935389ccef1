"""The work that a retry does not repeat, counted on one node in virtual time."""

import asyncio
from unittest.mock import patch

import pytest

from raftoral import Registry
from raftoral.machines.retry import plans
from raftoral.machines.starts import generations
from raftoral.runtime.control.retry import cuts
from raftoral.runtime.execution.replays.trials import Trials
from tests.runtime.control.retry_versions import note, source
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

STEPS = 'compute note("a")\ncompute note("b")\ncompute note("broken")\nreturn 1'


def counting(owner, name):
    """Count the calls of a function."""
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("first", "other_undo", "replays"),
    [
        ("", False, 0),
        ("sleep 1s", False, 0),
        ("sleep 1h", True, 1),
        ('compute note("a")', False, 1),
        ('compute note("a")', True, 0),
    ],
)
@run
async def test_old_code_is_replayed_only_if_it_could_refuse(first, other_undo, replays):
    """That takes an open timer, or an activity whose compensation must stay the same."""
    async with virtual_node(Registry(activities=[note])) as node:
        await node.deploy(source(1, f"{first}\nawait approved\nreturn 1"))
        await node.start("claim", id="r")
        await asyncio.sleep(2)
        await node.terminate("r")
        await node.deploy(source(2, f"{first}\nreturn 2"))
        with counting(Trials, "inspect") as inspect:
            await node.show("r")
            assert await node.retry("r", version=2, other_undo=other_undo) == 1
        assert inspect.call_count == replays


@run
async def test_a_retry_makes_one_plan_and_encodes_only_changed_events(monkeypatch):
    """The next generation gets a plan of its own. Other code changes only the first event."""
    monkeypatch.setattr(cuts, "EVENTS_AT_ONCE", 2)
    async with virtual_node(Registry(activities=[note])) as node:
        await node.deploy(source(1, STEPS))
        await node.start("claim", id="r")
        await node.deploy(source(2, STEPS.replace("broken", "c")))
        for version, encoded in (1, 0), (2, 1):
            await asyncio.sleep(1)
            with counting(plans, "make") as make, counting(generations, "encode") as encode:
                await node.retry("r", version=version)
            assert (make.call_count, encode.call_count) == (1, encoded)
        await node.reaches("r", "completed")
        with counting(generations, "encode") as encode:
            await node.fork("r", 3)
        assert encode.call_count == 1
