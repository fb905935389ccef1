"""The advice about runs reaches its goal, in situations that take long or need several nodes."""

import asyncio
from uuid import uuid4

import pytest

from raftoral import (
    Alert,
    Alerts,
    Compute,
    Queue,
    RaftoralError,
    ReceiveSignal,
    Registry,
    Subscribe,
    Topic,
    activity,
    durable,
)
from raftoral.machines.topics import hubs
from raftoral.security import certificates
from raftoral.values import instant_of
from tests.advice import stuck
from tests.advice.following import cli, cli_on, follow, follow_on
from tests.runtime.definitions.releases import Project
from tests.runtime.pods import Pods
from tests.runtime.virtual_node import VirtualNode, virtual_node
from tests.virtual import in_virtual_time

pytestmark = pytest.mark.long


@activity("advice.hang")
async def hang() -> None:
    """Outlast its cancellation by a minute."""
    try:
        await asyncio.sleep(3_600)
    except asyncio.CancelledError:
        await asyncio.sleep(60)


@durable
def hanging():
    """Take a step that does not end."""
    yield from Compute("hang", hang)


@durable
def queued():
    """Hold the only permit beyond the step's end."""
    yield from Compute("hang", hang).queue("dock").timeout("1s").best_effort()


@in_virtual_time
async def test_a_cancellation_that_hangs_is_ended():
    """The step does not react."""
    async with virtual_node(Registry.of(hanging)) as node:
        await node.start(hanging, id="r")
        await asyncio.sleep(1)
        await node.cancel("r")
        await asyncio.sleep(1)
        await follow_on(
            await cli_on(node, "show r"), "interface/explanations.py: terminate", "r", node=node
        )
        assert (await node.show("r")).status == "terminated"


@in_virtual_time
async def test_a_queue_whose_permit_is_stuck_gets_another():
    """The second run then takes its step."""
    async with virtual_node(Registry.of(queued, Queue("dock", concurrency=1))) as node:
        for each in "ab":
            await node.start(queued, id=each)
            await asyncio.sleep(12)
        assert not (await node.show("b")).ended
        report = await cli_on(node, "doctor", None)
        await follow_on(
            report,
            "runtime/monitoring/ended_permits.py: queues set",
            "dock --concurrency 2",
            node=node,
        )
        await node.reaches("b", "failed")


@in_virtual_time
async def test_an_alert_leads_to_its_run():
    """The pager gets the command."""
    alerts = []

    @activity("advice.page")
    async def page(alert: Alert) -> None:
        alerts.append(alert)

    async with virtual_node(Registry.of(stuck.parked, Alerts(page))) as node:
        await node.start(stuck.parked, id="p p")
        await asyncio.sleep(120)
        assert "typo" in await follow_on(
            str(alerts[0]), "runtime/monitoring/alerts.py: VALUE", node=node
        )


def test_a_retry_that_does_not_fit_an_edit_leads_to_the_difference(tmp_path):
    """`show` quotes no values."""
    app = Project(tmp_path)
    body = 'yield from Compute("a", "send", "old")\nyield from Compute("b", "send", "bad").raises("Refused")'

    @app.play
    async def _():
        app.fail("bad")
        await app.release(body)
        await app.start()
        await app.release(body.replace("old", "new"))
        said = (await app.view()).retry_refusal
        assert "`a` is called with different" in await follow_on(
            said, "runtime/control/retry/refusals.py: retry VALUE --dry-run", node=app.node, code=4
        )


def test_an_update_is_sent_again_after_a_retry(tmp_path):
    """The run was terminated before it responded."""
    app = Project(tmp_path)
    body = 'add = yield from Update("add", int).later()\nyield from ReceiveSignal("go")\nyield from add.respond(3)'

    @app.play
    async def _():
        await app.release(body)
        await app.start()
        sent = asyncio.ensure_future(app.node.update("r", "add", 3, id="u"))
        await asyncio.sleep(1)
        await app.node.terminate("r")
        with pytest.raises(RaftoralError) as refused:
            await sent
        await follow_on(
            str(refused.value), "machines/runs/open_updates.py: retry", "r", node=app.node
        )
        await app.go()
        assert await app.node.update("r", "add", 3, id="u") == 3


@pytest.mark.release
@in_virtual_time
async def test_surplus_storage_only_nodes_are_removed(tmp_path):
    """A second node with the application comes first."""
    async with Pods(tmp_path, groups=1) as pods:
        await pods.add(0, registry=Registry.of(stuck))
        await pods.add(1, 2, storage_only=True)
        await asyncio.sleep(10)
        node = VirtualNode(pods.engines[0], lambda: uuid4().hex)
        report = await cli_on(node, "doctor", None)
        await pods.add(3, registry=Registry.of(stuck))
        await follow_on(report, "runtime/monitoring/role_warnings.py: nodes remove", "3", node=node)
        await asyncio.sleep(20)
        assert "few_application_nodes" not in [each.code for each in (await node.status()).warnings]


@in_virtual_time
async def test_a_pause_of_a_schedule_names_the_way_to_its_skipped_run():
    """That run was buffered."""
    async with virtual_node(Registry.of(stuck.signalled)) as node:
        await node.put_schedule("s", stuck.signalled, when="every 10s", overlap="buffer_one")
        await asyncio.sleep(25)
        at = instant_of((await node.schedule("s")).waiting_at).isoformat()
        said = await cli_on(node, "schedules pause s")
        await follow_on(
            said, "cli/runs/schedules.py: schedules backfill", f"s --from {at} --to {at}", node=node
        )
        assert len(await node.list()) == 2


@in_virtual_time
async def test_a_revoked_certificate_is_replaced(folder):
    """That of a client, and that of a node. The folder still has the old ones."""
    for line in ("init", "client shop --scope read", "issue n1"):
        cli(f"certs {line}")

    def serials():
        return {
            certificates.inspect(each).serial
            for each in folder.glob("certs/*/*.crt")
            if each.name != "ca.crt"
        }

    old = serials()
    async with virtual_node(Registry()) as node:
        for serial in old:
            await node.revoke_certificate(serial)
        with pytest.raises(RaftoralError) as refused:
            await node.engine.services.access.check_certificate(serial)
        said = str(refused.value)
        client = {"NAME": "shop", "SCOPES": "read"}
        follow(
            said, "runtime/cluster/access.py: certs client NAME --scope SCOPES --force", **client
        )
        follow(str(refused.value), "runtime/cluster/access.py: certs issue NAME --force", NAME="n1")
        assert len(serials() - old) == 2
        for serial in serials():
            await node.engine.services.access.check_certificate(serial)


PAID = Topic("advice.full", int)


@durable
def subscriber():
    """Wait for an event."""
    yield from Subscribe(PAID, "k")
    return (yield from ReceiveSignal(PAID))


@in_virtual_time
async def test_a_full_key_gets_room_for_a_subscriber(monkeypatch):
    """A terminated run had its place."""
    monkeypatch.setattr(hubs, "SUBSCRIBERS_MAX", 1)
    async with virtual_node(Registry.of(subscriber, PAID)) as node:
        for each in ("old", "new"):
            await node.start(subscriber, id=each)
            await asyncio.sleep(1)
        reason = (await node.reaches("new", "parked")).reason
        await node.terminate("old")
        where = "--no-compact --where 'status == \"terminated\"'"
        await follow_on(reason, "machines/topics/hubs.py: bulk delete", where, node=node)
        await asyncio.sleep(5)
        await node.resume("new")
        await asyncio.sleep(5)
        await node.publish(PAID, "k", 3)
        assert (await node.reaches("new", "completed")).result == 3
