"""Healthy work raises no alarm, and is described as what it is."""

import asyncio
import logging

import pytest

from raftoral import Compute, Race, Registry, Sleep, Update, activity, durable
from tests.runtime.pods import Pods, eventually
from tests.runtime.remote.rig import app, cluster, in_virtual_time
from tests.runtime.virtual_node import virtual_node


class Declined(Exception):
    """An expected error."""


@activity(remote=True)
async def charge() -> None:
    """Refuse."""
    raise Declined


@durable
def never():
    """Expect the error, and exempt it from retries."""
    yield from Compute("c", charge).raises(Declined).retry(3, never=Declined)


@durable
def declared():
    """Expect it, without a retry policy."""
    yield from Compute("c", charge).raises(Declined)


@durable
def offer():
    """Wait for an update, with a time limit."""
    yield from Race(None, late=Sleep("1d"), paid=Update("pay", int))


def alarms(caplog):
    """Return the messages above INFO."""
    return [each.getMessage() for each in caplog.records if each.levelno > logging.INFO]


@pytest.mark.long
@pytest.mark.parametrize("flow", [never, declared])
@in_virtual_time
async def test_an_expected_error_is_logged_at_info(flow, tmp_path, caplog):
    """It has no traceback, also on a worker."""
    caplog.set_level("INFO")
    async with cluster(tmp_path, registry=lambda *_: app(workflows=[flow])) as site:
        await site.worker(charge)
        await site.client.start(flow, id="r")
        await site.client.reaches("r", "failed")
    records = [each for each in caplog.records if "attempt 1 of" in each.getMessage()]
    assert [(each.levelname, each.exc_info) for each in records] == [("INFO", None)] * 2


@pytest.mark.long
@in_virtual_time
async def test_a_starting_node_warns_only_of_a_wait_that_lasts(tmp_path, caplog):
    """It names no peer as missing before it could have connected."""
    async with Pods(tmp_path, groups=1) as pods:
        await pods.add(0, 1, 2)
        await eventually(lambda: len(pods.voters(0)) == 3)
        await pods.stop(0, 1, 2)
        caplog.clear()
        pods.start(0)
        await asyncio.sleep(2.5)
        assert (pods.reason(0), alarms(caplog)) == ("no leader is known for group 0", [])
        await asyncio.sleep(25)
        assert str(alarms(caplog)).count("still waiting: group 0 has no majority") == 1


@in_virtual_time
async def test_views_name_an_awaited_update_and_the_nodes_check():
    """The console shows both on the page of a workflow."""
    async with virtual_node(Registry(workflows=[offer])) as node:
        await node.deploy("workflow nap version 1 () { sleep 1s }")
        await node.start(offer)
        await asyncio.sleep(1)
        assert [each.step for each in await node.count("step")] == ["update pay"]
        checked = {each.name: each.checked_by_nodes for each in await node.definitions()}
        assert checked == {"offer": True, "nap": False}


@in_virtual_time
async def test_a_running_worker_warns_only_of_an_outage_that_lasts(tmp_path, caplog):
    """A short one is the restart of its node."""
    async with cluster(tmp_path) as site:
        worker = await site.worker(charge)
        caplog.clear()
        worker.loses = lambda *_: True
        await asyncio.sleep(6)
        assert (worker.enrolment.waiting, alarms(caplog)) == ("the request was lost", [])
        await asyncio.sleep(20)
        assert alarms(caplog) == ["this worker is waiting: the request was lost"]
