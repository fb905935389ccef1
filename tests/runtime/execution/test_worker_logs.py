"""What an activity logs in a worker process."""

from __future__ import annotations

import asyncio
import json
import logging

import pytest

from raftoral import Compute, Flow, Node, Registry, activity, durable


@activity("render", process=True)
def render() -> None:
    """Log a line."""
    logging.getLogger("shop").warning("rendering")


@durable
def report() -> Flow[None]:
    """Run one step in a worker process."""
    yield from Compute("page", render)


@pytest.mark.long
def test_json_lines_of_a_worker_name_their_attempt(monkeypatch, capfd):
    """The fields are those of an activity in a thread."""
    monkeypatch.setenv("RAFTORAL_LOG_FORMAT", "json")

    async def story():
        registry = Registry(workflows=[report], activities=[render])
        async with Node(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
            await node.run(report, id="r")

    asyncio.run(story())
    [line] = [
        json.loads(each) for each in capfd.readouterr().err.splitlines() if "rendering" in each
    ]
    assert [line[each] for each in ("run", "workflow", "step", "attempt")] == [
        "r",
        "report",
        "page",
        1,
    ]
