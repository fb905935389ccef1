"""Runs a workflow's generators beside its history: replay is "run again, feed the recorded answers".

Owns `Replay`, one run's branches and where they stand. It performs no action: it gives the owner's
work as data (`outbox`: events that the code yielded and the history lacks; `waits`: what is to be
answered).

The rules it keeps: each event is compared with what the code yields *before* it answers; answers
are decoded from committed bytes, on the owner too; what follows from the events before it (a
checkpoint, a log line, the end) is put in the outbox and not waited for, so a step costs one commit.
A history is compared branch by branch; which branch went first is decided by the log alone.

Two traps. Closing a parked generator runs its `finally` blocks, so a generator is only ever closed
in `Replay.close`, and an effect yielded while closing is ignored. An exception of a workflow is
kept as data (name, message, declared fields), never as an object.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from inspect import getgeneratorstate, isgenerator
from typing import TYPE_CHECKING, Any, ClassVar, Final

from raftoral.codec import bare
from raftoral.convert import Unreadable
from raftoral.errors import Cancelled, NonDeterminismError
from raftoral.ids import Position
from raftoral.replay.context import heartbeat_of
from raftoral.replay.describe import describe
from raftoral.replay.effects import Compute, Pending, Sleep, undoing
from raftoral.replay.effects.branches import RACE
from raftoral.replay.effects.sagas import OUTCOME, PATIENCE, UNDO, Doubt
from raftoral.replay.failures import as_error, outcome_unknown, thrown
from raftoral.replay.history import (
    HISTORY_TOO_LONG,
    ActivityEnded,
    AttemptClaimed,
    AttemptFailed,
    BranchesClosed,
    BranchesOpened,
    CallbackEnded,
    CallbackOpened,
    CancelRequested,
    CellSet,
    ChildAbandoned,
    ChildEnded,
    ChildRequested,
    CompensationsRetried,
    ContinuedAsNew,
    Event,
    HeartbeatNoted,
    HistoryFull,
    LimitsRenewed,
    Logged,
    Paused,
    Remembered,
    Resumed,
    RunEnded,
    RunStarted,
    SignalReceived,
    StepSkipped,
    TimerFired,
    TimerStarted,
    UpdateAnswered,
    ValueRecorded,
    decode,
    decode_for_replay,
    is_beside,
    is_child,
    is_inside,
    parts_to_redo,
    too_long,
)
from raftoral.replay.packing import UnreadableValue, call_bytes, is_same_call
from raftoral.replay.rules import for_language, rules_of
from raftoral.replay.scheduler import Begin, Body, Observer, Scheduler
from raftoral.replay.waits import (
    CallbackWait,
    ChildWait,
    ComputeWait,
    NoteWait,
    SignalWait,
    TimerWait,
    TokenWait,
    UpdateWait,
    Wait,
    describe_waiting,
    is_compensation,
)
from raftoral.values import instant_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.ids import RunId
    from raftoral.replay.joins import Branch

__all__ = ["Begin", "Body", "Outcome", "Replay", "advance"]

CLOSING_YIELDS_MAX: Final = 100
"""How many effects of `finally` blocks are ignored before a closed generator is left alone."""


class Replay(Scheduler):
    """One run's branches and their place in the history.

    Feed it every committed event in order. After each, `outbox` holds the events (as bytes) that
    the code has yielded and the history does not have yet, `waits` what must be answered, by path,
    and `ended` says whether the workflow has finished (its `RunEnded` or `ContinuedAsNew` is then
    the last of the outbox or settled; `restarting` says which). `changed` collects the paths of
    `waits` that are new, changed or gone, for an owner that clears it. `committed` has the
    `CellSet` that each cell was last recorded by.

    With ``lockstep`` the code never runs ahead of the history: a branch stands at each yielded
    event until it is fed, and a cell holds its value from then on. So a debugger sees every
    statement; a node does not wait. ``observe`` gets the path of each branch and what becomes of
    it: ``begun``, ``done``, ``failed`` or ``cancelled``. ``known`` is the history that will be fed, as
    far as it is at hand: a fork or a retry keeps children under ids of another run or generation.
    """

    def __init__(
        self,
        run_id: RunId,
        begin: Begin,
        *,
        lockstep: bool = False,
        observe: Observer | None = None,
        known: Iterable[bytes] = (),
    ) -> None:
        super().__init__(run_id, lockstep=lockstep, observe=observe)
        self._begin_body = begin
        self.pauses: list[Position] = []
        """Where the run was paused and resumed, alternately."""
        for data in filter(is_child, known):
            asked = decode(data)
            assert isinstance(asked, ChildRequested)
            self._children[asked.path] = asked.id

    # -------------------------------------------------------------- looking
    @property
    def position(self) -> Position:
        """How many events of the history were fed."""
        return self._ahead.position

    @property
    def outbox(self) -> list[bytes]:
        """The events that the code yielded and the history lacks, the oldest first."""
        return self._ahead.events()

    @property
    def yielded(self) -> int:
        """How many events `outbox` holds."""
        return len(self._ahead.entries)

    @property
    def waiting(self) -> Wait | None:
        """The oldest thing that the run waits for; None while nothing is asked."""
        return next(iter(self.waits.values()), None)

    @property
    def oldest_yielded(self) -> tuple[bytes, str] | None:
        """The first of `outbox`, and the line that the code yielded it at."""
        return self._ahead.oldest(None)

    def repeats(self, recorded: bytes) -> bool:
        """Return whether the first of `outbox` is that recorded event."""
        return self._ahead.repeats(None, recorded, self.rules)

    def line_of(self, path: str) -> str:
        """Return ``file:line`` where the branch that waits at ``path`` stands; "" if unknown."""
        return self.where(self._owners.get(path))

    def asked_at(self, path: str) -> tuple[int, Position]:
        """Return the line at which a step is waited for (0 if unknown), and the event since which it is."""
        line, branch = self.line_of(path).rpartition(":")[2], self._owners.get(path, self.root)
        return int(line) if line.isdecimal() else 0, Position(branch.blocked_since)

    def compensations(self) -> dict[str, bytes]:
        """Return how each step would be taken back if the run was cancelled now, by path.

        Empty for a step that may or may not have worked.
        """
        found, seen = {}, set[int]()
        for branch in {*self._owners.values()}:
            undo = branch.scopes.undo
            while undo is not None and id(undo) not in seen:
                seen.add(id(undo))
                for step in undo.entries:
                    found[step.path] = (
                        call_bytes(step.compensation, self.rules)
                        if isinstance(step.compensation, Compute)
                        else b""
                    )
                undo = undo.outer
        return found

    # -------------------------------------------------------------- committed events
    def feed(self, data: bytes) -> None:
        """Take one committed event; see `feed_all`."""
        self.feed_all((data,))

    def feed_all(self, history: Iterable[bytes]) -> None:
        """Take many committed events, in order.

        Raises `NonDeterminismError` if the code yields something else, with the line that yielded
        it; the replay is then of no use any more and the caller closes it.
        """
        # What the code yields is compared where it is yielded, as long as there is a record of it.
        for data in history if self._lockstep else self._ahead.stream(history):
            event = decode_for_replay(data)
            self._handlers[type(event)](self, event, data)

    def _on_yielded(self, event: Event, data: bytes) -> None:
        """Compare an event with the oldest one that the branch of its path has run ahead by."""
        path: str = getattr(event, "path", "")
        branch = self._owners.get(path) if path else self.root
        if branch is None or not self._ahead.confirm(branch, data, self.rules):
            raise self._divergence(event, branch)
        if isinstance(event, CellSet):
            self.committed[path] = data
        if branch.held is not None and not branch.outbox:
            self._unhold(branch)

    def _on_ended(self, event: RunEnded, data: bytes) -> None:
        if event.status != "terminated":
            self._on_yielded(event, data)
            return
        # The group itself ended the run: no code asked for it.
        self._ahead.passed(data)
        self._ahead.clear()
        self._over()

    def _on_started(self, event: RunStarted, data: bytes) -> None:
        if self.started is not None:
            raise self._divergence(event, self.root)
        self.started, self.rules = event, rules_of(event.rules)
        self._ahead.passed(data)
        try:
            self.body = self._begin_body(event)
        except Unreadable as error:
            raise UnreadableValue(self.run_id, self.position, "its input", str(error)) from None
        except Exception as error:
            self._finish(self.root, None, error)
            return
        if not self.body.is_python:
            self.rules = for_language(self.rules)
        self.root.generator = self.body.generator
        self._resume(self.root, None)
        self._pump()

    def _on_cancel(self, event: CancelRequested, data: bytes) -> None:
        self._ahead.passed(data)
        self.run_ahead()
        if self.restarting and not (self.root.cancelling or self.root.scopes.shield):
            self._cancel_restart(event.reason)
        else:
            self._cancel(self.root, event.reason)
        self._pump()

    def _on_full(self, _event: HistoryFull, data: bytes) -> None:
        """Have the code meet ``HistoryTooLong`` where it waits, unless it is through."""
        self._ahead.passed(data)
        self.run_ahead()
        if not self.ended:
            self._cancel(self.root, HISTORY_TOO_LONG, as_error(too_long()))
            self._pump()

    def _on_skipped(self, event: StepSkipped, data: bytes) -> None:
        """Go on as if a step were taken back."""
        self._ahead.passed(data)
        self.run_ahead()
        path = event.path.removeprefix(UNDO)
        self._skipped.add(path)
        undoing = self._undoing.get(path)
        if undoing is None:
            return
        if isinstance(undoing.blocked, ComputeWait):
            self._drop(undoing.blocked.path)
            self._dropped.add(undoing.blocked.path)
        self.bugs.pop(undoing, None)
        _close_branch(undoing)
        self._finish(undoing, None, None)
        self._pump()

    def _on_undo_retried(self, event: CompensationsRetried, data: bytes) -> None:
        """Take back what could not be taken back before the code came to its end."""
        self.run_ahead()
        if not (self.ended and self._not_undone):
            raise self._divergence(event, self.root)
        self._ahead.passed(data)
        self._not_over()
        for path, step in self._not_undone.items():
            self._paths -= {f"{UNDO}{path}", f"{UNDO}{path}{OUTCOME}"}
            self._begin_undoing(self.root, step)
        self._not_undone = {}
        self._last = partial(self._finish, self.root, *self._ended_with)
        self._pump()

    def _on_renewed(self, _event: LimitsRenewed, data: bytes) -> None:
        """Have the owner start the timers of time limits again. Sleeps keep their ends."""
        self._ahead.passed(data)
        steps_in = Counter(path.rpartition("/")[0] for path in self._paths)
        for path, wait in self.waits.items():
            if isinstance(wait, TimerWait):
                # A sleep that starts a branch of a race is the time limit of the other branches.
                branch = self._owners[path]
                is_first = path.rpartition("/")[0] == branch.path and steps_in[branch.path] == 1
                if not (isinstance(wait.effect, Sleep) and _loses(branch) and is_first):
                    continue
            elif not isinstance(wait, ComputeWait | SignalWait):
                continue
            wait.due = None
            self.changed[path] = None

    def _on_pause(self, event: Event, data: bytes) -> None:
        # Pausing keeps the owner from acting, which is not the code's business.
        self._ahead.passed(data)
        if isinstance(event, Resumed) == len(self.pauses) % 2:
            self.pauses.append(Position(self.position - 1))

    def _on_arrival(self, event: ChildEnded | CallbackEnded, data: bytes) -> None:
        """A child ended, or a callback was completed: the branches that wait for it go on."""
        path = event.path
        self._ahead.passed(data)
        if path in self._dropped:
            return
        if self._left.pop(path, None) is not None and self.ended:
            self._arrived[path] = event  # The code is through, and its end is not settled yet.
            return
        wait = self.waits.get(path)
        if not isinstance(wait, ChildWait | CallbackWait):
            raise self._divergence(event, self._owners.get(path))
        self.run_ahead()
        self._drop(path)
        self._arrived[path] = event
        if isinstance(wait, CallbackWait):
            # Perhaps no branch waits for it yet, or any more.
            callers, kind = self._callers.pop(path, {}), wait.kind
        else:
            callers, kind = (
                {self._owners[path]: None},
                self.rules.hints.flow_result(wait.effect.target),
            )
        for branch in callers:
            if branch.blocked is not wait:
                continue
            if event.ok:
                self._answer(branch, event, kind)
            else:
                self._throw(branch, thrown(event.value))
        self._pump()

    def _on_attempt(self, event: AttemptFailed | HeartbeatNoted, data: bytes) -> None:
        """Note how a step goes on that is being attempted; what is beside the history takes no place."""
        if not is_beside(data):
            self._on_answer(event, data)
        elif isinstance(wait := self.waits.get(event.path), ComputeWait):
            self._only_noted(event, wait)
            self.changed[event.path] = None

    def _on_answer(self, event: Any, data: bytes) -> None:
        """Compare an answer with what the branch of its path waits for, and hand it on."""
        path = event.path
        wait = self.waits.get(path)
        if wait is None and path in self._dropped:
            self._ahead.passed(data)  # It was under way when its branch was cancelled.
            return
        branch = self._owners.get(path)
        if wait is None or branch is None or branch.outbox:
            raise self._divergence(event, branch)
        if not self._fits(event, wait):
            raise self._divergence(event, branch)
        self._ahead.passed(data)
        if branch.caller is not None:
            self.run_ahead()  # It goes on beside its caller, as what arrives does.
        if type(event) is not ActivityEnded and self._only_noted(event, wait):
            self.changed[path] = None
            if isinstance(event, AttemptFailed) and event.attempt - event.lost >= PATIENCE:
                self._lose_patience(branch)
            return
        self._drop(path)
        if type(wait) is ComputeWait and type(event) is ActivityEnded:
            self._computed(branch, wait, event)
        else:
            self._hand_on(branch, event, wait)
        self._pump()

    def _lose_patience(self, branch: Branch) -> None:
        """Let older compensations go on, if this branch takes back a step for one that waits."""
        caller = branch.caller
        if not self.rules.compensates_concurrently:
            return
        if caller is not None and caller.blocked is branch.takes_back:
            self._resume(caller, None)
            self._pump()

    def _fits(self, event: Any, wait: Wait) -> bool:
        """Return whether this kind of answer belongs to what is waited for."""
        if type(event) is ActivityEnded and type(wait) is ComputeWait:
            call = event.call
            return call == wait.call or is_same_call(wait.effect, wait.call, call, self.rules)
        match event, wait:
            case (
                (AttemptFailed() | AttemptClaimed() | Remembered(), ComputeWait())
                | (TimerStarted() | TimerFired(), TimerWait() | SignalWait())
                | (SignalReceived(), SignalWait())
                | (UpdateAnswered(), UpdateWait())
                | (CallbackOpened(), TokenWait())
            ):
                return True
            case TimerStarted(), ComputeWait():
                return wait.effect.options.deadline is not None
            case ValueRecorded(_, kind), NoteWait():
                return bool(kind == type(wait.effect).__name__.lower())
            case _:
                return False

    def _only_noted(self, event: Any, wait: Wait) -> bool:
        """Note what brings the answer nearer without being it; return whether the event is that."""
        match event, wait:
            case AttemptFailed(), ComputeWait():
                wait.attempt, wait.not_before = event.attempt + 1, event.next_at
                wait.lost, wait.owners_lost, wait.failure = event.lost, (), event.error
                wait.last_heartbeat = heartbeat_of(event.error)
                wait.unsure = outcome_unknown(event.error)
                if redo := parts_to_redo(event.error):
                    wait.redo.update(redo)
                    wait.parts = {
                        part: at for part, at in wait.parts.items() if not is_inside(part, redo)
                    }
            case Remembered(), ComputeWait():
                wait.parts[event.part] = Position(self.position - 1)
                if not is_inside(
                    event.part, wait.redo
                ):  # Else a part could be done again for ever.
                    wait.forgiven = event.failures
            case HeartbeatNoted(), ComputeWait():
                wait.last_heartbeat = event.details
            case AttemptClaimed(), ComputeWait():
                wait.asked, wait.begun = event.attempt, Position(self.position - 1)
            case TimerStarted(), ComputeWait() | TimerWait() | SignalWait():
                wait.due = event.due
            case UpdateAnswered(ok=False), _:
                pass  # Refused: the code waits for another one.
            case _:
                return False
        return True

    def _hand_on(self, branch: Branch, event: Any, wait: Wait) -> None:
        match event, wait:
            case SignalReceived() | UpdateAnswered(), SignalWait() | UpdateWait():
                self._answer(branch, event, wait.effect.kind)
            case ValueRecorded(_, "now", int(at)), _:
                self._resume(branch, instant_of(at))
            case ValueRecorded(), _:
                self._resume(branch, event.value)
            case CallbackOpened(path, token, due, beat), TokenWait():
                kind = wait.effect.kind
                self.waits[path] = CallbackWait(path, token, kind, due or None, beat)
                self._resume(branch, Pending(path, token, kind))
            case _:
                self._resume(branch, None)

    def _computed(self, branch: Branch, wait: ComputeWait, event: ActivityEnded) -> None:
        undo, doubts = wait.effect.options.undo, self.rules.compensates_in_doubt
        if not event.ok:
            failure = thrown(event.value, event.attempts)
            unsure = doubts and undo is not None and outcome_unknown(event.value)
            if unsure and branch.scopes.undo is not None:
                branch.scopes.undo.add(event.path, Doubt(wait.effect, failure))
                self._doubted[event.path] = wait.parts
            stopped = wait.cancelling and (unsure or failure.name == "Cancelled")
            if stopped and branch.cancel_due is not None:
                due, branch.cancel_due = branch.cancel_due, None
                self._throw(branch, due)
            else:
                self._throw(branch, failure)
            return
        if event.value is None and self.rules.marks_done and is_compensation(wait):
            self._resume(branch, None)  # Also in place of a result that could not be stored.
            return
        function = wait.effect.call.function
        try:
            kind = Any if function is None else self.rules.hints.result_type(function)
            value = self._read(event, kind)
        except UnreadableValue:
            raise
        except Exception as error:
            self._throw(branch, error)
            return
        if undo is not None and branch.scopes.undo is not None:
            try:
                branch.scopes.undo.add(event.path, undoing(undo, value))
            except Exception as error:
                self._throw(branch, error)
                return
        if doubts and wait.cancelling and branch.cancel_due is not None and _loses(branch):
            # Its result is dropped, so what it did is taken back even if it asks for nothing more.
            due, branch.cancel_due = branch.cancel_due, None
            self._throw(branch, due)
            return
        self._resume(branch, value)

    # -------------------------------------------------------------- divergence
    def _divergence(self, event: Event, branch: Branch | None) -> NonDeterminismError:
        """Return the report that the history has ``event`` where the code yields something else."""
        if branch is not None and branch.generator is None:
            branch = None
        ahead = self._ahead.oldest(branch) or self._ahead.oldest(None)
        if ahead is not None:
            yielded, line = describe(decode(ahead[0])), ahead[1]
        else:
            yielded, line = self._asks(branch), self.where(branch)
        return NonDeterminismError(self.run_id, self.position, describe(event), yielded, line)

    def _asks(self, branch: Branch | None) -> str:
        blocked = None if branch is None else branch.blocked
        wait = blocked if isinstance(blocked, Wait) else self.waiting
        if wait is not None:
            return describe_waiting(wait)
        if self.started is None:
            return "nothing before `RunStarted`"
        return "nothing more: the run has ended"

    # -------------------------------------------------------------- leaving
    def close(self) -> None:
        """Drop the generators, running their `finally` blocks; what they yield is ignored."""
        if self.body is None:
            return
        self.body = None
        branches = [self.root, *self._undoing.values()]
        for branch in branches:  # It grows meanwhile: the inner ones are closed first.
            if branch.join is None or not branch.ended:
                branches += getattr(branch.blocked, "branches", {}).values()
        for branch in reversed(branches):
            _close_branch(branch)

    _handlers: ClassVar[dict[type[Event], Callable[[Any, Any, bytes], None]]] = {
        **dict.fromkeys(
            (CellSet, Logged, BranchesOpened, BranchesClosed, ChildRequested, ChildAbandoned),
            _on_yielded,
        ),
        **dict.fromkeys(
            (
                Remembered,
                AttemptClaimed,
                ActivityEnded,
                TimerStarted,
                TimerFired,
                SignalReceived,
                ValueRecorded,
                CallbackOpened,
                UpdateAnswered,
            ),
            _on_answer,
        ),
        **dict.fromkeys((AttemptFailed, HeartbeatNoted), _on_attempt),
        **dict.fromkeys((ChildEnded, CallbackEnded), _on_arrival),
        **dict.fromkeys((Paused, Resumed), _on_pause),
        RunStarted: _on_started,
        CancelRequested: _on_cancel,
        StepSkipped: _on_skipped,
        CompensationsRetried: _on_undo_retried,
        HistoryFull: _on_full,
        LimitsRenewed: _on_renewed,
        ContinuedAsNew: _on_yielded,
        RunEnded: _on_ended,
    }


def _loses(branch: Branch) -> bool:
    """Return whether a cancelled branch is one of a race."""
    return branch.join is not None and branch.join.plan.mode == RACE


def _close_branch(branch: Branch) -> None:
    """Close a branch in its own context, where its `finally` blocks expect to run."""
    if _innermost(branch.generator) is not None:
        branch.variables.run(_close, branch.generator)


def _close(generator: Any) -> None:
    ignored = 0
    while ignored < CLOSING_YIELDS_MAX:
        innermost = _innermost(generator)
        if innermost is None:
            return
        # Python calls an effect that is yielded here a RuntimeError and stays there. Closed from
        # outside, a generator would let go of one that does, for the collector to run on some day.
        with suppress(Exception, SystemExit, Cancelled):
            innermost.close()
        ignored += getgeneratorstate(innermost) == "GEN_SUSPENDED"


def _innermost(generator: Any) -> Any:
    """Return the generator that ``generator`` really stands in, through each `yield from`."""
    found = None
    while isgenerator(generator) and getgeneratorstate(generator) == "GEN_SUSPENDED":
        found, generator = generator, generator.gi_yieldfrom
    return found


# ------------------------------------------------------------------ the walk in one call
@dataclass(frozen=True, slots=True)
class Outcome:
    """Where a replay ended: waiting for ``waits``, or over with ``ended``; ``yielded`` is ahead."""

    waits: tuple[Wait, ...]
    ended: RunEnded | None
    yielded: tuple[Event, ...]

    @property
    def waiting(self) -> Wait | None:
        """The oldest thing that the run waits for."""
        return self.waits[0] if self.waits else None


def advance(run_id: RunId, begin: Begin, history: Iterable[bytes]) -> Outcome:
    """Replay ``history`` and return where the code stands then.

    A pure function of its arguments. Raises `NonDeterminismError` where they do not fit.
    """
    events = list(history)
    replay = Replay(run_id, begin, known=events)
    last: Event | None = None
    try:
        replay.feed_all(events)
        if replay.ended and events:
            last = decode(events[-1])
        yielded = tuple(decode(data) for data in replay.outbox)
    finally:
        replay.close()
    ended = next((event for event in (*yielded, last) if isinstance(event, RunEnded)), None)
    return Outcome(tuple(replay.waits.values()), ended, yielded)


def undone_otherwise(old: Replay, new: Replay) -> str:
    """Return which completed step other code would undo in another way, or not at all; empty for none."""
    now = new.compensations()
    for path, call in old.compensations().items():
        if path not in now or bare(now[path]) != bare(call):
            how = "in another way" if path in now else "no more"
            return f"step `{path}` is done, and the new code would undo it {how}"
    return ""
