"""Verify the demo's invariants, as a pure function of the collected evidence.

The demo starts runs on a cluster, and kills nodes meanwhile. Afterwards no run may be lost, no step may be recorded
twice, and all nodes must have the same histories. The evidence comes from independent sources: the steps from each
node's own histories, the attempts from a journal that the activities write, and the results from the responses to
clients.

A step is *settled* when its result is recorded in the history, which must happen exactly once. It may be attempted
more often, since its node may be killed before it records the result.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftoral.convert import to_json
from raftoral.replay.history import ActivityEnded, RunStarted, decode

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from raftoral.interface.views import HistoryView, RunView

    Histories = Mapping[str, Mapping[str, HistoryView]]


@dataclass(frozen=True)
class Evidence:
    """The runs that were started, the responses that clients saw, and the histories on each node.

    ``check_result`` takes a run id and its result, and returns a description of the problem or None. ``histories`` is
    keyed by node, then by run. ``attempts`` counts the idempotency keys in the journal. Such a key is
    ``RUN/GENERATION/STEP``, where the *generation* numbers the histories of one run id.

    ``final`` holds the final views, by node and then by run. ``acknowledged`` holds the JSON result that clients
    saw for each run, and ``contradictions`` the runs for which they saw two different results.
    """

    started: frozenset[str]
    check_result: Callable[[str, object], str | None]
    final: Mapping[str, Mapping[str, RunView]]
    acknowledged: Mapping[str, bytes]
    contradictions: list[str]
    histories: Histories
    attempts: Counter[str]


@dataclass
class Verdict:
    """The violations found: lost runs, steps settled twice, and messages for all other findings.

    ``twice`` holds (node, run id, step path). ``settled`` is the highest count of settled steps on any node.
    """

    lost: set[str] = field(default_factory=set)
    twice: set[tuple[str, str, str]] = field(default_factory=set)
    findings: list[str] = field(default_factory=list)
    settled: int = 0

    @property
    def passed(self) -> bool:
        """Whether all invariants hold."""
        return not (self.lost or self.twice or self.findings)

    def lines(self) -> Iterator[str]:
        """Yield each finding as a sentence."""
        for node, run, path in sorted(self.twice):
            yield f"node {node} has two settlements of {run}/{path}"
        yield from self.findings


def verify(evidence: Evidence) -> Verdict:
    """Check that every run completed once, with the correct result and the same history on every node."""
    verdict = Verdict()
    _check_results(evidence, verdict)
    for node, histories in evidence.histories.items():
        _check_histories(node, histories, evidence, verdict)
    _check_identical(evidence, verdict)
    return verdict


def _check_results(evidence: Evidence, verdict: Verdict) -> None:
    """Add to ``verdict`` the runs that are missing or have a wrong result on any node."""
    for run in evidence.contradictions:
        verdict.lost.add(run)
        verdict.findings.append(f"run {run}: two clients were shown different results")
    for node, views in evidence.final.items():
        for run in sorted(evidence.started):
            problem = _run_problem(run, views.get(run), evidence)
            if problem is not None:
                verdict.lost.add(run)
                verdict.findings.append(f"run {run} on node {node}: {problem}")


def _run_problem(run: str, view: RunView | None, evidence: Evidence) -> str | None:
    """Return what is wrong with one node's final view of a run, or None."""
    if view is None:
        return "it was acknowledged as started but is missing"
    if view.status != "completed":
        why = f"{view.error.name}: {view.error.message}" if view.error else view.reason
        return f"it is {view.status} {why}".rstrip()
    acknowledged = evidence.acknowledged.get(run)
    if acknowledged is not None and acknowledged != to_json(view.result):
        return "its result differs from the one that a client was shown"
    return evidence.check_result(run, view.result)


def _check_histories(
    node: str, histories: Mapping[str, HistoryView], evidence: Evidence, verdict: Verdict
) -> None:
    """Check that a node has every history, and that each settled step was attempted and settled only once."""
    settled = 0
    for run, view in histories.items():
        settlements, generation = _count_settlements(view)
        settled += len(settlements)
        verdict.twice |= {(node, run, path) for path, count in settlements.items() if count > 1}
        verdict.findings += [
            f"node {node} settled {run}/{path}, and no attempt of it is in the journal"
            for path in sorted(settlements)
            if evidence.attempts[f"{run}/{generation}/{path}"] == 0
        ]
    if missing := evidence.started - histories.keys():
        verdict.findings.append(f"node {node} has no history of {len(missing)} runs")
    verdict.settled = max(verdict.settled, settled)


def _count_settlements(view: HistoryView) -> tuple[Counter[str], int]:
    """Return how often each path is settled in a history, and the history's generation."""
    events = [decode(data) for data in view.events]
    settlements = Counter(event.path for event in events if isinstance(event, ActivityEnded))
    generation = next((e.generation for e in events if isinstance(e, RunStarted)), 0)
    return settlements, generation


def _check_identical(evidence: Evidence, verdict: Verdict) -> None:
    """Check that each history matches its digest and is the same on all nodes."""
    for run in sorted(evidence.started):
        copies = {n: h[run] for n, h in evidence.histories.items() if run in h}
        for node, view in copies.items():
            if hashlib.sha256(b"".join(view.events)).hexdigest() != view.sha256:
                verdict.findings.append(
                    f"node {node}: the digest of {run} does not match its events"
                )
        if len({tuple(view.events) for view in copies.values()}) > 1:
            lengths = ", ".join(f"{n}: {len(v.events)}" for n, v in sorted(copies.items()))
            verdict.findings.append(f"run {run}: the nodes hold different histories ({lengths})")
