"""Delays the attempts of activities whose large results arrive faster than the log stores them.

A workflow starts 1,000 downloads of 2 MB each, which finish much faster than the log can store their results. Those
would pile up in memory. If the node then stopped, it could not store them in time, and the work would be repeated.

So a node keeps only about as many bytes of such results as its log has lately stored in one *period*: a quarter of the
grace period of its stop, but between 0.25 and 1 s. Beyond that, new attempts wait here before they go to their real
*runner*, which would start them in a task, a thread or a process, or on a worker. Attempts that are already running may
exceed the limit.

- Only a *producer* is delayed: an activity of one workflow that has lately returned a large result. It stops being one
  `IDLE_PERIODS` after its last such result is stored.
- A result counts only once it exists, so all 1,000 downloads could start as soon as there is room for one. Therefore an
  attempt that starts *reserves* the size of its activity's recent results. The reservation expires within a period, so
  it limits the rate of starts, and never how many attempts run at a time.
- If the workflow races the step against a timer, the delay must not make that timer win. So an attempt waits for at
  most `DEADLINE_SHARE` of the time until its run's first timer.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.runtime.execution.activities.attempt import failure_outcome
from raftoral.runtime.execution.activities.runners import ProcessRunner, Runner, ThreadRunner

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.ids import RunId
    from raftoral.runtime.execution.activities.attempt import Attempt
    from raftoral.runtime.execution.activities.runners import Sink

PENDING_BYTES_MAX: Final = 64 * 1024 * 1024
"""The limit, however fast the log is."""
RESERVED_PERIODS: Final = 0.8
"""How long a reservation lasts. With a whole period, attempts would start only as fast as the log was measured to be.
With less they start a little faster, so the rate rises until the log is busy."""
IDLE_PERIODS: Final = 2
"""How long an activity is throttled after its last large result is stored."""
DEADLINE_SHARE: Final = 0.1
"""The longest wait, as a share of the time until the first timer of the step's run."""

_POLL_S: Final = 0.02
_DECAY: Final = 0.8
"""The weight that earlier measurements keep after each new one."""
_SAMPLE_MAX_S: Final = 4.0
"""A longer wait for the log is an outage, which says nothing about its speed afterwards."""


class LargeResult(NamedTuple):
    """A result that ``is_pending`` until the log has stored it.

    It does not count while it ``is_blocked`` by something else, such as a lost leader, so that one run or group cannot
    stop the others.
    """

    size: int
    is_pending: Callable[[], bool]
    is_blocked: Callable[[], bool]


@dataclass(slots=True)
class _Producer:
    """An activity that has lately returned a large result to a workflow."""

    active_at: float
    """When it last had a result that was not stored."""
    result_size: float = 0
    """The estimated size of its next result: the largest recent one, which decays with each smaller one."""
    load: float = 0
    """The bytes of its pending results and reservations."""
    has_recalled: bool = False
    """Whether `Throttle._recall_from_pools` has run for it. That happens once, when a poll first finds it full."""
    results: list[LargeResult] = field(default_factory=list)
    reserved_until: dict[Attempt, float] = field(default_factory=dict)
    """The attempts that have a reservation, each with the time at which that expires."""
    waiting: dict[Attempt, tuple[Runner, Any]] = field(default_factory=dict)
    """The delayed attempts, each with its real runner and what that needs to start it."""


def producer_of(attempt: Attempt) -> tuple[str, str]:
    """Return the names of an attempt's workflow and activity."""
    # `pulse` is the state that an attempt shares with the node that executes its run.
    return attempt.context.pulse.workflow, attempt.effect.call.activity


