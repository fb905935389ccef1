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
from raftoral.runtime.execution.step_counts import PendingStep, StepCounts, spots_of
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

LOOKS_FOR_REST: Final = 64
"""The maximum number of runs that are checked for eviction in one loop iteration."""

SLOW_AGAIN_MS: Final = 10_000
SLOW_AGAIN_MS_MAX: Final = 600_000
"""The initial and maximum delay before retrying a step that computed for too long."""

HEARTBEATS_EVERY_S: Final = 2.0
"""The interval at which the heartbeats of running attempts are proposed to the group."""

LEAVES_PER_TICK: Final = 250
"""The number of cached runs that a leaving node hands over per tick."""

ASLEEP_PER_TICK: Final = 1_000
"""The number of evicted runs that a leaving node hands over per tick."""


class EvictedRun(NamedTuple):
    """The summary that is kept for a live run that is not in the cache."""

    owner: NodeId
    waiting_for: str
    spots: tuple[PendingStep, ...]


@lru_cache(4096)
def _asleep(
    owner: NodeId, waiting_for: str = "", spots: tuple[PendingStep, ...] = ()
) -> EvictedRun:
    """Return an `EvictedRun`, shared between all runs with the same summary."""
    return EvictedRun(owner, waiting_for, spots)


def _is_way_out(event: bytes) -> bool:
    return is_kind(event, CancelRequested) or is_kind(event, StepSkipped)


