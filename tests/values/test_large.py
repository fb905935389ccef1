"""Values of several KB, which stay packed, meet upgrades, retries, forks, exports, backups and encryption."""

import asyncio
import os
import subprocess
import sys
from dataclasses import replace
from decimal import Decimal
from pathlib import Path

import pytest

from raftoral import Client, InvalidInput, Node, Run, WorkflowFailed, codec
from raftoral.machines import commands
from raftoral.replay import history
from raftoral.runtime.history.rhx import write_rhx
from raftoral.security.keys import create_ring
from raftoral.testing.histories import replay
from tests.harness.bench.processes import Cluster, free_port
from tests.machines.group import Group
from tests.restoring import restore_open
from tests.runtime.cluster.releases import LAST, release_environment, restart_with
from tests.values import large_app
from tests.values.large_app import SHIPMENT, Shipment, ship
from tests.waiting import until

EXPECTED = repr([SHIPMENT, SHIPMENT])
STEPS = "weigh route route clear "
UNSORTED = b"\x82\xa1b" + codec.pack("x" * 600) + b"\xa1a\x01"
"""A large map that is readable, but not canonical."""

OLD_READER = """
import sys
import raftoral, raftoral_repl
from raftoral.cli import main
from raftoral.replay.history import decode, decode_untrusted

release, url, app, script, *ids = sys.argv[1:]
assert raftoral.__file__.startswith(release) and raftoral_repl.__file__.startswith(release)
with raftoral.Client(url) as client:
    for run in ids:
        assert len(client.show(run).result) == 2
        for each in (run, f"{run}/0/leg"):
            first, *later = client.history(each).events
            assert len(decode(first).input["shipment"]["parcels"]) == 40
            assert [*map(decode_untrusted, later)][-1].status == "completed"
    for run in ids[:-1]:  # The last one has replay rules that this release does not know.
        assert main(["debug", run, "--node", url, "--app", app, "--script", script]) == 0
"""


@pytest.mark.parametrize(("cluster_format", "verdict"), [(4, "refused"), (5, "ok")])
def test_members_trust_only_the_large_values_of_an_owner(cluster_format, verdict):
    """Until the upgrade is finished, they decide as release 0.5 does."""
    group = Group(cluster_format=cluster_format)
    group.start()
    large, small = codec.Encoded(UNSORTED), codec.Encoded(b"\x82\xa1b\x01\xa1a\x01")
    assert group.settle(history.ActivityEnded("a", b"", True, large, 1))[0] == verdict
    assert group.settle(history.CellSet("b", large))[0] == verdict
    assert group.settle(history.ActivityEnded("c", b"", True, small, 1))[0] == "refused"
    cut = codec.Encoded(UNSORTED[:-2])
    assert group.settle(history.ActivityEnded("d", b"", True, cut, 1))[0] == "refused"
    assert group.apply(commands.Signal("r", "go", "id", UNSORTED))[0] == "refused"


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "encrypted"])
def test_large_values_survive_retry_fork_export_and_restore(tmp_path, encrypted):
    """No completed step is repeated, and invalid values are still refused."""
    ledger, closed, backup = tmp_path / "ledger", tmp_path / "ledger.closed", tmp_path / "backup"
    keys = {"encryption": tmp_path / "keys"} if encrypted else {}
    create_ring(tmp_path / "keys")

    def node_in(folder):
        listen = f"127.0.0.1:{free_port()}"
        return Node(large_app.registry, data=tmp_path / folder, listen=listen, groups=2, **keys)

    async def before():
        async with node_in("data") as node:
            closed.touch()
            run = await node.start(ship, str(ledger), SHIPMENT, id="first")
            for wrong in (replace(SHIPMENT, at=[]), replace(SHIPMENT, value=Decimal("1e900000"))):
                with pytest.raises(InvalidInput, match=r"input\.shipment\.(at|value)"):
                    await node.start(ship, str(ledger), wrong)
                with pytest.raises(InvalidInput, match=r"signal more\.(at|value)"):
                    await run.signal("more", wrong)
            await run.signal("more", SHIPMENT)
            with pytest.raises(WorkflowFailed, match="Closed"):
                await run.result()
            backup.write_bytes(b"".join([chunk async for chunk in node.backup()]))
            closed.unlink()
            await run.retry()
            assert repr(await run.result()) == EXPECTED
            assert ledger.read_text() == STEPS

            view = await run.history()
            (tmp_path / "run.rhx").write_bytes(write_rhx(view))
            await node.fork("first", len(view.events) - 2, new_id="fork")
            assert repr(await Run(node, "fork", list[Shipment]).result(30)) == EXPECTED
            assert ledger.read_text() == STEPS + "clear "

    async def after():
        async with node_in("restored") as node:
            await node.retry("first")
            assert repr(await Run(node, "first", list[Shipment]).result(30)) == EXPECTED
            assert ledger.read_text() == STEPS + "clear clear "

    asyncio.run(before())
    assert (b"confidential" in (tmp_path / "run.rhx").read_bytes()) is not encrypted
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFTORAL_ENCRYPTION", str(tmp_path / "keys"))
        replay(tmp_path / "run.rhx", ship)
    restore_open(backup, tmp_path / "restored")
    asyncio.run(after())


@pytest.mark.release
@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_large_values_continue_through_a_rolling_upgrade(tmp_path):
    """A run starts and one ends at each stage. Then the client and the debugger of the last release read them."""
    old, app = release_environment(LAST, tmp_path / "release"), Path(large_app.__file__)
    with (
        Cluster(tmp_path, app=app, environment=old) as cluster,
        Client(cluster.members[0].url, timeout=60) as client,
    ):
        handles = {}

        def start(run):
            handles[run] = client.start(ship, str(tmp_path / run), SHIPMENT, id=run)
            until(lambda: client.show(run).events >= 5, 60)

        def finish(run):
            client.signal(run, "more", SHIPMENT)
            assert repr(handles[run].result(60)) == EXPECTED
            assert (tmp_path / run).read_text() == STEPS

        start("run-0")
        for number, member in enumerate(cluster.members):
            restart_with(cluster, member, {})
            start(f"run-{number + 1}")
            finish(f"run-{number}")
        cluster.wait_full()
        start("run-4")
        finish("run-3")
        finish("run-4")

        (tmp_path / "script").write_text("continue\n")
        arguments = [tmp_path / "release", member.url, app, tmp_path / "script"]
        command = [sys.executable, "-c", OLD_READER, *arguments, *(f"run-{n}" for n in range(5))]
        read = subprocess.run(
            command, env=os.environ | old, capture_output=True, text=True, check=False
        )
        assert read.returncode == 0, read.stdout + read.stderr
