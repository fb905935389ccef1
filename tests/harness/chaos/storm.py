"""What happens to five nodes and the lines between them, and what must hold afterwards."""

from __future__ import annotations

import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING

import httpx

from tests.harness.chaos.checks import Findings, verify
from tests.harness.chaos.clients import Caller, Ids, asking, finish
from tests.harness.chaos.netns import Network, Spread
from tests.harness.chaos.record import Record

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from tests.harness.bench.processes import Member

CLIENTS = 5
HEALED_SECONDS_MAX = 60.0
ENDS_WITHIN_S = 45.0
"""How long after the start of a fault the runs that were live then may take to end."""
SYN_BYTES = 74
"""The size of TCP's SYN. With this limit a connection opens, and carries nothing."""
SMALL_BYTES = 256
"""With this limit, greetings and heartbeats pass, and log entries do not."""


@dataclass
class Ends:
    """Checks that the runs that need no signal end soon after each fault has started."""

    cluster: Spread
    ids: Ids
    record: Record
    ended: set[str] = field(default_factory=set)
    late: list[str] = field(default_factory=list)
    longest_s: float = 0.0

    def start_runs(self) -> set[str]:
        """Start a run of two seconds through each node, and return all runs that may be live."""
        caller = Caller(CLIENTS, [], self.ids, self.record, threading.Event())
        for member in self.cluster.serving():
            caller.do_start(self.cluster.client, member.url, self.ids.new(millis=250))
        started = self.record.started.copy()
        return {run for run, (name, _) in started.items() if name == "chaos.steps"} - self.ended

    def wait(self, runs: set[str], fault: str, victim: Member) -> None:
        """Wait for the ends of ``runs``, as a node other than the victim shows them."""
        since = time.monotonic()
        url = next(each.url for each in self.cluster.serving() if each is not victim)
        for run in sorted(runs):
            while not self._has_ended(url, run):
                if time.monotonic() > since + ENDS_WITHIN_S:
                    self.late.append(f"{run} has not ended {ENDS_WITHIN_S:g} s after: {fault}")
                    return
                time.sleep(0.1)
            self.ended.add(run)
        self.longest_s = max(self.longest_s, time.monotonic() - since)

    def _has_ended(self, url: str, run: str) -> bool:
        with suppress(httpx.TransportError):
            response = self.cluster.client.get(f"{url}/v1/runs/{run}", timeout=2)
            return response.status_code == 200 and response.json()["status"] == "completed"
        return False


