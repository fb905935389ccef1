"""Chaos over workflows: sagas, fan-outs, timers, signals and children while nodes are killed.

Callers start, signal, update, pause, cancel, resolve, look and read; a leader or an owner is killed every two
seconds. Afterwards every run must have ended, with one history on all nodes, each step settled once
and attempted before, and everything that was acknowledged in it; and what each run was asked and
answered must fit one order (`tests.harness.chaos.mixed_model`).
"""

from __future__ import annotations

import base64
import re
import threading
import time
from collections import Counter
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import quote

import httpx

from raftoral.replay.effects.sagas import OUTCOME, UNDO
from raftoral.replay.history import (
    ActivityEnded,
    AttemptFailed,
    CancelRequested,
    ChildRequested,
    RunEnded,
    RunStarted,
    SignalReceived,
    StepResolved,
    UpdateAnswered,
    decode,
)
from tests.harness.chaos.checks import Findings, judge, local_copy
from tests.harness.chaos.clients import Caller, Ids, insist
from tests.harness.chaos.mixed_model import DONE, Seen, Standing, mixed_model, narrowed
from tests.harness.chaos.record import ENDED, LIVE
from tests.harness.sim.stack.flows import FLOWS, SIGNALLED
from tests.harness.sim.stack.promises import ONCE

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable
    from pathlib import Path
    from random import Random

    from tests.harness.bench.processes import Cluster
    from tests.harness.chaos.record import Record

END_SECONDS_MAX = 90.0
TURNS = 10
"""How many signals and updates a ledger takes."""
LEDGERS = 4
"""So many of the newest ledgers are asked."""
LAST = 1_000
"""Who asks when the trouble is over."""


class MixedIds(Ids):
    """Run ids over the whole mix, and those of ledgers. The ``journal`` shows what their steps have done."""

    def __init__(self, seed: int, journal: Path) -> None:
        super().__init__(seed)
        self.journal = journal
        self.ledgers: list[str] = []

    def new(self) -> str:
        """Return an id that nobody has."""
        with self._lock:
            run_id = f"run-{len(self.inputs)}"
            self.inputs[run_id] = (
                self._random.choice(FLOWS).name,
                {"n": self._random.randrange(12)},
            )
            return run_id

    def ledger(self, random: Random) -> str:
        """Return one of the newest ledgers, seldom a new one."""
        with self._lock:
            if not self.ledgers or random.random() < 0.02:
                self.ledgers.append(f"ledger-{len(self.ledgers)}")
                self.inputs[self.ledgers[-1]] = ("chaos.ledger", {"turns": TURNS})
            return random.choice(self.ledgers[-LEDGERS:])


