"""Runs the probes of transactional steps for one group; see `raftoral.replay.transactional`.

A probe that a step waits for takes the place of its attempt. The others belong to no cached run: they write the bars of
steps that ended while their database did not respond or whose run was terminated, and end the transactions of former
owners. Those are repeated until they succeed, one at a time for each activity.
"""

from __future__ import annotations

import logging
from collections import deque
from concurrent.futures import Future
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import RaftoralError, Unavailable
from raftoral.machines import lineage, runs
from raftoral.machines.commands import Many
from raftoral.owner import fences
from raftoral.replay.context import Pulse
from raftoral.replay.effects.compute import Compute, Options
from raftoral.replay.failures import as_error
from raftoral.replay.history import ActivityEnded, decode, is_kind
from raftoral.replay.remembered import Memory
from raftoral.replay.transactional import BAR, EVICT, SETTLE, is_transactional
from raftoral.replay.waits import ComputeWait
from raftoral.runtime.execution.results import NodeResults

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.machines.base import Result
    from raftoral.machines.runs import Run
    from raftoral.registry.loader import Loader
    from raftoral.replay.context import ActivityContext
    from raftoral.replay.history import RunStarted
    from raftoral.runtime.execution.attempts import Attempt, Attempts, OnDone, Outcome
    from raftoral.runtime.execution.driver import CachedRun
    from raftoral.runtime.execution.port import Port

log = logging.getLogger("raftoral.activities")

PROBE_S: Final = 10.0
"""How long a probe may take. After that, its step ends with an unknown outcome."""

CONFIRM_S: Final = 5.0
"""How long `Fences.confirm` waits for the group."""

REPEAT_S: Final = 1.0
"""The delay before the first probe of a queue, and after one that failed."""

_TERMINATED: Final = ["Terminated", "its run was terminated", {}]


class _Probe:
    """A probe that no step waits for."""

    def __init__(
        self, results: NodeResults, context: ActivityContext, started: RunStarted | None
    ) -> None:
        self.results, self.context, self.started = results, context, started


