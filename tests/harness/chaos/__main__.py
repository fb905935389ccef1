"""`python -m tests.harness.chaos --minutes 5`: three processes, eight clients, a blow every two seconds.

Prints what was measured and, last, whether everything that was acknowledged is there. Exits with 1
if anything is not as promised. Leaves nothing running. A run that does not pass keeps the data folders
and the logs of its nodes, and prints where they are.
"""

from __future__ import annotations

import argparse
import signal
import sys
import threading
import time
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random

from tests.harness.bench.processes import Cluster
from tests.harness.chaos import coordination, mixed, workers
from tests.harness.chaos.checks import Findings, verify
from tests.harness.chaos.clients import Caller, Ids, asking, finish
from tests.harness.chaos.folders import in_folder
from tests.harness.chaos.netns import refusal
from tests.harness.chaos.orphans import check_value_files
from tests.harness.chaos.proxied import SCHEMES, ProxiedCluster
from tests.harness.chaos.record import Record
from tests.harness.chaos.scale import grow_and_shrink
from tests.harness.chaos.storm import weather
from tests.harness.chaos.sweep import sweep
from tests.harness.chaos.trouble import Trouble, gaps, quantile

CLIENTS = 8
APP = Path(__file__).with_name("app.py")


def run(
    seconds: float,
    seed: int,
    folder: Path,
    layer: str = "consensus",
    peers: str = "",
    *,
    storage_only: bool = False,
) -> Findings:
    """Do it for so long and print what was measured; return what was found. ``peers`` is a URL scheme."""
    mix = layer == "workflows"
    journal = folder / "journal"
    journal.touch()
    record, over = Record(), threading.Event()
    ids = mixed.MixedIds(seed, journal) if mix else Ids(seed)
    environment = {"CHAOS_JOURNAL": str(journal), "RAFTORAL_LOG": "warning"}
    if not mix:
        environment["CHAOS_SIZE"] = "mixed"
    app = APP.with_name("mixed_app.py") if mix else APP
    # Stopped nodes lose their runs too, so that the fencing of an owner that wakes up is tested.
    options = ("--takeover-after", "0")
    new_cluster = partial(ProxiedCluster, scheme=peers) if peers else Cluster
    cluster = new_cluster(folder, app=app, environment=environment, arguments=options)
    cluster.members[-1].storage_only = storage_only
    with cluster:
        urls = [member.url for member in cluster.serving()]
        kind = mixed.MixedCaller if mix else Caller
        callers = [kind(number, urls, ids, record, over) for number in range(CLIENTS)]
        trouble = Trouble(cluster, Random(seed), proxy=cluster.proxy if peers else None)
        with asking(callers, over):
            trouble.until(time.monotonic() + seconds)
            ended = time.monotonic()
        cluster.wait_full(40)
        if mix:
            runs = mixed.finish(cluster, ids, record)
            cluster.open_storage_only()
            findings = mixed.verify(cluster, record, runs, journal)
            found = mixed.divergences(cluster)
        else:
            runs = finish(cluster.members[0].url, ids, record)
            cluster.open_storage_only()
            findings = verify(cluster, record, runs, journal)
        findings.wrong += check_value_files(cluster)
    report(trouble, record, findings, ended)
    if mix:
        twice = sum("settled" in line for line in findings.wrong)
        same = "histories identical" if findings.holds and not found else "NOT AS PROMISED"
        print(f"{len(findings.lost)} lost, {twice} settled twice, {found} divergences, {same}")
        print(f"verdicts: {dict(sorted(record.verdicts.items()))}")
        if found:
            findings.wrong.append(f"{found} divergences")
    return findings


