"""A worker's side of its session with one node.

The run order-1 calls `render`, which only a worker has. The node that executes the run is its *owner*, and the worker
fetches the attempt, a *job*, from there. A node can play the worker's part too, and *taker* means either. The owner
sends *orders*, such as to start or stop a job, and the taker sends *reports*, such as a heartbeat or a result.
`protocol` shows a sample session. Three tasks serve it:

    `_listen`   repeats a long poll, the *wait*, whose response says that there are jobs or orders
    `_run`      does one *exchange* at a time: a request that carries reports, and whose response has orders
    `_watch`    ends the session when its lease is over

Suppose that the network fails while a job runs. The owner will give the step to another taker, and this one must have
stopped by then. So a session has a *lease*, a time after which it ends unless it is renewed. Here that counts from the
*sending* of the last request that got a response. The owner counts from its arrival, so the taker's lease ends first.

A broken connection ends nothing: a request is repeated for as long as the lease lasts. But suppose that a proxy drops
every large exchange, while the small waits keep renewing the lease. The result would never arrive. So a request that
keeps failing for the length of a lease ends the session too.

A taker has *slots* for a fixed number of jobs, which all its sessions share. A session *reserves* free slots before it
asks for jobs, so that two owners cannot fill the same one. Jobs are counted in two *pools*, so counts come in pairs:
(2, 1) means two ordinary jobs, and one that runs in a subprocess. A pair is indexed by a bool, True for a subprocess.

A job in a queue with limits needs a *permit* from that queue, which has a lease of its own. A taker that is stopping is
*draining*: it finishes its jobs, and takes no more.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import defaultdict, deque
from itertools import count
from typing import TYPE_CHECKING, Any, Final, Literal

from raftoral.codec import pack_record
from raftoral.errors import (
    Forbidden,
    InvalidInput,
    LimitExceeded,
    RaftoralError,
    SessionEnded,
    Unauthenticated,
    Unavailable,
    UsageError,
)
from raftoral.replay.effects.repetition import Repetition
from raftoral.runtime.base.logs import escape_record
from raftoral.runtime.execution.remote import contract_checks, protocol
from raftoral.runtime.execution.remote.taken import TakenJob
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from raftoral.runtime.execution.remote.taker import Taker

log = OwnLogger("raftoral.remote", escape_record)

REFUSALS: Final = (Forbidden, InvalidInput, LimitExceeded, Unauthenticated)
"""The errors after which repeating a request cannot help."""

OPEN_S: Final = 10.0
"""How long the first request may fail, before there is a lease."""
RETRY_S: Final = 0.2
"""The pause before a failed request of an open session is repeated."""
TICK_S: Final = 1.0
"""The longest pause between two checks of the leases, and the pause between two attempts to open the session."""
POLL_S: Final = 0.5
"""The pause between long polls that return at once without news, as they do if the owner has too many open."""

UNREACHABLE_AFTER: Final = 3
"""After this many failed requests in a row, a stopping taker does not wait for the owner to acknowledge outcomes."""

STALLED_S: Final = 0.5
"""After an exchange has taken this long, the free slots are no longer kept for that owner's jobs."""


