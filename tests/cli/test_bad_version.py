"""The whole way from a bad canary to its fix, on three real nodes, judged by a ledger outside them."""

from collections import defaultdict
from pathlib import Path

import pytest

from raftoral import Client
from raftoral.cli import main
from tests.cli import claims
from tests.harness.bench.processes import Cluster
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.processes]

IDS = [f"c-{n}" for n in range(60)]
CANARY = ["--percent", "50", "--max-failed", "10%", "--min-runs", "10"]


def read_ledger(path):
    """Return the effects of each run. Attempts with the same idempotency key are one effect."""
    effects = defaultdict(list)
    for line in dict.fromkeys(path.read_text().splitlines()):
        run_id, _, what = line.split("\t")
        effects[run_id].append(what)
    return effects


@pytest.mark.release
@pytest.mark.parametrize("name", ["claim", "claim_py"])
def test_failed_runs_of_a_canary_complete_on_the_fix(name, tmp_path, monkeypatch, capsys):
    """The cluster rolls the canary back by itself, and no step is doubled or missing."""
    ledger = tmp_path / "ledger"
    environment = {"LEDGER": str(ledger), "VERSIONS": "1"}
    with (
        Cluster(tmp_path, app=Path(claims.__file__), environment=environment) as cluster,
        Client([member.url for member in cluster.members], patience=120) as client,
    ):
        monkeypatch.setenv("RAFTORAL_NODE", cluster.members[0].url)

        def deploy(version, *options):
            if name == "claim":
                (tmp_path / "claim.rwf").write_text(claims.rwf(version))
                assert main(["deploy", str(tmp_path / "claim.rwf"), *options]) == 0
            elif version > 1:
                assert main(["deploy", f"{claims.__file__}:up_to_{version}", *options]) == 0
                environment["VERSIONS"] = str(version)
                for member in cluster.members:
                    member.stop()
                    member.start()
                    member.wait_ready(cluster.client, 120)
            expected = name, version, "active"
            until(lambda: expected in [(d.name, d.version, d.state) for d in client.definitions()])

        deploy(1)
        deploy(2, *CANARY)
        for run_id in IDS:
            client.start(name, id=run_id)
        canaries = {each for each in IDS if client.show(each).version == 2}
        approved, waiting = IDS[:45], IDS[45:]
        for run_id in approved:
            client.signal(run_id, "approved", {})
        failed = {each for each in approved if client.wait(each).status == "failed"}
        assert failed == canaries - {*waiting} != canaries
        until(lambda: client.compare_versions(name, 2).rolled_back)

        deploy(3)
        assert main(["migrate", name, "--from", "2", "--to", "3"]) == 0
        retry = ["bulk", "retry", "--where", 'status == "failed"', "--version", "3"]
        assert main([*retry, "--dry-run"]) == 0
        assert f"{len(failed)} would be accepted, 0 refused" in capsys.readouterr().out
        assert main([*retry, "--yes"]) == 0
        for run_id in waiting:
            client.signal(run_id, "approved", {})
        results = {each: client.wait(each).result for each in IDS}
        assert results == {each: 3 if each in canaries else 1 for each in IDS}
        assert [(each.status, each.runs) for each in client.count("status")] == [("completed", 60)]

    assert read_ledger(ledger) == {each: ["hold", "tell", "pay 0"] for each in IDS}
