"""Runs every live run of one execution group on one node.

Owns the generators of its group: they are built, fed with committed events, dropped while they wait
and there are too many of them, and built again by replay. What the owner of a run does is
`raftoral.runtime.execution.driver`. The rules it keeps: a run resumes from committed bytes only; a
run is looked at only after all events of the applied state have arrived; no turn of the loop looks
at runs for much longer than a slice.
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
"""How long runs are looked at in one turn of the loop; the one begun last may take longer."""

YOUNG_S: Final = 5.0
"""How old a run of another owner is when this node begins to follow it with a generator of its own.

Most runs end before, and a younger one has a short history, which a take-over replays at once. Under full load
runs take longer, and with a second here all nodes did the work of all.
"""

GENERATORS_MAX: Final = 2_000
"""How many runs of all groups have a generator on a node; the others are built again when needed."""

LOOKS_FOR_REST: Final = 64
"""How many runs are looked at in one turn for whether their generator may be dropped."""

SLOW_AGAIN_MS: Final = 10_000
SLOW_AGAIN_MS_MAX: Final = 600_000
"""How soon a step that computed too long is tried again: at first, and at the latest."""

HEARTBEATS_EVERY_S: Final = 2.0
"""How often the group gets the heartbeats of the attempts under way."""

LEAVES_PER_TICK: Final = 250
"""How many runs with a generator a node that is to leave gives away in one tick."""

ASLEEP_PER_TICK: Final = 1_000
"""How many of the others."""


class EvictedRun(NamedTuple):
    """A live run without a generator here."""

    owner: NodeId
    waiting_for: str
    spots: tuple[PendingStep, ...]


@lru_cache(4096)
def _asleep(
    owner: NodeId, waiting_for: str = "", spots: tuple[PendingStep, ...] = ()
) -> EvictedRun:
    """Return the record of a run that sleeps: one for all that sleep alike."""
    return EvictedRun(owner, waiting_for, spots)


def _is_way_out(event: bytes) -> bool:
    return is_kind(event, CancelRequested) or is_kind(event, StepSkipped)


def _about(run: Run) -> dict[str, str]:
    """Return the fields of a log record about a run."""
    return {"run": run.id, "workflow": run.name}


class Executor:
    """The runs of one group on one node. All methods belong to the node's loop."""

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
        """Runs with a generator here, or with the reason why there is none; the latest last."""
        self.asleep: dict[RunId, EvictedRun] = {}
        """Runs that have no generator here now."""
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
        """Runs whose attempts ended because they had to be rebuilt, with their epochs then."""
        self._young: dict[RunId, float] = {}
        """Runs of others that began just now, and when: most of them end before they are needed here."""
        self._slow: Counter[RunId] = Counter()
        """How often a step of each run was stopped because it computed too long."""
        self._definitions: dict[tuple[str, int, str], tuple[Definition, str, Begin]] = {}
        self._revisions: dict[str, tuple[Definition | None, Index]] = {}
        """The newest revision for each meaning that runs have."""
        self._census: StepCounts | None = None
        self._published = False
        self._is_up = False
        """Whether the last tick found this node up in the group, and nothing was applied since."""
        self._stops = False
        self._closed = False

    # -------------------------------------------------------------- opening and closing
    def load(self) -> None:
        """Begin again with every live run of the applied state.

        The generators are built in slices, those of runs that this node owns first.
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
        """Begin again after a snapshot, or a change of the application.

        Attempts continue where the epoch of their run is unchanged, except those of the workflow ``amended``.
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
        """Return a run as a snapshot has it, and the events that were skipped; None if it has to be rebuilt."""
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
        """Drop every generator and stop what is under way; what is not settled is run again."""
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
        """Return how many runs are live."""
        return len(self.live) + len(self.asleep)

    def owners(self) -> Counter[NodeId]:
        """Return how many live runs each node owns."""
        found = Counter(map(attrgetter("owner"), self.asleep.values()))
        return found + Counter(each.core.run.owner for each in self.live.values())

    def census(self) -> StepCounts:
        """Return the count of this node's runs by step; the caller counts those that are stale."""
        if self._census is None:
            self._census = StepCounts()
            self._census.stale.update(self.live, self.asleep)
        return self._census

    def spots(self, run_id: RunId, *, wake: bool) -> tuple[PendingStep, ...]:
        """Return where a run stands, if that is known here; ``wake`` replays it for that, unless it is young."""
        if wake and run_id not in self._young:
            self.attempted(run_id)
        if (live := self.live.get(run_id)) is not None:
            return spots_of(live.core.replay)
        asleep = self.asleep.get(run_id)
        return () if asleep is None else asleep.spots

    def _owner_of(self, run_id: RunId) -> NodeId:
        """Return the owner of a run; `NOBODY` if the run is not live."""
        if (live := self.live.get(run_id)) is not None:
            return live.core.run.owner
        asleep = self.asleep.get(run_id)
        return NOBODY if asleep is None else asleep.owner

    def waiting_for(self, run_id: RunId) -> str:
        """Return what a run waits for, for people; empty if nothing, or not known here."""
        if (live := self.live.get(run_id)) is not None:
            return live.core.waiting_for()
        asleep = self.asleep.get(run_id)
        return "" if asleep is None else asleep.waiting_for

    def attempted(self, run_id: RunId) -> list[tuple[ComputeWait, Millis]]:
        """Return the steps of a run that are being attempted; see `RunOwner.attempted`."""
        asleep = self.asleep.get(run_id)
        if asleep is not None and not asleep.waiting_for:
            self._awaken(run_id)  # It did not rest when it was last seen here, if ever.
            if len(self.live) > self.generators_max:
                self._work_soon()
        live = self.live.get(run_id)
        return [] if live is None else live.core.attempted()

    async def decrypted(self, run_id: RunId) -> None:
        """Wait until an encrypted run is replayed here, so that it can be shown; a fifth of a second at most."""
        self.attempted(run_id)
        for _ in range(40):
            live = self.live.get(run_id)
            if live is None or live.vault is None or self.problem(run_id):
                return
            if live.core.replay is not None and not live.vault.backlog:
                return
            await asyncio.sleep(0.005)

    def queue_of(self, wait: ComputeWait) -> str:
        """Return the queue in which a step waits that has never begun; empty if it waits in none."""
        place = self._loader.place_of(wait.effect)
        return "" if place is None or wait.begun is not None else place.queue

    def now(self) -> Millis:
        """Return the group's clock."""
        return self._port.now()

    def problem(self, run_id: RunId) -> str:
        """Return why this node cannot follow a run; empty if it can."""
        live = self.live.get(run_id)
        if live is not None and live.vault is not None:
            return live.vault.problem or live.core.stuck or live.core.bug()
        return "" if live is None else live.core.stuck

    # -------------------------------------------------------------- generators
    def _awaken(self, run_id: RunId) -> CachedRun:
        """Build the generator of a run that is asleep, from its stored history."""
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
        """Feed an encrypted run what is open; return whether that is all that its owner may read."""
        core, reader = live.core, self._port.reader
        if core.replay is None and not (core.stuck or core.slow) and vault.has(()):
            self._build(live)
        if core.replay is None and live.definition is not None:
            vault.has(runs.live_history(reader, live.id))  # Other code may be compared with it.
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
        """Give an encrypted run what has happened to it; False if not all of that is open yet."""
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
        """Return the plain events of a run; `Unavailable` until those of an encrypted one are open."""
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
        """Return the definition of a run, what this node misses for it, and how its code begins."""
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
        """Have the code of a run go on; if it cannot follow, the run is stuck here."""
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
            # One run must not stop the others: even a KeyboardInterrupt here is the workflow's own.
            core.stuck = replay_errors.raised(live.id, error)
        if core.stuck:
            log.error("run %s stops on this node: %s", live.id, core.stuck, extra=_about(core.run))
            self._drop(live)

    def _try_later(self, live: CachedRun) -> None:
        """Have a step that was stopped tried again: the node may only have been busy."""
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
        """Close a run's generator; its `finally` blocks are code of the workflow too."""
        try:
            with self._watchdog:
                live.close()
        except StepTooLong:
            limit = self._watchdog.limit_s
            log.exception("run %s: a `finally` block takes over %g s", live.id, limit)
        except BaseException:
            log.exception("run %s: a `finally` block failed", live.id)

    def _put_to_sleep(self) -> None:
        """Drop the generators of runs that wait, those of least recent use, if there are too many."""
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
        """Take the events that the group's machine has just applied, in order and without a gap."""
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
                        self._driver.adopt(run, self._node)  # It has other code now.
                case execution.Warned(run_id, text):
                    if self._owner_of(run_id) == self._node:
                        log.warning("run %s: %s", run_id, text, extra={"run": run_id})
                case execution.Forgotten() | execution.Answered():
                    pass  # The subscriptions wake those that wait for it.
                case execution.OutboxGrew() | execution.ScheduleChanged():
                    pass  # The leader's business.
                case execution.Permitted() | execution.QueuesUsed():
                    pass  # The permits of the node take them; what they are for may be elsewhere.
                case execution.Rewritten():
                    pass  # The engine calls `replaced` instead.
                case execution.Unreadable():
                    pass  # Its group has stopped the node before this.
                case _:
                    assert_never(event)
        if not self._published:
            self._check_published()
        if self._agenda or len(self.live) > self.generators_max:
            self._together.do(self._work)

    def _check_published(self) -> None:
        """Let all runs go on once the group knows of this start of the node.

        Its log holds every earlier take-over before that, so by then the node knows which runs are
        still its own. What it stored before its stop does not say so.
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
            self._driver.adopt(run, self._node)  # It may not need the step that it is parked for.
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
            self.asleep[run.id] = _asleep(run.owner)  # It waits for something else now.

    def _feed(self, live: CachedRun, committed: Committed) -> None:
        vault = live.vault
        if vault is not None and live.core.replay is not None:
            if (plain := vault.just_sealed(committed.events)) is None:
                vault.backlog.append(committed)
                return
            committed.events = plain
        self._follow(live, partial(live.core.step, committed))

    def _regenerated(self, run: Run) -> None:
        """Replay a run again: what this node knows of it belongs to another history."""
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
            # Another node owns the run now: start over from what is settled, once all
            # events of this batch were seen.
            self._regenerated(run)
            return
        live.give_up_attempts()
        live.cut = False  # The group has counted that.
        live.core.step(OwnerChanged(run))

    def _parked(self, run: Run) -> None:
        """The group knows that a run cannot go on with its code, or that it is to be tried again."""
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
        """Log a line of a run as its code's own: with the file and line of the `Log`."""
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

    # -------------------------------------------------------------- looking at runs
    def _work(self) -> None:
        """Look at the runs that something happened to, for a slice; then settle for all of them."""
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
            # Only a new epoch gives the next attempt a number of its own.
            live.cut = True
            if not live.core.leaving:
                self._driver.hand_over(live, self._node, "it had to be rebuilt", planned=True)
        elif (
            self._published and not self._chooses_version(live) and not self._takes_correction(live)
        ):
            self._driver.act(live)

    def _chooses_version(self, live: CachedRun) -> bool:
        """Let a run that asked for it begin anew with the version that new runs take, if that fits it."""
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
            # What does not come through is tried again, at the latest by the next owner.
            self._driver.migrate(live, newest, index).add_done_callback(lambda f: f.exception())
        return True

    def amended(self) -> None:
        """Compare the runs of this node with the corrected code of their versions."""
        self._revisions.clear()
        self._look_at_own()
        self._work_soon()

    def _takes_correction(self, live: CachedRun) -> bool:
        """Move a run to the newest revision of its version, as soon as it is idle and if it fits."""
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
        """Go on with runs after attempts of them have ended."""
        for run_id in run_ids:
            self._agenda.add(run_id)
        self._together.do(self._work)

    # -------------------------------------------------------------- time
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
        """Do what waits for no event: timers, runs whose definition was missing, young runs."""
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
        """Follow the runs of others that have gone on for a while, so that a take-over finds them ready."""
        before = self._loop.time() - YOUNG_S
        while self._young and next(iter(self._young.values())) <= before:
            run_id = next(iter(self._young))
            del self._young[run_id]
            self._agenda.add_backlog((run_id,))

    def _note_heartbeats(self) -> None:
        """Have the group know how far attempts are, so that the next owner does not begin again."""
        if self._loop.time() < self._heartbeats_at:
            return
        self._heartbeats_at = self._loop.time() + HEARTBEATS_EVERY_S
        for run_id, live in self.live.items():
            if live.attempts and self._driver.note_heartbeats(live):
                self._agenda.add(run_id)

    def catalog_changed(self) -> None:
        """Look again for the definitions that were missing."""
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
        """Let a run that this node owns, or none does, go on with another version that repeats its history.

        ``index`` is the one of group 0 that knew the definition, and ``other_undo`` accepts that completed
        steps would be undone in another way. Raises `RunConflict` if the code does not
        fit, and `Unavailable` while something of the run is under way.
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
        """Return why a run cannot go on with a definition; empty if it can."""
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
        """Begin no attempts from now on; what this node owns goes to others once it is marked as down."""
        self._stops = self._driver.leaves = self._driver.has_deadline = True

    def under_way(self) -> list[Attempt]:
        """Return the attempts that this node makes now."""
        return [attempt for live in self.live.values() for attempt in live.attempts.values()]

    def is_free(self) -> bool:
        """Return whether this node can stop: nothing of the group is under way here, or is left to give away.

        Without a leader nothing can be given away or settled; without another member that is up the runs
        wait here for the next start.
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
        """Give away all that this node owns, if it is to leave."""
        left, self._driver.leaves = self._driver.leaves, self._stops or self._node not in up
        if self._node not in up:
            self._send_away(up)
        elif left and not self._stops:
            self._look_at_own()  # It was down for a moment only, and has begun nothing meanwhile.
            self._work()

    def _send_away(self, up: list[NodeId]) -> None:
        """Give away what is idle; what is under way may end first."""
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
    """`raftoral.owner.core.OwnerEnvironment` on a node."""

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
        """Have the watchdog limit each step, not all of them together."""
        return events if len(events) == 1 else self._watchdog.each(events)

    def guarded(self) -> Watchdog:
        """Return the watchdog."""
        return self._watchdog
