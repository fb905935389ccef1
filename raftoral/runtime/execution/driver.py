"""Performs the actions of the `RunOwner` objects of one group, and feeds the results back to them.

`raftoral.owner.core` decides what to start, stop and propose for each run. The driver adds what a single run
cannot see: whether the group's leader is reachable, whether this node is leaving, and the batching of many runs'
settlements into one log entry.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Final

from raftoral.codec import unpack
from raftoral.errors import CorruptionError, RaftoralError, StorageFailed, Unavailable
from raftoral.formats import first_format, upgrade_required
from raftoral.ids import NOBODY, Index, Millis, NodeId, RunId, Version
from raftoral.machines import runs
from raftoral.machines.commands import HandOver, Many, Migrate, Park, Settle
from raftoral.machines.lifecycle import REASON_LENGTH_MAX
from raftoral.owner.core import (
    EVENT_FRAME_BYTES,
    NOTHING,
    RETRY_MS,
    SETTLE_BYTES_MAX,
    UNAWARE_MS,
    WITHHELD,
    AttemptCut,
    AttemptEnded,
    AttemptHeld,
    HeartbeatReported,
    Parked,
    PartDone,
    QueueAnswered,
    Ready,
    SettlementRefused,
)
from raftoral.replay.context import Pulse
from raftoral.replay.failures import as_error, failure_of
from raftoral.replay.history import ActivityEnded, is_kind
from raftoral.replay.rules import CURRENT
from raftoral.runtime.execution.results import NodeResults
from raftoral.runtime.execution.watchdog import StepTooLong, Watchdog

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftoral.machines.base import Result
    from raftoral.machines.runs import Run
    from raftoral.owner.core import RunOwner
    from raftoral.registry.definition import Definition
    from raftoral.registry.loader import Loader
    from raftoral.replay.waits import ComputeWait
    from raftoral.runtime.execution.alarms import Alarms
    from raftoral.runtime.execution.attempts import Attempt, Attempts, Outcome
    from raftoral.runtime.execution.port import Port
    from raftoral.runtime.execution.vault import Vault
    from raftoral.runtime.queues.permits import Permit
    from raftoral.values import Value

log = logging.getLogger("raftoral.executor")

MANY_MAX: Final = 256


@dataclass(slots=True)
class CachedRun:
    """A live run in memory: its state machine, its definition, and its attempts and permits by path.

    ``id`` is the same string object as the executor's key, so that alarms hold no copies of it.
    """

    id: RunId
    core: RunOwner
    definition: Definition | None = None
    attempts: dict[str, Attempt] = field(default_factory=dict)
    permits: dict[str, Permit] = field(default_factory=dict)
    cut: bool = False
    """Whether an attempt ended without an outcome, so that the next attempt needs a new number."""
    unfit: str = ""
    """The meaning hash of an amendment that is incompatible with the run's history."""
    vault: Vault | None = None
    """The run's plaintext values, if it is encrypted and this node has the codec."""

    def give_up(self, path: str) -> None:
        """Cancel a step's attempt, or its request for a permit.

        An attempt in a thread keeps running, and its result is discarded. Its permit is released when it finishes.
        """
        attempt, permit = self.attempts.pop(path, None), self.permits.pop(path, None)
        if attempt is not None:
            attempt.cancel()
        elif permit is not None:
            permit.give_back()

    def give_up_attempts(self) -> None:
        """Cancel all running attempts and all requests for permits."""
        for path in (*self.attempts, *self.permits):
            self.give_up(path)

    def close(self) -> None:
        """Close the replay and cancel the running attempts."""
        self.cut |= bool(self.attempts)
        self.give_up_attempts()
        if self.vault is not None:
            self.vault.close()
        replay, self.core.replay = self.core.replay, None
        if replay is not None:
            replay.close()


