"""Nodes notice a seed in another cluster after their start, and wait for `--expect` only during a bootstrap."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from raftoral.cli import main as command
from raftoral.errors import UsageError
from raftoral.runtime.cluster import seed_watch
from raftoral.runtime.cluster.seeds import SeedInfo, Seeds
from tests.harness.bench.processes import free_port
from tests.runtime.pods import Pods, address, eventually
from tests.security.sites import on
from tests.virtual import run


@pytest.mark.long
def test_a_lone_restored_node_stops_when_its_seed_appears_in_another_cluster(tmp_path, monkeypatch):
    """Both have the same id, under different certificates. With an empty folder it then joins, without a third node."""
    monkeypatch.setattr(seed_watch, "POLL_EVERY_S", 0.05)
    monkeypatch.setattr(seed_watch, "TIE_BREAK_POLLS", 0)
    backup, seed = str(tmp_path / "backup"), f"127.0.0.1:{free_port()}"

    async def test(site):
        async with site.node("lost", first=True, listen="127.0.0.1:0", groups=1):
            words = ["backup", backup, "--node", str(tmp_path / "lost")]
            assert await asyncio.to_thread(command, words) == 0
        for name in ("kept", "extra"):
            assert command(["restore", backup, "--data", str(tmp_path / name)]) == 0
        async with asyncio.timeout(60):
            async with site.node("extra", join=seed, expect=3) as extra:
                kept = await site.start(site.node("kept", first=True, listen=seed))
                assert f"{seed} of --join is in cluster" in str(await extra.failed())
            await site.start(site.node("extra", data=tmp_path / "empty", join=seed, expect=3))
        assert [each.name for each in await kept.nodes()] == ["kept", "extra"]

    on(tmp_path, test)


@pytest.mark.parametrize(("responses", "queries"), [("aaaa", 1), ("zzzzz", 4), ("zzzmzzzzz", 8)])
def test_the_smaller_cluster_id_gives_the_other_time_to_stop(monkeypatch, responses, queries):
    """Each letter is the seed's cluster at one query; this node is in cluster m."""
    monkeypatch.setattr(seed_watch, "_is_restored_and_alone", lambda _host: True)
    query = AsyncMock(side_effect=[{"s:1": SeedInfo(each, 2, "s:1", "")} for each in responses])
    with pytest.raises(UsageError, match="s:1 of --join is in cluster"):
        run(seed_watch.watch_seeds(Mock(query=query), Mock(groups=[Mock()]), Mock(cluster="m"), []))
    assert query.await_count == queries


def test_the_watch_dials_no_connected_peer():
    """Its handshake has shown its cluster. A peer that is down may have been replaced."""
    transport = Mock(connected=lambda: [2], call=AsyncMock(return_value=["other", 1, "", ""]))
    seeds = Seeds(transport, Mock(join=["127.0.0.1:2", "127.0.0.1:3", "127.0.0.1:4"]), Mock())
    seeds.correct_addresses({2: "127.0.0.1:2", 3: "127.0.0.1:3"})
    assert [*asyncio.run(seeds.query(skips_peers=True))] == ["127.0.0.1:3", "127.0.0.1:4"]


@pytest.mark.parametrize("has_shrunk", [False, True])
def test_an_established_cluster_reports_another_while_that_lasts(tmp_path, monkeypatch, has_shrunk):
    """It keeps serving, even if only one of its nodes is left."""
    monkeypatch.setattr(seed_watch, "RECHECK_EVERY_S", 2)

    async def main():
        async with Pods(tmp_path, groups=1) as pods:
            await pods.add(0)
            await pods.add(1, join=(address(0), address(2)))
            member = pods.engines[1]
            if has_shrunk:
                await member.services.removal.request(1)
                await eventually(pods.engines[0].failed.done)
            await pods.add(2, join=())
            await eventually(lambda: member.warnings)
            shown = {each.code: each.severity for each in (await member.view()).warnings}
            assert (shown["two_clusters"], pods.reason(1)) == ("error", "")
            await pods.stop(2)
            await eventually(lambda: not member.warnings)

    run(main())


def test_a_node_that_joins_a_serving_cluster_does_not_wait_for_the_expected_ones(tmp_path):
    """Nor does it announce itself as a newcomer from then on."""

    async def main():
        async with Pods(tmp_path, groups=1) as pods:
            await pods.add(0)
            await pods.add(1, expect=3)
            assert pods.voters(1) == [1, 2]
            pods.engines[0]._seeds._newcomers.clear()
            await pods.engines[1]._seeds.query()
            assert pods.engines[0]._seeds.recent_newcomers() == []

    run(main())


def test_a_node_that_joins_during_the_bootstrap_waits_for_the_expected_ones(tmp_path):
    """The third node has promised to join, and is then stopped."""

    async def main():
        async with Pods(tmp_path, groups=1, expect=3, join=(address(0),)) as pods:
            pods.start(0)
            pods.start(2)
            await asyncio.sleep(1)
            await pods.stop(2)
            pods.start(1)
            await eventually(lambda: "2 of 3 nodes" in pods.engines[1].waiting)
            assert not pods.starts[1].done()
            await pods.add(2)
            await pods.ready(0, 1)

    run(main())
