"""Runs of the last release that are in doubt or being cancelled continue through a rolling upgrade and its rollback."""

from collections import defaultdict

import pytest

from tests.harness.bench.processes import Cluster
from tests.runtime.cluster.releases import LAST, release_environment, restart_with, run_upgrade
from tests.waiting import until

APP = """
from pathlib import Path
from raftoral import *

HERE = Path(__file__).parent

def note(what):
    with (HERE / "ledger").open("a") as ledger:
        print(current_attempt().run_id.partition("/")[0], what, file=ledger)

@activity(idempotent=True)
def work(what: str) -> None:
    if what == "refund" and (HERE / "outage").exists():
        raise ConnectionRefusedError
    note(what)

@activity
def lose() -> None:
    note("lost")
    raise TimeoutError

@durable
def shipment():
    yield from ReceiveSignal("go")
    yield from Compute("ship", work, "ship")

def body(how):
    refund = Compute(None, work, "refund").retry(100_000, first="300ms", longest="300ms")
    yield from Compute("pay", work, "pay").undone_by(lambda _: refund)
    if how == "child":
        yield from CallWorkflow("c", shipment)
    else:
        yield from Compute("s", lose) if how == "doubt" else Sleep("1d")

@durable
def order(how: str):
    yield from Saga(body(how))

registry = Registry.of(__name__)
"""
RUNS = {
    "doubt": ("doubt", "completed", ["pay", "lost"]),
    "stopped": ("doubt", "cancelled", ["pay", "lost", "refund"]),
    "cancelling": ("sleep", "cancelled", ["pay", "refund"]),
    "parent": ("child", "completed", ["pay", "ship"]),
    "abandoning": ("child", "cancelled", ["pay", "refund"]),
}
"""For each run, what follows its payment, how it ends, and its work."""


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.parametrize("goes_back", [False, True], ids=["finished", "rolled back"])
def test_each_run_ends_with_its_work_done_once(tmp_path, goes_back):
    """The new release holds the refund of the run that is stopped in doubt. The old one does not."""
    (app := tmp_path / "app.py").write_text(APP)
    (outage := tmp_path / "outage").touch()
    old = release_environment(LAST, tmp_path / "release")
    with Cluster(tmp_path, app=app, environment=old) as cluster:
        first = cluster.members[0]

        def show(run):
            return cluster.get(first, f"/v1/runs/{run}")

        def ask(run, verb, **body):
            cluster.post(first, f"/v1/runs/{run}/{verb}", body)

        for run, (how, _, _) in RUNS.items():
            cluster.post(first, "/v1/runs", {"name": "order", "id": run, "input": {"how": how}})
        until(lambda: all(show(run).get("holds") for run in ("doubt", "stopped")))
        until(lambda: show("cancelling")["events"] > 1)
        ask("cancelling", "cancel")
        for member in cluster.members:
            restart_with(cluster, member, {})
        for run in ("stopped", "abandoning"):
            ask(run, "cancel")
        until(lambda: any(each.get("cancelling") for each in show("stopped").get("standing", ())))
        ask("stopped", "resolve", step="s", verdict="fail")
        for member in cluster.members if goes_back else ():
            restart_with(cluster, member, old)
        if not goes_back:
            cluster.wait_full()
            assert run_upgrade(first, "--finish").returncode == 0
        outage.unlink()
        ask("doubt", "resolve", step="s", verdict="done")
        ask("parent%2F0%2Fc", "signals/go")
        ends = {run: show(f"{run}?wait_ms=60000")["status"] for run in RUNS}
    done = defaultdict(list)
    for run, what in map(str.split, (tmp_path / "ledger").read_text().splitlines()):
        done[run].append(what)
    assert {run: (ends[run], done[run]) for run in RUNS} == {
        run: (end, work) for run, (_, end, work) in RUNS.items()
    }