def _about(run: Run) -> dict[str, str]:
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
        self.asleep: dict[RunId, EvictedRun] = {}
        """The live runs that are not in the cache."""
        self._node = node
        self._port = port
        self._loader = loader
        self._refusal = loader.refusal
        self._tally = attempts.tally
        self._together = attempts.together
        self._watchdog = watchdog
        self.generators_max = generators_max
        self._loop = asyncio.get_running_loop()
        self._alarms = Alarms(self._loop, port.now, self._ring, self.is_live)
        self._around = _Around(port, loader, watchdog, chance)
        self._driver = Driver(port, loader, attempts, watchdog, self._alarms, self._attempted)
        self._agenda = Agenda()
        self._scheduled = False
        self._heartbeats_at = 0.0
        self._behind: set[RunId] = set()
        self._cut: dict[RunId, Epoch] = {}
        """Runs whose attempts were abandoned when they were rebuilt, each with its epoch at that time."""
        self._young: dict[RunId, float] = {}
        """Other nodes' new runs, with their start times. Most finish before this node needs to replay them."""
        self._slow: Counter[RunId] = Counter()
        """How often a step of each run was aborted because it computed for too long."""
        self._definitions: dict[tuple[str, int, str], tuple[Definition, str, Begin]] = {}
        self._revisions: dict[str, tuple[Definition | None, Index]] = {}
        """The newest revision for each meaning hash in use."""
        self._census: StepCounts | None = None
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
        self._drop_all()
        self._load()

    def _load(self) -> None:
        self._is_up = False
        self._definitions.clear()
        self._revisions.clear()
        for run_id, owner in runs.live_owners(self._port.reader):
            if run_id not in self.live:
                self.asleep[run_id] = _asleep(owner)
        self._check_published()
        self._look_at_own()
        self._agenda.add_backlog(self.asleep)
        self._work()

    def replaced(self, amended: str = "") -> None:
        """Reload the runs after a snapshot was installed or the application changed.

        Attempts continue if their run's epoch is unchanged, except those of the workflow ``amended``.
        """
        kept: list[tuple[CachedRun, Run, list[bytes]]] = []
        for live in [*self.live.values()]:
            known = live.core.run
            if known.owner != self._node or (live.core.idle() and not live.cut):
                continue
            if known.name == amended or (missed := self._missed(live)) is None:
                self._cut[live.id] = known.epoch
            else:
                kept.append((self.live.pop(live.id), *missed))
        self._drop_all(keep_alarms=bool(kept))
        for live, run, events in kept:
            self.live[live.id] = live
            if live.vault is not None:
                live.vault.backlog.clear()
            known = live.core.run
            self._feed(live, Committed(run, known.length, events))
            live.core.resubmit()
            if run.fault != known.fault or (not events and run != known):
                self._parked(run)
        self._load()
        self._cut = {run_id: epoch for run_id, epoch in self._cut.items() if self.is_live(run_id)}

    def _missed(self, live: CachedRun) -> tuple[Run, list[bytes]] | None:
        """Return a run's record from a snapshot and the events that it skipped, or None if it must be rebuilt."""
        reader, known = self._port.reader, live.core.run
        run = runs.find(reader, live.id)
        if run is None or not run.live or live.core.replay is None:
            return None
        if (run.epoch, run.generation) != (known.epoch, known.generation):
            return None
        events = runs.history(reader, live.id, known.length)
        if chained(known.chain, events) != run.chain:
            return None
        return run, events if run.beside == known.beside else [*events, *runs.beside(reader, run)]

    def close(self) -> None:
        """Close all replays and cancel all attempts. Work that was not settled will run again."""
        self._closed = self._driver.closed = True
        self._drop_all()

    def _drop_all(self, *, keep_alarms: bool = False) -> None:
        for live in self.live.values():
            self._drop(live)
        self.live.clear()
        self.asleep.clear()
        self._agenda.clear()
        if not keep_alarms:
            self._alarms.clear()
        self._behind.clear()
        self._slow.clear()
        self._young.clear()
        self._census = None

    def is_live(self, run_id: RunId) -> bool:
        """Return whether a run has not ended, as far as this node knows."""
        return run_id in self.live or run_id in self.asleep

    def count(self) -> int:
        """Return the number of live runs."""
        return len(self.live) + len(self.asleep)

    def owners(self) -> Counter[NodeId]:
        """Return the number of live runs that each node owns."""
        found = Counter(map(attrgetter("owner"), self.asleep.values()))
        return found + Counter(each.core.run.owner for each in self.live.values())

    def census(self) -> StepCounts:
        """Return the counts of this node's runs by step. The caller must recount the stale runs."""
        if self._census is None:
            self._census = StepCounts()
            self._census.stale.update(self.live, self.asleep)
        return self._census

    def spots(self, run_id: RunId, *, wake: bool) -> tuple[PendingStep, ...]:
        """Return a run's pending steps, if known here. ``wake`` loads the run first, unless it is young."""
        if wake and run_id not in self._young:
            self.attempted(run_id)
        if (live := self.live.get(run_id)) is not None:
            return spots_of(live.core.replay)
        asleep = self.asleep.get(run_id)
        return () if asleep is None else asleep.spots

    def _owner_of(self, run_id: RunId) -> NodeId:
        """Return the owner of a run, or `NOBODY` if the run is not live."""
        if (live := self.live.get(run_id)) is not None:
            return live.core.run.owner
        asleep = self.asleep.get(run_id)
        return NOBODY if asleep is None else asleep.owner

    def waiting_for(self, run_id: RunId) -> str:
        """Describe what a run is waiting for. Return an empty string if it is not waiting or that is unknown."""
        if (live := self.live.get(run_id)) is not None:
            return live.core.waiting_for()
        asleep = self.asleep.get(run_id)
        return "" if asleep is None else asleep.waiting_for

    def attempted(self, run_id: RunId) -> list[tuple[ComputeWait, Millis]]:
        """Return the steps of a run that are being attempted; see `RunOwner.attempted`."""
        asleep = self.asleep.get(run_id)
        if asleep is not None and not asleep.waiting_for:
            self._awaken(run_id)  # It was not waiting when it was evicted, or it was never loaded.
            if len(self.live) > self.generators_max:
                self._work_soon()
        live = self.live.get(run_id)
        return [] if live is None else live.core.attempted()

    async def decrypted(self, run_id: RunId) -> None:
        """Wait up to 0.2 s for an encrypted run to be replayed on this node, so that it can be shown."""
        self.attempted(run_id)
        for _ in range(40):
            live = self.live.get(run_id)
            if live is None or live.vault is None or self.problem(run_id):
                return
            if live.core.replay is not None and not live.vault.backlog:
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
        live = self.live.get(run_id)
        if live is not None and live.vault is not None:
            return live.vault.problem or live.core.stuck or live.core.bug()
        return "" if live is None else live.core.stuck

    # -------------------------------------------------------------- the cache
    def _awaken(self, run_id: RunId) -> CachedRun:
        """Load an evicted run into the cache by replaying its stored history."""
        run = runs.find(self._port.reader, run_id)
        assert run is not None, "an index names a run that is not there"
        del self.asleep[run_id]
        if run.encrypted:
            return self._awaken_encrypted(run)
        live = self.live[run_id] = CachedRun(
            run_id, RunOwner(self._node, run, self._around, refusal=self._refusal)
        )
        self._build(live)
        return live

    def _awaken_encrypted(self, run: Run) -> CachedRun:
        core = RunOwner(self._node, run, self._around, events_max=EVENTS_MAX, refusal=self._refusal)
        live = self.live[run.id] = CachedRun(run.id, core)
        try:
            sealer = self._port.sealer()
        except CodecFailed as error:
            core.stuck = str(error)
            return live
        core.opened = live.vault = Vault(sealer, run, partial(self._opened, run.id))
        self._build(live)
        return live

    def _opened(self, run_id: RunId) -> None:
        self._agenda.add(run_id)
        self._work_soon()

    def _is_open(self, live: CachedRun, vault: Vault) -> bool:
        """Feed an encrypted run its decrypted events. Return whether all that its owner may read is decrypted."""
        core, reader = live.core, self._port.reader
        if core.replay is None and not (core.stuck or core.slow) and vault.has(()):
            self._build(live)
        if core.replay is None and live.definition is not None:
            vault.has(
                runs.live_history(reader, live.id)
            )  # Needed to check other versions against it.
        if vault.backlog and not self._feed_backlog(live, vault):
            return False
        sealed = []
        for wait in () if core.replay is None else core.replay.waits.values():
            if isinstance(wait, (SignalWait, UpdateWait)):
                oldest = runs.oldest_mail if isinstance(wait, SignalWait) else runs.oldest_update
                mail = oldest(reader, live.id, wait.effect.name)
                if mail and (payload := sealed_in(mail[1])):
                    sealed.append(payload)
        return vault.has(sealed)

    def _feed_backlog(self, live: CachedRun, vault: Vault) -> bool:
        """Feed an encrypted run its backlog. Return False if the backlog is not fully decrypted yet."""
        core = live.core
        if not vault.has(
            data for each in vault.backlog if isinstance(each, Committed) for data in each.events
        ):
            return False
        backlog, fed = [*vault.backlog], list[bytes]()
        vault.backlog.clear()
        for each in backlog:
            if isinstance(each, Committed):
                fed += each.events
                plain = Committed(each.run, each.base, [*map(vault.event, each.events)])
                self._follow(live, partial(core.step, plain))
            else:
                core.step(each)
        vault.fed(fed)
        return True

    def _history(self, live: CachedRun) -> list[bytes]:
        """Return a run's plaintext events. Raises `Unavailable` while they are still being decrypted."""
        reader, run, vault = self._port.reader, live.core.run, live.vault
        events = runs.live_history(reader, live.id)
        if not run.encrypted:
            return events
        if vault is None or not vault.has(events):
            raise Unavailable(f"run {live.id} is not decrypted yet; try again")
        return [*map(vault.event, events)]

    def _build(self, live: CachedRun) -> None:
        core = live.core
        try:
            found = self._definition(core.run)
            if found is None:
                self._behind.add(live.id)
                return
            live.definition, core.missing, begin = found
            if live.vault is not None:
                reader, run = self._port.reader, core.run
                more = (*runs.beside(reader, run), *reuse.events_of(reader, run))
                if not live.vault.has((*runs.live_history(reader, live.id), *more)):
                    return
            events = self._history(live)
            replay = Replay(live.id, begin, known=events)
        except RaftoralError as error:
            core.stuck = str(error)
            return
        except BaseException as error:
            core.stuck = replay_errors.raised(live.id, error)
            return
        self._follow(live, lambda: core.begin(replay, events))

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

    def _follow(self, live: CachedRun, replay: Callable[[], None]) -> None:
        """Call ``replay`` under the watchdog. If it fails, mark the run as stuck or slow and close it."""
        core = live.core
        try:
            with self._watchdog:
                replay()
        except StepTooLong as error:
            core.slow = (
                f"a step computes for more than {self._watchdog.limit_s:g} s at "
                f"{replay_errors.last_line(error)}; a workflow only decides, so move the work into an activity"
            )
            self._drop(live)
            self._try_later(live)
        except NonDeterminismError as error:
            core.stuck = self._departure(live, error)
        except RaftoralError as error:
            core.stuck = str(error)
        except BaseException as error:
            # One run must not stop the others. Even a KeyboardInterrupt comes from the workflow's code here.
            core.stuck = replay_errors.raised(live.id, error)
        if core.stuck:
            log.error("run %s stops on this node: %s", live.id, core.stuck, extra=_about(core.run))
            self._drop(live)

    def _try_later(self, live: CachedRun) -> None:
        """Schedule a retry of an aborted step, with backoff. The node may only have been busy."""
        self._slow[live.id] += 1
        pause = min(SLOW_AGAIN_MS * 2 ** (self._slow[live.id] - 1), SLOW_AGAIN_MS_MAX)
        self._alarms.later(live.id, "", Millis(self._port.now() + pause))

    def _departure(self, live: CachedRun, error: NonDeterminismError) -> str:
        found = self._definition(live.core.run)
        assert found is not None, "a run without a definition has no replay"
        try:
            events = self._history(live)
        except Unavailable:
            return str(error)
        return replay_errors.departure(error, found[2], events, self._watchdog)

    def _drop(self, live: CachedRun) -> None:
        """Close a run's replay under the watchdog, since its `finally` blocks are workflow code too."""
        try:
            with self._watchdog:
                live.close()
        except StepTooLong:
            limit = self._watchdog.limit_s
            log.exception("run %s: a `finally` block takes over %g s", live.id, limit)
        except BaseException:
            log.exception("run %s: a `finally` block failed", live.id)

    def _put_to_sleep(self) -> None:
        """Evict waiting runs, least recently used first, while the cache is over its limit."""
        surplus = len(self.live) - self.generators_max
        for _ in range(min(2 * surplus, LOOKS_FOR_REST)):
            run_id, live = next(iter(self.live.items()))
            if live.core.resting() and surplus > 0 and not (live.vault and live.vault.busy):
                core = live.core
                self.asleep[run_id] = _asleep(
                    core.run.owner, core.waiting_for(), spots_of(core.replay)
                )
                del self.live[run_id]
                self._drop(live)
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
                        self.asleep[run.id] = _asleep(run.owner)
                        self._agenda.add(run.id)
                        if run.owner != self._node:
                            self._young[run.id] = self._loop.time()
                        else:
                            self._tally.started[run.name] += 1
                case execution.OwnerChanged(run, lost):
                    self._tally.taken_over += run.owner == self._node and lost not in (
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
            self._together.do(self._work)

    def _check_published(self) -> None:
        """Start acting on runs once the group has applied this node's current start.

        All earlier takeovers precede that entry in the log, so only then is it certain which runs the node still
        owns. The state that it stored before stopping may be outdated.
        """
        if not self._published and self._port.published():
            self._published = True
            self._driver.leaves |= self._node not in runs.members_up(self._port.reader)
            self._look_at_own()

    def _look_at_own(self) -> None:
        for live in self.live.values():
            live.core.look_at_all()
        own = [run_id for run_id, each in self.asleep.items() if each.owner == self._node]
        self._agenda.add_backlog((*self.live, *own))

    def _settled(self, run: Run, base: Position, events: list[bytes]) -> None:
        is_live, is_own = run.live, run.owner == self._node
        if is_own:
            for data in events:
                if is_kind(data, ActivityEnded):
                    self._tally.steps[run.name] += 1
                    self._driver.passed_on.discard(run.id)
                elif is_log(data):
                    self._write_log(run, data)
            if not is_live:
                self._tally.ended[run.name, run.status] += 1
        elif is_live and not run.owner and any(map(_is_way_out, events)):
            self._driver.adopt(
                run, self._node
            )  # It may no longer need the step that it is parked on.
        live = self.live.get(run.id)
        if not is_live:
            self._driver.passed_on.discard(run.id)
            self._slow.pop(run.id, None)
            self._young.pop(run.id, None)
            self._cut.pop(run.id, None)
            if self._census is not None:
                self._census.drop(run.id)
            self.live.pop(run.id, None)
            self.asleep.pop(run.id, None)
            if live is not None:
                self._drop(live)
            return
        if live is not None or is_own or run.id not in self._young or self._census is not None:
            self._agenda.add(run.id)
        if live is not None:
            self._feed(live, Committed(run, base, events))
        elif run.id in self.asleep:
            self.asleep[run.id] = _asleep(run.owner)  # Its summary is outdated.

    def _feed(self, live: CachedRun, committed: Committed) -> None:
        vault = live.vault
        if vault is not None and live.core.replay is not None:
            if (plain := vault.just_sealed(committed.events)) is None:
                vault.backlog.append(committed)
                return
            committed.events = plain
        self._follow(live, partial(live.core.step, committed))

    def _regenerated(self, run: Run) -> None:
        """Evict a run and schedule it for loading, because its cached state belongs to another history."""
        old = self.live.pop(run.id, None)
        if old is not None:
            self._drop(old)
            known = old.core.run
            if old.cut and (known.epoch, known.generation) == (run.epoch, run.generation):
                self._cut[run.id] = run.epoch
        self.asleep[run.id] = _asleep(run.owner)
        self._agenda.add(run.id)

    def _owner_changed(self, run: Run, lost: NodeId) -> None:
        self._agenda.add_backlog((run.id,))
        if run.owner == self._node and run.refused:
            self._driver.passed_on.add(run.id)
        else:
            self._driver.passed_on.discard(run.id)
        if not run.owner:
            log.warning("run %s is parked: %s", run.id, run.reason, extra=_about(run))
        if (asleep := self.asleep.get(run.id)) is not None:
            self.asleep[run.id] = _asleep(run.owner, asleep.waiting_for, asleep.spots)
        live = self.live.get(run.id)
        if live is None or run.epoch <= live.core.run.epoch:
            return
        lags = live.vault is not None and live.vault.backlog
        if lags or live.core.slow or (lost == self._node and live.core.replay is not None):
            # Another node owns the run now. Rebuild it from the committed history after all events of this batch
            # have been processed.
            self._regenerated(run)
            return
        live.give_up_attempts()
        live.cut = False  # The group has counted the lost attempt.
        live.core.step(OwnerChanged(run))

    def _parked(self, run: Run) -> None:
        """Handle a run that the group has parked for a bug in its code, or has released for another try."""
        self._agenda.add(run.id)
        live = self.live.get(run.id)
        if live is None:
            return
        if live.core.bug() and not run.fault:
            self._regenerated(run)
        elif live.vault is not None and live.vault.backlog:
            live.vault.backlog.append(Parked(run))
        else:
            live.core.step(Parked(run))

    def _signalled(self, run_id: RunId, name: str) -> None:
        self._agenda.add(run_id)
        live = self.live.get(run_id)
        if live is not None:
            live.core.step(MailArrived(name))

    def _write_log(self, run: Run, data: bytes) -> None:
        """Write a run's `Log` event to the node's log, with the file and line that yielded it."""
        line, live = decode(data), self.live.get(run.id)
        assert isinstance(line, Logged)
        replay = None if live is None else live.core.replay
        place = None if replay is None else replay.logged_at.pop(line.path, None)
        if log.isEnabledFor(logging.INFO):
            file, number = place or (run.name, 0)
            args = run.id, "encrypted" if run.encrypted else visible(line.text)
            extra = {**_about(run), "step": line.path}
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
                self._look_at(run_id)
            except Exception as error:
                if run_id not in self.live:
                    raise
                self._driver.isolate(self.live[run_id], error)
            if clock() > until and agenda:
                self._work_soon()
                break
        if self._driver.settlements:
            self._together.do(self._driver.flush)
        if len(self.live) > self.generators_max:
            self._put_to_sleep()

    def _work_soon(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._scheduled = False
        self._work()

    def _look_at(self, run_id: RunId) -> None:
        if self._census is not None and self.is_live(run_id):
            self._census.stale.add(run_id)
        live = self.live.get(run_id)
        if live is None:
            asleep = self.asleep.get(run_id)
            full = len(self.live) >= self.generators_max
            acts = self._published and asleep is not None and asleep.owner == self._node
            if asleep is None or ((full or run_id in self._young) and not acts):
                return
            live = self._awaken(run_id)
        else:
            self.live.move_to_end(run_id)
        if live.vault is not None and not self._is_open(live, live.vault):
            return
        if self._cut.get(run_id) == live.core.run.epoch:
            # Only a new epoch gives the next attempt a new number.
            live.cut = True
            if not live.core.leaving:
                self._driver.hand_over(live, self._node, "it had to be rebuilt", planned=True)
        elif (
            self._published and not self._chooses_version(live) and not self._takes_correction(live)
        ):
            self._driver.act(live)

    def _chooses_version(self, live: CachedRun) -> bool:
        """Move a run that continued with ``on_newest`` to the version that new runs use, if it is compatible."""
        run = live.core.run
        if not run.newest or run.owner != self._node or live.definition is None:
            return False
        if live.core.idle():
            newest, index = self._port.newest(run)
            if (
                newest is None
                or self._loader.missing(newest)
                or (newest != live.definition and self._unfit(live, newest, other_undo=True))
            ):
                newest = live.definition
            # A failed proposal is retried, by the next owner at the latest.
            self._driver.migrate(live, newest, index).add_done_callback(lambda f: f.exception())
        return True

    def amended(self) -> None:
        """Check this node's runs against the amended code of their versions."""
        self._revisions.clear()
        self._look_at_own()
        self._work_soon()

    def _takes_correction(self, live: CachedRun) -> bool:
        """Move an idle run to the newest revision of its version, if it is compatible."""
        run, own = live.core.run, live.definition
        if run.owner != self._node or own is None:
            return False
        if own.meaning_hash not in self._revisions:
            self._revisions[own.meaning_hash] = self._port.last_revision(run)
        new, index = self._revisions[own.meaning_hash]
        if (
            new is None
            or new.meaning_hash in (own.meaning_hash, live.unfit)
            or not live.core.idle()
        ):
            return False
        if why := self._loader.missing(new) or self._unfit(live, new, other_undo=True):
            log.warning(
                "run %s stays on the code that %s had before: %s",
                run.id,
                new,
                why,
                extra=_about(run),
            )
            live.unfit = new.meaning_hash
            return False
        self._driver.migrate(live, new, index).add_done_callback(lambda f: f.exception())
        return True

    def _attempted(self, run_ids: list[RunId]) -> None:
        """Schedule runs whose attempts have made progress or ended."""
        for run_id in run_ids:
            self._agenda.add(run_id)
        self._together.do(self._work)

    # -------------------------------------------------------------- timers and ticks
    def _ring(self) -> None:
        for run_id, path in self._alarms.due():
            self._agenda.add(run_id)
            if (live := self.live.get(run_id)) is None:
                continue
            if live.core.slow:
                self._regenerated(live.core.run)
            else:
                live.core.step(TimeReached(path))
        self._work()

    def tick(self, *, leaves_cluster: bool = False) -> None:
        """Do the periodic work: timers, heartbeats, young runs, and runs whose definition was missing."""
        self._driver.has_deadline = self._stops or leaves_cluster
        if self._is_up and not (self.live or self.asleep or self._stops):
            return
        self.catalog_changed()
        self._check_published()
        self._grow_up()
        self._note_heartbeats()
        self._ring()
        for run_id in [*self._driver.to_adopt]:
            self._driver.adopt(self._driver.to_adopt.pop(run_id), self._node)
        if self._published:
            self._send_away_if_it_leaves(runs.members_up(self._port.reader))
            self._is_up = not self._driver.leaves
        if self._driver.leaves and self._driver.has_deadline:
            for live in self.live.values():
                self._driver.end_what_rests(live)

    def _grow_up(self) -> None:
        """Load other nodes' runs that are older than `YOUNG_S`, so that they are ready for a takeover."""
        before = self._loop.time() - YOUNG_S
        while self._young and next(iter(self._young.values())) <= before:
            run_id = next(iter(self._young))
            del self._young[run_id]
            self._agenda.add_backlog((run_id,))

    def _note_heartbeats(self) -> None:
        """Propose the progress of running attempts, so that the next owner does not have to start over."""
        if self._loop.time() < self._heartbeats_at:
            return
        self._heartbeats_at = self._loop.time() + HEARTBEATS_EVERY_S
        for run_id, live in self.live.items():
            if live.attempts and self._driver.note_heartbeats(live):
                self._agenda.add(run_id)

    def catalog_changed(self) -> None:
        """Retry the runs whose definitions were missing."""
        for run_id in list(self._behind):
            self._behind.discard(run_id)
            live = self.live.get(run_id)
            if live is not None and live.core.replay is None:
                self._build(live)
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
            raise Unavailable(f"run {run_id} has just ended, or has not begun here; try again")
        live = self.live.get(run_id) or self._awaken(run_id)
        run = live.core.run
        if missing := self._loader.missing(definition):
            raise RunConflict(f"run {run_id} stays on version {run.version}: {missing}").quoting("")
        lags = live.vault is not None and (
            live.vault.busy or not (live.core.replay or live.core.stuck or live.core.slow)
        )
        is_free = not run.owner or (run.owner == self._node and live.core.idle())
        if lags or not self._published or not is_free:
            raise Unavailable(
                f"run {run_id} stays on version {run.version}: a step of it is under way; try again"
            )
        unfit = self._unfit(live, definition, other_undo=other_undo)
        if unfit:
            raise RunConflict(f"run {run_id} does not fit {definition}").quoting(unfit)
        return self._driver.migrate(live, definition, index)

    def _unfit(self, live: CachedRun, definition: Definition, *, other_undo: bool) -> str:
        """Return why a run cannot continue on ``definition``, or an empty string if it can."""
        events, begin = self._history(live), self._loader.start(definition)
        replay = Replay(live.id, begin, known=events)
        try:
            started = decode(events[0])
            assert isinstance(started, RunStarted), "it is the first event of each history"
            self._loader.check_started(definition, started)
            with self._watchdog:
                replay.feed_all(events)
            if live.core.replay is not None and not other_undo:
                return undone_otherwise(live.core.replay, replay)
        except NonDeterminismError as error:
            return replay_errors.in_short(error, begin, events, self._watchdog)
        except InvalidInput as error:
            return str(error)
        except BaseException as error:
            return replay_errors.raised(live.id, error)
        finally:
            with suppress(BaseException), self._watchdog:
                replay.close()
        return ""

    def stop(self) -> None:
        """Stop starting attempts. This node's runs are handed over once the group marks it as down."""
        self._stops = self._driver.leaves = self._driver.has_deadline = True

    def under_way(self) -> list[Attempt]:
        """Return the attempts that are running on this node."""
        return [attempt for live in self.live.values() for attempt in live.attempts.values()]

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
        own = [live for live in self.live.values() if live.core.run.owner == self._node]
        return all(live.core.idle() for live in own)

    def _send_away_if_it_leaves(self, up: list[NodeId]) -> None:
        """Hand over this node's runs if the group has marked it as down."""
        left, self._driver.leaves = self._driver.leaves, self._stops or self._node not in up
        if self._node not in up:
            self._send_away(up)
        elif left and not self._stops:
            self._look_at_own()  # It was marked down only briefly, and started nothing in that time.
            self._work()

    def _send_away(self, up: list[NodeId]) -> None:
        """Hand over the idle runs. Runs with work in flight may finish it first."""
        if not up:
            return
        own = [live for live in self.live.values() if live.core.run.owner == self._node]
        for live in [live for live in own if live.core.idle()][:LEAVES_PER_TICK]:
            live.cut |= self._cut.get(live.id) == live.core.run.epoch
            self._driver.hand_over(live, home_of(live.id, up), "its node leaves", planned=True)
        if not own and any(runs.owned_ids(self._port.reader, self._node)):
            incarnation, _ = runs.members(self._port.reader).get(self._node, ("", False))
            command = TakeOver(self._node, up, ASLEEP_PER_TICK)
            if self._port.supports("takeover.incarnation"):
                command = TakeOver(self._node, up, ASLEEP_PER_TICK, True, incarnation)
            self._port.submit(command.encode(), lambda _answer: None)


class _Around:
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
