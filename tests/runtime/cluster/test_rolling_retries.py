"""Runs of the last release that are retrying continue through a rolling upgrade and its rollback."""

from collections import Counter

import pytest

from tests.harness.bench.processes import Cluster
from tests.runtime.cluster.releases import LAST, release_environment, restart_with, run_upgrade
from tests.waiting import until

APP = """
from pathlib import Path
from raftoral import *

HERE = Path(__file__).parent

def request(what):
    if (HERE / "outage").exists():
        raise ConnectionRefusedError
    with (HERE / "ledger").open("a") as ledger:
        print(what, current_attempt().idempotency_key, file=ledger)
    return what

@activity(idempotent=True)
def safe(what: str) -> str:
    return request(what)

@activity
def bare(what: str) -> str:
    return request(what)

@activity(idempotent=True)
def reserve() -> str:
    return "seat"

def patiently(step):
    return step.retry(100_000, first="300ms", longest="300ms")

@durable
def retrying():
    return (yield from patiently(Compute("s", bare, "retrying")))

@durable
def undeclared():
    return (yield from Compute("s", bare, "undeclared"))

def booking():
    yield from Compute("s", reserve).undone_by(lambda _: patiently(Compute(None, safe, "saga")))
    raise WorkflowFailed("SoldOut")

@durable
def saga():
    try:
        yield from Saga(booking())
    except WorkflowFailed as failure:
        return failure.name

@durable
def race():
    slow = patiently(Compute("s", "safe", "race")).compensate(safe, "lost")
    return (yield from Saga(Race("r", slow=slow, late=Sleep("1d")))).value

registry = Registry.of(__name__)
"""
RESULTS = {"retrying": "retrying", "undeclared": "undeclared", "saga": "SoldOut", "race": "race"}


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.parametrize("goes_back", [False, True], ids=["finished", "rolled back"])
def test_each_step_works_once_after_the_outage(tmp_path, goes_back):
    """Only the step whose activity declares nothing needs a verdict."""
    (app := tmp_path / "app.py").write_text(APP)
    (outage := tmp_path / "outage").touch()
    old = release_environment(LAST, tmp_path / "release")
    with Cluster(tmp_path, app=app, environment=old) as cluster:
        first = cluster.members[0]

        def show(run):
            return cluster.get(first, f"/v1/runs/{run}")

        for name in RESULTS:
            cluster.post(first, "/v1/runs", {"name": name, "id": name})
        retrying = {*RESULTS} - {"undeclared"}
        until(
            lambda: all(any(e["error"] for e in show(run).get("attempts", ())) for run in retrying)
        )
        for member in cluster.members:
            restart_with(cluster, member, {})
        until(lambda: show("undeclared").get("holds"), 120)
        for member in cluster.members if goes_back else ():
            restart_with(cluster, member, old)
        if not goes_back:
            cluster.wait_full()
            assert run_upgrade(first, "--finish").returncode == 0
        outage.unlink()
        cluster.post(first, "/v1/runs/undeclared/resolve", {"step": "s", "verdict": "again"})
        results = {run: show(f"{run}?wait_ms=60000").get("result") for run in RESULTS}
    assert results == RESULTS
    done = Counter(line.split()[0] for line in (tmp_path / "ledger").read_text().splitlines())
    assert done == dict.fromkeys(RESULTS, 1)
