"""Three processes move looping runs to a new version and back, under signals and one `kill -9`.

Each run books every signal in a ledger. Half of the runs get none, and must keep the end of their timer.
"""

import argparse
import itertools
import os
import subprocess
import sys
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from raftoral import Client, RaftoralError
from raftoral.cli.runs.compatibility import LIVE_STATUSES
from raftoral.client.paging import iter_runs
from tests.harness.bench.ten.load import addresses

APP = """
import sys
from raftoral import *

@activity("book")
async def book(seller: str, count: int, number: int) -> None:
    with open("ledger", "a") as file:
        file.write(f"{seller} {count} {number} {current_attempt().idempotency_key}\\n")

@durable(version=VERSION)
def seller(id: str, count: int = 0) -> Flow[int]:
    while not (yield from HistoryIsLong()):
        waits = {"sale": ReceiveSignal("sale", int), "quiet": Sleep("30d")}
        if run_version() >= 2:
            waits["refund"] = ReceiveSignal("refund", int)
        won = yield from Race(None, **waits)
        yield from Compute(None, book, id, count, won.value)
        count += 1
    return (yield from ContinueAsNew(id, count))

me, http, *peers = sys.argv[1:]
registry = Registry(workflows=[seller], activities=[book])
with BlockingNode(registry, data=me, listen=peers[int(me)], http=http, join=peers, expect=3, trust="user"):
    print("up", flush=True)
    sys.stdin.read()
"""


class Cluster:
    """Three nodes in a folder."""

    def __init__(self, folder):
        self.folder, self.nodes, self.addresses = folder, {}, addresses(6)
        self.url = f"http://{self.addresses[3]}"

    def start(self, version, python=sys.executable, numbers=range(3)):
        """Start nodes, and wait until they serve."""
        (self.folder / "app.py").write_text(APP.replace("VERSION", str(version)))
        for n in numbers:
            command = [python, "app.py", str(n), self.addresses[3 + n], *self.addresses[:3]]
            with (self.folder / "log").open("a") as log:
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
                self.nodes[n] = subprocess.Popen(command, cwd=self.folder, **pipes)
        assert all(self.nodes[n].stdout.readline() for n in numbers)

    def kill(self, numbers=range(3)):
        """End nodes at once."""
        for n in numbers:
            self.nodes[n].kill()
            self.nodes[n].communicate()

    def cpu(self):
        """Return the CPU seconds of the nodes, and of all commands and nodes that have ended."""
        stats = [Path(f"/proc/{each.pid}/stat").read_text().split() for each in self.nodes.values()]
        ticks = sum(int(each[13]) + int(each[14]) for each in stats)
        return ticks / os.sysconf("SC_CLK_TCK") + sum(os.times()[2:4])

    def command(self, text):
        """Repeat a command until it succeeds."""
        for _ in range(10):
            words = [sys.executable, "-m", "raftoral", *text.split(), "--node", self.url]
            done = subprocess.run(words, capture_output=True, text=True, check=False)
            print(f"  {text}:", *(done.stdout or done.stderr).splitlines()[-1:], flush=True)
            if not done.returncode:
                return
        raise AssertionError(done.stdout + done.stderr)


def persist(call, *arguments, **options):
    """Repeat a call until it returns, and return its result."""
    for _ in range(100):
        with suppress(RaftoralError, TimeoutError):
            return call(*arguments, **options)
        time.sleep(0.3)
    return call(*arguments, **options)


def timer_of(client, run_id):
    """Return the end of a run's timer, once it has started."""
    while not (ends := [each.due for each in persist(client.show, run_id).standing if each.due]):
        time.sleep(0.1)
    return ends


def measure(cluster, count, python):
    """Return the CPU seconds of both moves."""
    ids, sent, done = [f"s{n}" for n in range(count)], defaultdict(int), threading.Event()
    cluster.start(1, python)
    with Client(cluster.url) as client, ThreadPoolExecutor(8) as pool:

        def sell():
            for each in itertools.takewhile(
                lambda _: not done.wait(0.02), itertools.cycle(ids[1::2])
            ):
                for number in (sent[each], sent[each] + 1):
                    persist(client.signal, each, "sale", number, id=str(number))
                sent[each] += 2

        list(pool.map(lambda each: persist(client.start, "seller", each, id=each), ids))
        timers = list(pool.map(lambda each: timer_of(client, each), ids[::2]))
        cluster.kill()
        cluster.start(2)
        cluster.command("upgrade --finish")
        before, selling = cluster.cpu(), pool.submit(sell)
        try:
            there = pool.submit(cluster.command, "migrate seller --from 1 --to 2 --as-new")
            while not (there.done() or persist(client.count, where="version == 2")):
                time.sleep(0.5)
            cluster.kill([2])
            cluster.start(2, numbers=[2])
            there.result()
            assert sum(each.runs for each in persist(client.count, where="version == 2")) == count
            cluster.command("versions activate seller@1")
            cluster.command("migrate seller --from 2 --to 1 --as-new")
        finally:
            done.set()
        selling.result()
        seconds = cluster.cpu() - before
        assert timers == list(pool.map(lambda each: timer_of(client, each), ids[::2]))
        states = [(each.version, each.generation) for each in iter_runs(client, LIVE_STATUSES)]
        assert states == [(1, 2)] * count
    # An attempt that the kill has interrupted is repeated under its key.
    booked = [each.split()[:3] for each in {*(cluster.folder / "ledger").read_text().splitlines()}]
    assert sorted(booked) == sorted([id, str(n), str(n)] for id in sent for n in range(sent[id]))
    print(
        f"{count:,} runs: {len(booked):,} signals read once and in order, {len(timers):,} timers kept, "
        f"{seconds:.1f} s of CPU"
    )
    return seconds


def main():
    """Print a line for each size."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("runs", type=int, nargs="*", default=[500, 5000])
    parser.add_argument("--python", default=sys.executable, help="the release that starts the runs")
    args = parser.parse_args()
    for count in args.runs:
        with TemporaryDirectory() as folder:
            cluster = Cluster(Path(folder))
            try:
                measure(cluster, count, args.python)
            finally:
                cluster.kill()


if __name__ == "__main__":
    main()
