"""Decisions on more runs than a node's cache holds."""

import asyncio

import pytest

from raftoral import Approval, Decision, Flow, NewRun, Node, Registry, durable
from raftoral.runtime import engine


@durable
def review() -> Flow[bool]:
    """Wait for a decision."""
    return (yield from Approval("fire", "the plans")).approved


@pytest.mark.long
def test_concurrent_decisions_do_not_evict_each_others_runs(monkeypatch):
    """Each loads its run, and reads it only after a barrier."""
    monkeypatch.setattr(engine, "CACHED_RUNS_MAX", 2)

    async def decide():
        async with Node(
            Registry.of(review), data=":memory:", listen="127.0.0.1:0", groups=1
        ) as node:
            await node.start_many(NewRun(review, id=f"r-{n}") for n in range(20))
            while len(waiting := await node.approvals()) < 20:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await asyncio.gather(*(node.decide(each.id, Decision(True)) for each in waiting))
            return [await node.handle(review, f"r-{n}").result(20) for n in range(20)]

    assert asyncio.run(decide()) == [True] * 20