@dataclass
class Storm:
    """Trouble of many kinds, one after the other, each of a few seconds, or until the runs have ended."""

    cluster: Spread
    network: Network
    random: Random
    ends: Ends
    count: Counter[str] = field(default_factory=Counter)

    def until(self, end: float, kinds_min: int) -> None:
        """Bring trouble until ``end`` on the monotonic clock, of at least so many kinds; then all is well again."""
        kinds: list[tuple[str, Callable[[Member], None]]] = [
            ("two-way partition", self._partition),
            ("one-way partition, nothing goes out", self._mute),
            ("one-way partition, nothing comes in", self._deafen),
            ("minority of two cut off", self._minority),
            ("line that flaps", self._flap),
            ("kill -9", self._kill),
            ("stop", self._stop),
            ("bad lines", self._degrade),
        ]
        lasting: dict[str, Callable[[Member], None]] = {
            "payload lost one way": self._lose_payload,
            "large packets lost": self._lose_large_packets,
        }
        kinds += lasting.items()
        self._calm()
        # Each kind comes before any comes again, and the leader is struck first.
        turns: list[tuple[str, Callable[[Member], None]]] = []
        while (
            time.monotonic() < end or len(self.count) < kinds_min
        ):  # A busy machine restarts nodes slowly.
            turns = turns or self.random.sample(kinds, len(kinds))
            name, strike = turns.pop()
            leader = self.cluster.leader(self.random.choice((0, 1)))
            victim = leader if self.random.random() < 0.7 else None
            victim = victim or self.random.choice(self.cluster.members)
            with ThreadPoolExecutor(1) as watcher:
                ended = watcher.submit(self.ends.wait, self.ends.start_runs(), name, victim)
                strike(victim)
                self.count[name] += 1
                if name not in lasting:
                    self.network.mend()
                    self._calm()
                ended.result()
            self.network.mend()
            time.sleep(self.random.uniform(0.2, 1.5))

    def _calm(self) -> None:
        self.network.degrade(loss=0.005, delay_ms=2, jitter_ms=2)

    def _wait(self, least: float = 1.0, most: float = 3.0) -> None:
        time.sleep(self.random.uniform(least, most))

    # -------------------------------------------------------------- the lines
    def _partition(self, victim: Member) -> None:
        self.network.cut({victim.number})
        self._wait()

    def _mute(self, victim: Member) -> None:
        self.network.cut({victim.number}, into=False)
        self._wait()

    def _deafen(self, victim: Member) -> None:
        self.network.cut({victim.number}, out=False)
        self._wait()

    def _lose_payload(self, victim: Member) -> None:
        out = self.random.random() < 0.5
        self.network.cut({victim.number}, out=out, into=not out, above=SYN_BYTES)

    def _lose_large_packets(self, victim: Member) -> None:
        out, into = self.random.choice([(True, False), (False, True), (True, True)])
        self.network.cut({victim.number}, out=out, into=into, above=SMALL_BYTES)

    def _minority(self, victim: Member) -> None:
        other = self.random.choice([each for each in self.cluster.members if each is not victim])
        self.network.cut({victim.number, other.number})
        self._wait()

    def _flap(self, victim: Member) -> None:
        for _ in range(3):
            self.network.cut({victim.number})
            time.sleep(0.5)
            self.network.mend()
            time.sleep(0.5)

    def _degrade(self, _victim: Member) -> None:
        self.network.degrade(loss=0.05, delay_ms=50, jitter_ms=25)
        self._wait(2.0, 4.0)

    # -------------------------------------------------------------- the nodes
    def _kill(self, victim: Member) -> None:
        victim.kill()
        self._wait()
        victim.start()
        victim.wait_ready(self.cluster.client)

    def _stop(self, victim: Member) -> None:
        assert victim.process is not None
        victim.process.send_signal(signal.SIGSTOP)
        self._wait(2.0, 5.0)
        victim.process.send_signal(signal.SIGCONT)


@dataclass
class Holders:
    """The nodes that hold the runs."""

    members: list[Member]
    client: httpx.Client


def weather(
    seconds: float, seed: int, folder: Path, kinds_min: int = 3, *, storage_only: bool = False
) -> tuple[Storm, Record, Findings]:
    """Let nodes in their own namespaces have trouble for so long; return all that was found.

    With an odd seed, every cut moves runs. With an even one, only the faults that outlast the default delay do.
    """
    journal = folder / "journal"
    journal.touch()
    record, ids, over = Record(), Ids(seed), threading.Event()
    environment = {"CHAOS_JOURNAL": str(journal), "RAFTORAL_LOG": "warning"}
    with (
        Network(seed) as network,
        Spread(
            folder,
            network,
            environment,
            storage_only=storage_only,
            takeover_after="0" if seed % 2 else "10s",
        ) as cluster,
    ):
        urls = [member.url for member in cluster.serving()]
        callers = [Caller(number, urls, ids, record, over) for number in range(CLIENTS)]
        storm = Storm(cluster, network, Random(seed), Ends(cluster, ids, record))
        with asking(callers, over):
            storm.until(time.monotonic() + seconds, kinds_min)
        cluster.wait_full(HEALED_SECONDS_MAX)
        runs = finish(cluster.members[0].url, ids, record)
        cluster.open_storage_only()
        holders = Holders(cluster.holders(1), cluster.client)
        findings = verify(holders, record, runs, journal)
    findings.wrong += storm.ends.late
    return storm, record, findings