class MixedCaller(Caller):
    """One client of the mix."""

    _ids: MixedIds

    def one(self, client: httpx.Client, url: str) -> None:
        """Ask for one thing."""
        draw = self._random.random()
        if draw < 0.20:
            self.do_start(client, url, self._ids.new())
        elif draw < 0.30:
            self.do_start(client, url, self._ids.some(self._random))
        elif draw < 0.45:
            run_id = self._ids.some(self._random)
            if self._ids.inputs[run_id][0] in SIGNALLED:
                self.do_signal(client, url, run_id, self._random.randrange(3))
        elif draw < 0.48:
            self.do_change(client, url, self._ids.some(self._random), "cancel", 0)
        elif draw < 0.63:
            self.do_look(client, url, self._ids.some(self._random), self._random.choice((0, 300)))
        elif draw < 0.65:
            self.do_list(client, url)
        elif draw < 0.68:
            self.do_verdicts(client, url)
        else:
            self.one_of_ledger(client, url, self._ids.ledger(self._random))

    def one_of_ledger(self, client: httpx.Client, url: str, run_id: str) -> None:
        """Ask a ledger for one thing. Each id is used again and again, also long afterwards."""
        draw, number = self._random.random(), self._random.randrange(TURNS)
        if draw < 0.10:
            self.do_start(client, url, run_id)
        elif draw < 0.30:
            self.do_signal(client, url, run_id, number)
        elif draw < 0.50:
            self.do_update(client, url, run_id, number)
        elif draw < 0.65:
            self.do_query(client, url, run_id)
        elif draw < 0.80:
            self.do_history(client, url, run_id)
        elif draw < 0.84:
            self.do_change(client, url, run_id, "pause", number)
        elif draw < 0.92:
            self.do_change(client, url, run_id, "resume", self._random.randrange(1_000))
        elif draw < 0.925:
            self.do_change(client, url, run_id, "cancel", number)
        else:
            self.do_look(client, url, run_id, 0)

    # -------------------------------------------------------------- operations
    def standing(self, view: dict[str, Any]) -> Hashable:
        """Return what a view says to the model."""
        phase = self._record.shown(view)
        return Standing(phase, view["status"], view["generation"], view["events"])

    def do_signal(self, client: httpx.Client, url: str, run_id: str, number: int) -> None:
        """Send a signal under an id of its own, for the first time or again."""
        mark = f"go-{number}"
        self._record.begin(self.number, run_id, "signal", mark)
        path, body = f"{url}/v1/runs/{run_id}/signals/go", {"payload": mark, "id": mark}
        if self._write(client, path, body, DONE):
            self._record.signalled[run_id].add(mark)

    def do_update(self, client: httpx.Client, url: str, run_id: str, number: int) -> None:
        """Add to the sum under an id of its own, for the first time or again."""
        mark = f"add-{number}"
        self._record.begin(self.number, run_id, "add", mark, number + 1)
        path = f"{url}/v1/runs/{run_id}/updates/add"
        body = {"payload": number + 1, "id": mark, "wait_ms": 1_000}
        self._write(client, path, body, None)

    def do_change(
        self, client: httpx.Client, url: str, run_id: str, what: str, number: int
    ) -> None:
        """Pause, resume or cancel a run under the id of a request, for the first time or again."""
        mark = f"{what}-{number}"
        self._record.begin(self.number, run_id, what, mark)
        self._write(client, f"{url}/v1/runs/{run_id}/{what}", {"request": mark}, DONE)

    def do_verdicts(self, client: httpx.Client, url: str) -> None:
        """Resolve the held steps that a node lists. Another caller may be doing the same."""
        with suppress(httpx.TransportError):
            response = client.get(f"{url}/v1/runs", params={"where": "held == true"})
            assert response.status_code in (200, 503), response.text
            for view in response.json().get("runs", ()):
                for hold in view["holds"]:
                    if not hold["ended"]:
                        self._resolve(client, url, view, hold)

    def _resolve(
        self, client: httpx.Client, url: str, view: dict[str, Any], hold: dict[str, Any]
    ) -> None:
        """Look an ``at_most_once`` step up in the journal, and attempt any other again."""
        body = {"step": hold["path"], "verdict": "again", "held_since": hold["since"]}
        if hold["at_most_once"]:
            line = f"done {view['id']}/{view['generation']}/{hold['path']}\n"
            is_done = line in self._ids.journal.read_text(encoding="utf-8")
            result = self._ids.inputs[view["id"]][1]["n"]
            body |= {"verdict": "done", "result": result} if is_done else {"verdict": "fail"}
        response = client.post(f"{url}/v1/runs/{quote(view['id'], safe='')}/resolve", json=body)
        if response.is_success:
            self._record.verdicts[body["verdict"]] += 1
        elif response.status_code != 503:
            assert "has changed since you saw it" in response.text, response.text

    def _write(self, client: httpx.Client, path: str, body: dict[str, Any], told: Hashable) -> bool:
        """Ask for a change and note the answer: ``told``, or for an update the sum."""
        answer = self._ask(client, "POST", path, json=body)
        if answer is None:
            return False
        if answer.status_code == 200:
            shown = answer.json()
            if shown.get("answered") is False:
                self._record.give_up(self.number, was_sent=True)
                return False
            self._record.end(self.number, shown["value"] if told is None else told)
            self._record.acknowledged()
            return True
        code = answer.json()["error"]["code"]
        if code == "run_ended":
            self._record.end(self.number, ENDED)
        else:
            # It was not there, which is what a look would have been told.
            assert code == "unknown_run", answer.text
            self._record.give_up(self.number, was_sent=False)
        return False

    def do_query(self, client: httpx.Client, url: str, run_id: str) -> None:
        """Read the cells of a ledger, as new as anybody was told before."""

        def seen(answer: dict[str, Any]) -> Seen:
            total, taken = answer["value"]
            return Seen(tuple(taken), total, None)

        self._read(client, f"{url}/v1/runs/{run_id}/queries/seen?consistent=1", run_id, seen)

    def do_history(self, client: httpx.Client, url: str, run_id: str) -> None:
        """Read the settled steps of a ledger."""

        def seen(answer: dict[str, Any]) -> Seen:
            events = [decode(base64.b64decode(each["bytes"])) for each in answer["events"]]
            updates = [each for each in events if isinstance(each, UpdateAnswered)]
            taken = tuple(each.signal_id for each in events if isinstance(each, SignalReceived))
            total = cast("int", updates[-1].answer) if updates else 0
            return Seen(taken, total, tuple(each.update_id for each in updates))

        self._read(client, f"{url}/v1/runs/{run_id}/history", run_id, seen)

    def _read(
        self,
        client: httpx.Client,
        url: str,
        run_id: str,
        seen: Callable[[dict[str, Any]], Seen],
    ) -> None:
        self._record.begin(self.number, run_id, "read")
        answer = self._ask(client, "GET", url)
        if answer is not None:
            self._note(answer, seen)


