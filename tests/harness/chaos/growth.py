"""Upgrade three real nodes of the last release under load, and grow them from 2 to 4 to 8 groups.

A node is killed and restarted during each growth: first the leader of group 0, then a follower.
"""

import argparse
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from threading import Event

import httpx

from raftoral import Client
from tests.harness.bench.processes import Cluster
from tests.harness.chaos.folders import in_folder
from tests.runtime.cluster.releases import LAST, release_environment

APP = Path(__file__).with_name("growth_app.py")
PATIENCE_S = 120.0
LIVE_RUNS = 24


def _until(holds, what):
    deadline = time.monotonic() + PATIENCE_S
    while True:
        with suppress(httpx.TransportError):
            if result := holds():
                return result
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.02)


def _order(client, name):
    return client.run("growth.order", name, id=name, timeout=PATIENCE_S)


def _race(clients, pool, over):
    """Start each id through all nodes at once until ``over``, and return the results."""
    results = {}
    for number in count():
        if over.wait(0.05):
            break
        first, *others = pool.map(_order, clients, [f"raced-{number}"] * len(clients))
        assert all(each == first for each in others), (first, others)
        results |= first
    return results


def _start(cluster, member):
    member.start()
    _until(lambda: cluster.client.get(f"{member.url}/readyz").is_success, "a ready node")


def _grow(cluster, clients, pool, groups, *, kills_leader):
    """Ask for ``groups``, and kill a node as soon as they exist."""

    def groups_on(member):
        return cluster.get(member, "/v1/status")["groups"]

    leader = _until(lambda: groups_on(cluster.members[0])[0]["leader"], "a leader")
    victim = next(each for each in cluster.members if (each.number == leader) == kills_leader)
    asked = next(each for each in cluster.members if each is not victim)
    growing = pool.submit(clients[asked.number - 1].grow_groups, groups)
    _until(lambda: growing.done() or len(groups_on(asked)) > groups, "the new groups")
    victim.kill()
    time.sleep(2)
    state = "had finished" if growing.done() else "was unfinished"
    _start(cluster, victim)
    growing.result()
    print(f"{groups} groups: killed node {victim.number}; at its restart the growth {state}")


def drill(folder, new_ids):
    """Run the drill, then check the ledger and the spread of that many new ids."""
    ledger, over = folder / "ledger", Event()
    current = {"CHAOS_JOURNAL": str(ledger)}
    earlier = current | release_environment(LAST, folder / "release")
    with (
        Cluster(folder, app=APP, arguments=("--groups", "2"), environment=earlier) as cluster,
        ExitStack() as stack,
        ThreadPoolExecutor(16) as pool,
    ):
        urls = [each.url for each in cluster.members]
        clients = [
            stack.enter_context(Client(urls[n:] + urls[:n], patience=PATIENCE_S)) for n in range(3)
        ]
        client, old = clients[0], [f"old-{number}" for number in range(LIVE_RUNS)]
        live = [client.start("growth.subscription", each, id=each) for each in old]
        homes = [client.show(each).group for each in old]
        racing = pool.submit(_race, clients, pool, over)
        try:
            for member in cluster.members:
                member.stop()
                member.environment = current
                _start(cluster, member)
            client.finish_upgrade()
            _grow(cluster, clients, pool, 4, kills_leader=True)
            _grow(cluster, clients, pool, 8, kills_leader=False)
        finally:
            over.set()
        results = racing.result()
        raced, new = [*results], [f"new-{number}" for number in range(new_ids)]
        for run in live:
            run.signal("renew")
        for run in live:
            results |= run.result(timeout=PATIENCE_S)
        for result in pool.map(lambda name: _order(client, name), new + raced):
            results = result | results
        assert [client.show(each).group for each in old] == homes
        spread = Counter(view.group for view in pool.map(client.show, new))
    booked = {tuple(line.split()) for line in ledger.read_text().splitlines()}
    print(
        f"{LIVE_RUNS} old runs, {len(raced)} raced ids; {len(results)} results, {len(booked)} in the ledger; "
        f"new ids by group: {dict(sorted(spread.items()))}"
    )
    assert booked == {*results.items()}, booked ^ {*results.items()}
    assert all(spread[group] >= new_ids / 8 / 2 for group in range(1, 9))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--ids", type=int, default=1_000, help="how many new ids to start at the end"
    )
    ids = parser.parse_args().ids
    in_folder(lambda folder: drill(folder, ids) is None)
