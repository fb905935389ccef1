"""Two releases in one cluster: this one, and the last one from the repository's history."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Self
from urllib.parse import quote

import httpx
import pytest

from raftoral import Node
from raftoral.codec import pack_record
from raftoral.errors import NodeStopped, NotLeader, ReleaseTooOld, UsageError
from raftoral.formats import NEWEST, RELEASES, release_order
from raftoral.ids import MANAGEMENT, GroupId, NodeId
from raftoral.runtime.cluster.releases import Release
from tests.harness.bench import app
from tests.harness.bench.processes import Cluster, free_port
from tests.runtime.cluster.releases import (
    LAST,
    LAST_FORMAT,
    LAST_NAME,
    release_environment,
    restart_with,
    run_upgrade,
)
from tests.waiting import until, until_async

if TYPE_CHECKING:
    from pathlib import Path
    from types import TracebackType

pytestmark = pytest.mark.processes


FAMILY = """
workflow child version 1 edition 2 () { signal never()  await never }
workflow parent version 1 edition 2 () -> string {
    signal finish()
    start id = child() close cancel
    await finish
    return id
}
"""
"""Release 1.2.0 needs `edition 2` to compile the same programs."""


class Load:
    """Runs that are started one after the other, at all nodes in turn, until the end of the block."""

    def __init__(self, cluster: Cluster) -> None:
        self.results: list[int] = []
        self._urls = [member.url for member in cluster.members]
        self._ends = threading.Event()
        self._pool = ThreadPoolExecutor(1)

    def __enter__(self) -> Self:
        self._working = self._pool.submit(self._work)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._ends.set()
        self._working.result()

    def wait(self, count: int) -> None:
        """Return when so many runs more have ended."""
        wanted = len(self.results) + count
        while len(self.results) < wanted and not self._working.done():
            time.sleep(0.02)

    def _work(self) -> None:
        with httpx.Client(timeout=15) as client:
            while not self._ends.is_set():
                self.results.append(self._run(client, len(self.results)))

    def _run(self, client: httpx.Client, number: int) -> int:
        """Return the result of one run; ask the next node where one is down."""
        body = {"name": "bench.ten", "input": {"seed": number}, "id": f"r-{number}"}
        for turn in range(number, number + 1_000):
            try:
                url = self._urls[turn % len(self._urls)]
                answer = client.post(f"{url}/v1/runs", json={**body, "wait_ms": 5_000})
                if answer.status_code < 300 and answer.json()["status"] != "running":
                    return int(answer.json()["result"])
                assert answer.status_code in (200, 201, 202, 503), answer.text
            except httpx.TransportError:
                time.sleep(0.02)
        raise AssertionError(f"run {number} does not end")


class Resending(httpx.HTTPTransport):
    """Repeats a request once after 503, which a node can return while a group moves."""

    def handle_request(self, request):
        """Return the second response if the first is 503."""
        response = super().handle_request(request)
        if response.status_code != 503:
            return response
        response.close()
        return super().handle_request(request)


def _use_mixed_cluster(cluster: Cluster) -> None:
    """Through every node: close children, send requests that are refused, and read runs of all groups."""
    members, reasons = cluster.members, set()
    cluster.post(members[0], "/v1/definitions", {"source": FAMILY})
    for number in range(16):
        member, run = members[number % len(members)], f"/v1/runs/p-{number}"
        cluster.post(member, "/v1/runs", {"name": "parent", "id": f"p-{number}"})
        cluster.post(member, f"{run}/pause", {"request": "a"})
        cluster.post(member, f"{run}/resume", {"request": "b"})
        refused = [cluster.client.post(f"{member.url}{run}/retry", json={})]
        body = {"step": "none", "request": "c"}
        refused.append(cluster.client.post(f"{member.url}{run}/skip", json=body))
        cluster.post(member, f"{run}/signals/finish", {"id": "finish"})
        child = cluster.get(member, f"{run}?wait_ms=10000")["result"]
        for action in ("pause", "resume", "cancel", "terminate"):
            body = {"request": f"late-{action}"}
            refused.append(cluster.client.post(f"{member.url}{run}/{action}", json=body))
        assert all(each.status_code < 500 for each in refused), [each.text for each in refused]
        assert sum(each.is_error for each in refused) >= 3
        shown = f"/v1/runs/{quote(child, safe='')}"
        until(lambda: cluster.client.get(member.url + shown).json().get("status") == "cancelled")  # noqa: B023
        for reader in members:
            reasons.add(cluster.get(reader, shown)["error"]["message"])
            assert cluster.get(reader, f"{run}/history")["events"]
    # This text is in a group's state only until it is delivered, so the final digests miss it.
    assert reasons == {"its parent ended, or waits for it no longer"}
    schedule = {"name": "child", "when": "0 3 1 1 *"}
    cluster.client.put(f"{members[0].url}/v1/schedules/yearly", json=schedule).raise_for_status()
    for reader in members:
        assert len(cluster.get(reader, "/v1/runs?name=parent")["runs"]) == 16
        assert cluster.get(reader, "/v1/schedules/yearly")["id"] == "yearly"
        assert len(cluster.get(reader, "/v1/schedules")["schedules"]) == 1
        for path in ("counts?by=status", "counts?by=step", "attention", "queues"):
            cluster.get(reader, f"/v1/{path}")


@pytest.mark.long
def test_a_cluster_is_upgraded_and_goes_back_under_load_until_the_upgrade_is_finished(
    tmp_path: Path,
) -> None:
    """No run is lost, replicas stay identical, and a node can be rolled back until `--finish`.

    With four nodes, each group is missing from one of them, so reads cross between releases.
    """
    old, new = release_environment(LAST, tmp_path / "release"), {}
    cluster = Cluster(tmp_path, size=4, environment=old)
    # On a busy machine, the first deploy can outlast the usual timeout.
    cluster.client = httpx.Client(transport=Resending(), timeout=120)
    first, second, third, fourth = cluster.members
    third.environment = new  # It joins an old cluster, and installs its snapshots.
    with cluster, Load(cluster) as load:
        restart_with(cluster, second, new, "--zone", "b", kill=True)
        cluster.wait_full()
        _use_mixed_cluster(cluster)  # Each group has members of both releases.
        if LAST_FORMAT < NEWEST:
            refused = run_upgrade(second, "--finish")
            assert (refused.returncode, "node 1 (node-1) runs" in refused.stderr) == (2, True)
        shown = run_upgrade(second)
        assert f"node 1 (node-1) runs release {LAST_NAME}: stop it, install" in shown.stdout, shown
        restart_with(cluster, first, new, "--zone", "a")
        restart_with(cluster, fourth, new, "--zone", "d")
        # All nodes run the new release, and one is rolled back.
        restart_with(cluster, third, old)
        restart_with(cluster, third, new, "--zone", "c")
        assert cluster.get(first, "/v1/status")["format"] == LAST_FORMAT
        cluster.wait_full()
        until(lambda: "rolled back to release 2.0" in run_upgrade(third).stdout)
        shown = run_upgrade(third, "--finish")
        assert (shown.returncode, "finished the upgrade" in shown.stdout) == (0, True), shown
        until(lambda: _zones(cluster) == "abcd")
        if LAST_FORMAT < NEWEST:
            third.stop()
            third.environment, third.arguments = old, ()
            third.start()
            assert third.process is not None
            assert third.process.wait(20) == 2
            assert f"has format {NEWEST}, " in third.log.read_text()
        load.wait(5)
    assert load.results == [45 + number for number in range(len(load.results))]
    asyncio.run(_compare_replicas(cluster))


def _zones(cluster: Cluster) -> str:
    nodes = cluster.get(cluster.members[0], "/v1/nodes")["nodes"]
    return "".join(sorted(node["zone"] for node in nodes))


async def _compare_replicas(cluster: Cluster) -> None:
    """Reopen all data folders, and compare the digests of each group's members."""
    nodes = [
        Node(app.registry, data=member.folder / f"node-{member.number}", listen=member.listen)
        for member in cluster.members
    ]
    await asyncio.gather(*(node.start() for node in nodes))
    try:
        for group in (await nodes[0].status()).groups:
            await until_async(partial(_are_all_compared, nodes, GroupId(group.id)))
        for node in nodes:
            warnings = (await node.status()).warnings
            assert not [each for each in warnings if each.code == "state_differs"]
    finally:
        for node in nodes:
            await node.stop()


