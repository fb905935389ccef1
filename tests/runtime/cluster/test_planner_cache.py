"""Group 0's leader asks the planner again only if the topology or the nodes that respond have changed."""

import asyncio
from unittest.mock import patch

import pytest

from raftoral import Registry
from raftoral.machines.cluster import planner
from raftoral.runtime.cluster.members import PLAN_EVERY_S, Members
from tests.harness.runs.cluster_stage import ClusterStage


@pytest.mark.long
def test_the_planner_is_asked_once_for_each_change_of_its_inputs():
    """A node that stops responding changes them without a log entry."""
    stage = ClusterStage(1)

    async def plans_for_a_while():
        with patch.object(planner, "next_move", wraps=planner.next_move) as next_move:
            await asyncio.sleep(5 * PLAN_EVERY_S)
        return [call.args[2] for call in next_move.call_args_list]

    async def main():
        await stage.start(Registry())
        await asyncio.sleep(60)
        assert await plans_for_a_while() == []
        with patch.object(Members, "_is_responsive", lambda _self, node: node != 3):
            assert await plans_for_a_while() == [[1, 2]]
        assert await plans_for_a_while() == [[1, 2, 3]]
        await stage.node.create_token("read")
        assert await plans_for_a_while() == [[1, 2, 3]]

    assert stage.run(main()) == []
