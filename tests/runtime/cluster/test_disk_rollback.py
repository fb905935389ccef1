"""A node whose disk was set back, for example from a backup of its machine: its peers know better."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing
from shutil import copytree, rmtree
from typing import TYPE_CHECKING

import pytest

from raftoral import Node
from raftoral.errors import CorruptionError
from raftoral.ids import GroupId, NodeId
from raftoral.raft.log import LogsDisagree, OlderCopy
from raftoral.raft.messages import ConfState
from raftoral.runtime.cluster.disk_rollback import check_store, record_disagreement
from raftoral.storage.base import Identity
from raftoral.storage.opening import FolderStore
from tests.advice.following import cli_on, follow_on
from tests.harness.bench.processes import free_port
from tests.runtime.family import child, registry
from tests.waiting import until_async

if TYPE_CHECKING:
    from pathlib import Path

    from raftoral.groups.group import Group
    from raftoral.runtime.engine import Engine

G = GroupId(1)


def _group(node: Node) -> Group:
    """Return the execution group on a node."""
    assert node._engine is not None
    return node._engine.host.groups[G]


def _has_leaders(*nodes):
    """Return whether all nodes know a leader in each group, and have applied an entry of its term."""
    groups = [group for each in nodes for group in each._engine.host.groups.values()]
    return all(
        group.leader and group.store.term(group.store.applied) == group.raw.status().term
        for group in groups
    )


@pytest.mark.release
def test_a_node_on_an_older_copy_of_its_disk_stops_and_says_what_to_do(tmp_path: Path) -> None:
    """Peers remember over their own restarts what it had acknowledged; the same folder, not set back, goes on."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    folders = [tmp_path / str(number) for number in range(3)]

    def node(number: int) -> Node:
        join = [] if folders[number].exists() or not number else addresses[:1]
        return Node(registry, data=folders[number], listen=addresses[number], join=join)

    async def started(*numbers: int) -> list[Node]:
        return list(await asyncio.gather(*(node(number).start() for number in numbers)))

    async def main() -> None:
        first, second, third = [(await started(number))[0] for number in range(3)]
        await until_async(lambda: len(_group(first).raw.conf.voters) == 3)
        await third.stop()
        copytree(folders[2], tmp_path / "copy")
        (third,) = await started(2)
        for number in range(3):
            await first.run(child, number, id=f"r{number}")
        await until_async(
            lambda: (
                _group(second).store.acknowledged.get(NodeId(3), (0, 0))[0]
                >= _group(third).store.applied
            )
        )
        for each in (first, second, third):
            await each.stop()
        first, second, third = await started(0, 1, 2)
        await asyncio.sleep(0.6)
        assert len((await third.status()).nodes) == 3
        for each in (first, second, third):
            await each.stop()
        rmtree(folders[2])
        (tmp_path / "copy").rename(folders[2])
        first, second = await started(0, 1)
        # Until then the old copy could help to elect a leader that lacks entries, and a second node would stop.
        await until_async(lambda: _has_leaders(first, second))
        third = node(2)
        with pytest.raises(
            CorruptionError, match=r"an older copy.*--name node-3 --join .*raftoral recover"
        ):
            raise await (await third.start()).failed()  # During its start, or just after it.
        await third.stop()
        with pytest.raises(CorruptionError, match="an older copy") as refusal:
            await node(2).start()  # The leader may have refilled its log meanwhile.
        name, seeds = re.search(r"`--name (\S+) --join (\S+)`", str(refusal.value)).groups()
        rmtree(folders[2])
        async with Node(
            registry, data=folders[2], name=name, join=seeds.split(","), listen=addresses[2]
        ):
            await until_async(lambda: _group(first).raw.conf.voters == (1, 2, 4))
        for each in (first, second):
            await each.stop()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("error", "voters", "advice"),
    [
        (OlderCopy, (1, 2), r"no majority without this one, so stop all nodes"),
        (OlderCopy, (1, 2, 3), r"leader for every group, move .* If more nodes .*raftoral recover"),
        (LogsDisagree, (1, 2, 3), r"may have the only copy\. To continue from it, stop all nodes"),
    ],
)
def test_the_advice_depends_on_what_the_other_nodes_can_do(tmp_path, error, voters, advice):
    """It is the same at the next start."""
    with closing(FolderStore(tmp_path / "my data")) as store:
        store.set_identity(Identity("c", NodeId(1), "n1"))
        store.group(G).set_conf(ConfState(voters=voters))
        message = str(record_disagreement(store, error("why")))
    assert re.search(advice, message)
    assert f"`raftoral recover --data '{tmp_path}/my data'`" in message
    with (
        closing(FolderStore(tmp_path / "my data")) as store,
        pytest.raises(CorruptionError, match=re.escape(message)),
    ):
        check_store(store)


@pytest.mark.long
def test_a_member_with_another_state_is_an_error_that_every_node_shows() -> None:
    """Equal members compare as equal; then one value on one disk changes, and the odd node is named."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]

    async def damage(engine: Engine) -> None:
        store = engine.host.groups[G].store
        store.machine.put(b"n/completed", b"\0" * 8)
        store.stage()

    async def main() -> None:
        nodes = [
            await Node(
                registry, data=":memory:", listen=each, join=addresses[: each != addresses[0]]
            ).start()
            for each in addresses
        ]
        await until_async(lambda: len(_group(nodes[0]).raw.conf.voters) == 3)
        await nodes[0].run(child, 1, id="r")
        leader = (await nodes[0].status()).groups[1].leader
        odd = next(node for node in nodes if node.id != leader)
        leading = next(node for node in nodes if node.id == leader)
        for damaged in (False, True):
            if damaged:
                await odd._with_engine(damage)
            async with asyncio.timeout(20):
                while (
                    await leading._with_engine(
                        lambda engine: engine.services.replica_checker.compare(G)
                    )
                    < 3
                ):
                    pass
            for node in nodes:
                found = (await node.status()).warnings
                errors = [each.text for each in found if each.code == "state_differs"]
                assert len(errors) == damaged, errors
                assert all(f"the state of node {odd.id} at entry" in error for error in errors)
        kept = {each.id for each in nodes if each is not odd}
        await follow_on(
            await cli_on(leading, "doctor", None),
            "runtime/monitoring/replica_check.py: nodes remove VALUE",
            node=leading,
        )
        assert {each.id for each in await leading.nodes()} == kept
        for node in nodes:
            await node.stop()

    asyncio.run(main())
