"""Three real nodes rent equipment out with a bug under `finally`, and one release repairs every run."""

import time
from collections import Counter, defaultdict

import pytest

from raftoral import Client
from raftoral.runtime.config import GROUPS
from tests.harness.bench.processes import Cluster

APP = """
import os

from raftoral import Compute, Flow, ReceiveSignal, Registry, activity, current_attempt, durable

FEES = {"scratch": 500}

@activity(idempotent=True)
async def pay(rental: str, what: str) -> None:
    with open(os.environ["LEDGER"], "a") as file:
        file.write(f"{rental} {what} {current_attempt().idempotency_key}\\n")

@durable
def rental(id: str) -> Flow[None]:
    yield from Compute("hold", pay, id, "hold")
    try:
        damage = yield from ReceiveSignal("returned", str)
        yield from Compute("damage", pay, id, f"charge-{FEES[damage]}")
    finally:
        yield from Compute("release", pay, id, "release")

registry = Registry(workflows=[rental], activities=[pay])
"""


def payments(ledger):
    """Return what a provider has done for each rental, in order. It applies each idempotency key once."""
    done = defaultdict(list)
    for line in dict.fromkeys(ledger.read_text().splitlines()):
        rental, what, _key = line.split()
        done[rental].append(what)
    return done


def wait_for(client, expected):
    """Return once the runs have these statuses."""
    deadline = time.monotonic() + 180
    while (found := Counter(run.status for run in client.list(limit=1000))) != expected:
        assert time.monotonic() < deadline, found
        time.sleep(0.5)


@pytest.mark.release
@pytest.mark.parametrize(("rentals", "groups"), [(20, 2), (500, GROUPS)])
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_one_release_completes_every_rental(tmp_path, rentals, groups):
    """A tenth of them meet the bug, and a node is killed meanwhile. The operator gives no command."""
    app, ledger = tmp_path / "rentals.py", tmp_path / "ledger"
    app.write_text(APP)
    damages = {f"r{n}": "scratch" if n % 10 else "dent" for n in range(rentals)}
    dented = [id for id, damage in damages.items() if damage == "dent"]
    environment = {"LEDGER": str(ledger), "RAFTORAL_GROUPS": str(groups)}
    with Cluster(tmp_path, app=app, environment=environment) as cluster:
        victim, *_ = members = cluster.members
        with Client([each.url for each in members[::-1]]) as client:
            for id in damages:
                client.start("rental", id, id=id)
            for number, (id, damage) in enumerate(damages.items()):
                client.signal(id, "returned", damage)
                if number == rentals // 2:
                    victim.kill()
            victim.start()
            victim.wait_ready(cluster.client, 120)
            wait_for(client, {"completed": rentals - len(dented), "parked": len(dented)})
            assert [payments(ledger)[id] for id in dented] == [["hold"]] * len(dented)

            app.write_text(APP.replace('"scratch": 500', '"scratch": 500, "dent": 900'))
            for member in members:
                member.stop()
                member.start()
                member.wait_ready(cluster.client, 120)
            wait_for(client, {"completed": rentals})
    assert payments(ledger) == {
        id: ["hold", f"charge-{900 if damage == 'dent' else 500}", "release"]
        for id, damage in damages.items()
    }
