"""Three real nodes and four workers under load, with production timeouts, judged by the ledger of `workers_app`.

`storm` kills and freezes nodes and workers. `roll` replaces a worker every ten seconds, and finally kills one.
"""

from __future__ import annotations

import json
import signal
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from random import Random
from threading import Event
from typing import NamedTuple

from raftoral import Client
from tests.harness.bench.processes import Cluster
from tests.harness.bench.worker_processes import Fleet
from tests.harness.chaos import workers_app
from tests.waiting import until

APP = Path(workers_app.__file__)
PATIENCE_S = 120
START_EVERY_S = 0.5
REPLACE_EVERY_S = 10
RESTART_WITHIN_S = 16
FAULTS = (("kill", 1), ("freeze", 18), ("kill", 4), ("freeze", 3), ("freeze", 12))
"""Each fault with its seconds. The freezes end after the lease, before it and at about its end."""


class Entry(NamedTuple):
    """A line of the ledger."""

    event: str
    run: str
    step: str
    token: str
    after: str
    pid: int
    at: float


def read_ledger(folder):
    """Return the complete lines of the ledger."""
    return [Entry(*json.loads(line)) for line in (folder / "ledger").read_text().split("\n")[:-1]]


def starts_of(entries):
    """Return the starts of each step, by run and step."""
    starts = defaultdict(list)
    for each in entries:
        if each.event == "start":
            starts[each.run, each.step].append(each)
    return starts


def violations(results, entries, *, may_repeat):
    """Yield each way in which the runs' results and the ledger break a promise."""
    starts = starts_of(entries)
    ended = {(each.run, each.step, each.token) for each in entries if each.event == "end"}
    for run, tokens in results.items():
        for step, token in tokens.items():
            if token == workers_app.INTERRUPTED:
                if not may_repeat:
                    yield f"{run}: {step} was interrupted"
            elif (run, step, token) not in ended:
                yield f"{run}: {step} has a result that no call returned"
            if len(starts[run, step]) > 1 and (step == "once" or not may_repeat):
                yield f"{run}: {step} started {len(starts[run, step])} times"
        if any(each.after != tokens["first"] for each in starts[run, "second"]):
            yield f"{run}: a committed part had two results"


def _resolve(folder, client):
    """Give each held ``at_most_once`` step the result that the ledger has."""
    for view in client.list(where="held == true"):
        ends = [e for e in read_ledger(folder) if e[:3] == ("end", view.id, "once")]
        for hold in (each for each in client.show(view.id).holds if each.at_most_once):
            result = ends[0].token if ends else workers_app.INTERRUPTED
            client.resolve(view.id, hold.path, "done", result=result, held_since=hold.since)


def judge(folder, client, ids, *, may_repeat):
    """Wait for the runs, print what the ledger says, and return what is wrong."""
    deadline = time.monotonic() + PATIENCE_S
    while client.list("running", limit=1) and time.monotonic() < deadline:
        if may_repeat:
            _resolve(folder, client)
        time.sleep(0.5)
    views, entries = [client.show(each) for each in ids], read_ledger(folder)
    results = {each.id: each.result for each in views if each.status == "completed"}
    wrong = [f"not completed: {each}" for each in views if each.id not in results]
    wrong += violations(results, entries, may_repeat=may_repeat)
    starts = starts_of(entries)
    repeated = Counter(step for (_, step), each in starts.items() if len(each) > 1)
    interrupted = sum(each["once"] == workers_app.INTERRUPTED for each in results.values())
    print(
        f"{len(results)} of {len(ids)} runs completed; {len(starts)} steps and parts in the ledger, "
        f"{repeated.total()} repeated; at_most_once: {repeated['once']} repeated, {interrupted} interrupted"
    )
    return wrong


@contextmanager
def load(client, random, millis_max):
    """Start runs during the block. Yields the list of their ids."""
    ids, over = [], Event()

    def start_runs():
        while not ids or not over.wait(START_EVERY_S):
            ids.append(client.start("fleet.order", random.randrange(millis_max)).id)

    with ThreadPoolExecutor(1) as pool:
        starting = pool.submit(start_runs)
        try:
            yield ids
        finally:
            over.set()
        starting.result()


