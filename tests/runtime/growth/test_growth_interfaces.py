"""A growth through the command line, HTTP and gRPC of a real node."""

import asyncio

import grpc
import pytest

from raftoral import AsyncClient, Node
from raftoral.api import access
from raftoral.cli import main
from raftoral.machines import commands
from raftoral.runtime.base.routing import Routing
from tests.runtime.growth.flows import NEW, registry
from tests.runtime.pods import eventually
from tests.security.access import call


@pytest.mark.long
def test_each_interface_adds_groups(tmp_path, capsys, monkeypatch):
    """The command shows its progress. A start that the seal overtakes has one line in the audit log."""
    propose, groups, sealed, audit = Routing.propose, [], [], []

    async def late(routing, group, data):
        if isinstance(commands.decode(data), commands.StartRun):
            groups.append(group)
            await eventually(lambda: sealed)
        return await propose(routing, group, data)

    def over_grpc(address, token):
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            call(channel, token, "GrowGroups", count=4)

    async def story():
        addresses = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")
        async with (
            Node(registry(), data=tmp_path, groups=1, **addresses) as node,
            AsyncClient(node.url, token=(token := await node.create_token("all"))) as client,
        ):
            monkeypatch.setenv("RAFTORAL_TOKEN", token)
            command = ["groups", "--node", node.url, "--grow-to"]
            start = asyncio.create_task(client.start("waits", id=NEW))
            await eventually(lambda: groups)
            sealed.append(await asyncio.to_thread(main, [*command, "2"]))
            await start
            assert (sealed, groups) == ([0], [1, 2])
            assert await asyncio.to_thread(main, [*command, "1"]) == 2
            await client.grow_groups(3)
            await asyncio.to_thread(over_grpc, node.grpc_address, token)
            view = await client.status()
            assert (len(view.groups), view.growth) == (5, "")

    monkeypatch.setattr(Routing, "propose", late)
    monkeypatch.setattr(access, "write_audit_record", lambda _, action, *__: audit.append(action))
    asyncio.run(story())
    printed = capsys.readouterr().err
    assert "execution groups that take new runs: 2" in printed
    assert "groups never merge" in printed
    assert sum(NEW in each for each in audit) == 1