def finish(cluster: Cluster, ids: MixedIds, record: Record) -> list[str]:
    """Bring every run to its end; return the ids of all runs, children too.

    Ledgers get what they still wait for, and are read once more when they have ended.
    """
    url = cluster.members[0].url
    last = MixedCaller(LAST, [url], ids, record, threading.Event())
    for run_id in ids.ledgers:
        # A start whose response was lost may have succeeded, and that ledger waits like the others.
        until = time.monotonic() + END_SECONDS_MAX
        while run_id not in record.started:
            assert time.monotonic() < until, f"{run_id} cannot be started"
            last.do_start(cluster.client, url, run_id)
    runs = _wait_for_ends(cluster, url, ids, last)
    for run_id in ids.ledgers:
        last.do_look(cluster.client, url, run_id, 0)
        last.do_query(cluster.client, url, run_id)
        last.do_history(cluster.client, url, run_id)
    return runs


def _listed(cluster: Cluster) -> dict[str, str]:
    """Return the status of each run. A node's list may lag, so a run is live if any node says so."""
    statuses: dict[str, str] = {}
    for member in cluster.serving():
        query = {"limit": 200}
        while True:
            page = insist(cluster.client, "GET", f"{member.url}/v1/runs", params=query).json()
            for run in page["runs"]:
                if statuses.get(run["id"]) not in LIVE:
                    statuses[run["id"]] = run["status"]
            if not page.get("after"):
                break
            query["after"] = page["after"]
    return statuses


def _wait_for_ends(cluster: Cluster, url: str, ids: MixedIds, last: MixedCaller) -> list[str]:
    """Give the runs what they wait for until all have ended, and return their ids. Any request may fail."""
    until, before = time.monotonic() + END_SECONDS_MAX, None
    for turn in count(LAST):
        statuses = _listed(cluster)
        live = {run_id: status for run_id, status in statuses.items() if status in LIVE}
        if not live and statuses == before:  # A child may start after its parent's end.
            break
        if (
            statuses != before
        ):  # After a long run, one pass over the ledgers can take longer than the limit.
            until = time.monotonic() + END_SECONDS_MAX
        assert time.monotonic() < until, f"{len(live)} runs have not ended: {[*live.items()][:3]}"
        before = statuses
        last.do_verdicts(cluster.client, url)
        for run_id in filter(live.__contains__, ids.ledgers):
            if live[run_id] == "paused":
                last.do_change(cluster.client, url, run_id, "resume", turn)
                continue
            for number in range(TURNS):
                last.do_signal(cluster.client, url, run_id, number)
                last.do_update(cluster.client, url, run_id, number)
        time.sleep(0.2)
    return [*statuses]


