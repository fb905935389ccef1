"""Runs all live runs of one execution group on one node.

The executor keeps a cache of replays. It feeds them committed events, evicts waiting runs when the cache is full,
and loads them again from their histories. `raftoral.runtime.execution.driver` performs the owner's actions.

Invariants:

- A run advances only on committed events.
- A run is processed only after all events of the applied state have been delivered.
- No loop iteration spends much longer than `SLICE_S` processing runs.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, OrderedDict
from contextlib import suppress
from functools import lru_cache, partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple, assert_never

from raftoral.errors import (
    CodecFailed,
    InvalidInput,
    NonDeterminismError,
    RaftoralError,
    RunConflict,
    Unavailable,
)
from raftoral.ids import NOBODY, Millis, NodeId
from raftoral.machines import execution, runs
from raftoral.machines.commands import TakeOver
from raftoral.machines.placement import home_of
from raftoral.machines.retry import reuse
from raftoral.owner.core import Committed, MailArrived, OwnerChanged, Parked, RunOwner, TimeReached
from raftoral.replay.history import (
    ActivityEnded,
    CancelRequested,
    Logged,
    RunStarted,
    StepSkipped,
    chained,
    decode,
    is_kind,
    is_log,
    sealed_in,
)
from raftoral.replay.interpreter import Replay, undone_otherwise
from raftoral.replay.text import visible
from raftoral.replay.waits import SignalWait, UpdateWait
from raftoral.runtime.base.logs import escape_record
from raftoral.runtime.execution import replay_errors
from raftoral.runtime.execution.agenda import Agenda
from raftoral.runtime.execution.alarms import Alarms
from raftoral.runtime.execution.driver import CachedRun, Driver
from raftoral.runtime.execution.step_counts import PendingStep, StepCounts, pending_steps_of
from raftoral.runtime.execution.vault import EVENTS_MAX, Vault
from raftoral.runtime.execution.watchdog import StepTooLong, Watchdog

if TYPE_CHECKING:
    from asyncio import Future
    from collections.abc import Callable, Iterable, Sequence

    from raftoral.ids import Epoch, Index, Position, RunId
    from raftoral.kv import Reader
    from raftoral.machines.runs import Run
    from raftoral.registry.definition import Definition
    from raftoral.registry.loader import Loader
    from raftoral.replay.interpreter import Begin
    from raftoral.replay.waits import ComputeWait
    from raftoral.runtime.execution.attempts import Attempt, Attempts
    from raftoral.runtime.execution.port import Port

log = logging.getLogger("raftoral.executor")
log.addFilter(escape_record)

SLICE_S: Final = 0.005
"""The time budget for processing runs in one loop iteration. The last run may exceed it."""

YOUNG_S: Final = 5.0
"""The age at which this node starts replaying a run that another node owns.