class Link:
    """The session with one owner. Call all methods on the taker's loop."""

    def __init__(self, taker: Taker, owner: int, clock: Callable[[], float]) -> None:
        """``clock`` measures the leases of the session and of permits."""
        self.clock = clock
        self.taker, self.owner, self.loop = taker, owner, taker.attempts.loop
        self.session = ""
        """The key that the owner has given the session; empty until it is open."""
        self.jobs: dict[int, TakenJob] = {}
        self.reserved = (0, 0)
        """For each pool, the slots that the exchange in flight may fill."""
        self.is_closed = False
        self.is_leaving = False
        """Whether to end the session once all reports are sent."""
        self._news = protocol.News(
            serial=0, orders=[], has_orders=False, backlog=[(0, 0), (0, 0)], permits=[]
        )
        """The owner's latest response, without its orders. Its ``backlog`` has the waiting jobs of each pool."""
        self._send_buffer = protocol.SendBuffer()
        self._unacknowledged: deque[tuple[str, str] | None] = deque()
        """An entry for each report that is queued or in flight: (run, step) if it has finished work, else None."""
        self._early_parts: defaultdict[int, dict[str, bytes]] = defaultdict(dict)
        """By job, the results that earlier attempts have saved (its *parts*). They arrive before the job itself."""
        self._with_items: dict[TakenJob, None] = {}
        """The jobs that have buffered items for their runs' streams."""
        self._just_freed = [0, 0]
        """For each pool, the slots that this session's jobs have freed since the last exchange."""
        self._due = asyncio.Event()
        """Set when `_run` should check whether an exchange is needed."""
        self._lease_s = 0.0
        self._used_at = self.loop.time()
        """When a job last exited. The taker ends a session that has had no job for its ``idle_s``."""
        self._until = clock() + OPEN_S
        """When the lease ends."""
        self._exchanging_since = math.inf
        """When the exchange in flight was started; infinite if there is none."""
        self._last_error: RaftoralError | None = None
        """Why the last request has failed, unless one has succeeded since."""
        self._failures = 0
        """How many requests have failed in a row."""
        self._tasks: list[asyncio.Task[None]] = []
        self._spawn(self._run())
        self._spawn(self._watch())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(self.loop.create_task(work))
        self._tasks[-1].add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """End the session when any of its tasks ends, and log the error, if any."""
        error = None if task.cancelled() else task.exception()
        if error is not None and not self.is_closed:
            # A session that expires without jobs is routine, as when the owner restarts. But warn if its last request
            # has failed with a `UsageError`, as when a proxy demands credentials.
            is_refused = isinstance(self._last_error, UsageError)
            is_routine = isinstance(error, SessionEnded) and not (self.jobs or is_refused)
            log.log(
                logging.DEBUG if is_routine else logging.WARNING,
                "the session with node %d has ended, and %d steps are abandoned: %s",
                self.owner,
                len(self.jobs),
                error,
                exc_info=None if isinstance(error, RaftoralError) else error,
            )
        self.close()

    def close(self) -> None:
        """End the session here, and abandon its jobs. Each keeps its slot until its code has stopped."""
        if self.is_closed:
            return
        self.is_closed = True
        del self.taker.links[self.owner]
        for task in self._tasks:
            task.cancel()
        for step in filter(None, self._unacknowledged):
            log.warning(
                "run %s, step %s: its attempt has finished, but the session ended before node %d acknowledged "
                "the outcome. Unless that has arrived, the attempt counts as interrupted",
                *step,
                self.owner,
            )
        for job in [*self.jobs.values()]:
            job.abandon()
            job.close()
        self.taker.wake()

    # -------------------------------------------------------------- called by jobs and the taker
    @property
    def has_reported(self) -> bool:
        """Whether the owner has acknowledged all reports, and no job can be in flight that needs one."""
        return not (self._unacknowledged or any(self.reserved))

    def undelivered(self) -> list[tuple[str, str]]:
        """Return the run and the step of each outcome that the owner lacks; none if the owner is unreachable.

        A stopping taker waits for these.
        """
        if self._failures >= UNREACHABLE_AFTER:
            return []
        contexts = [job.attempt.context for job in self.jobs.values() if job.attempt.is_reporting]
        return [
            *filter(None, self._unacknowledged),
            *((each.run_id, each.path) for each in contexts),
        ]

    def wake(self) -> None:
        """Check whether an exchange is needed."""
        self._due.set()

    def send(self, report: protocol.Report | protocol.Checked, delay_s: float = 0.0) -> None:
        """Queue a report, and start an exchange within ``delay_s``."""
        self._send_buffer.add(report)
        # A stopping taker waits until the owner has acknowledged its finished work: an attempt's outcome (`Done`), or
        # an intermediate result (`Part`). It does not wait for the parts of a cancelled attempt, which could go on
        # saving new ones forever.
        step: tuple[str, str] | None = None
        if isinstance(report, protocol.Done | protocol.Part):
            context = self.jobs[report.job].attempt.context
            if isinstance(report, protocol.Done):
                step = context.run_id, context.path
            elif not context.pulse.cancelled:
                step = context.run_id, f"{context.path}, part {report.part}"
        self._unacknowledged.append(step)
        if delay_s:
            self.loop.call_later(delay_s, self.wake)
        else:
            self.wake()

    def on_items(self, job: TakenJob, delay_s: float) -> None:
        """Send a job's stream items within ``delay_s``. While the send buffer is full, the job keeps them."""
        self._with_items[job] = None
        self.loop.call_later(delay_s, self.wake)

    def on_exit(self, job: TakenJob) -> None:
        """Release the slot of a job whose code has stopped."""
        del self.jobs[job.number]
        self._used_at = self.loop.time()
        # A *probe* only asks the application's database whether a transactional step has committed, and takes no slot.
        if not job.attempt.is_probe:
            self.taker.running[job.pool] -= 1
            self._just_freed[job.pool] += 1
        self.send(protocol.Exit(job.number))
        self.taker.wake()

    def backlog(self, pool: bool) -> tuple[int, int]:
        """Return how many more jobs the owner has for a pool, and when the oldest was requested."""
        size, since = self._news.backlog[pool]
        # Count nothing for an owner that does not respond, so that the other owners get the free slots.
        is_stalled = self.loop.time() - self._exchanging_since > STALLED_S
        # Otherwise leave out the jobs that the exchange in flight has already asked for.
        unrequested = 0 if is_stalled else max(0, size - self.reserved[pool])
        return unrequested, since

    # -------------------------------------------------------------- the lease
    async def _watch(self) -> None:
        """Check the leases of the session and of its jobs' permits: when the next one ends, and every `TICK_S`."""
        while True:
            now = self.clock()
            ends = [self._until, *(each.permitted_until for each in self.jobs.values())]
            # Wake a millisecond after a lease's end, so that it has surely passed.
            delays = [end - now + 0.001 for end in ends if end > now]
            await asyncio.sleep(min([TICK_S, *delays]))
            self._check_lease()
            for job in [*self.jobs.values()]:
                # This reports the job's heartbeat, and abandons the job if its permit has expired.
                job.tick()
            self.wake()

    def _check_lease(self) -> None:
        if self.clock() >= self._until:
            last = f". The last error: {self._last_error}" if self._last_error else ""
            raise SessionEnded(
                "it has not responded within the lease. If an activity here holds the GIL, declare it with "
                f"process=True; otherwise check that node and the network{last}"
            )

    async def _call(
        self, kind: str, request: Sequence[Any], wait_s: float = 0.0
    ) -> tuple[bytes, float]:
        """Repeat a request until it has a response. Return that, and when the request was last sent."""
        data, failing_since = pack_record(request), math.inf
        while True:
            sent_at = self.clock()
            try:
                response = await self.taker.call(self.owner, kind, data, wait_s)
            except (SessionEnded, *REFUSALS):
                raise
            except RaftoralError as error:
                log.debug("node %d: %s", self.owner, error)
                self._last_error, failing_since = error, min(failing_since, self.clock())
                self._failures += 1
                self._check_lease()
                # The lease still holds, so other requests are renewing it, while this one never gets through.
                if self.session and self.clock() - failing_since > self._lease_s:
                    raise Unavailable(
                        f"a request of {len(data):,} bytes has failed for {self._lease_s:g} s, although others "
                        f"succeed. Check the limits of proxies and firewalls. The last error: {error}"
                    ) from None
                # The lost response may have had news, so the repeated long poll must return at once.
                wait_s = 0.0
                await asyncio.sleep(RETRY_S if self.session else TICK_S)
            else:
                # A response that comes after the lease's end does not revive the session.
                self._check_lease()
                self._last_error, self._failures = None, 0
                return response, sent_at

    def _receive(self, response: bytes, sent_at: float) -> bool:
        """Renew the leases and execute the orders. Return whether more orders are ready."""
        news = protocol.read(protocol.News, response)
        self._until = max(self._until, sent_at + self._lease_s)
        # The responses to a wait and an exchange may arrive out of order. The owner numbers them in `serial`, the first
        # field of the tuple, so `max` keeps the later one.
        self._news = max(self._news, news._replace(orders=[]))
        # The owner says for how many milliseconds each permit lasts. Like the session's lease, that counts from the
        # sending of the request.
        permits = {number: sent_at + ms / 1000 for number, ms in news.permits}
        for number, until in permits.items():
            if (job := self.jobs.get(number)) is not None:
                job.permitted_until = max(job.permitted_until, until)
        for data in news.orders:
            order: protocol.Order = protocol.decode(protocol.ORDERS, data)
            # A deploy asks this worker to compare its functions with the types that a workflow declares.
            if isinstance(order, protocol.Check):
                found = contract_checks.mismatch(order.declarations, self.taker.registry)
                self.send(protocol.Checked(order.job, found))
            elif (job := self.jobs.get(order.job)) is not None:
                job.handle(order)
            # This taker has no such job. `Known` brings a part for one that is about to start, and `Run` starts it. Any
            # other order is about a job that has exited or was returned unstarted, and is ignored.
            elif isinstance(order, protocol.Known):
                self._early_parts[order.job][order.part] = order.event
            elif isinstance(order, protocol.Run):
                self._start(order, permits.get(order.job, math.inf))
        return news.has_orders

    def _start(self, order: protocol.Run, permitted_until: float) -> None:
        """Start the job of an order. Its permit lasts until ``permitted_until``."""
        taker, known = self.taker, self._early_parts.pop(order.job, {})
        activity = taker.activities[order.request.activity]
        # This taker is stopping, or the job's permit has expired on the way. Return the job unstarted.
        if taker.is_draining or self.clock() >= permitted_until:
            self.send(protocol.Interrupted(order.job, "withdrawn"))
            self.send(protocol.Exit(order.job))
            return
        job = self.jobs[order.job] = TakenJob(self, order, activity, known)
        job.permitted_until = permitted_until
        # A probe takes no slot; see `on_exit`.
        if not order.is_probe:
            taker.running[job.pool] += 1
            # The job now counts as running, so its pool needs one reserved slot less.
            reserved = [*self.reserved]
            reserved[job.pool] = max(0, reserved[job.pool] - 1)
            ordinary, in_subprocess = reserved
            self.reserved = ordinary, in_subprocess

    # -------------------------------------------------------------- requests
    async def _run(self) -> None:
        """Open the session, then do one exchange at a time until it is closed."""
        response, sent_at = await self._call("open", self.taker.opening())
        self.session, lease_ms, is_encrypted = protocol.read(protocol.Opened, response)
        self._lease_s = lease_ms / 1000
        self._until = sent_at + self._lease_s
        # In an encrypted cluster, the taker must keep values out of its log.
        if is_encrypted:
            self.taker.on_encrypted()
        await self._declare()
        self._spawn(self._listen())
        state = "open"
        for number in count(1):
            while (request := self._next_exchange(number, state)) is None:
                self._due.clear()
                await self._due.wait()
            self._exchanging_since, state = self.loop.time(), request.state
            response, sent_at = await self._call("exchange", request)
            # The response acknowledges the reports of this request, which are the oldest ones.
            for _ in request.reports:
                self._unacknowledged.popleft()
            if state == "closed":
                return
            self._exchanging_since = math.inf
            # With more orders to come, jobs may be among them, so keep the slots reserved.
            has_more_orders = self._receive(response, sent_at)
            if not has_more_orders:
                self.reserved = (0, 0)
            self.taker.wake()

    async def _declare(self) -> None:
        """Tell the owner which activities are safe to repeat. It may know them only by name."""
        repetitions = {name: Repetition.of(each) for name, each in self.taker.activities.items()}
        if any(repetitions.values()):
            await self._call("declare", protocol.Declare(self.session, repetitions))

    def _next_exchange(self, number: int, last_state: str) -> protocol.Exchange | None:
        """Build the next exchange and reserve its slots, or return None if there is no reason for one."""
        # Move the stream items of jobs into the send buffer, but only until that holds one full exchange.
        while self._with_items and self._send_buffer.size < protocol.BATCH_BYTES:
            job = next(iter(self._with_items))
            del self._with_items[job]
            job.flush_items()
        reports, take = self._send_buffer.take(), (0, 0)
        # Slots that are still reserved mean that the last response was full, and that the owner has more orders to
        # send.
        has_orders = self._news.has_orders or any(self.reserved)
        # Ask for new jobs only when all reports have fitted, and no earlier request is still being filled.
        if not (self._send_buffer.size or any(self.reserved)):
            # The taker divides its free slots among its sessions. This gets our share, for each pool.
            take = self.reserved = self.taker.share_for(self, self._just_freed)
        # After the last job has ended, its run's next step is likely to follow. `lingers` asks the owner to delay its
        # response a moment, so that the response can bring that step.
        lingers = any(self._just_freed) and not self.jobs
        self._just_freed = [0, 0]
        state: Literal["open", "draining", "closed"] = (
            "draining" if self.taker.is_draining else "open"
        )
        is_idle = not self.jobs and self.loop.time() - self._used_at > self.taker.idle_s
        has_more_to_exchange = self._send_buffer.size or has_orders or any(take)
        if (self.is_leaving or is_idle) and not has_more_to_exchange:
            state = "closed"
        # An exchange is worth a request if it delivers reports, asks for jobs, fetches orders, or changes the state.
        if reports or any(take) or has_orders or state != last_state:
            return protocol.Exchange(self.session, number, reports, take, lingers, state)
        return None

    async def _listen(self) -> None:
        """Repeat the long poll. If the owner keeps responding at once without news, pause between the requests."""
        # The first request does not wait, so that the taker learns of the owner's jobs at once.
        wait_s, empty_responses = 0.0, 0
        while True:
            before = self._news
            response, sent_at = await self._call("wait", protocol.Wait(self.session), wait_s)
            self._receive(response, sent_at)
            self.taker.wake()
            # If `serial` has grown by more than one, the owner has sent another response meanwhile, as to an exchange.
            has_news = self._news.has_orders or self._news.serial > before.serial + 1
            is_early = self.clock() - sent_at < POLL_S
            is_unchanged = not has_news and self._news.backlog == before.backlog
            # An owner with too many open polls responds at once, without news. Repeating such a poll would be a busy
            # loop, so pause from the second one in a row.
            was_cut_short = wait_s > 0 and is_early and is_unchanged
            empty_responses = empty_responses + 1 if was_cut_short else 0
            if empty_responses > 1:
                await asyncio.sleep(POLL_S)
            wait_s = protocol.WAIT_S