def verify(cluster: Cluster, record: Record, runs: list[str], journal: Path) -> Findings:
    """Compare what clients were told with what each node holds, ``runs`` being all there are."""
    found = Findings()
    judge(narrowed(record.history.operations()), mixed_model(), found)
    attempts = Counter(journal.read_text(encoding="utf-8").splitlines())
    known = set(runs)
    found.lost += [f"run {run_id}" for run_id in sorted(record.started.keys() - known)]
    for run_id in sorted(known):
        copies = [local_copy(cluster, number, run_id) for number in range(len(cluster.members))]
        if any(copy is None for copy in copies):
            found.lost.append(f"{run_id} has not ended on each node")
            continue
        if any(copy != copies[0] for copy in copies):
            found.wrong.append(f"the nodes hold different histories of {run_id}")
        events = [decode(data) for data in copies[0] or ()]
        _check(run_id, events, attempts, known, found)
        _check_signals(run_id, events, record, found)
    found.wrong += [f"{run_id} was shown with two ends" for run_id in record.contradictions]
    found.wrong += [
        f"{line.removeprefix('fragile ')} was attempted {times} times"
        for line, times in attempts.items()
        if line.startswith("fragile ") and times > 1
    ]
    return found


def _check(
    run_id: str, events: list[Any], attempts: Counter[str], known: set[str], found: Findings
) -> None:
    first, last = events[0], events[-1]
    if not isinstance(first, RunStarted) or not isinstance(last, RunEnded):
        found.wrong.append(f"{run_id} has no beginning or no end: {first} ... {last}")
        return
    settled = Counter((type(each).__name__, each.path) for each in events if isinstance(each, ONCE))
    for (kind, path), times in settled.items():
        if times > 1:
            found.wrong.append(f"{run_id}/{path}: {kind} is settled {times} times")
    failures = [each for each in events if isinstance(each, AttemptFailed)]
    for path, times in Counter(each.path for each in failures if each.error[0] == "Busy").items():
        if times > attempts[f"Busy {run_id}/{first.generation}/{path}"]:
            found.wrong.append(f"{run_id}/{path} has more failures than its activity raised")
    for event in events:
        if isinstance(event, ActivityEnded):
            found.steps += 1
            # Whether a step has worked is found out by attempting it once more, with its own key.
            path = event.path
            if path.endswith(OUTCOME):
                path = path.removeprefix(UNDO).removesuffix(OUTCOME)
            key = f"{run_id}/{first.generation}/{path}"
            if event.ok and not attempts[f"work {key}"] + attempts[f"fragile {key}"]:
                found.wrong.append(f"{key} is done and was never attempted")
        if isinstance(event, ChildRequested) and event.id not in known:
            found.wrong.append(f"{run_id} asked for {event.id}, which is not there")
    _check_verdicts(run_id, events, attempts, found)
    if last.status == "failed":
        found.wrong.append(f"{run_id} failed: {events}")
    if last.status == "cancelled" and not any(isinstance(each, CancelRequested) for each in events):
        found.wrong.append(f"{run_id} was cancelled and nobody had asked for it")


def _check_verdicts(
    run_id: str, events: list[Any], attempts: Counter[str], found: Findings
) -> None:
    """A verdict follows a hold, once. Without a verdict or a cancellation, no work that was done is denied."""
    held, excused = set(), set()
    for event in events:
        match event:
            case AttemptFailed(path) if event.held:
                held.add(path)
            case StepResolved(path):
                if path not in held:
                    found.wrong.append(f"{run_id}/{path} has a verdict without a hold")
                held.discard(path)
                excused.add(path)
            case ActivityEnded(path, ok=False) if path not in excused:
                is_cancelled = any(isinstance(each, CancelRequested) for each in events)
                if attempts[f"done {run_id}/{events[0].generation}/{path}"] and not is_cancelled:
                    found.wrong.append(f"{run_id}/{path} has failed, although it was done")


def _check_signals(run_id: str, events: list[Any], record: Record, found: Findings) -> None:
    taken = [each.signal_id for each in events if isinstance(each, SignalReceived)]
    if len(set(taken)) != len(taken):
        found.wrong.append(f"{run_id} took a signal twice: {taken}")


def divergences(cluster: Cluster) -> int:
    """Return how often a node logged that a replay found another history than its own."""
    logs = (each.log.read_text(encoding="utf-8", errors="replace") for each in cluster.members)
    return sum(len(re.findall("history has .*, the code yields", log)) for log in logs)
