"""An attempt that may hang gets a note from `doctor`, and a stop that waits for it says so."""

import asyncio
from contextlib import suppress

import pytest

from raftoral import Compute, Registry, activity, current_attempt, durable
from raftoral.runtime.monitoring import long_attempts
from tests.advice.following import follow_on
from tests.runtime.pods import eventually
from tests.runtime.remote.rig import cluster, in_virtual_time
from tests.runtime.virtual_node import virtual_node

pytestmark = pytest.mark.long


@activity("hang")
async def hang(beats: bool = False) -> None:
    """Take 45 seconds, even if it is cancelled."""
    for _ in range(45):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(1)
        if beats:
            current_attempt().heartbeat()


@durable
def hanging(how: str):
    """Take one step."""
    step = Compute("step", hang, how == "beats")
    yield from {"timeout": step.timeout("1d"), "limit": step.heartbeat("1d")}.get(how, step)


REGISTRY = Registry(workflows=[hanging], activities=[hang])


@in_virtual_time
async def test_only_a_long_attempt_without_a_limit_or_heartbeats_gets_a_note(monkeypatch):
    """The note names the oldest, and ends with the attempts."""
    monkeypatch.setattr(long_attempts, "LONG_S", 20)
    async with virtual_node(REGISTRY) as node:

        async def notes():
            return [each for each in (await node.status()).warnings if each.code == "attempt_long"]

        for how in ("timeout", "limit", "beats", "plain", "another"):
            await node.start(hanging, how, id=how)
            await asyncio.sleep(1)
        await asyncio.sleep(10)
        assert await notes() == []
        await asyncio.sleep(15)
        (note,) = await notes()
        assert (note.severity, note.run) == ("note", "plain")
        assert "hang in run plain" in note.text
        assert "1 more" in note.text
        assert "hang" in await follow_on(
            note.hint, "runtime/monitoring/long_attempts.py: show VALUE", node=node
        )
        await asyncio.sleep(25)
        assert await notes() == []


def waits_in(caplog):
    """Return the log's lines about a stop that waits."""
    return [each for each in caplog.messages if "the stop is still waiting" in each]


@in_virtual_time
async def test_a_stopping_node_names_the_activity_every_ten_seconds(caplog):
    """It logs nothing after the stop."""
    async with virtual_node(REGISTRY) as node:
        await node.start(hanging, "plain", id="r")
        await asyncio.sleep(10)
        await node.engine.wind_down()
        await asyncio.sleep(20)
    assert len(waits_in(caplog)) == 3
    assert "hang (run r, step step)" in waits_in(caplog)[0]


@in_virtual_time
async def test_a_stopping_worker_does_the_same(tmp_path, caplog):
    """Also within a long grace period."""
    async with cluster(tmp_path) as site:
        worker = await site.worker(hang)
        await site.client.start("one", "hang", [], id="r")
        await eventually(worker.taker.jobs)
        await worker.stop(grace_s=60)
    assert len(waits_in(caplog)) == 4
    assert "hang (run r" in waits_in(caplog)[0]