Most runs finish earlier, and a younger run has a short history that is quick to replay after a takeover. Runs
take longer under full load, where a value of one second makes every node replay every run.
"""

GENERATORS_MAX: Final = 2_000
"""The maximum number of cached runs on a node, across all groups. The others are loaded on demand."""

EVICTION_CHECKS_MAX: Final = 64
"""The maximum number of runs that are checked for eviction in one loop iteration."""

SLOW_RETRY_MS: Final = 10_000
SLOW_RETRY_MS_MAX: Final = 600_000
"""The initial and maximum delay before retrying a step that computed for too long."""

HEARTBEATS_EVERY_S: Final = 2.0
"""The interval at which the heartbeats of running attempts are proposed to the group."""

CACHED_HANDOVERS_PER_TICK: Final = 250
"""The number of cached runs that a leaving node hands over per tick."""

EVICTED_HANDOVERS_PER_TICK: Final = 1_000
"""The number of evicted runs that a leaving node hands over per tick."""


class EvictedRun(NamedTuple):
    """The summary that is kept for a live run that is not in the cache."""

    owner: NodeId
    waiting_for: str
    spots: tuple[PendingStep, ...]


@lru_cache(4096)
def _evicted_run(
    owner: NodeId, waiting_for: str = "", spots: tuple[PendingStep, ...] = ()
) -> EvictedRun:
    """Return an `EvictedRun`, shared between all runs with the same summary."""
    return EvictedRun(owner, waiting_for, spots)


def _may_unblock(event: bytes) -> bool:
    return is_kind(event, CancelRequested) or is_kind(event, StepSkipped)


def _log_fields(run: Run) -> dict[str, str]:
    """Return the extra fields for a log record about a run."""
    return {"run": run.id, "workflow": run.name}


class Executor:
    """Executes the runs of one group on one node. All methods must be called on the node's loop."""

    def __init__(
        self,
        node: NodeId,
        port: Port,
        loader: Loader,
        attempts: Attempts,
        watchdog: Watchdog,
        chance: Callable[[int], int],
        *,
        generators_max: int = GENERATORS_MAX,
    ) -> None:
        self.live: OrderedDict[RunId, CachedRun] = OrderedDict()
        """The cached runs, least recently used first. Each has a replay, or a reason why it has none."""
        self.evicted: dict[RunId, EvictedRun] = {}
        """The live runs that are not in the cache."""
        self._node = node
        self._port = port
        self._loader = loader
        self._refusal = loader.refusal
        self._counters = attempts.tally
        self._phases = attempts.together
        self._watchdog = watchdog
        self.generators_max = generators_max
        self._loop = asyncio.get_running_loop()
        self._alarms = Alarms(self._loop, port.now, self._fire_alarms, self.is_live)
        self._env = _NodeEnvironment(port, loader, watchdog, chance)
        self._driver = Driver(port, loader, attempts, watchdog, self._alarms, self._on_progress)
        self._agenda = Agenda()
        self._scheduled = False
        self._heartbeats_at = 0.0
        self._missing_definition: set[RunId] = set()
        self._lost_attempts: dict[RunId, Epoch] = {}
        """Runs whose attempts were abandoned when they were rebuilt, each with its epoch at that time."""
        self._young: dict[RunId, float] = {}
        """Other nodes' new runs, with their start times. Most finish before this node needs to replay them."""
        self._slow: Counter[RunId] = Counter()
        """How often a step of each run was aborted because it computed for too long."""
        self._definitions: dict[tuple[str, int, str], tuple[Definition, str, Begin]] = {}
        self._revisions: dict[str, tuple[Definition | None, Index]] = {}
        """The newest revision for each meaning hash in use."""
        self._step_counts: StepCounts | None = None
        self._published = False
        self._is_up = False
        """Whether the last tick found this node up in the group, and nothing has been applied since."""
        self._stops = False
        self._closed = False

    # -------------------------------------------------------------- opening and closing
    def load(self) -> None:
        """Discard the cache and load every live run from the applied state.

        Replays are built in time slices, starting with the runs that this node owns.
        """
        self._close_all()
        self._load_all()

    def _load_all(self) -> None:
        self._is_up = False
        self._definitions.clear()
        self._revisions.clear()
        for run_id, owner in runs.live_owners(self._port.reader):
            if run_id not in self.live:
                self.evicted[run_id] = _evicted_run(owner)
        self._check_published()
        self._schedule_own()
        self._agenda.add_backlog(self.evicted)
        self._work()

    def replaced(self, amended: str = "") -> None:
        """Reload the runs after a snapshot was installed or the application changed.

        Attempts continue if their run's epoch is unchanged, except those of the workflow ``amended``.
        """
        kept: list[tuple[CachedRun, Run, list[bytes]]] = []
        for cached in [*self.live.values()]:
            previous = cached.core.run
            if previous.owner != self._node or (cached.core.idle() and not cached.lost_attempt):
                continue
            if previous.name == amended or (missed := self._missed_events(cached)) is None:
                self._lost_attempts[cached.id] = previous.epoch
            else:
                kept.append((self.live.pop(cached.id), *missed))
        self._close_all(keep_alarms=bool(kept))
        for cached, run, events in kept:
            self.live[cached.id] = cached
            if cached.vault is not None:
                cached.vault.backlog.clear()
            previous = cached.core.run
            self._feed(cached, Committed(run, previous.length, events))
            cached.core.resubmit()
            if run.fault != previous.fault or (not events and run != previous):
                self._parked(run)
        self._load_all()
        self._lost_attempts = {
            run_id: epoch for run_id, epoch in self._lost_attempts.items() if self.is_live(run_id)
        }

    def _missed_events(self, cached: CachedRun) -> tuple[Run, list[bytes]] | None:
        """Return a run's record from a snapshot and the events that it skipped, or None if it must be rebuilt."""
        reader, previous = self._port.reader, cached.core.run
        run = runs.find(reader, cached.id)
        if run is None or not run.live or cached.core.replay is None:
            return None
        if (run.epoch, run.generation) != (previous.epoch, previous.generation):
            return None
        events = runs.history(reader, cached.id, previous.length)
        if chained(previous.chain, events) != run.chain:
            return None
        return run, events if run.beside == previous.beside else [
            *events,
            *runs.beside(reader, run),
        ]

    def close(self) -> None:
        """Close all replays and cancel all attempts. Work that was not settled will run again."""
        self._closed = self._driver.closed = True
        self._close_all()

    def _close_all(self, *, keep_alarms: bool = False) -> None:
        for cached in self.live.values():
            self._close_run(cached)
        self.live.clear()
        self.evicted.clear()
        self._agenda.clear()
        if not keep_alarms:
            self._alarms.clear()
        self._missing_definition.clear()
        self._slow.clear()
        self._young.clear()
        self._step_counts = None

    def is_live(self, run_id: RunId) -> bool:
        """Return whether a run has not ended, as far as this node knows."""
        return run_id in self.live or run_id in self.evicted

    def count(self) -> int:
        """Return the number of live runs."""
        return len(self.live) + len(self.evicted)

    def owners(self) -> Counter[NodeId]:
        """Return the number of live runs that each node owns."""
        found = Counter(map(attrgetter("owner"), self.evicted.values()))
        return found + Counter(each.core.run.owner for each in self.live.values())

    def census(self) -> StepCounts:
        """Return the counts of this node's runs by step. The caller must recount the stale runs."""
        if self._step_counts is None:
            self._step_counts = StepCounts()
            self._step_counts.stale.update(self.live, self.evicted)
        return self._step_counts

    def spots(self, run_id: RunId, *, wake: bool) -> tuple[PendingStep, ...]:
        """Return a run's pending steps, if known here. ``wake`` loads the run first, unless it is young."""
        if wake and run_id not in self._young:
            self.attempted(run_id)
        if (cached := self.live.get(run_id)) is not None:
            return pending_steps_of(cached.core.replay)
        evicted = self.evicted.get(run_id)
        return () if evicted is None else evicted.spots

    def _owner_of(self, run_id: RunId) -> NodeId:
        """Return the owner of a run, or `NOBODY` if the run is not live."""
        if (cached := self.live.get(run_id)) is not None:
            return cached.core.run.owner
        evicted = self.evicted.get(run_id)
        return NOBODY if evicted is None else evicted.owner

    def waiting_for(self, run_id: RunId) -> str:
        """Describe what a run is waiting for. Return an empty string if it is not waiting or that is unknown."""
        if (cached := self.live.get(run_id)) is not None:
            return cached.core.waiting_for()
        evicted = self.evicted.get(run_id)
        return "" if evicted is None else evicted.waiting_for

    def attempted(self, run_id: RunId) -> list[tuple[ComputeWait, Millis]]:
        """Return the steps of a run that are being attempted; see `RunOwner.attempted`."""
        evicted = self.evicted.get(run_id)
        if evicted is not None and not evicted.waiting_for:
            # It was not waiting when it was evicted, or it was never loaded.
            self._load_run(run_id)
            if len(self.live) > self.generators_max:
                self._work_soon()
        cached = self.live.get(run_id)
        return [] if cached is None else cached.core.attempted()

    async def decrypted(self, run_id: RunId) -> None:
        """Wait up to 0.2 s for an encrypted run to be replayed on this node, so that it can be shown."""
        self.attempted(run_id)
        for _ in range(40):
            cached = self.live.get(run_id)
            if cached is None or cached.vault is None or self.problem(run_id):
                return
            if cached.core.replay is not None and not cached.vault.backlog:
                return
            await asyncio.sleep(0.005)

    def queue_of(self, wait: ComputeWait) -> str:
        """Return the queue of a step that has never started, or an empty string if it is not queued."""
        place = self._loader.place_of(wait.effect)
        return "" if place is None or wait.begun is not None else place.queue

    def now(self) -> Millis:
        """Return the group's clock."""
        return self._port.now()

    def problem(self, run_id: RunId) -> str:
        """Return why this node cannot replay a run, or an empty string if it can."""
        cached = self.live.get(run_id)
        if cached is not None and cached.vault is not None:
            return cached.vault.problem or cached.core.stuck or cached.core.bug()
        return "" if cached is None else cached.core.stuck

    # -------------------------------------------------------------- the cache
    def _load_run(self, run_id: RunId) -> CachedRun:
        """Load an evicted run into the cache by replaying its stored history."""
        run = runs.find(self._port.reader, run_id)
        assert run is not None, "an index names a run that is not there"
        del self.evicted[run_id]
        if run.encrypted:
            return self._load_encrypted(run)
        cached = self.live[run_id] = CachedRun(
            run_id, RunOwner(self._node, run, self._env, refusal=self._refusal)
        )
        self._build(cached)
        return cached

    def _load_encrypted(self, run: Run) -> CachedRun:
        core = RunOwner(self._node, run, self._env, events_max=EVENTS_MAX, refusal=self._refusal)
        cached = self.live[run.id] = CachedRun(run.id, core)
        try:
            sealer = self._port.sealer()
        except CodecFailed as error:
            core.stuck = str(error)
            return cached
        core.decrypted = cached.vault = Vault(sealer, run, partial(self._on_decrypted, run.id))
        self._build(cached)
        return cached

    def _on_decrypted(self, run_id: RunId) -> None:
        self._agenda.add(run_id)
        self._work_soon()

    def _is_open(self, cached: CachedRun, vault: Vault) -> bool:
        """Feed an encrypted run its decrypted events. Return whether all that its owner may read is decrypted."""
        core, reader = cached.core, self._port.reader
        if core.replay is None and not (core.stuck or core.slow) and vault.ensure_decrypted(()):
            self._build(cached)
        if core.replay is None and cached.definition is not None:
            # Needed to check other versions against it.
            vault.ensure_decrypted(runs.live_history(reader, cached.id))
        if vault.backlog and not self._feed_backlog(cached, vault):
            return False
        sealed = []
        for wait in () if core.replay is None else core.replay.waits.values():
            if isinstance(wait, (SignalWait, UpdateWait)):
                oldest = runs.oldest_mail if isinstance(wait, SignalWait) else runs.oldest_update
                mail = oldest(reader, cached.id, wait.effect.name)
                if mail and (payload := sealed_in(mail[1])):
                    sealed.append(payload)
        return vault.ensure_decrypted(sealed)

    def _feed_backlog(self, cached: CachedRun, vault: Vault) -> bool:
        """Feed an encrypted run its backlog. Return False if the backlog is not fully decrypted yet."""
        core = cached.core
        if not vault.ensure_decrypted(
            data for each in vault.backlog if isinstance(each, Committed) for data in each.events
        ):
            return False
        backlog, fed = [*vault.backlog], list[bytes]()
        vault.backlog.clear()
        for each in backlog:
            if isinstance(each, Committed):
                fed += each.events
                plain = Committed(each.run, each.base, [*map(vault.event, each.events)])
                self._run_guarded(cached, partial(core.step, plain))
            else:
                core.step(each)
        vault.release(fed)
        return True

    def _history(self, cached: CachedRun) -> list[bytes]:
        """Return a run's plaintext events. Raises `Unavailable` while they are still being decrypted."""
        reader, run, vault = self._port.reader, cached.core.run, cached.vault
        events = runs.live_history(reader, cached.id)
        if not run.encrypted:
            return events
        if vault is None or not vault.ensure_decrypted(events):
            raise Unavailable(f"run {cached.id} is not decrypted yet; try again")
        return [*map(vault.event, events)]

    def _build(self, cached: CachedRun) -> None:
        core = cached.core
        try:
            found = self._definition(core.run)
            if found is None:
                self._missing_definition.add(cached.id)
                return
            cached.definition, core.missing, begin = found
            if cached.vault is not None:
                reader, run = self._port.reader, core.run
                more = (*runs.beside(reader, run), *reuse.events_of(reader, run))
                if not cached.vault.ensure_decrypted(
                    (*runs.live_history(reader, cached.id), *more)
                ):
                    return
            events = self._history(cached)
            replay = Replay(cached.id, begin, known=events)
        except RaftoralError as error:
            core.stuck = str(error)
            return
        except BaseException as error:
            core.stuck = replay_errors.raised(cached.id, error)
            return
        self._run_guarded(cached, lambda: core.begin(replay, events))

    def _definition(self, run: Run) -> tuple[Definition, str, Begin] | None:
        """Return a run's definition, the code that this node lacks for it, and its entry point."""
        key = (run.name, run.version, run.meaning_hash)
        found = self._definitions.get(key)
        if found is None:
            definition = self._port.definition(run)
            if definition is None:
                return None
            missing = self._loader.missing(definition)
            found = definition, missing, self._loader.start(definition)
            self._definitions[key] = found
        return found

    def _run_guarded(self, cached: CachedRun, replay: Callable[[], None]) -> None:
        """Call ``replay`` under the watchdog. If it fails, mark the run as stuck or slow and close it."""
        core = cached.core
        try:
            with self._watchdog:
                replay()
        except StepTooLong as error:
            core.slow = (
                f"a step computes for more than {self._watchdog.limit_s:g} s at "
                f"{replay_errors.last_line(error)}; a workflow only decides, so move the work into an activity"
            )
            self._close_run(cached)
            self._retry_slow(cached)
        except NonDeterminismError as error:
            core.stuck = self._divergence(cached, error)
        except RaftoralError as error:
            core.stuck = str(error)
        except BaseException as error:
            # One run must not stop the others. Even a KeyboardInterrupt comes from the workflow's code here.
            core.stuck = replay_errors.raised(cached.id, error)
        if core.stuck:
            log.error(
                "run %s stops on this node: %s", cached.id, core.stuck, extra=_log_fields(core.run)
            )
            self._close_run(cached)

    def _retry_slow(self, cached: CachedRun) -> None:
        """Schedule a retry of an aborted step, with backoff. The node may only have been busy."""
        self._slow[cached.id] += 1
        delay = min(SLOW_RETRY_MS * 2 ** (self._slow[cached.id] - 1), SLOW_RETRY_MS_MAX)
        self._alarms.add(cached.id, "", Millis(self._port.now() + delay))

    def _divergence(self, cached: CachedRun, error: NonDeterminismError) -> str:
        found = self._definition(cached.core.run)
        assert found is not None, "a run without a definition has no replay"
        try:
            events = self._history(cached)
        except Unavailable:
            return str(error)
        return replay_errors.describe_divergence(error, found[2], events, self._watchdog)

    def _close_run(self, cached: CachedRun) -> None:
        """Close a run's replay under the watchdog, since its `finally` blocks are workflow code too."""
        try:
            with self._watchdog:
                cached.close()
        except StepTooLong:
            limit = self._watchdog.limit_s
            log.exception("run %s: a `finally` block ran for more than %g s", cached.id, limit)
        except BaseException:
            log.exception("run %s: a `finally` block failed", cached.id)

    def _evict(self) -> None:
        """Evict waiting runs, least recently used first, while the cache is over its limit."""
        surplus = len(self.live) - self.generators_max
        for _ in range(min(2 * surplus, EVICTION_CHECKS_MAX)):
            run_id, cached = next(iter(self.live.items()))
            if (
                cached.core.is_evictable()
                and surplus > 0
                and not (cached.vault and cached.vault.busy)
            ):
                core = cached.core
                self.evicted[run_id] = _evicted_run(
                    core.run.owner, core.waiting_for(), pending_steps_of(core.replay)
                )
                del self.live[run_id]
                self._close_run(cached)
                surplus -= 1
            else:
                self.live.move_to_end(run_id)

    # -------------------------------------------------------------- committed events
    def applied(self, events: Sequence[execution.Event]) -> None:
        """Process the events that the group's state machine has just applied, in order and without gaps."""
        self._is_up = False
        for event in events:
            match event:
                case execution.Settled():
                    self._settled(event.run, event.base, event.events)
                case execution.RunCreated(run):
                    if run.id not in self.live:
                        self.evicted[run.id] = _evicted_run(run.owner)
                        self._agenda.add(run.id)
                        if run.owner != self._node:
                            self._young[run.id] = self._loop.time()
                        else:
                            self._counters.started[run.name] += 1
                case execution.OwnerChanged(run, lost):
                    self._counters.taken_over += run.owner == self._node and lost not in (
                        NOBODY,
                        self._node,
                    )
                    self._owner_changed(run, lost)
                case execution.Parked(run):
                    self._parked(run)
                case execution.Signalled(run_id, name):
                    self._signalled(run_id, name)
                case execution.Regenerated(run):
                    self._regenerated(run)
                    if not run.owner:
                        self._driver.adopt(run, self._node)  # Its code has changed.
                case execution.Warned(run_id, text):
                    if self._owner_of(run_id) == self._node:
                        log.warning("run %s: %s", run_id, text, extra={"run": run_id})
                case execution.Forgotten() | execution.Answered():
                    pass  # The subscriptions wake the callers that wait for these.
                case execution.OutboxGrew() | execution.ScheduleChanged():
                    pass  # Handled by the leader.
                case execution.Permitted() | execution.QueuesUsed():
                    pass  # Handled by the node's permits: the call may belong to another group.
                case execution.Rewritten():
                    pass  # The engine calls `replaced` instead.
                case execution.Unreadable():
                    pass  # The group has already stopped the node.
                case _:
                    assert_never(event)
        if not self._published:
            self._check_published()
        if self._agenda or len(self.live) > self.generators_max:
            self._phases.do(self._work)

    def _check_published(self) -> None:
        """Start acting on runs once the group has applied this node's current start.

        All earlier takeovers precede that entry in the log, so only then is it certain which runs the node still
        owns. The state that it stored before stopping may be outdated.
        """
        if not self._published and self._port.published():
            self._published = True
            self._driver.leaves |= self._node not in runs.members_up(self._port.reader)
            self._schedule_own()

    def _schedule_own(self) -> None:
        for cached in self.live.values():
            cached.core.mark_all()
        own = [run_id for run_id, each in self.evicted.items() if each.owner == self._node]
        self._agenda.add_backlog((*self.live, *own))

    def _settled(self, run: Run, base: Position, events: list[bytes]) -> None:
        is_live, is_own = run.live, run.owner == self._node
        if is_own:
            for data in events:
                if is_kind(data, ActivityEnded):
                    self._counters.steps[run.name] += 1
                    self._driver.refused_elsewhere.discard(run.id)
                elif is_log(data):
                    self._write_log(run, data)
            if not is_live:
                self._counters.ended[run.name, run.status] += 1
        elif is_live and not run.owner and any(map(_may_unblock, events)):
            # It may no longer need the step that it is parked on.
            self._driver.adopt(run, self._node)
        cached = self.live.get(run.id)
        if not is_live:
            self._driver.refused_elsewhere.discard(run.id)
            self._slow.pop(run.id, None)
            self._young.pop(run.id, None)
            self._lost_attempts.pop(run.id, None)
            if self._step_counts is not None:
                self._step_counts.drop(run.id)
            self.live.pop(run.id, None)
            self.evicted.pop(run.id, None)
            if cached is not None:
                self._close_run(cached)
            return
        if (
            cached is not None
            or is_own
            or run.id not in self._young
            or self._step_counts is not None
        ):
            self._agenda.add(run.id)
        if cached is not None:
            self._feed(cached, Committed(run, base, events))
        elif run.id in self.evicted:
            self.evicted[run.id] = _evicted_run(run.owner)  # Its summary is outdated.

    def _feed(self, cached: CachedRun, committed: Committed) -> None:
        vault = cached.vault
        if vault is not None and cached.core.replay is not None:
            if (plain := vault.just_sealed(committed.events)) is None:
                vault.backlog.append(committed)
                return
            committed.events = plain
        self._run_guarded(cached, partial(cached.core.step, committed))

    def _regenerated(self, run: Run) -> None:
        """Evict a run and schedule it for loading, because its cached state belongs to another history."""
        old = self.live.pop(run.id, None)
        if old is not None:
            self._close_run(old)
            previous = old.core.run
            if old.lost_attempt and (previous.epoch, previous.generation) == (
                run.epoch,
                run.generation,
            ):
                self._lost_attempts[run.id] = run.epoch
        self.evicted[run.id] = _evicted_run(run.owner)
        self._agenda.add(run.id)

    def _owner_changed(self, run: Run, lost: NodeId) -> None:
        self._agenda.add_backlog((run.id,))
        if run.owner == self._node and run.refused:
            self._driver.refused_elsewhere.add(run.id)
        else:
            self._driver.refused_elsewhere.discard(run.id)
        if not run.owner:
            log.warning("run %s is parked: %s", run.id, run.reason, extra=_log_fields(run))
        if (evicted := self.evicted.get(run.id)) is not None:
            self.evicted[run.id] = _evicted_run(run.owner, evicted.waiting_for, evicted.spots)
        cached = self.live.get(run.id)
        if cached is None or run.epoch <= cached.core.run.epoch:
            return
        lags = cached.vault is not None and cached.vault.backlog
        if lags or cached.core.slow or (lost == self._node and cached.core.replay is not None):
            # Another node owns the run now. Rebuild it from the committed history after all events of this batch
            # have been processed.
            self._regenerated(run)
            return
        cached.abandon_attempts()
        cached.lost_attempt = False  # The group has counted the lost attempt.
        cached.core.step(OwnerChanged(run))

    def _parked(self, run: Run) -> None:
        """Handle a run that the group has parked for a bug in its code, or has released for another try."""
        self._agenda.add(run.id)
        cached = self.live.get(run.id)
        if cached is None:
            return
        if cached.core.bug() and not run.fault:
            self._regenerated(run)
        elif cached.vault is not None and cached.vault.backlog:
            cached.vault.backlog.append(Parked(run))
        else:
            cached.core.step(Parked(run))

    def _signalled(self, run_id: RunId, name: str) -> None:
        self._agenda.add(run_id)
        cached = self.live.get(run_id)
        if cached is not None:
            cached.core.step(MailArrived(name))

    def _write_log(self, run: Run, data: bytes) -> None:
        """Write a run's `Log` event to the node's log, with the file and line that yielded it."""
        line, cached = decode(data), self.live.get(run.id)
        assert isinstance(line, Logged)
        replay = None if cached is None else cached.core.replay
        place = None if replay is None else replay.logged_at.pop(line.path, None)
        if log.isEnabledFor(logging.INFO):
            file, number = place or (run.name, 0)
            args = run.id, "encrypted" if run.encrypted else visible(line.text)
            extra = {**_log_fields(run), "step": line.path}
            record = log.makeRecord(
                log.name, logging.INFO, file, number, "run %s: %s", args, None, run.name, extra
            )
            log.handle(record)

    # -------------------------------------------------------------- processing runs
    def _work(self) -> None:
        """Process runs from the agenda for one time slice, then propose their settlements together."""
        if self._closed:
            return
        clock, agenda = self._loop.time, self._agenda
        until = clock() + SLICE_S
        while (run_id := agenda.next()) is not None:
            try:
                self._process(run_id)
            except Exception as error:
                if run_id not in self.live:
                    raise
                self._driver.isolate(self.live[run_id], error)
            if clock() > until and agenda:
                self._work_soon()
                break
        if self._driver.settlements:
            self._phases.do(self._driver.flush)
        if len(self.live) > self.generators_max:
            self._evict()

    def _work_soon(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._scheduled_work)

    def _scheduled_work(self) -> None:
        self._scheduled = False
        self._work()

    def _process(self, run_id: RunId) -> None:
        if self._step_counts is not None and self.is_live(run_id):
            self._step_counts.stale.add(run_id)
        cached = self.live.get(run_id)
        if cached is None:
            evicted = self.evicted.get(run_id)
            full = len(self.live) >= self.generators_max
            acts = self._published and evicted is not None and evicted.owner == self._node
            if evicted is None or ((full or run_id in self._young) and not acts):
                return
            cached = self._load_run(run_id)
        else:
            self.live.move_to_end(run_id)
        if cached.vault is not None and not self._is_open(cached, cached.vault):
            return
        if self._lost_attempts.get(run_id) == cached.core.run.epoch:
            # Only a new epoch gives the next attempt a new number.
            cached.lost_attempt = True
            if not cached.core.leaving:
                self._driver.hand_over(cached, self._node, "it had to be rebuilt", planned=True)
        elif (
            self._published
            and not self._chooses_version(cached)
            and not self._takes_correction(cached)
        ):
            self._driver.act(cached)

    def _chooses_version(self, cached: CachedRun) -> bool:
        """Move a run that continued with ``on_newest`` to the version that new runs use, if it is compatible."""
        run = cached.core.run
        if not run.newest or run.owner != self._node or cached.definition is None:
            return False
        if cached.core.idle():
            newest, index = self._port.newest(run)
            if (
                newest is None
                or self._loader.missing(newest)
                or (
                    newest != cached.definition
                    and self._incompatibility(cached, newest, other_undo=True)
                )
            ):
                newest = cached.definition
            # A failed proposal is retried, by the next owner at the latest.
            self._driver.migrate(cached, newest, index).add_done_callback(lambda f: f.exception())
        return True

    def amended(self) -> None:
        """Check this node's runs against the amended code of their versions."""
        self._revisions.clear()
        self._schedule_own()
        self._work_soon()

    def _takes_correction(self, cached: CachedRun) -> bool:
        """Move an idle run to the newest revision of its version, if it is compatible."""
        run, own = cached.core.run, cached.definition
        if run.owner != self._node or own is None:
            return False
        if own.meaning_hash not in self._revisions:
            self._revisions[own.meaning_hash] = self._port.last_revision(run)
        new, index = self._revisions[own.meaning_hash]
        if (
            new is None
            or new.meaning_hash in (own.meaning_hash, cached.incompatible_hash)
            or not cached.core.idle()
        ):
            return False
        if reason := self._loader.missing(new) or self._incompatibility(
            cached, new, other_undo=True
        ):
            log.warning(
                "run %s stays on the previous code of %s: %s",
                run.id,
                new,
                reason,
                extra=_log_fields(run),
            )
            cached.incompatible_hash = new.meaning_hash
            return False
        self._driver.migrate(cached, new, index).add_done_callback(lambda f: f.exception())
        return True

    def _on_progress(self, run_ids: list[RunId]) -> None:
        """Schedule runs whose attempts have made progress or ended."""
        for run_id in run_ids:
            self._agenda.add(run_id)
        self._phases.do(self._work)

    # -------------------------------------------------------------- timers and ticks
    def _fire_alarms(self) -> None:
        for run_id, path in self._alarms.due():
            self._agenda.add(run_id)
            if (cached := self.live.get(run_id)) is None:
                continue
            if cached.core.slow:
                self._regenerated(cached.core.run)
            else:
                cached.core.step(TimeReached(path))
        self._work()

    def tick(self, *, leaves_cluster: bool = False) -> None:
        """Do the periodic work: timers, heartbeats, young runs, and runs whose definition was missing."""
        self._driver.has_deadline = self._stops or leaves_cluster
        if self._is_up and not (self.live or self.evicted or self._stops):
            return
        self.catalog_changed()
        self._check_published()
        self._follow_old_runs()
        self._report_heartbeats()
        self._fire_alarms()
        for run_id in [*self._driver.to_adopt]:
            self._driver.adopt(self._driver.to_adopt.pop(run_id), self._node)
        if self._published:
            self._send_away_if_it_leaves(runs.members_up(self._port.reader))
            self._is_up = not self._driver.leaves
        if self._driver.leaves and self._driver.has_deadline:
            for cached in self.live.values():
                self._driver.end_blocked_attempts(cached)

    def _follow_old_runs(self) -> None:
        """Load other nodes' runs that are older than `YOUNG_S`, so that they are ready for a takeover."""
        cutoff = self._loop.time() - YOUNG_S
        while self._young and next(iter(self._young.values())) <= cutoff:
            run_id = next(iter(self._young))
            del self._young[run_id]
            self._agenda.add_backlog((run_id,))

    def _report_heartbeats(self) -> None:
        """Propose the progress of running attempts, so that the next owner does not have to start over."""
        if self._loop.time() < self._heartbeats_at:
            return
        self._heartbeats_at = self._loop.time() + HEARTBEATS_EVERY_S
        for run_id, cached in self.live.items():
            if cached.attempts and self._driver.report_heartbeats(cached):
                self._agenda.add(run_id)

    def catalog_changed(self) -> None:
        """Retry the runs whose definitions were missing."""
        for run_id in list(self._missing_definition):
            self._missing_definition.discard(run_id)
            cached = self.live.get(run_id)
            if cached is not None and cached.core.replay is None:
                self._build(cached)
                self._agenda.add(run_id)
        if self._agenda:
            self._work_soon()

    def migrate(
        self, run_id: RunId, definition: Definition, index: Index, *, other_undo: bool
    ) -> Future[None]:
        """Move a run to another version that can replay its history. This node must own it, unless none does.

        ``index`` is the index of group 0 at which the definition was found. ``other_undo`` allows the
        compensations of completed steps to differ. Raises `RunConflict` if the code is incompatible, and
        `Unavailable` while the run has work in flight.
        """
        if not self.is_live(run_id):
            raise Unavailable(
                f"run {run_id} has just ended, or has not started on this node; try again"
            )
        cached = self.live.get(run_id) or self._load_run(run_id)
        run = cached.core.run
        if missing := self._loader.missing(definition):
            raise RunConflict(f"run {run_id} stays on version {run.version}: {missing}").quoting("")
        lags = cached.vault is not None and (
            cached.vault.busy or not (cached.core.replay or cached.core.stuck or cached.core.slow)
        )
        is_free = not run.owner or (run.owner == self._node and cached.core.idle())
        if lags or not self._published or not is_free:
            raise Unavailable(
                f"run {run_id} stays on version {run.version}: it has a step in flight; try again"
            )
        reason = self._incompatibility(cached, definition, other_undo=other_undo)
        if reason:
            raise RunConflict(f"run {run_id} is not compatible with {definition}").quoting(reason)
        return self._driver.migrate(cached, definition, index)

    def _incompatibility(
        self, cached: CachedRun, definition: Definition, *, other_undo: bool
    ) -> str:
        """Return why a run cannot continue on ``definition``, or an empty string if it can."""
        events, begin = self._history(cached), self._loader.start(definition)
        replay = Replay(cached.id, begin, known=events)
        try:
            started = decode(events[0])
            assert isinstance(started, RunStarted), "it is the first event of each history"
            self._loader.check_started(definition, started)
            with self._watchdog:
                replay.feed_all(events)
            if cached.core.replay is not None and not other_undo:
                return undone_otherwise(cached.core.replay, replay)
        except NonDeterminismError as error:
            return replay_errors.summarize_divergence(error, begin, events, self._watchdog)
        except InvalidInput as error:
            return str(error)
        except BaseException as error:
            return replay_errors.raised(cached.id, error)
        finally:
            with suppress(BaseException), self._watchdog:
                replay.close()
        return ""

    def stop(self) -> None:
        """Stop starting attempts. This node's runs are handed over once the group marks it as down."""
        self._stops = self._driver.leaves = self._driver.has_deadline = True

    def under_way(self) -> list[Attempt]:
        """Return the attempts that are running on this node."""
        return [attempt for cached in self.live.values() for attempt in cached.attempts.values()]

    def is_free(self) -> bool:
        """Return whether this node can stop: it has no work in flight and no runs to hand over in this group.

        Without a leader, nothing can be handed over or settled. If no other member is up, the runs stay with this
        node until it restarts.
        """
        if self.under_way():
            return False
        if not self._port.connected():
            return True
        up = runs.members_up(self._port.reader)
        if {*up} - {self._node}:
            return self._node not in up and not any(runs.owned_ids(self._port.reader, self._node))
        own = [cached for cached in self.live.values() if cached.core.run.owner == self._node]
        return all(cached.core.idle() for cached in own)

    def _send_away_if_it_leaves(self, up: list[NodeId]) -> None:
        """Hand over this node's runs if the group has marked it as down."""
        left, self._driver.leaves = self._driver.leaves, self._stops or self._node not in up
        if self._node not in up:
            self._send_away(up)
        elif left and not self._stops:
            self._schedule_own()  # It was marked down only briefly, and started nothing in that time.
            self._work()

    def _send_away(self, up: list[NodeId]) -> None:
        """Hand over the idle runs. Runs with work in flight may finish it first."""
        if not up:
            return
        own = [cached for cached in self.live.values() if cached.core.run.owner == self._node]
        for cached in [cached for cached in own if cached.core.idle()][:CACHED_HANDOVERS_PER_TICK]:
            cached.lost_attempt |= self._lost_attempts.get(cached.id) == cached.core.run.epoch
            self._driver.hand_over(cached, home_of(cached.id, up), "its node leaves", planned=True)
        if not own and any(runs.owned_ids(self._port.reader, self._node)):
            incarnation, _ = runs.members(self._port.reader).get(self._node, ("", False))
            command = TakeOver(self._node, up, EVICTED_HANDOVERS_PER_TICK)
            if self._port.supports("takeover.incarnation"):
                command = TakeOver(self._node, up, EVICTED_HANDOVERS_PER_TICK, True, incarnation)
            self._port.submit(command.encode(), lambda _response: None)


class _NodeEnvironment:
    """Implements `raftoral.owner.core.OwnerEnvironment` on a node."""

    __slots__ = ("_loader", "_port", "_watchdog", "chance")

    def __init__(
        self, port: Port, loader: Loader, watchdog: Watchdog, chance: Callable[[int], int]
    ) -> None:
        self.chance = chance
        self._port = port
        self._loader = loader
        self._watchdog = watchdog

    @property
    def reader(self) -> Reader:
        """The group's applied state."""
        return self._port.reader

    def now(self) -> Millis:
        """Return the group's clock."""
        return self._port.now()

    def is_limited(self, wait: ComputeWait) -> bool:
        """Return whether an attempt of the step needs a permit from a queue."""
        return self._loader.place_of(wait.effect) is not None

    def paced(self, events: Sequence[bytes]) -> Iterable[bytes]:
        """Apply the watchdog's time limit to each event, instead of to all of them together."""
        return events if len(events) == 1 else self._watchdog.each(events)

    def guarded(self) -> Watchdog:
        """Return the watchdog."""
        return self._watchdog
