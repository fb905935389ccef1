"""Groups of five on real processes."""

import asyncio

import pytest

from raftoral import AsyncClient, Node
from raftoral.errors import InvalidInput, UsageError
from tests.harness.bench.processes import free_port
from tests.harness.drill import app
from tests.harness.drill.ledger import Ledger
from tests.harness.drill.load import Caller, Load, Stream
from tests.harness.drill.nodes import NodeProcess, command


@pytest.mark.release
@pytest.mark.processes
def test_five_nodes_grow_to_five_replicas_and_survive_two_kills(tmp_path):
    """With default settings and under load. Then they shrink to three, which are the nodes that live."""
    ledger = Ledger(tmp_path / "ledger")
    nodes = [NodeProcess(f"n{number}", ledger) for number in range(5)]
    load = Load([Stream("short", 3, 0.0, rest=0.1), Stream("export", 10, 1.0)], ledger)

    async def story():
        await command("keys", "create", tmp_path / "keys")
        seeds = ",".join(node.listen for node in nodes)
        settings = {"join": seeds, "expect": 5, "encryption": tmp_path / "keys"}
        await asyncio.gather(*(node.start(**settings) for node in nodes))
        async with AsyncClient(nodes[-1].url) as client:
            operator, there = Caller(client, ledger), ("--node", client.url)
            async with load.on([node.url for node in nodes]):
                assert (await command("status", *there))[1].count("1 failure") == 1
                assert "2 failures" in (await command("replicas", 5, *there))[1]
                assert {len(each.members) for each in (await client.status()).groups} == {5}
                await asyncio.gather(nodes[0].kill(), nodes[1].kill())
                for number in range(100):  # A run in nearly every group.
                    await operator.start(f"after-{number}")
                assert (await client.status()).survives == 0
                await command("replicas", 3, *there)
                view = await client.status()
                living = [each.id for each in view.nodes if each.alive]
                assert all(each.members == living for each in view.groups[1:])
            for run in ledger.read().acknowledged:
                assert (await operator.insist(client.wait, run)).result == app.result_of(run)

    async def main():
        try:
            async with asyncio.timeout(300):
                await story()
        finally:
            await asyncio.gather(*(node.kill() for node in nodes))

    asyncio.run(main())


def test_the_setting_founds_a_cluster_and_a_restart_does_not_change_it(tmp_path):
    """The status says that nodes are missing, and that the setting differs."""
    settings = {"data": tmp_path, "listen": f"127.0.0.1:{free_port()}", "groups": 1, "replicas": 5}

    async def story():
        async with Node(**settings) as node:
            view = await node.status()
            assert (view.replicas, view.survives) == (5, 0)
            assert "few_replicas" in [each.code for each in view.warnings]
            with pytest.raises(InvalidInput, match="replicas"):
                await node.set_replicas(4)
            await node.set_replicas(3)
        async with Node(**settings) as node:
            view = await node.status()
            assert view.replicas == 3
            codes = {each.code for each in view.warnings}
            assert codes & {"few_replicas", "replicas_differ"} == {"replicas_differ"}

    asyncio.run(story())
    with pytest.raises(UsageError, match="replicas must be 3"):
        Node(data=":memory:", replicas=4)