class Fences:
    """The probes of one group. All methods but `confirm` must be called on the node's loop."""

    def __init__(self, port: Port, loader: Loader, attempts: Attempts) -> None:
        self.loader = loader
        self.attempts = attempts
        self.may_bar = False
        """Whether all nodes understand bars, as of the last `refresh`."""
        self._port = port
        self._queues: dict[str, deque[_Probe]] = {}
        """The probes that no step waits for, by activity. The first one is running, or about to."""
        self._closed = False

    def refresh(self) -> bool:
        """Update ``may_bar`` and return it."""
        self.may_bar = self.may_bar or self._port.supports("fences")
        return self.may_bar

    def is_transactional(self, wait: ComputeWait) -> bool:
        """Return whether a step's activity is a transactional function in this process."""
        function, _ = self.attempts.implementation(wait.effect.call)
        return is_transactional(function, once=wait.effect.options.once)

    def applies(self, wait: ComputeWait) -> bool:
        """Return whether a step must be probed before it fails."""
        return self.is_transactional(wait) and self.refresh()

    def close(self) -> None:
        """Drop the probes that are queued, because this node has left the group."""
        self._closed = True
        probes = [each.results for queue in self._queues.values() for each in queue]
        if bars := sum(each.probe == BAR for each in probes):
            log.warning("%d transactional steps that have ended are left without a bar", bars)

    # -------------------------------------------------------------- starting probes
    def start_due(self, cached: CachedRun, done: OnDone) -> None:
        """Start the probes that a run's owner requests. ``done`` receives the outcomes that steps wait for."""
        for wait, held in cached.core.take_probes():
            if held is None:
                self._enqueue(self._prepare(cached, wait, EVICT))
                continue
            cached.abandon(wait.path)
            probe = self._prepare(cached, wait, SETTLE, held.value)
            on_done = partial(self._on_settled, probe, done)
            cached.attempts[wait.path] = self._start(probe, on_done, (cached, wait.path))

    def on_terminated(self, cached: CachedRun, run: Run) -> None:
        """Bar the open steps of a terminated run. Every member does, since the owner may be frozen."""
        for wait in [] if cached.core.replay is None else [*cached.core.replay.waits.values()]:
            if isinstance(wait, ComputeWait) and self.applies(wait):
                probe = self._prepare(cached, wait, BAR, _TERMINATED)
                probe.results.run = run
                self._enqueue(probe, delay_s=0.0)

    def _prepare(
        self, cached: CachedRun, wait: ComputeWait, kind: str, failure: Any = None
    ) -> _Probe:
        results = NodeResults(cached, wait, self, 0.0, kind, failure)
        replay = cached.core.replay
        return _Probe(
            results, cached.core.context(wait, Pulse()), replay.started if replay else None
        )

    def _start(self, probe: _Probe, done: OnDone, token: Any) -> Attempt:
        pulse, effect = Pulse(self.attempts.clock), probe.results.wait.effect
        pulse.results = probe.results.copy(probe.results.probe)
        limited = Compute.of(effect.key, effect.call, Options(within=timedelta(seconds=PROBE_S)))
        context = replace(probe.context, pulse=pulse, memory=Memory())
        return self.attempts.start(
            limited, context, done, token, started=probe.started, is_probe=True
        )

    def _on_settled(
        self, probe: _Probe, done: OnDone, ended: Sequence[tuple[Attempt, Outcome | None]]
    ) -> None:
        """Pass on the outcome of a probe that a step waits for. If the table did not respond, bar the step later."""
        ((_, outcome),) = ended
        if outcome is not None and _lacks_response(outcome):
            log.warning(
                "run %s, step %s has an unknown outcome, since its table did not respond: %s",
                probe.context.run_id,
                probe.context.path,
                as_error(outcome.value),
            )
            self._enqueue(_Probe(probe.results.copy(BAR), probe.context, probe.started))
        done(ended)

    # -------------------------------------------------------------- probes that no step waits for
    def _enqueue(self, probe: _Probe, delay_s: float = REPEAT_S) -> None:
        activity = probe.results.wait.effect.call.activity
        if activity not in self._queues:
            self._queues[activity] = deque()
            self.attempts.loop.call_later(delay_s, self._start_next, activity)
        self._queues[activity].append(probe)

    def _start_next(self, activity: str) -> None:
        queue = self._queues[activity]
        # An attempt that has started ends the transactions of its predecessors itself.
        while queue and queue[0].results.probe == EVICT and not self._is_sole(queue[0].results):
            queue.popleft()
        if queue and not self._closed:
            self._start(queue[0], self._on_queued_done, activity)
        else:
            del self._queues[activity]

    def _on_queued_done(self, ended: Sequence[tuple[Attempt, Outcome | None]]) -> None:
        for attempt, outcome in ended:
            queue = self._queues[attempt.token]
            probe = queue.popleft()
            if outcome is None or _lacks_response(outcome):
                queue.append(probe)
                self.attempts.loop.call_later(REPEAT_S, self._start_next, attempt.token)
            else:
                self._start_next(attempt.token)

    # -------------------------------------------------------------- telling live attempts from abandoned ones
    def confirm(self, results: NodeResults) -> Future[bytes]:
        """See `ResultAccess.confirm`. May be called from any thread."""
        future: Future[bytes] = Future()
        future.set_running_or_notify_cancel()
        loop = self.attempts.loop

        def give_up() -> None:
            if not future.done():
                future.set_exception(Unavailable("the run's group does not respond"))

        def propose() -> None:
            if not (future.done() or self._closed):
                self._port.submit(Many([]).encode(), on_applied)

        def on_applied(response: Result | RaftoralError) -> None:
            if isinstance(response, RaftoralError):
                loop.call_later(CONFIRM_S / 50, propose)
            elif not (future.done() or self._closed):
                future.set_result(b"1" if self._is_sole(results) else b"")

        def start() -> None:
            loop.call_later(CONFIRM_S, give_up)
            propose()

        if self._closed:
            give_up()
        else:
            loop.call_soon_threadsafe(start)
        return future

    def _is_sole(self, results: NodeResults) -> bool:
        """Return whether, in the applied state, no other attempt of the step is entitled to commit."""
        if self._closed:
            return False
        ours, path = results.run, results.wait.path
        run = runs.find(self._port.reader, ours.id)
        if results.probe == BAR:
            return self._has_ended(ours, run, path)
        if run is None or (run.epoch, run.generation) != (ours.epoch, ours.generation):
            return False
        current = results.cached.attempts.get(path)
        if results.probe == EVICT:
            is_loaded = results.cached.core.replay is not None
            return is_loaded and (current is None or current.begun_at is None)
        return current is not None and current.context.pulse.results is results

    def _has_ended(self, ours: Run, run: Run | None, path: str) -> bool:
        """Return whether a step of the run ``ours``, whose record is now ``run``, has ended and was not retried."""
        if run is None or lineage.of_run(run) != lineage.of_run(ours) or run.keys != ours.keys:
            return True
        if run.generation != ours.generation:
            return False
        if run.epoch == ours.epoch:
            return True
        # The owner has changed, perhaps before the failure was committed.
        stored = runs.history(self._port.reader, run.id)
        ends: list[Any] = [decode(data) for data in stored if is_kind(data, ActivityEnded)]
        return any(each.path == path and not each.ok for each in ends)


def _lacks_response(outcome: Outcome) -> bool:
    return not outcome.ok and fences.lacks_response(as_error(outcome.value))
