"""The operator who resolves held steps, while the faults go on.

A step that is ``at_most_once`` is looked up in the journal, so its verdict is true. Any other is attempted again.
A step that has ended in doubt blocks nothing, so only a `TidyResolver` closes its entry.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from random import Random

from raftoral.errors import RunEnded, Unavailable, UnknownRun, UsageError
from tests.harness.sim.calls import Calls
from tests.harness.sim.stack.callers import ANSWERS

LOOK_EVERY_S = 1.0


class Resolver:
    """Looks at each run with a new hold, through random nodes, until it shows no held step."""

    def __init__(self, cluster) -> None:
        self._cluster = cluster
        self._random = Random(cluster.seed + 4)
        self._holds = Counter()
        """How often a hold was reported, for each run that is being watched."""

    def on_held(self, run_id) -> None:
        """Start to watch a run."""
        if run_id not in self._holds:
            self._cluster.events.after(self._random.random(), self._look, run_id)
        self._holds[run_id] += 1

    def _look(self, run_id) -> None:
        cluster = self._cluster
        if self._holds[run_id] == 0:
            del self._holds[run_id]
            return
        cluster.events.after(LOOK_EVERY_S, self._look, run_id)
        if nodes := [node for node in cluster.nodes.values() if cluster.engine_of(node)]:
            done = partial(self._looked, run_id, self._holds[run_id])
            cluster.run_on(self._random.choice(nodes), partial(self._resolve, run_id), done)

    async def _resolve(self, run_id, engine) -> bool:
        """Give a verdict on each held step, and return whether none was left."""
        calls, results = Calls(engine), self._cluster.journal.results
        view = await calls.show(run_id)
        holds = [each for each in view.holds if not each.ended]
        for hold in holds:
            key, verdict = f"{run_id}/{view.generation}/{hold.path}", "again"
            if hold.at_most_once:
                verdict = "done" if key in results else "fail"
            result = results[key] if verdict == "done" else None
            await calls.resolve(run_id, hold.path, verdict, result=result, held_since=hold.since)
        return not (holds or view.unconfirmed)

    def _looked(self, run_id, reported, result) -> None:
        if result is True or isinstance(result, UnknownRun):
            if self._holds.get(run_id) == reported:
                self._holds[run_id] = 0
        elif isinstance(result, UsageError) and "has changed since you saw it" in str(result):
            self._cluster.count["late verdicts refused"] += 1
        elif isinstance(result, Exception) and not isinstance(result, Unavailable | RunEnded):
            self._cluster.checkers.fail(ANSWERS, f"the verdict on {run_id} got {result!r}")


class TidyResolver(Resolver):
    """Also closes the entries of steps that have ended in doubt, of which `raftoral doctor` warns until then."""

    async def _resolve(self, run_id, engine) -> bool:
        if not await super()._resolve(run_id, engine):
            return False
        calls, journal = Calls(engine), self._cluster.journal
        view = await calls.show(run_id)
        for hold in [each for each in view.holds if each.ended]:
            key = f"{run_id}/{view.generation}/{hold.path}"
            has_worked = key in journal.results or journal.attempts[key]
            try:
                await calls.resolve(run_id, hold.path, "done" if has_worked else "fail")
            except UsageError as error:
                if "has no held step" not in str(error):  # Another look has closed it.
                    raise
        return not view.holds
