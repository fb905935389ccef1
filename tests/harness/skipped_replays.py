"""Checks idle marks: each run whose replay is skipped is replayed after all, and must have nothing to do."""

import asyncio
from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

from raftoral.machines.records import idle_runs, runs
from raftoral.runtime.execution.driver import eviction
from raftoral.runtime.execution.driver.executor import Executor

LAW = "liveness/a run whose replay was skipped has work"


@contextmanager
def audited(report):
    """Call ``report`` for each wrong skip. Yield the counts of the checked runs, by the kinds of their steps."""
    counts, skip = Counter(), Executor._skip_replay

    def skip_and_check(executor, run_id):
        if not skip(executor, run_id):
            return False
        shown = executor.evicted[run_id]
        cached = executor._load_run(run_id)
        if cached.vault and cached.vault.busy:
            counts["not decrypted"] += 1
        else:
            counts.update({each.kind for each in shown.pending_steps})
            if work := _work_of(executor, cached, shown):
                report(f"run {run_id}: {work}")
        executor._unload(cached.core.run)
        executor.evicted[run_id] = shown
        return True

    with patch.object(Executor, "_skip_replay", skip_and_check):
        yield counts


def _work_of(executor, cached, shown):
    """Describe what an owner would do for a loaded run, apart from alarms that the mark's time covers."""
    core = cached.core
    if core.replay is None:
        return f"it has no replay: {core.obstacles}"
    while core.replay.unfed:
        core.replay.catch_up()
    if cached.vault and not executor._decryptor.catch_up(cached, cached.vault):
        return "it has a message to decrypt"
    if executor._versions.must_wait(cached):
        return "it moves to other code"
    ready, run = core.ready(), runs.find(executor._port.reader, cached.id)
    early = [at for _, at in ready.wake if at + run.clock_offset < run.idle_until]
    if early or core.probes or ready.park is not None or any(ready._replace(wake=(), round=0)):
        return f"{ready}, probes {core.probes}"
    actual = executor._eviction._summary_of(cached)
    return "" if actual == shown else f"views show {shown} instead of {actual}"


@contextmanager
def relying_on_digests():
    """Let every wake-up depend on the digest, as if each had happened while the run's owner was down.

    Runs are evicted at once, no message clears a mark, and an event loads a run only if its mark is invalid.
    """
    applied, process = Executor.applied, Executor._process

    def apply_without_cache(executor, events):
        executor.cached_runs_max = 0
        applied(executor, events)

    def tick(executor, *, usual=Executor.tick, **options):
        usual(executor, **options)
        for run_id in [*executor.evicted] if executor._is_published else ():
            summary = runs.find(executor._port.reader, run_id).idle_summary
            if (executor, summary) not in seen:
                seen.add((executor, summary))
                executor._skip_replay(run_id)

    def process_unless_marked(executor, run_id):
        if not (executor._is_published and executor._skip_replay(run_id)):
            process(executor, run_id)

    def may_evict(cached, usual=eviction._may_evict):
        # Any real cache keeps a run until the view that has loaded it is complete.
        is_read = cached.vault and asyncio.get_running_loop().time() < cached.read_at + 0.3
        return not is_read and usual(cached)

    seen = set()
    with (
        patch.multiple(
            Executor, applied=apply_without_cache, tick=tick, _process=process_unless_marked
        ),
        patch.object(idle_runs, "wake", lambda *_: None),
        patch.object(eviction, "_may_evict", may_evict),
    ):
        yield