class Throttle(Runner):
    """A runner that only delays: it keeps the attempts of `producers` until the log has room for their results."""

    def __init__(self, sink: Sink, return_to_run: Callable[[Attempt], bool]) -> None:
        """``sink`` carries a runner's reports to the node, and has the node's event loop.

        ``return_to_run`` ends an attempt that has not started, so that its workflow run can start the step later. It
        calls `withdraw` on the runner in which the attempt waits, which may be this one, and says if that succeeded.
        """
        super().__init__(sink)
        self.producers: dict[tuple[str, str], _Producer] = {}
        self.remaining_s: Callable[[Attempt], float] = lambda _attempt: inf
        """Returns the time until the first timer of an attempt's run. The code that executes the runs replaces this
        default, under which there is no timer."""
        self._changed_runs: set[RunId] = set()
        """The runs whose first timer may have changed since the last poll."""
        self._return_to_run = return_to_run
        self._loop = sink.loop
        self._in_flight: Callable[[], Iterable[Attempt]] = tuple
        """Returns the node's attempts: none, until `configure` replaces it."""
        self._period_s = 1.0
        self._stored_bytes, self._stored_in_s = 100_000.0, 0.1  # Assume a slow log at first.
        """Decaying sums of the bytes that the log has stored, and of the time that it took. Their ratio is its
        speed."""
        self._busy_since: float | None = None
        """The start of the current measurement of that speed. None while no result waits for the log."""

    def configure(self, stop_grace_s: float, in_flight: Callable[[], Iterable[Attempt]]) -> None:
        """Fit the period to a node. ``in_flight`` returns the attempts of its runs."""
        self._period_s, self._in_flight = min(max(stop_grace_s / 4, 0.25), 1.0), in_flight

    def add_result(self, attempt: Attempt, result: LargeResult) -> None:
        """Count a result for as long as it is pending."""
        now = self._loop.time()
        # Polling stops when there is no producer, so the first one starts it again.
        if not self.producers:
            self._loop.call_later(_POLL_S, self._poll, now)
        if self._busy_since is None:
            self._busy_since = now
        producer = self.producers.setdefault(producer_of(attempt), _Producer(now))
        producer.results.append(result)
        producer.load += result.size
        producer.result_size = max(result.size, producer.result_size * _DECAY)

    def note_small_result(self, attempt: Attempt) -> None:
        """Reserve less for the next attempts of a producer."""
        if producer := self.producers.get(producer_of(attempt)):
            producer.result_size *= _DECAY

    def note_change(self, run_id: RunId) -> None:
        """Read a run's timers at the next poll, if it then has waiting attempts."""
        self._changed_runs.add(run_id)

    def run(self, attempt: Attempt, prepared: Any) -> None:
        """Pass an attempt and its ``prepared`` call to its real runner, ``attempt.runner``, once there is room."""
        producer = self.producers[producer_of(attempt)]
        # The log has stored all results of this activity, and no attempt waits before this one. So it starts without a
        # reservation.
        if not (producer.waiting or any(each.is_pending() for each in producer.results)):
            attempt.runner.run(attempt, prepared)
            return
        # The load may be outdated, so count again before delaying the first attempt.
        if not producer.waiting and self._is_full(producer):
            self._recount()
        if producer.waiting or self._is_full(producer):
            producer.waiting[attempt] = attempt.runner, prepared
            # While it waits, the node's questions about it (`waits_for`, `withdraw`) must come here.
            attempt.runner = self
            self.note_change(attempt.context.run_id)
        else:
            self._start(producer, attempt, prepared)

    def waits_for(self, attempt: Attempt) -> str:
        """Return what views show for a delayed attempt."""
        return "write of earlier results"

    def withdraw(self, attempt: Attempt) -> bool:
        """Drop an attempt that waits here, and return whether it did wait. The caller tells the attempt's run."""
        producer = self.producers.get(producer_of(attempt))
        if producer is None or producer.waiting.pop(attempt, None) is None:
            return False
        # Tell the node that the attempt's code will never run.
        self._sink.report_exit(attempt)
        return True

    def _is_full(self, producer: _Producer) -> bool:
        """Return whether the node has reached its limit, and the activity its equal share of that."""
        stored_per_period = self._period_s * self._stored_bytes / self._stored_in_s
        limit = min(stored_per_period, PENDING_BYTES_MAX)
        loads = [each.load for each in self.producers.values()]
        # The second test keeps one activity that fills the limit from blocking the others.
        return sum(loads) >= limit and producer.load >= limit / len(loads)

    def _start(self, producer: _Producer, attempt: Attempt, prepared: Any) -> None:
        """Reserve room for an attempt's result, and pass the attempt to its real runner."""
        producer.reserved_until[attempt] = self._loop.time() + RESERVED_PERIODS * self._period_s
        producer.load += producer.result_size
        try:
            attempt.runner.run(attempt, prepared)
        except Exception as error:
            # `_poll` may be the caller, and nothing above it would handle this. So the error becomes the outcome.
            self._sink.outcomes.send((attempt, failure_outcome(attempt, error)))
            self._sink.report_exit(attempt)

    def _recount(self) -> None:
        """Drop the stored results and the expired reservations, and measure the speed of the log."""
        now, stored, is_busy = self._loop.time(), 0, False
        for producer in self.producers.values():
            if producer.results:
                producer.active_at = now
            # What was stored since the last count is the difference before and after the filter.
            stored += sum(each.size for each in producer.results)
            producer.results = [each for each in producer.results if each.is_pending()]
            stored -= sum(each.size for each in producer.results)
            for attempt, until in [*producer.reserved_until.items()]:
                if attempt.over or until <= now:
                    del producer.reserved_until[attempt]
            pending = sum(each.size for each in producer.results if not each.is_blocked())
            producer.load = pending + producer.result_size * len(producer.reserved_until)
            is_busy |= pending > 0
        self._measure_speed(now, stored, is_busy=is_busy)

    def _measure_speed(self, now: float, stored: int, *, is_busy: bool) -> None:
        """Update the log's speed with the bytes ``stored`` since the last count. ``is_busy``: results still wait.

        Only the time in which results wait for the log is measured, or an idle log would seem slow.
        """
        if stored and self._busy_since is not None:
            # The lower bound keeps the speed finite.
            seconds = min(max(now - self._busy_since, 0.001), _SAMPLE_MAX_S)
            self._stored_bytes = _DECAY * self._stored_bytes + stored
            self._stored_in_s = _DECAY * self._stored_in_s + seconds
        # Start a new measurement. If results wait and none was stored, the current one continues.
        if stored or not is_busy:
            self._busy_since = now if is_busy else None

    def _limit_waits(self, since: float) -> None:
        """Set the latest start of the waiting attempts whose runs have changed since the poll at ``since``.

        Suppose that a run's first timer fires in 30 s. Its attempts must then start within 3 s of ``since``. A run that
        changes may have started an earlier timer, so the time is only ever lowered. Reading a run's timers is slow, so
        it is done once for all its attempts.
        """
        changed, self._changed_runs = self._changed_runs, set()
        start_by: dict[RunId, float] = {}
        for producer in self.producers.values():
            for attempt in producer.waiting:
                run_id = attempt.context.run_id
                if run_id not in changed:
                    continue
                if run_id not in start_by:
                    start_by[run_id] = since + DEADLINE_SHARE * self.remaining_s(attempt)
                attempt.start_by = min(attempt.start_by, start_by[run_id])

    def _poll(self, previous_at: float) -> None:
        """Start the attempts that have room, and schedule the next poll.

        A result also stops being pending when its run is cancelled or moves away. Polling notices every such case.
        """
        polled_at = self._loop.time()
        self._recount()
        self._limit_waits(since=previous_at)
        # With many attempts, poll less often, so that polling takes about a twentieth of the time.
        pause_s = min(max(_POLL_S, 20 * (self._loop.time() - polled_at)), self._period_s / 2)
        for key, producer in [*self.producers.items()]:
            # Attempts that were queued for a thread or a process before the activity became a producer have bypassed
            # the throttle. Take them back, once.
            if not producer.has_recalled and self._is_full(producer):
                producer.has_recalled = True
                self._recall_from_pools(key)
            is_idle = polled_at > producer.active_at + IDLE_PERIODS * self._period_s
            has_room = not self._is_full(producer)
            for attempt in sorted(producer.waiting, key=attrgetter("priority")):
                # An attempt also starts if the activity is no longer throttled, or if it has waited as long as it may.
                is_due = has_room or is_idle or attempt.start_by <= polled_at
                # This loop has a copy of `waiting`, so check that the attempt has not been withdrawn meanwhile.
                if is_due and attempt in producer.waiting:
                    self._end_wait(producer, attempt)
                    has_room = not self._is_full(producer)
            if is_idle and not producer.waiting:
                del self.producers[key]
        if self.producers:
            self._loop.call_later(pause_s, self._poll, polled_at)

    def _end_wait(self, producer: _Producer, attempt: Attempt) -> None:
        """Start an attempt, or return it to its run if this node may no longer start it, as when it is leaving."""
        # Returning it removes it from `waiting`, through `withdraw`. If that fails, start it after all, or it would
        # wait forever.
        if attempt.may_start() or not self._return_to_run(attempt):
            attempt.runner, prepared = producer.waiting.pop(attempt)
            self._start(producer, attempt, prepared)

    def _recall_from_pools(self, key: tuple[str, str]) -> None:
        """Return a producer's attempts that wait for a thread or a process to their runs, to be throttled."""
        for attempt in self._in_flight():
            is_pooled = isinstance(attempt.runner, ThreadRunner | ProcessRunner)
            if is_pooled and producer_of(attempt) == key and not attempt.is_withdrawn:
                self._return_to_run(attempt)
