"""The queues of a `World`, the in-memory cluster in which tests run.

A queue with a concurrency of 2 lets two attempts, or two whole runs, go on at once. Each needs a *permit*. A test of
such a limit is worth little if the test has its own rules for who comes next. So the permits come from the same state
machine as on a node (`raftoral.machines.queues`), and this module plays the node's part:

- `add` queues an attempt, under a new number.
- `exchange` sends one `AskPermits` command, a *renewal*, with the new requests and the permits to release.
- The state machine grants a permit, and the world calls `on_granted`.
- `take` *admits* that attempt: the world starts it. Once it has ended, the next `exchange` releases its permit.

A `Place` is a call's queue, key and priority. A `ComputeWait` is a pending activity call, and a `Begin` the message
that starts a child. The whole world is one *session*, the unit for which the state machine tracks permits.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.ids import NO_NODE, Millis, RunId
from raftoral.machines.children import children
from raftoral.machines.commands import AskPermits, TendQueues
from raftoral.machines.declarations import CALLER
from raftoral.machines.queues import grants, key_rates, queue_limits, queues
from raftoral.machines.records import runs
from raftoral.registry import queue_warnings
from raftoral.replay.effects.queues import Limits

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftoral.kv import Reader
    from raftoral.machines.command_codec import Command
    from raftoral.machines.commands import StartRun
    from raftoral.machines.send_queue import Begin
    from raftoral.replay.effects.queues import Place, Queue
    from raftoral.replay.waits import ComputeWait

_SESSION: Final = "world"


class QueuedAttempt(NamedTuple):
    """An attempt that needs a permit: its activity call (``wait``), and its queue, key and priority (``place``)."""

    run_id: RunId
    wait: ComputeWait
    place: Place


class WorldQueues:
    """Declares the queues of a world, and requests and releases the permits of its attempts.

    ``registered`` are the queues of the registry. A queue that nothing declares has no limits. ``newest`` returns the
    version of a workflow that new runs take. ``reader`` reads the state machine's data, and ``propose`` applies a
    command to it.
    """

    def __init__(
        self,
        reader: Reader,
        propose: Callable[[Command], object],
        registered: Mapping[str, Queue],
        newest: Callable[[str], int],
    ) -> None:
        self._reader = reader
        self._propose = propose
        self._registered = registered
        self._newest = newest
        self._declared: set[tuple[str, Limits, str]] = set()
        """The (queue, limits, source) that `_declare` has sent to the state machine, so that it sends each once."""
        self._renewals = count(1)
        """Numbers the `AskPermits` commands."""
        self._numbers = count(1)
        """Numbers the attempts."""
        self._waiting: dict[int, QueuedAttempt] = {}
        """The attempts that have not been admitted, by their number in the session."""
        self._waiting_steps: set[int] = set()
        """The ``id()`` of the `ComputeWait` of each of those, so that `is_waiting` needs no search."""
        self._unsent: list[int] = []
        """The attempts whose permits the next `exchange` requests."""
        self._granted: deque[int] = deque()
        """The attempts that have their permits, for `take`."""
        self._admitted: dict[int, QueuedAttempt] = {}
        """The attempts that were started, and still have their permits."""
        self._releases: list[int] = []
        """The attempts whose permits or requests the next `exchange` gives back."""
        self._delays: list[tuple[Place, int]] = []
        """The pauses that services have asked for, as with ``Retry-After``: a call's place, and the milliseconds."""

    @property
    def is_used(self) -> bool:
        """Whether any queue has been declared."""
        return bool(self._declared)

    def warnings(self, what: queue_warnings.Queued, place: Place | Begin) -> list[str]:
        """Return the warnings that a node gives for a call in a queue. ``what`` describes what is queued."""
        # The calling code may state the queue's limits itself. A `Place`, which is a named tuple, has them in
        # `declared`, and a `Begin` has them as text.
        if isinstance(place, tuple):
            stated = place.declared.limits if place.declared else None
        else:
            stated = Limits.parse(place.limits) if place.limits else None
        registered = self._registered.get(place.queue)
        return [*queue_warnings.in_queue(what, place.queue, bool(place.key), stated, registered)]

    def _declare(self, name: str, limits: Limits | None, run_id: str = "") -> None:
        """Give a queue the ``limits`` that the calling code states, or else those of the registry.

        ``run_id`` is the run whose code states them. It is empty if the test itself starts a run in the queue.
        """
        # The state machine records where limits come from: a workflow's version, such as "order@2", or else `CALLER`.
        run = runs.find(self._reader, RunId(run_id)) if run_id and limits is not None else None
        source = CALLER if run is None else f"{run.name}@{run.version}"
        if limits is None:
            # The call only names the queue. If that exists already, its limits stay.
            if queues.find(self._reader, name) is not None:
                return
            limits = self._registered[name].limits if name in self._registered else Limits()
        elif (name, limits, source) in self._declared:
            return
        self._declared.add((name, limits, source))
        # Suppose that version 2 of a workflow has raised the limit, and a run of version 1 still states the old one.
        # That run `defers`: it must not replace the limits that other code has declared.
        defers = run is not None and run.version != self._newest(run.name)
        self._propose(
            queue_limits.command_for(name, limits, declared=True, source=source, defers=defers)
        )

    # -------------------------------------------------------------- whole runs
    def run_in_queue(self, start: StartRun, place: Place) -> StartRun:
        """Return the start of a run that waits in a queue."""
        limits = None if place.declared is None else place.declared.limits
        return self._in_queue(start, place.queue, place.key, place.priority, limits)

    def child_in_queue(self, start: StartRun, begin: Begin) -> StartRun:
        """Return a child's start with its queue. Raises `UsageError` if a run that waits for it is in that queue."""
        # An ancestor that waits for the child keeps its permit meanwhile. In the same queue, that could deadlock.
        run_id = children.awaiting_run(begin.parent)
        while run_id is not None and (run := runs.find(self._reader, run_id)) and run.live:
            if run.queue and run.queue_name == begin.queue:
                raise children.held_queue_error(begin, run_id)
            run_id = children.awaiting_run(run.parent)
        limits = Limits.parse(begin.limits) if begin.limits else None
        parent = children.parent_of(begin.parent)
        parent_id = "" if parent is None else parent.id
        return self._in_queue(start, begin.queue, begin.key, begin.priority, limits, parent_id)

    def _in_queue(
        self,
        start: StartRun,
        queue: str,
        key: str,
        priority: int,
        limits: Limits | None,
        parent_id: str = "",
    ) -> StartRun:
        """Declare a queue, and return ``start`` with it. For a whole run, the registry's limits win over ``limits``."""
        self._declare(queue, None if queue in self._registered else limits, parent_id)
        return replace(start, queue=queue, key=key, priority=priority)

    # -------------------------------------------------------------- attempts
    def has_limits(self, place: Place) -> bool:
        """Return whether the code or the registry has declared a queue."""
        is_declared = place.declared is not None or place.queue in self._registered
        return is_declared or queues.find(self._reader, place.queue) is not None

    def add(self, queued: QueuedAttempt) -> None:
        """Queue an attempt."""
        number = next(self._numbers)
        self._waiting[number] = queued
        self._waiting_steps.add(id(queued.wait))
        self._unsent.append(number)

    def waiting_runs(self) -> set[RunId]:
        """Return the runs that wait in a queue, or whose attempts do."""
        names = [each.name for each in queues.waiting_queues(self._reader)]
        whole = {run_id for name in names for run_id in queues.waiting_runs(self._reader, name)}
        return whole | {each.run_id for each in self._waiting.values()}

    def is_waiting(self, wait: ComputeWait) -> bool:
        """Return whether the attempt of a step has yet to be admitted."""
        return id(wait) in self._waiting_steps

    def remove(self, run_id: RunId, path: str | None = None) -> None:
        """Withdraw the waiting attempt of one step, or those of a run."""
        for number, each in [*self._waiting.items()]:
            if each.run_id == run_id and path in (None, each.wait.path):
                del self._waiting[number]
                self._waiting_steps.discard(id(each.wait))
                self._releases.append(number)

    def delay_key(self, place: Place, delay: int) -> None:
        """Report that the service of a failed attempt has asked for a delay."""
        self._delays.append((place, delay))

    def on_granted(self, number: int) -> None:
        """Handle the state machine's notification that an attempt has its permit."""
        self._granted.append(number)

    def exchange(self, is_running: Callable[[RunId, str], bool], now: Millis) -> bool:
        """Release the permits of ended attempts, and request new ones. Return False if there was nothing to do."""
        for number, each in [*self._admitted.items()]:
            if not is_running(each.run_id, each.wait.path):
                del self._admitted[number]
                self._releases.append(number)
        # An attempt that was withdrawn before its request was sent needs no permit.
        requests = [each for each in self._unsent if each in self._waiting]
        self._unsent = []
        releases, self._releases = self._releases, []
        delays, self._delays = self._delays, []
        if not (requests or releases or delays):
            # Nothing to send. But a rate limit may allow more permits by now, which `TendQueues` grants.
            if is_due := bool(self._declared) and grants.may_grant(self._reader, now):
                # `TendQueues` can also end expired sessions, but the world's never expires, so the lists are empty.
                self._propose(TendQueues(sessions=[], renewals=[]))
            return is_due
        places = [self._waiting[each].place for each in requests]
        # A queue must have its limits before a permit is requested from it.
        for number, place in zip(requests, places, strict=True):
            limits = None if place.declared is None else place.declared.limits
            self._declare(place.queue, limits, self._waiting[number].run_id)
        # The world has no node id, hence `NO_NODE`.
        renewal = AskPermits(
            NO_NODE,
            _SESSION,
            renewal=next(self._renewals),
            # The numbers of the attempts that give their permits or requests back.
            back=releases,
            # The numbers of the new requests, and then four lists with one item for each of them.
            asks=requests,
            queues=[each.queue for each in places],
            keys=[each.key for each in places],
            priorities=[each.priority for each in places],
            since=[now] * len(requests),
            # Three lists with one item for each delay.
            delayed_queues=[place.queue for place, _ in delays],
            delayed_keys=[place.key for place, _ in delays],
            delays=[delay for _, delay in delays],
        )
        self._propose(renewal)
        return True

    def take(self) -> QueuedAttempt | None:
        """Admit the next attempt that has its permit, if any."""
        while self._granted:
            # An attempt may have been withdrawn after its grant.
            if (number := self._granted.popleft()) in self._waiting:
                self._admitted[number] = self._waiting.pop(number)
                self._waiting_steps.discard(id(self._admitted[number].wait))
                return self._admitted[number]
        return None

    def wake_times(self, now: Millis) -> list[Millis]:
        """Return the future timestamps at which a rate allows a waiting attempt or run to start."""
        waiting = queues.waiting_queues(self._reader) if self._declared else []
        times = [queues.rate_allows_at(self._reader, each) for each in waiting]
        # A queue may also limit the rate of each key, such as a customer, apart from its overall rate.
        if any(each.limits and each.limits.has_key_rate for each in waiting):
            times.append(Millis(key_rates.next_due(self._reader)))
        return [at for at in times if at > now]