def report(trouble: Trouble, record: Record, findings: Findings, ended: float) -> None:
    """Print what was measured, what was found, and the verdict."""
    blows = trouble.blows
    away = gaps(blows, record.writes, ended)
    taken = [b.taken_over_after for b in blows if b.taken_over_after is not None and b.orphans]
    kills = sum(blow.how == "killed" for blow in blows)
    signals = sum(len(each) for each in record.signalled.values())
    print(
        f"{record.calls} calls, {len(record.started)} runs started, {signals} signals taken, "
        f"{len(record.results)} ends shown, {findings.steps} steps settled"
    )
    print(
        f"{kills} kills -9 and {len(blows) - kills} stops, of the leader "
        f"{sum(b.why == 'leader' for b in blows)} times, of the busiest owner "
        f"{sum(b.why == 'owner' for b in blows)} times"
    )
    if trouble.proxy is not None:
        print(f"kills of the proxy: {trouble.proxy_kills}")
    print(
        f"no write for at most {quantile(away, 0.5) * 1000:.0f} ms (p50), "
        f"{quantile(away, 0.99) * 1000:.0f} ms (p99) after a blow; "
        f"takeover {quantile(taken, 0.5) * 1000:.0f} ms (p50), "
        f"{quantile(taken, 0.99) * 1000:.0f} ms (p99) of {len(taken)}"
    )
    for line in [*findings.lost, *findings.wrong]:
        print(f"FAILED: {line}")
    print(findings.summary)


def storm(seconds: float, seed: int, folder: Path, *, storage_only: bool = False) -> Findings:
    """Let nodes on a bad network have trouble, and print what was found."""
    brought, record, findings = weather(seconds, seed, folder, storage_only=storage_only)
    troubles = ", ".join(f"{count} {name}" for name, count in sorted(brought.count.items()))
    gaps = [after - before for before, after in pairwise(sorted(record.writes))]
    print(
        f"{record.calls} calls, {len(record.started)} runs started, {findings.steps} steps settled"
    )
    print(f"{record.unconfirmed} views were marked as unconfirmed")
    print(f"seed {seed}: {troubles}; no write for at most {max(gaps, default=0.0) * 1000:.0f} ms")
    print(
        f"{len(brought.ends.ended)} runs ended within {brought.ends.longest_s:.1f} s of a fault's start"
    )
    for line in [*findings.lost, *findings.wrong]:
        print(f"FAILED: {line}")
    print(findings.summary)
    return findings


def _check(chosen: argparse.Namespace, folder: Path) -> bool:
    """Run the chosen layer, and return whether every promise holds."""
    if chosen.layer in workers.LAYERS:
        wrong = workers.LAYERS[chosen.layer](chosen.minutes * 60, chosen.seed, folder)
        print("\n".join(f"FAILED: {each}" for each in wrong) or "every promise holds")
        return not wrong
    if chosen.layer == "coordination":
        coordination.check(folder, chosen.size, chosen.seed)
        return True
    if chosen.scale:
        return grow_and_shrink(chosen.seed, folder)
    check = storm if chosen.netns else partial(run, layer=chosen.layer, peers=chosen.peers)
    return check(chosen.minutes * 60, chosen.seed, folder, storage_only=chosen.storage_only).holds


def main(arguments: list[str] | None = None) -> int:
    """Read the command line, run, clean up."""
    parser = argparse.ArgumentParser(prog="python -m tests.harness.chaos", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--layer",
        choices=("consensus", "workflows", "coordination", *workers.LAYERS),
        default="consensus",
    )
    parser.add_argument(
        "--size",
        type=int,
        default=100,
        help="coordination: the number of jobs, and a fifth of the additions",
    )
    parser.add_argument(
        "--sweep",
        action="store_true",
        help="instead, kill one node at each of its writes and syncs",
    )
    parser.add_argument(
        "--netns",
        action="store_true",
        help="instead, five nodes in five network namespaces with lines that are cut, lossy and slow",
    )
    parser.add_argument(
        "--scale",
        action="store_true",
        help="instead, a cluster that grows from one node to nine and shrinks to three",
    )
    parser.add_argument(
        "--peers",
        choices=SCHEMES,
        help="consensus, workflows: connect the nodes through nginx, and kill that too",
    )
    parser.add_argument(
        "--storage-only",
        action="store_true",
        help="consensus, workflows, --netns: two application nodes and a storage-only one",
    )
    parser.add_argument(
        "--keep", action="store_true", help="keep the folder even if the run passes"
    )
    chosen = parser.parse_args(arguments)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if chosen.sweep:
        return 0 if sweep() else 1
    if chosen.netns and (why := refusal()) is not None:
        print(f"skipped: {why}")
        return 0
    return 0 if in_folder(partial(_check, chosen), keep=chosen.keep) else 1


if __name__ == "__main__":
    sys.exit(main())