class Driver:
    """Performs the actions for the runs that this node owns in one group."""

    def __init__(
        self,
        port: Port,
        loader: Loader,
        attempts: Attempts,
        watchdog: Watchdog,
        alarms: Alarms,
        attempted: Callable[[list[RunId]], None],
    ) -> None:
        """``attempted`` is called with the ids of the runs whose attempts have just made progress or ended."""
        self._port = port
        self._loader = loader
        self._attempts = attempts
        self._watchdog = watchdog
        self._alarms = alarms
        self._attempted = attempted
        self.settlements: list[tuple[tuple[CachedRun, Settle, int], Settle]] = []
        """The settlements waiting for `flush`, each with its proposed form, which differs if it is encrypted."""
        self._unaware: dict[RunId, None] = {}
        self.passed_on: set[RunId] = set()
        """Runs that other nodes refused, and that have not finished a step since they were handed to this node."""
        self.to_adopt: dict[RunId, Run] = {}
        """Ownerless runs that this node should try again to adopt."""
        self.leaves = False
        """Whether this node is leaving or stopping, and therefore starts no attempts."""
        self.has_deadline = False
        """Whether it is stopping or leaving the cluster. Rebalancing waits for attempts without a time limit."""
        self.closed = False
        """Whether this node has left the group. Responses that arrive afterwards are ignored."""

    def act(self, live: CachedRun) -> None:
        """Perform the run's next actions, if this node is its owner."""
        ready = self._ready(live)
        if ready is NOTHING:
            return
        for path, part, refusal in ready.parts:
            if (attempt := live.attempts.get(path)) is not None:
                attempt.context.memory.refusal = live.core.no_room()
                attempt.settled(part, refusal)
        for path in ready.drop:
            live.give_up(path)
        for path, cut in ready.stop:
            live.attempts[path].stop(cut=cut)
        for wait in ready.begin:
            self._begin(live, wait)
        for wait, since in ready.queue:
            self._enqueue(live, wait, since)
        for path, at in ready.wake:
            self._alarms.later(live.id, path, at)
        if ready.settle is not None:
            settle = self._with_rules(live, ready.settle)
            settlement = (live, settle, ready.round)
            if live.vault is None:
                assert not live.core.run.encrypted, "without the codec a run has no replay"
                self.settlements.append((settlement, settle))
            elif (sealed := live.vault.sealed_at_once(settle)) is not None:
                self.settlements.append((settlement, sealed))
            else:
                live.vault.seal(settle, partial(self._sealed, settlement))
        for command in ready.aside:
            self._port.submit(command.encode(), partial(self._heard, live))
        if ready.park is not None:
            self._park(live, ready.park)
        if ready.hand_over:
            self.hand_over(
                live, self._next_owner(live), ready.hand_over, lacks=bool(live.core.missing)
            )

    def _next_owner(self, live: CachedRun) -> NodeId:
        """Choose the next owner of a run that cannot continue here. `NOBODY` means any member that has not refused.

        Members that refused an earlier step may be able to run this one. A handover to this same node clears the
        group's list of refusals, so that all members are tried again.
        """
        core = live.core
        is_step = not (core.stuck or core.missing)
        outdated = core.run.refused and live.id not in self.passed_on
        return core.run.owner if is_step and outdated else NOBODY

    def adopt(self, run: Run, me: NodeId) -> None:
        """Propose to own an ownerless run, after a change that may allow it to continue."""

        def tell(answer: Result | RaftoralError) -> None:
            if isinstance(answer, RaftoralError):
                self.to_adopt[run.id] = run

        self._port.submit(HandOver(run.id, run.epoch, "", me).encode(), tell)

    def _ready(self, live: CachedRun) -> Ready:
        live.core.held = self.leaves
        live.core.hurried = self.leaves and self.has_deadline
        try:
            return live.core.ready()
        except StepTooLong:
            limit = self._watchdog.limit_s
            live.core.stuck = f"the handler of an update computes for more than {limit:g} s"
        except BaseException as error:
            # As in `Executor`: even a KeyboardInterrupt comes from the workflow's code here.
            log.exception("run %s", live.id)
            name, message, _ = failure_of(error)
            live.core.stuck = f"the handler of an update raised {name!s}: {message!s}"
        return live.core.ready()

    def _soon(self, live: CachedRun, path: str) -> None:
        if not self.closed:
            self._alarms.later(live.id, path, Millis(self._port.now() + RETRY_MS))

    # -------------------------------------------------------------- activities
    def _enqueue(self, live: CachedRun, wait: ComputeWait, since: Millis) -> None:
        """Request a permit for the next attempt of a step."""
        path = wait.path
        place = self._loader.place_of(wait.effect)
        assert place is not None, "a step that is limited has a queue"
        try:
            live.permits[path] = self._port.ask_permit(
                place, since, partial(self._permitted, live, path)
            )
        except Unavailable:
            live.core.step(QueueAnswered(path, held=False))
            self._soon(live, path)

    def _permitted(self, live: CachedRun, path: str, permit: Permit, held: bool) -> None:
        """Continue a step whose permit was granted or lost."""
        if live.permits.get(path) is not permit:
            return  # The attempt was abandoned but is still running.
        if not held:
            if path in live.attempts:
                log.warning(
                    "run %s, step %s is stopped and will be repeated: this node could not renew its permit",
                    live.id,
                    path,
                )
                live.core.step(AttemptCut(path))
            live.give_up(path)
        live.core.step(QueueAnswered(path, held))
        self._attempted([live.id])

    def _with_rules(self, live: CachedRun, settle: Settle) -> Settle:
        """Switch a run that continues as new to the current rules, if all nodes support that."""
        replay = live.core.replay
        if replay is None or not replay.restarting or replay.rules.number == CURRENT.number:
            return settle
        return (
            replace(settle, rules=CURRENT.number) if self._port.supports("settle.rules") else settle
        )

    def _begin(self, live: CachedRun, wait: ComputeWait) -> None:
        path = wait.path
        if not self._port.connected() or not self._is_aware(live, wait):
            live.core.step(AttemptHeld(path, begun=False))
            self._soon(live, path)
            return
        pulse = Pulse(self._attempts.clock, wait.last_heartbeat)
        pulse.results = NodeResults(live, wait, self._loader, self._attempts)
        context = live.core.context(wait, pulse)
        if not self._port.supports("event:part"):
            context.memory.refusal = Unavailable(upgrade_required(first_format("event:part")))
        permit = live.permits.get(path)
        live.attempts[path] = self._attempts.start(
            wait.effect,
            context,
            self._attempts_ended,
            (live, path),
            self._parts_done,
            None if permit is None else permit.give_back,
            live.core.replay.started if live.core.replay else None,
        )

    def _is_aware(self, live: CachedRun, wait: ComputeWait) -> bool:
        """Return whether this node is recent enough to have applied any takeover that counts no lost attempt.

        Contact with the leader is not enough: just after a partition heals, the takeover is not yet applied here.
        In an idle group, this proposes an empty entry to obtain the proof.
        """
        if wait.not_before is None or runs.clock(self._port.reader) >= wait.not_before - UNAWARE_MS:
            return True
        is_first = not self._unaware
        self._unaware[live.id] = None
        if is_first:
            self._port.submit(Many([]).encode(), self._caught_up)
        return False

    def _caught_up(self, answer: Result | RaftoralError) -> None:
        held, self._unaware = self._unaware, {}
        if not self.closed and not isinstance(answer, RaftoralError):
            for run_id in held:
                self._alarms.later(run_id, "", Millis(self._port.now() + 1))

    def end_what_rests(self, live: CachedRun) -> None:
        """End the attempts that are blocked only on parts held back because this node is leaving or stopping."""
        kept_back: dict[str, list[str]] = {}
        for path, part, _ in live.core.kept_back():
            kept_back.setdefault(path, []).append(part)
        for path, parts in kept_back.items():
            attempt = live.attempts.get(path)
            if attempt is not None and not attempt.effect.options.once:
                attempt.end_if_it_rests(parts)

    def note_heartbeats(self, live: CachedRun) -> bool:
        """Queue the new heartbeats of a run's attempts for settlement. Return whether there were any."""
        new = False
        for path, attempt in live.attempts.items():
            told = attempt.context.pulse.told
            if told != attempt.noted:
                attempt.noted, new = told, True
                try:
                    live.core.step(HeartbeatReported(path, unpack(told)))
                except Exception as error:
                    self.isolate(live, error)
        return new

    def _parts_done(self, done: Sequence[tuple[Attempt, str, Value]]) -> None:
        """Pass the results of parts to their runs for settlement."""
        for attempt, part, value in done:
            live, path = attempt.token
            try:
                live.core.step(PartDone(path, part, value))
            except Exception as error:
                self.isolate(live, error)
        self._attempted([attempt.token[0].id for attempt, _, _ in done])

    def _attempts_ended(self, ended: Sequence[tuple[Attempt, Outcome | None]]) -> None:
        """Pass the outcomes of attempts to their runs. Abandoned attempts are never reported here."""
        for attempt, outcome in ended:
            live, path = attempt.token
            assert live.attempts.pop(path) is attempt, "one attempt of a step at a time"
            live.permits.pop(path, None)
            try:
                self._attempt_ended(live, attempt, outcome)
            except Exception as error:
                live.cut = True
                self.isolate(live, error)
        self._attempted([each.token[0].id for each, outcome in ended if outcome or each.refusal])

    def _attempt_ended(self, live: CachedRun, attempt: Attempt, outcome: Outcome | None) -> None:
        path = attempt.token[1]
        if outcome is not None:
            live.core.step(self._checked(live, attempt, outcome))
        elif attempt.refusal is not None and not (self.leaves and attempt.refusal.ran):
            live.cut |= attempt.refusal.ran
            live.core.step(attempt.refusal)
        else:
            # The application cancelled it, as happens at shutdown. That is not a failure of the activity.
            live.cut = True
            live.core.step(AttemptHeld(path, begun=True))
            self._soon(live, path)

    def isolate(self, live: CachedRun, error: Exception) -> None:
        """Stop one run on this node after an unexpected error, so that the rest of its batch can continue.

        The run is handed to another member, or parked with the error as its reason. Storage failures are
        re-raised, because they affect the whole node.
        """
        if isinstance(error, StorageFailed | CorruptionError):
            raise error
        log.error("run %s stops on this node", live.id, exc_info=error, extra={"run": live.id})
        if not live.core.stuck:
            name, message, *_ = failure_of(error)
            live.core.stuck = f"its owner met an unexpected {name!s}: {message!s}"
            live.core.leaving = False
            self._soon(live, "")

    def _checked(self, live: CachedRun, attempt: Attempt, outcome: Outcome) -> AttemptEnded:
        """Convert an outcome to `AttemptEnded`, checking the result against the type in the definition."""
        path = attempt.token[1]
        if not outcome.ok:
            return AttemptEnded(path, as_error(outcome.value))
        assert live.definition is not None
        activity = attempt.effect.call.activity
        try:
            value = self._loader.checked_result(live.definition, activity, outcome.value)
        except RaftoralError as error:
            return AttemptEnded(path, error)
        packed = attempt.packed if value is outcome.value else b""
        return AttemptEnded(path, value, typed=True, packed=packed)

    # -------------------------------------------------------------- proposing
    def _sealed(
        self, settlement: tuple[CachedRun, Settle, int], sealed: Settle | RaftoralError
    ) -> None:
        """Queue an encrypted settlement, to be proposed with the others that finish in this loop iteration."""
        if isinstance(sealed, RaftoralError):
            self._answered([settlement], sealed)
            return
        if not self.settlements:
            asyncio.get_running_loop().call_soon(lambda: None if self.closed else self.flush())
        self.settlements.append((settlement, sealed))

    def flush(self) -> None:
        """Propose all pending settlements, in as few log entries as possible."""
        if not self.settlements:
            return
        settlements, self.settlements = self.settlements, []
        batch: list[tuple[CachedRun, Settle, int]] = []
        commands: list[bytes] = []
        size = 0
        for each, proposed in settlements:
            data = proposed.encode()
            if batch and (size + len(data) > SETTLE_BYTES_MAX or len(batch) >= MANY_MAX):
                self._propose(batch, commands)
                batch, commands, size = [], [], 0
            batch.append(each)
            commands.append(data)
            size += len(data) + EVENT_FRAME_BYTES
        if batch:
            self._propose(batch, commands)

    def _propose(self, batch: list[tuple[CachedRun, Settle, int]], commands: list[bytes]) -> None:
        command = commands[0] if len(commands) == 1 else Many(commands).encode()
        # Callers on other nodes never wait for an activity's result, only for the events that follow it.
        quiet = True
        for _, settle, _ in batch:
            for data in settle.events:
                quiet = quiet and is_kind(data, ActivityEnded)
            quiet = quiet and not settle.caught_up
        self._port.submit(command, partial(self._answered, batch), quiet)

    def _answered(
        self, batch: list[tuple[CachedRun, Settle, int]], answer: Result | RaftoralError
    ) -> None:
        """Notify the runs whose settlements were rejected. The others will see their events committed."""
        if isinstance(answer, RaftoralError):
            log.debug("settlements not taken: %s", answer)
            results = [["refused", answer.code, str(answer)]] * len(batch)
        elif answer[0] == "refused":
            results = [answer] * len(batch)
        elif len(batch) == 1:
            return
        else:
            results = answer[1]
        for (live, settle, number), result in zip(batch, results, strict=True):
            if result[0] == "refused":
                live.core.step(SettlementRefused(settle, number, result[1], result[2]))
                self._soon(live, "")

    def _heard(self, live: CachedRun, answer: Result | RaftoralError) -> None:
        """Process the run again if its `SetAside` command was not committed."""
        if isinstance(answer, RaftoralError):
            live.core.look_at_all()
            self._soon(live, "")

    def _park(self, live: CachedRun, why: str) -> None:
        """Report a bug in the run's code to the group. An empty reason reports that the run can continue."""
        core = live.core
        if why:
            bugs = [] if core.replay is None else list(core.replay.bugs.values())
            error = bugs[0][1] if bugs else None
            about = {"run": live.id, "workflow": core.run.name}
            log.error("run %s is parked: %s", live.id, why, exc_info=error, extra=about)

        def tell(answer: Result | RaftoralError) -> None:
            if isinstance(answer, RaftoralError) or answer[0] == "refused":
                core.step(Parked(core.run))
                self._soon(live, "")

        reason = _storable(why)
        self._port.submit(Park(core.run.id, core.run.epoch, reason).encode(), tell)

    def hand_over(
        self,
        live: CachedRun,
        to: NodeId,
        reason: str,
        *,
        lacks: bool = False,
        planned: bool = False,
    ) -> None:
        """Propose a new owner for a run: ``to``, or any member that can continue it if ``to`` is `NOBODY`."""
        core = live.core
        core.leaving = True
        cut = live.cut or bool(live.attempts)
        why = WITHHELD if live.vault is not None and core.stuck else _storable(reason)
        epoch = core.run.epoch

        def tell(answer: Result | RaftoralError) -> None:
            refused = isinstance(answer, RaftoralError) or answer[0] == "refused"
            if refused and core.run.epoch == epoch:
                core.leaving = False
                self._soon(live, "")

        planned = planned and cut and self._port.supports("handover.planned")
        command = HandOver(core.run.id, epoch, why, to, lacks, cut, planned)
        self._port.submit(command.encode(), tell)

    def migrate(self, live: CachedRun, definition: Definition, index: Index) -> Future[None]:
        """Propose to move a run to another version. The future completes when the group has responded."""
        core, done = live.core, Future[None]()
        core.leaving = True
        run = core.run

        def tell(answer: Result | RaftoralError) -> None:
            error = answer if isinstance(answer, RaftoralError) else None
            if isinstance(answer, list) and answer[0] == "refused":
                error = Unavailable(f"run {run.id}: {answer[2]}; try again")
            if error is None:
                done.set_result(None)
                return
            if core.run.epoch == run.epoch:
                core.leaving = False
                self._soon(live, "")
            done.set_exception(error)

        version = Version(definition.version)
        command = Migrate(run.id, run.epoch, run.chain, version, definition.meaning_hash, index)
        self._port.submit(command.encode(), tell)
        return done


def _storable(reason: str) -> str:
    """Truncate a reason and replace lone surrogates, so that a record can store it."""
    return reason[:REASON_LENGTH_MAX].encode("utf-8", "replace").decode()
