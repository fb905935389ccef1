"""A cluster that grows from one node to nine and shrinks to three, under load from clients on all nodes.

In each phase a node is killed while the groups move, and started again. The clients are the library's own,
so a call fails only if such a client gives up. Afterwards everything that was acknowledged must be there.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from random import Random
from threading import Event
from typing import TYPE_CHECKING, Any, Final

import httpx

from raftoral.client.clients import Client
from raftoral.client.wire import run_blocking
from raftoral.convert import to_plain
from raftoral.errors import RaftoralError, RunEnded, Unavailable, UnknownRun
from raftoral.machines.cluster import planner
from tests.harness.bench.processes import Cluster
from tests.harness.chaos.checks import verify
from tests.harness.chaos.clients import REQUEST_SECONDS, Caller, Ids, asking, finish
from tests.harness.chaos.record import Record
from tests.harness.chaos.trouble import AWAY_SECONDS

if TYPE_CHECKING:
    from collections.abc import Hashable

    from tests.harness.bench.processes import Member

APP: Final = Path(__file__).with_name("app.py")
SIZES: Final = (1, 3, 6, 9, 3)
GROUPS: Final = 32
CLIENTS: Final = 9
CALLS: Final = 20
"""So many calls until a client turns to another node."""
PATIENCE_SECONDS: Final = 30.0
MEASURED_SECONDS: Final = 30.0
SPREAD_SECONDS_MAX: Final = 180.0
LEFT_SECONDS_MAX: Final = 400.0
SHARE_MAX: Final = 2.0
"""So many times the mean may one of nine nodes own, once the groups have spread."""


# ------------------------------------------------------------------ the clients
@dataclass
class Calls:
    """What became of all calls; shared by the threads of the clients."""

    ended: dict[str, list[float]] = field(default_factory=lambda: {"GET": [], "POST": []})
    longest: float = 0.0
    failed: list[str] = field(default_factory=list)
    owners: dict[str, int] = field(default_factory=dict)
    """Who owned a run when it was seen last."""

    def stall(self) -> float:
        """Return the longest time in which no call of a kind ended."""
        return max(
            after - before
            for ends in self.ended.values()
            for before, after in pairwise(sorted(ends))
        )


class Visitor(Caller):
    """A client that calls one node for a while, and others if that one cannot serve it."""

    def __init__(self, number: int, calls: Calls, *more: Any) -> None:
        super().__init__(number, *more)
        self._calls = calls

    def ask(self) -> None:
        """Ask any node for some things, then another one."""
        while (node := self._connected()) is None:
            time.sleep(0.1)  # The only node is being killed already.
        while not self._over.is_set():
            for _ in range(CALLS):
                if self._over.wait(self._random.uniform(0.15, 0.45)):
                    break
                self.one(node, "")
            if (other := self._connected()) is not None:
                node.close()
                node = other
        node.close()

    def _connected(self) -> Client | None:
        """Return a client that has had an answer; None if no node is there, as a new client says at once."""
        urls = self._random.sample(self._urls, len(self._urls))
        node = Client(urls, timeout=REQUEST_SECONDS, patience=PATIENCE_SECONDS)
        try:
            node.status()
        except Unavailable:
            node.close()
            return None
        return node

    def one(self, client: Any, url: str) -> None:
        """Ask for one thing, often for a new run."""
        if self._random.random() < 0.2:
            self.do_start(client, url, self._ids.new())
        else:
            super().one(client, url)

    def standing(self, view: dict[str, Any]) -> Hashable:
        """Return what a view says to the model; remember who owns the run."""
        self._calls.owners[view["id"]] = view["owner"]
        return super().standing(view)

    def _ask(self, client: Any, method: str, url: str, **more: Any) -> httpx.Response | None:
        """Return the answer; None, and the call failed, if the library's client gave up."""
        begun = time.monotonic()
        answer: httpx.Response | None = None
        try:
            if method == "GET":
                body = run_blocking(
                    client.node.http.request("GET", url, more.get("params"), exact=False)
                )
            else:
                body = run_blocking(
                    client.node.http.request(method, url, None, to_plain(more["json"]))
                )
            answer = httpx.Response(200, json=body)
        except (UnknownRun, RunEnded) as error:
            answer = httpx.Response(404, json={"error": {"code": error.code}})
        except RaftoralError as error:
            self._record.give_up(self.number, was_sent=True)
            took = time.monotonic() - begun
            what = f"{method} {url} failed after {took:.1f} s"
            self._calls.failed.append(f"{what}: {type(error).__name__}: {error}")
        ended = time.monotonic()
        self._calls.ended[method].append(ended)
        self._calls.longest = max(self._calls.longest, ended - begun)
        return answer


# ------------------------------------------------------------------ the phases
@dataclass
class Phase:
    """What was measured with so many nodes, at rest but for the load."""

    size: int
    owned: list[int]
    """How many of the runs that began then each node owned."""
    steps: int
    step_us: float
    """Processor time a step of the busiest node."""
    took: float
    """Seconds until the groups had spread."""


