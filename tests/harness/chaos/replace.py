"""Replace three nodes under load, each with an empty disk as soon as the one before is ready.

The journal of `tests.harness.chaos.app` is the ledger: it must hold exactly the steps that the runs' results name.
"""

from __future__ import annotations

import argparse
import base64
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random
from threading import Event

import httpx

from raftoral import Client
from tests.harness.bench.processes import Cluster
from tests.harness.chaos.folders import in_folder
from tests.runtime.cluster.releases import release_environment

APP = Path(__file__).with_name("app.py")
PAYLOAD_BYTES = 250_000
PATIENCE_S = 120.0
READY_WITHIN_S = 600.0


def _payload(number):
    return base64.b64encode(Random(number).randbytes(PAYLOAD_BYTES * 3 // 4)).decode()


def _load(client, over):
    """Run workflows until ``over``, and return the tokens of their steps."""
    tokens = []
    while not over.wait(0.1):
        tokens += client.run("chaos.steps", 3, 10, timeout=PATIENCE_S)
    return tokens


def _replace(cluster, member, environment):
    """Replace a node, and return once it is ready. Another node checks the majorities meanwhile."""
    witness, _ = others = [each for each in cluster.members if each is not member]
    member.stop()
    shutil.rmtree(member.folder / f"node-{member.number}")
    member.join, member.environment = tuple(each.listen for each in others), environment
    member.start()
    started, is_ready, lowest = time.monotonic(), False, 1
    while not is_ready:
        assert member.process.poll() is None, member.log.read_text()
        assert time.monotonic() - started < READY_WITHIN_S, member.log.read_text()
        time.sleep(0.2)
        with suppress(httpx.TransportError):
            is_ready = cluster.client.get(f"{member.url}/readyz").is_success
        survives = cluster.get(witness, "/v1/status")["survives"]
        lowest = min(lowest, survives)
    took = time.monotonic() - started
    print(f"node {member.number}: ready after {took:.1f} s; survives {survives}, lowest {lowest}")
    assert lowest >= 0, "a group has lost its majority"
    assert survives == 1, "the node was ready too early"


def replace_all(folder, megabytes, commit=None):
    """Run the drill with that much data in live runs. ``commit`` is the release of the nodes that are replaced."""
    journal, over = folder / "journal", Event()
    environment = {"CHAOS_JOURNAL": str(journal)}
    release = release_environment(commit, folder / "release") if commit else {}
    stored = range(int(megabytes * 1e6) // PAYLOAD_BYTES)
    with (
        Cluster(folder, app=APP, environment=environment | release) as cluster,
        Client([each.url for each in cluster.members], patience=PATIENCE_S) as client,
        ThreadPoolExecutor(4) as pool,
    ):

        def store(number):
            run = client.start("chaos.signals", 2)
            run.signal("go", _payload(number))
            return run

        def finish(number, run):
            run.signal("go", "end")
            result = run.result(timeout=PATIENCE_S)
            assert result[::2] == [_payload(number), "end"], number
            return result[1::2]

        runs = list(pool.map(store, stored))
        loads = [pool.submit(_load, client, over) for _ in range(2)]
        try:
            for member in cluster.members:
                _replace(cluster, member, environment)
        finally:
            over.set()
        under_load = [token for each in loads for token in each.result()]
        tokens = under_load + [token for each in pool.map(finish, stored, runs) for token in each]
    ledger = [line.split()[-1] for line in journal.read_text().splitlines()]
    print(
        f"{len(stored)} runs with {megabytes:g} MB are intact; {len(tokens)} steps in results, "
        f"{len(under_load)} of them during the replacements; {len(ledger)} in the ledger"
    )
    assert under_load
    assert sorted(ledger) == sorted(tokens)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=float, default=200, help="the data in live runs")
    parser.add_argument("--commit", help="the release of the nodes that are replaced")
    options = parser.parse_args()
    in_folder(lambda folder: replace_all(folder, options.megabytes, options.commit) is None)
