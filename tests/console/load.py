"""Many runs, and what ten people in the console do to the time of a commit.

The people are a process of their own that asks what a browser asks. Ten real browsers would take the cores of the
nodes.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from itertools import count
from random import Random
from statistics import median, quantiles
from urllib.parse import urlsplit

from raftoral import Client
from tests.waiting import until

ROUNDS = 5
ROUND_S = 12.0
STAY_S = 8.0
"""How long a person stays on a page, on average."""
PATHS = (
    "/",
    "/",
    "/?status=completed",
    "/runs/long",
    "/runs/o-7719",
    "/runs/p-1",
    "/workflows/order",
    "/cluster",
    "/schedules",
)


def fill(client: Client, runs: int) -> None:
    """Start so many runs by schedules, which is faster than by HTTP. A tenth of them waits for a signal."""
    before = client.count()[0].runs
    for number, done in enumerate(range(0, runs, 500)):
        name, given = ("count", [0]) if number % 10 else ("vote", [])
        client.put_schedule(f"many{number}", name, given, when="every 1d")
        start = datetime(2020, 1, 1, tzinfo=UTC)
        client.backfill_schedule(f"many{number}", start, start + timedelta(days=499))
        until(lambda: client.count()[0].runs >= before + done, 120)  # noqa: B023
        client.drop_schedule(f"many{number}")
    until(lambda: client.count()[0].runs >= before + runs, 120)


def _commits(client: Client, ids: list[str]) -> list[float]:
    """Return the milliseconds of requests that are one commit each, a hundred a second."""
    times, end = [], time.monotonic() + ROUND_S
    for turn in count():
        if (began := time.monotonic()) > end:
            break
        client.resume(ids[turn % len(ids)])
        times.append(1000 * (time.monotonic() - began))
        time.sleep(max(0, began + 0.01 - time.monotonic()))
    return times


def compare(url: str, token: str) -> None:
    """Print the commits through the node that serves the pages, without and with people, in turn."""
    rounds = []
    with Client(url, token=token) as client:
        ids = [each.id for each in client.list("running", "vote")]
        for seed in range(ROUNDS):
            alone = _commits(client, ids)
            command = [sys.executable, "-m", __name__, url, str(seed)]
            with subprocess.Popen(command, env={**os.environ, "RAFTORAL_TOKEN": token}) as people:
                time.sleep(3)
                rounds.append((alone, _commits(client, ids)))
                assert people.poll() is None
                people.kill()
    for name, at in (("p50", 49), ("p99", 98)):
        alone, used = (
            [quantiles(each, n=100)[at] for each in side] for side in zip(*rounds, strict=True)
        )
        print(
            f"commit {name}: {median(alone):.1f} ms alone ({min(alone):.1f} to {max(alone):.1f}), "
            f"{median(used):.1f} ms "
            f"with ten people ({min(used):.1f} to {max(used):.1f}), ratio {median(used) / median(alone):.2f}"
        )


def _person(url: str, chance: Random) -> None:
    def get(path: str, extra: str = "accept: */*") -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", urlsplit(url).port))
        head = f"host: localhost\r\nauthorization: Bearer {os.environ['RAFTORAL_TOKEN']}\r\n{extra}"
        connection.sendall(f"GET {path} HTTP/1.1\r\n{head}\r\n\r\n".encode())
        if b" 200 " not in connection.recv(1 << 20)[:20]:
            os._exit(1)
        return connection

    time.sleep(chance.random() * 2)
    for _ in range(10):
        get(path := chance.choice(PATHS)).close()
        top = f"{'&' if '?' in path else '?'}top={time.time_ns() // 10**6}"
        for move in range(4):
            if path == "/runs/long" or (path.startswith("/runs/") and not move):
                first = 1 + 50 * chance.randrange(200) * (path == "/runs/long")
                get(f"/v1{path}/stops?first={first}&last={first + 49}").close()
            leaves_at = time.monotonic() + chance.random() * STAY_S / 2
            while time.monotonic() < leaves_at:
                time.sleep(1 if path.startswith("/runs/") else 2)
                get(path + top, "x-raftoral-live: 1").close()


if __name__ == "__main__":
    with ThreadPoolExecutor(10) as pool:
        [*pool.map(_person, [sys.argv[1]] * 10, (Random(f"{sys.argv[2]} {n}") for n in range(10)))]
