"""The comparison of replicas when its leader is deposed."""

import asyncio
import gc
from unittest.mock import Mock

import pytest

from raftoral.errors import NotLeader, Unavailable
from raftoral.runtime.monitoring.replica_check import ReplicaChecker


@pytest.mark.long
def test_a_deposed_leader_leaves_no_failed_calls_behind(caplog):
    """Otherwise asyncio logs an error with a traceback for each member."""

    async def call(*_):
        raise Unavailable("the group has continued")

    async def main():
        group = Mock(leader=2, **{"raw.conf.members.return_value": [2, 3], "raw.is_leader": False})
        group.pause_proposals = lambda seconds: (7, 1) if seconds else _deposed()
        routing = Mock(node=1, **{"extend.return_value": 0})
        host = Mock(groups={1: group}, **{"round_trips.to.return_value": 0})
        comparing = ReplicaChecker(routing, host, Mock(**{"take_method.send": call}))
        with pytest.raises(NotLeader):
            await comparing.compare(1)

    asyncio.run(main())
    gc.collect()
    assert "never retrieved" not in caplog.text


def _deposed():
    raise NotLeader(2)