class Growth:
    """The cluster from phase to phase."""

    def __init__(self, cluster: Cluster, ids: Ids, calls: Calls, journal: Path, seed: int) -> None:
        self.cluster = cluster
        self.urls = [member.url for member in cluster.members]
        self._ids = ids
        self._calls = calls
        self._journal = journal
        self._random = Random(seed)

    def phase(self, size: int) -> Phase:
        """Bring the cluster to a size, kill a node meanwhile, and measure it once all is at rest."""
        begun, cluster = time.monotonic(), self.cluster
        leavers = cluster.members[size:]
        if leavers:
            self.urls[:] = [member.url for member in cluster.members[:size]]
            for leaver in leavers:
                remove(leaver, by=cluster.members[0])
        else:
            cluster.grow(size)
            self.urls[:] = [member.url for member in cluster.members]
        self._strike(cluster.members[:size])
        for leaver in leavers:
            assert leaver.process is not None
            assert leaver.process.wait(LEFT_SECONDS_MAX) == 0, leaver.log.read_text()
        del cluster.members[size:]
        cluster.wait_full(SPREAD_SECONDS_MAX)
        until_spread(cluster)
        took = time.monotonic() - begun
        return self._measure(size, took)

    def _strike(self, members: list[Member]) -> None:
        """Kill one of these nodes, and start it again after a while."""
        victim = self._random.choice(members)
        victim.kill()
        time.sleep(AWAY_SECONDS)
        victim.start()
        victim.wait_ready(self.cluster.client, 60)

    def _measure(self, size: int, took: float) -> Phase:
        members = self.cluster.members
        runs, steps = len(self._ids.inputs), _lines(self._journal)
        before = [processor_seconds(member) for member in members]
        time.sleep(MEASURED_SECONDS)
        spent = [
            processor_seconds(member) - was for member, was in zip(members, before, strict=True)
        ]
        steps = _lines(self._journal) - steps
        owners = Counter(map(self._calls.owners.get, list(self._ids.inputs)[runs:]))
        owned = [owners[member.number] for member in members]
        return Phase(size, owned, steps, max(spent) / steps * 1e6, took)


def remove(leaver: Member, *, by: Member) -> None:
    """Have a node leave, as an operator does."""
    command = [sys.executable, "-m", "raftoral", "nodes", "remove", str(leaver.number)]
    subprocess.run([*command, "--no-wait", "--node", by.url], check=True)


def until_spread(cluster: Cluster) -> None:
    """Return when all nodes have equally many places and lead as many groups as the planner wants."""
    until = time.monotonic() + SPREAD_SECONDS_MAX
    while True:
        views = [cluster.get(member, "/v1/status") for member in cluster.members]
        groups = [group for group in views[0]["groups"] if group["id"]]
        places = [sum(group["member"] for group in view["groups"]) for view in views]
        wanted = planner.leaders({group["id"]: group["meant"] for group in groups})
        leads = {
            group["id"]: view["node"]
            for view in views
            for group in view["groups"]
            if group["leader"] == view["node"] and group["id"]
        }
        if max(places) - min(places) <= 1 and leads == wanted:
            return
        assert time.monotonic() < until, f"places {places}, wanted {wanted}, led {leads}"
        time.sleep(0.5)


def processor_seconds(member: Member) -> float:
    """Return the processor time that a node has used since it was started."""
    assert member.process is not None
    stat = Path(f"/proc/{member.process.pid}/stat").read_text(encoding="ascii")
    fields = stat.rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _lines(journal: Path) -> int:
    return journal.read_bytes().count(b"\n")


# ------------------------------------------------------------------ the whole
def grow_and_shrink(seed: int, folder: Path) -> bool:
    """Go through all sizes and print what was measured; return whether every promise was kept."""
    journal = folder / "journal"
    journal.touch()
    record, ids, calls, over = Record(), Ids(seed), Calls(), Event()
    environment = {"CHAOS_JOURNAL": str(journal), "RAFTORAL_LOG": "warning"}
    options = ("--groups", str(GROUPS))
    with Cluster(folder, app=APP, size=1, arguments=options, environment=environment) as cluster:
        growth = Growth(cluster, ids, calls, journal, seed)
        callers = [Visitor(n, calls, growth.urls, ids, record, over) for n in range(CLIENTS)]
        phases = []
        with asking(callers, over):
            for size in SIZES:
                phases.append(growth.phase(size))
                print(_line(phases[-1]), flush=True)
        findings = verify(cluster, record, finish(growth.urls[0], ids, record), journal)
    three, nine = (next(each for each in phases if each.size == size) for size in (3, 9))
    share = max(nine.owned) * len(nine.owned) / sum(nine.owned)
    print(
        f"{record.calls} calls, {len(record.started)} runs started, {findings.steps} steps settled; "
        f"no call of a kind ended for at most {calls.stall():.1f} s, the longest took {calls.longest:.1f} s"
    )
    print(
        f"with 9 nodes the busiest one takes {nine.step_us / three.step_us:.2f} times the processor time "
        f"a step that it takes with 3; one owned {share:.1f} times the mean"
    )
    if share > SHARE_MAX:
        findings.wrong.append(f"one of nine nodes owned {share:.1f} times the mean")
    for line in [*findings.lost, *findings.wrong, *calls.failed]:
        print(f"FAILED: {line}")
    twice = sum("is settled" in line for line in findings.wrong)
    print(
        f"{len(findings.lost)} lost, {twice} settled twice, {len(calls.failed)} failed calls",
        flush=True,
    )
    return findings.holds and not calls.failed


def _line(phase: Phase) -> str:
    return (
        f"{phase.size} nodes: spread after {phase.took:.0f} s; runs owned {phase.owned}; {phase.steps} "
        f"steps, of which the busiest node takes {phase.step_us:,.0f} us each"
    )