async def _are_all_compared(nodes: list[Node], group: GroupId) -> bool:
    """Make the group's leader compare its members; return whether all of them took part."""
    for node in nodes:
        engine = node._engine
        assert engine is not None
        if group in engine.host.led_groups:
            with suppress(NotLeader):  # The leaders of a new cluster are still being spread.
                compared = await node._call(engine.services.replica_checker.compare(group))
                return compared >= (len(nodes) if group == MANAGEMENT else 3)
    return False


def test_a_node_that_cannot_read_a_command_stops_and_names_the_release_that_can() -> None:
    """It does not refuse it, as it does with damaged bytes, since newer nodes have applied it."""

    async def main() -> None:
        node = await Node(app.registry, data=":memory:", listen=f"127.0.0.1:{free_port()}").start()
        engine = node._engine
        assert engine is not None
        host = engine.host

        async def propose(command: bytes) -> object:
            return await host.propose(GroupId(1), command, 5)

        result = await node._call(propose(b"\x93damaged"))
        assert result[0] == "refused"  # type: ignore[index]
        applied = host.groups[GroupId(1)].store.applied
        engine.services.releases.known[NodeId(9)] = Release("9.1", NEWEST + 1)
        # In one entry with others, as settlements are.
        future = pack_record(
            ["many", [pack_record(["publish", 1, "x"]), pack_record(["dance", 1])]]
        )
        with pytest.raises(NodeStopped):
            await node._call(propose(future))
        failure = await node.failed()
        assert isinstance(failure, ReleaseTooOld)
        assert "holds the command `dance`" in str(failure)
        assert "install release 9.1 for it, and start it again" in str(failure)
        assert host.groups[GroupId(1)].store.applied == applied
        await node.stop()

    asyncio.run(main())


def test_releases_with_one_format_are_compared_by_their_numbers() -> None:
    """As text, 0.10 would come before 0.9."""
    names = ["0.10.0", "1.0.0", "before 0.3", "0.9.1", "0.9.0"]
    assert sorted(names, key=release_order) == ["before 0.3", "0.9.0", "0.9.1", "0.10.0", "1.0.0"]
    assert Release("0.9.0", 8).order < Release("0.10.0", 8).order < Release("1.0.0", 8).order


def test_an_older_release_cannot_join_a_cluster_that_uses_what_is_new() -> None:
    """A cluster that this release founds uses its newest format at once."""

    async def main() -> None:
        async with Node(app.registry, data=":memory:", listen=f"127.0.0.1:{free_port()}") as node:
            view = await node.status()
            assert (view.format, view.upgrade) == (NEWEST, "")
            engine = node._engine
            assert engine is not None
            old = ["nonce", "old", "127.0.0.1:1", "", NEWEST - 1, False]
            with pytest.raises(UsageError, match=f"uses the format of release {RELEASES[NEWEST]}"):
                await node._call(engine.transport.call(engine.node, "cluster.join", old, 5))

    asyncio.run(main())
