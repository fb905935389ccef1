"""The advice that sends a reader to look at the cluster shows what it has promised."""

import asyncio
import socket
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import pytest

from raftoral import Client, InvalidInput, Registry, Unavailable
from raftoral.formats import NEWEST, RELEASES
from raftoral.interface.peer_records import read_request
from raftoral.interface.views import WarningView
from raftoral.machines.runs import deletion
from raftoral.machines.runs.listing import Filter
from raftoral.runtime.execution.driver.topic_questions import TopicAnswers
from raftoral.runtime.visibility.lookup import Lookup
from tests.advice import stuck
from tests.advice.following import cli_on, follow_on, refusal
from tests.machines.test_seats import settled
from tests.runtime.pods import Pods
from tests.runtime.virtual_node import VirtualNode, virtual_node
from tests.virtual import in_virtual_time

pytestmark = pytest.mark.long


def calls(pods, pod):
    """Return the calls of one node."""
    return VirtualNode(pods.engines[pod], lambda: uuid4().hex)


@in_virtual_time
async def test_each_wait_for_a_group_leads_to_the_outage(tmp_path, monkeypatch, caplog):
    """That of a client, of a timer for a topic, and of a deletion. Then the cluster loses its majority."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with Client(url, timeout=0.01, patience=0) as client:
            late = refusal(client.schedules)
    port = Mock(wait_for_events=AsyncMock(side_effect=[Unavailable("down")] * 6 + [None]))
    TopicAnswers(port, lambda _: None).delivered_until(Mock(id="r", clock_offset=0), 1)
    async with Pods(tmp_path, groups=1) as pods:
        await pods.add(0, 1, registry=Registry.of(stuck.signalled))
        node = calls(pods, 0)
        await (await node.start(stuck.signalled, id="r")).terminate()
        await asyncio.sleep(10)
        monkeypatch.setattr(deletion.Survey, "is_quiescent", False)
        with pytest.raises(Unavailable) as undeleted:
            await node.delete("r")
        await pods.stop(1)
        await asyncio.sleep(30)
        for said in (
            await follow_on(late, "client/connection.py: status", node=node, code=None),
            await follow_on(
                str(undeleted.value), "runtime/control/deletion.py: doctor", node=node, code=None
            ),
            await follow_on(
                caplog.text,
                "runtime/execution/driver/topic_questions.py: doctor",
                node=node,
                code=None,
            ),
        ):
            assert "majority" in said


@in_virtual_time
async def test_a_node_shows_the_warnings_that_another_only_names(tmp_path):
    """It has had one since its start."""
    async with Pods(tmp_path, groups=1) as pods:
        await pods.add(0, 1)
        pods.engines[1].warnings.append(WarningView("own", "warning", "only here"))
        await asyncio.sleep(30)
        report = await cli_on(calls(pods, 0), "doctor", None)
        said = await follow_on(
            report, "runtime/monitoring/health.py: doctor", node=calls(pods, 1), code=None
        )
        assert "only here" in said
        assert "only here" not in report


async def doctor(node, code):
    """Return the report of `doctor`, as soon as the cluster has a warning."""
    async with asyncio.timeout(60):
        while code not in [each.code for each in (await node.status()).warnings]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return await cli_on(node, "doctor", None)


@in_virtual_time
async def test_a_missing_spare_and_a_critical_zone_lead_to_the_moves(tmp_path):
    """The third node has just joined, and then the first one of a third zone."""
    async with Pods(tmp_path, "aabc", groups=1) as pods:
        await pods.add(0, 1)
        node = calls(pods, 0)
        pods.start(2)
        report = await doctor(node, "no_spare")
        said = await follow_on(
            report, "runtime/monitoring/fault_tolerance.py: groups --why", node=node
        )
        assert "is changing" in said
        await asyncio.sleep(5)
        pods.start(3)
        report = await doctor(node, "zone_critical")
        said = await follow_on(
            report, "runtime/monitoring/zone_warnings.py: groups --why", node=node
        )
        assert "moves from node" in said


@in_virtual_time
async def test_an_unknown_node_and_an_unknown_field_lead_to_the_nodes():
    """With their ids, and with their releases."""
    with pytest.raises(InvalidInput) as newer:
        read_request(Filter, {"owner": 3})
    async with virtual_node(Registry(), name="only") as node:
        said = str(settled(1).remove(9))
        assert "only" in await follow_on(said, "machines/cluster/membership.py: nodes", node=node)
        said = await follow_on(str(newer.value), "interface/peer_records.py: upgrade", node=node)
        assert RELEASES[NEWEST] in said


@in_virtual_time
async def test_a_triggered_run_that_is_late_is_shown(monkeypatch):
    """It has started by the time that the reader looks."""
    async with virtual_node(Registry()) as node:
        await node.deploy("workflow n version 1 (a: int) -> int { return a }")
        await cli_on(node, "schedules put night n --when @daily --input '[1]'")
        monkeypatch.setattr(Lookup, "wait_until_exists", AsyncMock(return_value=False))
        with pytest.raises(Unavailable) as late:
            await node.trigger_schedule("night")
        await asyncio.sleep(5)
        assert "completed" in await follow_on(
            str(late.value), "runtime/schedules/schedules.py: show VALUE", node=node
        )