@contextmanager
def _site(folder):
    with Cluster(folder, app=APP) as cluster:
        urls = [each.url for each in cluster.members]
        with Client(urls, timeout=3, patience=PATIENCE_S) as client:
            environment = {
                "CHAOS_JOURNAL": str(folder / "ledger"),
                "RAFTORAL_TOKEN": client.create_token("work"),
            }
            with Fleet(folder, f"{APP}:activities", urls, **environment) as fleet:
                for process in [fleet.start() for _ in range(4)]:
                    fleet.wait_for(process)
                yield cluster, fleet, client


def _inflict(process, fault, seconds):
    assert process.poll() is None, f"{process.args} has exited by itself"
    process.send_signal(signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
    time.sleep(seconds)
    process.wait() if fault == "kill" else process.send_signal(signal.SIGCONT)


def storm(seconds, seed, folder):
    """Kill and freeze one node and, independently, one worker at a time. Return what is wrong."""
    with _site(folder) as (cluster, fleet, client), ThreadPoolExecutor(2) as pool:
        deadline, workers, counts = time.monotonic() + seconds, [*fleet.processes], Counter()

        def hit_node(random, fault, duration):
            member = random.choice(cluster.members)
            _inflict(member.process, fault, duration)
            if fault == "kill":
                member.start()
            member.wait_ready(cluster.client, PATIENCE_S)
            cluster.wait_full(PATIENCE_S)

        def hit_worker(random, fault, duration):
            index = random.randrange(len(workers))
            _inflict(workers[index], fault, duration)
            if fault == "kill":
                workers[index] = fleet.start()

        def repeat(what, hit):
            random, faults = Random(f"{seed} {what}"), cycle(FAULTS)
            while time.monotonic() < deadline:
                time.sleep(random.uniform(2, 6))
                fault, duration = next(faults)
                hit(random, fault, duration)
                counts[f"{fault}s of {what}"] += 1

        with load(client, Random(seed), 3_000) as ids:
            list(pool.map(repeat, ("nodes", "workers"), (hit_node, hit_worker)))
        print(", ".join(f"{count} {what}" for what, count in sorted(counts.items())))
        wrong = judge(folder, client, ids, may_repeat=True)
        return wrong + [fleet.log(each) for each in workers if each.poll() is not None]


def roll(seconds, seed, folder):
    """Replace workers, which may repeat no step; then time the recovery from a kill. Return what is wrong."""
    with _site(folder) as (_, fleet, client):
        count = max(1, round(seconds / REPLACE_EVERY_S))
        with load(client, Random(seed), 6_000) as ids:
            for index in range(count):
                time.sleep(REPLACE_EVERY_S)
                fleet.processes[index].terminate()
                fleet.start()
        print(f"{count} workers replaced")
        wrong = judge(folder, client, ids, may_repeat=False)
        wrong += [fleet.log(each) for each in fleet.processes[:count] if each.wait(PATIENCE_S)]
        took = _restart_seconds(folder, fleet, client)
        print(f"the steps of a killed worker restarted within {took:.1f} s")
        return wrong + [f"that is over {RESTART_WITHIN_S} s"] * (took > RESTART_WITHIN_S)


def _restart_seconds(folder, fleet, client):
    """Kill a worker, and return the time until all its steps have started again."""
    ids = {client.start("fleet.order", 600_000).id for _ in range(6)}

    def starts():
        time.sleep(0.2)
        return [*starts_of(each for each in read_ledger(folder) if each.run in ids).values()]

    until(lambda: len(starts()) == 3 * len(ids), PATIENCE_S)
    ((pid, _),) = Counter(each[0].pid for each in starts()).most_common(1)
    next(each for each in fleet.processes if each.pid == pid).kill()
    killed_at = time.monotonic()
    until(lambda: all(each[-1].pid != pid for each in starts()), PATIENCE_S)
    return max(each[-1].at for each in starts()) - killed_at


LAYERS = {"workers": storm, "worker-deploys": roll}
