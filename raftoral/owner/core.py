"""The owner of one run as a pure machine: give it what happened, ask it what to do.

``step`` takes what happened: events were committed, an attempt ended, a time has come. ``ready`` says
what to do: the settlement to propose, attempts to begin and to stop, when to ask again, and whether to
hand the run over. The node, `raftoral.testing` and the simulator carry the answers out, each its own
way; none of them decides anything. The shape is that of `raftoral.raft.node`.

The rules it keeps: only the owner acts; what is proposed is forgotten, not trusted, when an answer is
missing, and worked out again from where the replay stands; between two commits at most one thing is
taken from mailboxes, and nothing else that the run waits for is answered beside it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import zip_longest
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeAlias, assert_never

from raftoral.convert import result_as
from raftoral.errors import InvalidInput, LimitExceeded, RaftoralError
from raftoral.ids import Millis, NodeId, Position
from raftoral.machines import callbacks, owners, queued_runs, restored_runs, runs
from raftoral.machines.commands import SetAside, Settle
from raftoral.machines.retry import reuse
from raftoral.owner import decisions
from raftoral.owner.in_flight import InFlight
from raftoral.replay.context import ActivityContext
from raftoral.replay.history import (
    HISTORY_BYTES_MAX,
    HISTORY_EVENTS_MAX,
    ActivityEnded,
    AttemptClaimed,
    AttemptFailed,
    HeartbeatNoted,
    Remembered,
    chained,
    decode,
    encode,
    encode_result,
    is_inside,
)
from raftoral.replay.packing import is_same_call
from raftoral.replay.remembered import Memory
from raftoral.replay.waits import (
    CallbackWait,
    ChildWait,
    ComputeWait,
    SignalWait,
    TimerWait,
    UpdateWait,
    describe_waiting,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from contextlib import AbstractContextManager

    from raftoral.kv import Reader
    from raftoral.machines.runs import Run
    from raftoral.replay.context import Pulse
    from raftoral.replay.history import Event
    from raftoral.replay.interpreter import Replay
    from raftoral.replay.waits import Wait
    from raftoral.values import Value

SETTLE_BYTES_MAX: Final = 384 * 1024
"""How many bytes of events go into one entry; what encloses them takes the rest of its 512 KiB."""

EVENT_FRAME_BYTES: Final = 5
"""What each event takes beside its own bytes."""

BEAT: Final = "\n"
"""Stands behind the path of a step, for its heartbeat; no path holds it."""

PART: Final = "\0"
"""Stands between the path of a step and the name of a part of it; neither holds it."""

KEPT: Final = (ActivityEnded, AttemptFailed, HeartbeatNoted, Remembered)
"""What attempts have done and reported, which is worth keeping when it was not settled."""

PARTS_EVENTS_MAX: Final = HISTORY_EVENTS_MAX * 9 // 10
PARTS_BYTES_MAX: Final = HISTORY_BYTES_MAX * 9 // 10
"""How far parts may fill a history: behind that the workflow can still go on, or begin anew."""

RETRY_MS: Final = 50
"""How soon a settlement that was not taken is worked out again."""

UNAWARE_MS: Final = 900
"""An owner that was replaced may still begin an attempt so much later: it has not heard of that yet.

After a pause it begins none until it has applied an entry that is at most so much older than the end of the pause."""

TRY_AGAIN: Final = frozenset(
    {
        "early",
        "stale",
        "unavailable",
        "not_leader",
        "proposal_dropped",
        "proposal_unknown",
        "no_majority",
        "node_stopped",
    }
)
"""Refusals after which a settlement is worked out again; after others the run is handed over."""


WITHHELD: Final = "the reason is not stored, since the run is encrypted"
"""Stands in the log for a reason that may quote values."""


class Decrypted(Protocol):
    """The plain forms of what the owner of an encrypted run reads from its group."""

    def event(self, stored: bytes) -> bytes:
        """Return a plain event."""
        ...

    def payload(self, stored: Value) -> Value:
        """Return the plain payload of a signal or an update."""
        ...

    def call(self, plain: bytes) -> bytes:
        """Return what the group knows a call by."""
        ...


class OwnerEnvironment(Protocol):
    """What the owner of a run sees around it."""

    @property
    def reader(self) -> Reader:
        """The group's applied state."""
        ...

    def now(self) -> Millis:
        """Return the group's clock."""
        ...

    def chance(self, below: int) -> int:
        """Return a random number from 0 to ``below`` - 1."""
        ...

    def is_limited(self, wait: ComputeWait) -> bool:
        """Return whether an attempt of the step needs a permit from a queue."""
        ...

    def paced(self, events: Sequence[bytes]) -> Iterable[bytes]:
        """Return the events that the code is to replay; a watchdog may look on in between."""
        ...

    def guarded(self) -> AbstractContextManager[object]:
        """Return what is around a piece of the workflow's own code that runs here."""
        ...


# ------------------------------------------------------------------ what happened
# Each step makes the first two, and a frozen dataclass takes three times as long to make.
@dataclass(slots=True)
class Committed:
    """The history grew from ``base`` by ``events``, which made ``run`` of the record."""

    run: Run
    base: Position
    events: Sequence[bytes]


@dataclass(slots=True)
class AttemptEnded:
    """The attempt at ``path`` ended: in a stored value, or in an exception.

    ``typed`` says that the value was checked by a type, which may hold floats. ``packed`` are its bytes, if
    the caller has them.
    """

    path: str
    outcome: Value | BaseException
    typed: bool = False
    packed: bytes = b""


@dataclass(frozen=True, slots=True)
class HeartbeatReported:
    """The attempt under way at ``path`` reported its progress, which the next one will know."""

    path: str
    details: Value


@dataclass(frozen=True, slots=True)
class PartDone:
    """A part of the attempt under way at ``path`` has a result; `Ready.parts` says when it is settled."""

    path: str
    part: str
    value: Value


@dataclass(frozen=True, slots=True)
class AttemptHeld:
    """The attempt at ``path`` has no outcome.

    The node could not begin it, or, if it had ``begun``, the application cancelled it unasked.
    """

    path: str
    begun: bool


@dataclass(frozen=True, slots=True)
class StepRefused:
    """This process cannot do the step at ``path``, for ``reason``; another one may.

    It is no outcome of the step. ``ran`` says that the activity's code was called.
    """

    path: str
    reason: str
    ran: bool = False


@dataclass(frozen=True, slots=True)
class AttemptCut:
    """This node had to stop the attempt under way at ``path``, since its permit is not sure any more."""

    path: str


@dataclass(frozen=True, slots=True)
class QueueAnswered:
    """The next attempt at ``path`` got its permit, or (not ``held``) lost its place in the queue."""

    path: str
    held: bool


@dataclass(frozen=True, slots=True)
class TimeReached:
    """A moment has come at which the wait at ``path`` is to be looked at again."""

    path: str


@dataclass(frozen=True, slots=True)
class MailArrived:
    """A signal or an update of that name reached the mailbox."""

    name: str


@dataclass(frozen=True, slots=True)
class SettlementRefused:
    """A settlement of an earlier `Ready` was not taken, because of ``code``."""

    settle: Settle
    round: int
    code: str
    why: str


@dataclass(frozen=True, slots=True)
class Parked:
    """The group knows what is wrong with the code of the run, or that it can go on again."""

    run: Run


@dataclass(frozen=True, slots=True)
class OwnerChanged:
    """The run has another epoch, and perhaps another owner."""

    run: Run


Input: TypeAlias = (
    Committed
    | AttemptEnded
    | HeartbeatReported
    | PartDone
    | AttemptHeld
    | StepRefused
    | AttemptCut
    | QueueAnswered
    | TimeReached
    | MailArrived
    | SettlementRefused
    | Parked
    | OwnerChanged
)


# ------------------------------------------------------------------ what is to be done
class Ready(NamedTuple):
    """What the driver does now for one run, in this order.

    ``drop``: attempts whose outcome no longer counts, and those that need no permit any more. ``stop``:
    attempts of cancelled branches, each with whether it may be cut off. ``begin``: attempts to begin.
    ``queue``: those that need a permit first, each with how old its step is. ``wake``: paths to look at
    again, and when. ``settle``: what to propose, in round ``round``. ``hand_over``: why another
    node should own the run. ``aside``: signals that do not fit the code. ``park``: the bug in its
    code, to report to the group; empty if the run can go on again. ``parts``: path and part of what is
    settled, so that its attempt can go on, or why it cannot be settled.
    """

    settle: Settle | None = None
    round: int = 0
    begin: Sequence[ComputeWait] = ()
    queue: Sequence[tuple[ComputeWait, Millis]] = ()
    stop: Sequence[tuple[str, bool]] = ()
    drop: Sequence[str] = ()
    wake: Sequence[tuple[str, Millis]] = ()
    hand_over: str = ""
    park: str | None = None
    aside: Sequence[SetAside] = ()
    parts: Sequence[tuple[str, str, RaftoralError | None]] = ()


NOTHING: Final = Ready()


class RunOwner:
    """One live run on one node: its record, its replay, and what is under way for it.

    Every member of the group has one for each run that it follows; only that of the owner has anything
    to do. ``stuck`` says why this node cannot follow the run, ``missing`` what it lacks to own it.
    """

    __slots__ = (
        "_answers",
        "_around",
        "_attempts",
        "_caught_up",
        "_claimed",
        "_events_max",
        "_flight",
        "_losses",
        "_me",
        "_parking",
        "_parts",
        "_permits",
        "_refusal",
        "_takers",
        "_taking",
        "_todo",
        "_unable",
        "_unsent",
        "chain",
        "held",
        "hurried",
        "leaving",
        "missing",
        "opened",
        "replay",
        "run",
        "slow",
        "stuck",
    )  # fmt: skip

    def __init__(
        self,
        me: NodeId,
        run: Run,
        around: OwnerEnvironment,
        *,
        events_max: int = 1_000_000,
        refusal: Callable[[ComputeWait], str] = lambda _wait: "",
    ) -> None:
        """``events_max`` bounds one settlement: a test settles event by event.

        ``refusal`` returns why this process cannot start an attempt of a step; empty if it can.
        """
        self._refusal = refusal
        self.run = run
        self.replay: Replay | None = None
        self.opened: Decrypted | None = None
        self.chain = b""
        """The digest of the history as far as it was fed."""
        self.stuck = ""
        self.missing = ""
        self.slow = ""
        """Why this node has stopped a step that computes too long; it is tried again later."""
        self.leaving = False
        """Whether it is proposed that another node owns the run."""
        self.held = False
        """Whether no attempts are to begin here, since this node is to leave or to stop."""
        self.hurried = False
        """Whether attempts may be cut off soon, so that they had better end behind their next part."""
        self._me = me
        self._parking: str | None = None
        """What was proposed last of the code, and is not known to be refused."""
        self._around = around
        self._events_max = events_max
        self._flight = InFlight()
        self._todo: dict[str, None] = {}
        """The paths whose waits are to be looked at."""
        self._takers: dict[str, None] = {}
        """The paths that can take something from a mailbox once no answer is under way."""
        self._taking = ""
        """The path whose answer took something from a mailbox and is not committed."""
        self._attempts: dict[str, ComputeWait] = {}
        self._permits: dict[str, bool] = {}
        """The steps that want a permit from a queue, each with whether it has one."""
        self._claimed: dict[str, None] = {}
        """The steps that may be attempted once, by this owner, and were not begun."""
        self._unable: dict[str, str] = {}
        """The steps that this process cannot do, each with the reason."""
        self._caught_up: str | None = None
        """What the code set all cells for, by the last settlement that says so; see `Run.behind`."""
        self._losses: tuple[Millis, ...] | None = None
        """When the run lost an owner; None until that is looked up."""
        self._answers: dict[str, bytes] = {}
        """Answers by path that no committed event has given yet; with `BEAT` behind it, a heartbeat."""
        self._unsent: dict[str, None] = {}
        """The paths of the answers that are not in flight, in the order in which they came."""
        self._parts: dict[str, RaftoralError | None] = {}
        """The parts, as in ``_answers``, that are settled or refused while their attempts still wait."""

    def begin(self, replay: Replay, events: Sequence[bytes]) -> None:
        """Follow the run with ``replay`` from its stored history on."""
        self.replay = replay
        self.chain = chained(b"", events)
        beside = runs.beside(self._around.reader, self.run)
        if self.opened is not None:
            self.chain, beside = self.run.chain, [*map(self.opened.event, beside)]
        replay.feed_all(self._around.paced([*events, *beside]))

    # -------------------------------------------------------------- what happened
    def step(self, happened: Input) -> None:
        """Take what happened. Raises what `Replay.feed_all` raises."""
        match happened:
            case Committed():
                self._committed(happened)
            case AttemptEnded():
                path = happened.path
                wait = self._attempts.pop(path, None)
                if wait is not None:
                    self._permits.pop(path, None)
                    self._answer(path, self._attempt_event(wait, happened))
            case HeartbeatReported(path, details):
                if path in self._attempts:
                    self._answer(path + BEAT, encode(HeartbeatNoted(path, details)))
            case PartDone(path, part, value):
                if path in self._attempts:
                    self._part_done(self._attempts[path], part, value)
            case AttemptHeld(path, begun):
                wait = self._attempts.pop(path, None)
                if wait is not None:
                    self._todo[path] = None
                    if begun:
                        self._permits.pop(path, None)
                    elif wait.effect.options.once:
                        self._claimed[path] = None
            case StepRefused():
                self._step_refused(happened)
            case AttemptCut(path):
                self._permits.pop(path, None)
                wait = self._attempts.pop(path)
                if wait.cancelling or wait.effect.options.once:
                    self._todo[path] = None  # It ends without a result.
                else:
                    self._answer(path, encode(decisions.cut(wait, self.now())))
            case QueueAnswered(path, held):
                if path in self._permits:
                    self._todo[path] = None
                    if held:
                        self._permits[path] = True
                    else:
                        del self._permits[path]
            case TimeReached(path):
                self._todo[path] = None
            case MailArrived(name):
                self._look(
                    wait.path
                    for wait in (() if self.replay is None else self.replay.waits.values())
                    if isinstance(wait, SignalWait | UpdateWait) and wait.effect.name == name
                )
            case SettlementRefused():
                self._refused(happened)
            case Parked(run):
                self.run, self._parking = run, None
            case OwnerChanged(run):
                self.run = run
                self._reset()
            case _:
                assert_never(happened)

    def _step_refused(self, refusal: StepRefused) -> None:
        path = refusal.path
        wait = self._attempts.pop(path, None)
        if wait is None:
            return
        self._permits.pop(path, None)
        self._unable[path] = refusal.reason
        self._todo[path] = None
        if wait.effect.options.once and not refusal.ran:
            # Its claim is recorded: without this the next owner would take the attempt as made.
            self._answer(path, encode(decisions.not_made(wait, refusal.reason, self.now())))

    def _attempt_event(self, wait: ComputeWait, ended: AttemptEnded) -> bytes:
        """Return the event of an attempt that ended, also if its outcome only fits without the event."""
        if ended.packed and (
            data := encode_result(wait.path, wait.call, ended.packed, wait.attempt)
        ):
            return data
        outcome = ended.outcome
        try:
            floats = ended.typed or isinstance(outcome, BaseException)
            return encode(decisions.attempted(wait, outcome, self), floats=floats)
        except (InvalidInput, LimitExceeded) as unfit:
            smaller = decisions.unstorable(wait, outcome, unfit)
            return encode(decisions.attempted(wait, smaller, self))

    def look_at_all(self) -> None:
        """Have everything looked at that the run waits for."""
        self._losses = None
        if self.replay is not None:
            self._look(self.replay.waits)

    def resubmit(self) -> None:
        """Work out again what is in flight: a snapshot has hidden what became of it."""
        self._give_up()
        self.look_at_all()

    def _look(self, paths: Iterable[str]) -> None:
        self._todo.update(dict.fromkeys(paths))

    def _committed(self, told: Committed) -> None:
        run = told.run
        known = self.run
        if (run.epoch, run.length, run.beside) <= (known.epoch, known.length, known.beside):
            return  # The replay was built from a state that held these events already.
        if run.fault != self.run.fault:
            self._parking = None
        self.run = run
        if self.replay is None or self.replay.position != told.base:
            return
        self.replay.feed_all(self._around.paced(told.events))
        self.chain = run.chain
        for data in told.events:
            ours, path = self._flight.landed(data)
            if path is not None:
                if self._answers.get(path) == data:
                    self._settled(path)
                if path == self._taking:
                    self._taking = ""
            elif not ours:
                # Events that this owner did not propose took the place of what is in flight.
                for at in [at for at, own in self._answers.items() if own == data]:
                    self._settled(at)
                self._give_up()

    def _settled(self, path: str) -> None:
        """Drop an answer that the history has now."""
        del self._answers[path]
        if PART in path:
            self._parts[path] = None

    def _part_done(self, wait: ComputeWait, part: str, value: Value) -> None:
        """Have the result of a part settled, unless the history would get too long."""
        key = f"{wait.path}{PART}{part}"
        # An attempt before this one may have done the part too, and its result may just be settled.
        self._parts.pop(key, None)
        try:
            failures = wait.attempt - wait.lost - 1
            event = encode(Remembered(wait.path, part, failures, value), floats=True)
        except (InvalidInput, LimitExceeded) as error:
            self._parts[key] = error
            return
        refusal = self.no_room(len(event))
        if refusal is None:
            self._answer(key, event)
        else:
            self._parts[key] = refusal

    def no_room(self, size: int = 0) -> LimitExceeded | None:
        """Return why the history takes no other part, whose event has ``size`` bytes; None if it does."""
        events, size = self.run.length + len(self._answers), size + self.run.size
        if self._answers:
            size += sum(map(len, self._answers.values()))
        if events < PARTS_EVENTS_MAX and size <= PARTS_BYTES_MAX:
            return None
        return LimitExceeded(
            f"with {self.run.length:,} events and {self.run.size:,} bytes the history takes no more parts of "
            "activities: return what is done so far, and go on in a new generation (`ContinueAsNew`, "
            "`restart with`)"
        )

    def _give_up(self) -> None:
        """Have everything in flight proposed again, what takes from a mailbox first."""
        self._flight.give_up()
        self._caught_up = None
        if self._taking not in self._answers:
            self._taking = ""
        first = [self._taking] if self._taking else []
        self._unsent = dict.fromkeys((*first, *self._answers))

    def _refused(self, refusal: SettlementRefused) -> None:
        """Work a refused settlement out again, from where the replay stands by then."""
        settle = refusal.settle
        if refusal.round != self._flight.round or self.replay is None:
            return
        if settle.epoch != self.run.epoch:
            return
        if settle.events and not self._flight.holds(settle.events[-1]):
            return  # An earlier proposal of the same events came through.
        self._give_up()
        for path in list(self._unsent):
            # The end of an attempt is worth keeping; anything else is looked at again.
            if not isinstance(decode(self._answers[path]), KEPT):
                self._forget(path)
        if refusal.code not in TRY_AGAIN:
            self.stuck = f"the group refuses to settle it: {refusal.why}"

    def _forget(self, path: str) -> None:
        """Drop an answer that is not in flight, and have its wait looked at again."""
        del self._unsent[path], self._answers[path]
        self._todo[path] = None
        if path == self._taking:
            self._taking = ""

    def _reset(self) -> None:
        """Forget what was done as an owner: the run has another epoch."""
        self._answers.clear()
        self._parts.clear()
        self._takers.clear()
        self._claimed.clear()
        self._unable.clear()
        self._attempts.clear()
        self._permits.clear()
        self._give_up()
        self._parking = None
        self.leaving = False
        self.look_at_all()

    # -------------------------------------------------------------- what is to be done
    def ready(self) -> Ready:
        """Return what to do now. The driver does it, and reports the result by `step`."""
        replay = self.replay
        if self.run.owner != self._me:
            if replay is not None:
                replay.changed.clear()  # A new owner looks at everything.
            return NOTHING
        if self.leaving or queued_runs.lacks_permit(self.run):
            return NOTHING
        if self.stuck or self.missing:
            return self._hand_over(self.stuck or self.missing)
        is_sound = replay is not None and not (replay.bugs or self.slow) and self._losses == ()
        bug = "" if is_sound else self.bug()
        if bug and self.run.encrypted:
            bug = WITHHELD
        if self.run.restored and not bug:
            bug = self._may_repeat()
        if bug != self.run.fault and self._parking != bug:
            self._parking = bug
            return Ready(park=bug)
        if replay is None:
            return NOTHING
        if bug or self.run.status != runs.RUNNING:
            # What was under way is settled, nothing is begun, and others get the permits.
            settle = self._settlement(replay)
            drop = [path for path in self._permits if path not in self._attempts]
            for path in drop:
                del self._permits[path]
                self._todo[path] = None
            return Ready(settle, self._flight.round, drop=drop) if settle or drop else NOTHING
        ready = self._advance(replay)
        return self._pass_on(replay, ready) if self._unable else ready

    def _pass_on(self, replay: Replay, ready: Ready) -> Ready:
        """Hand the run over for a step that this process cannot do, once all else has come to rest."""
        self._unable = {path: why for path, why in self._unable.items() if path in replay.waits}
        if not self._unable or self._permits or self.held or not self.idle():
            return ready
        self.leaving = True
        return ready._replace(hand_over=next(iter(self._unable.values())))

    def _is_unable(self, wait: Wait) -> bool:
        """Return whether this process cannot do a step; asked before anything is recorded or queued for it."""
        assert isinstance(wait, ComputeWait)
        if wait.path not in self._unable and (why := self._refusal(wait)):
            self._unable[wait.path] = why
        return wait.path in self._unable

    def _advance(self, replay: Replay) -> Ready:
        """Return what to do for a run whose code can continue here."""
        if not (self._todo or replay.changed or self._takers or self._parts):
            settle = self._settlement(replay)
            return NOTHING if settle is None else Ready(settle, self._flight.round)
        todo = tuple.__new__(_Todo, ([], [], [], [], [], []))
        try:
            # First drop all answers that nothing waits for, so that they do not count as a full settlement.
            for wait in self._open_waits(replay, todo.drop):
                if replay.yielded + len(self._unsent) >= self._events_max:
                    self._todo[wait.path] = None  # Later: it may be another answer by then.
                else:
                    self._carry_out(wait, self._decide(wait), todo)
            if self._takers and not self._taking and not self._flight.answering:
                self._take(replay, todo)
        except RaftoralError as error:
            return self._hand_over(f"no event can hold what the run waits for: {error}")
        settle = self._settlement(replay)
        parts = self._release_parts() if self._parts else ()
        if settle is None and not parts and not any(todo):
            return NOTHING
        begin, queue, stop, drop, wake, aside = todo
        fields = settle, self._flight.round, begin, queue, stop, drop, wake, "", None, aside, parts
        return tuple.__new__(Ready, fields)

    def _release_parts(self) -> list[tuple[str, str, RaftoralError | None]]:
        """Return the parts whose attempts continue. An `at_most_once` step cannot continue anywhere else."""
        released = []
        for path, part, error in self.kept_back():
            wait = self._attempts.get(path)
            if not self.hurried or wait is None or wait.effect.options.once:
                del self._parts[f"{path}{PART}{part}"]
                released.append((path, part, error))
        return released

    def kept_back(self) -> list[tuple[str, str, RaftoralError | None]]:
        """Return the parts behind which attempts wait, though they are settled or refused: as `Ready.parts`."""
        keys = [(key.partition(PART), error) for key, error in self._parts.items()]
        return [(path, part, error) for (path, _, part), error in keys]

    def bug(self) -> str:
        """Return what is wrong with the code of the run; empty if it can go on."""
        if self.slow:
            return self.slow
        if self.replay is None:
            return ""
        words = next(iter(self.replay.bugs.values()))[0] if self.replay.bugs else ""
        return words or ("" if self._losses == () else self._deadly(self.replay))

    def _may_repeat(self) -> str:
        """Return why a restored run parks: it is about to start an ``at_most_once`` step. Else an empty text."""
        if self.replay is None:
            return self.run.fault if restored_runs.is_parked(self.run) else ""
        if self.run.paused is not None and not restored_runs.is_parked(self.run):
            return ""
        for wait in self.replay.waits.values():
            if (
                isinstance(wait, ComputeWait)
                and wait.effect.options.once
                and wait.asked != wait.attempt
                and not wait.cancelling
                and self.answered(wait.path, wait.call) is None
            ):
                return restored_runs.reason(wait.effect.call.activity, wait.path)
        return ""

    def _deadly(self, replay: Replay) -> str:
        """Return the step that seems to end one owner after another; empty if there is none."""
        if len(self._lost_owners()) < decisions.OWNERS_MAX:
            return ""
        waits = [wait for wait in replay.waits.values() if isinstance(wait, ComputeWait)]
        for wait in waits:
            self._count_lost(wait)
        planned = owners.planned_losses(self._around.reader, self.run) if waits else ()
        reasons = (decisions.deadly(each, self._since(each), planned) for each in waits)
        return next(filter(None, reasons), "")

    def _since(self, wait: ComputeWait) -> Millis:
        """Return from when on lost owners count against a step: it got further before, or was let go on."""
        newest = max(wait.parts.values(), default=None)
        if newest is None:
            return self.run.resumed_at
        return max(self.run.resumed_at, runs.settled_at(self._around.reader, self.run, newest))

    def _hand_over(self, why: str) -> Ready:
        self.stuck = self.stuck or ("" if self.missing else why)
        self.leaving = True
        return Ready(hand_over=why)

    def _open_waits(self, replay: Replay, drop: list[str]) -> list[Wait]:
        """Return what is to be looked at and has no answer yet; forget that it is to be looked at.

        An answer to what nothing waits for any more is dropped if it is not in flight, and so is an
        attempt: the step was skipped.
        """
        waits, changed = replay.waits, replay.changed
        if changed:
            self._todo.update(changed)
            changed.clear()
        todo, self._todo = self._todo, {}
        if self._events_max == 1 and len(todo) > 1:
            # In the order in which a new owner would look, so that a crash changes nothing in a test.
            todo = {path: None for path in waits if path in todo} | todo
        found = []
        for path in todo:
            wait = waits.get(path)
            if wait is None:
                if path in self._unsent:
                    del self._unsent[path], self._answers[path]
                if self._let_go(path):
                    drop.append(path)
            elif path not in self._answers:
                found.append(wait)
        return found

    def _decide(self, wait: Wait) -> decisions.Decision:
        if isinstance(wait, ComputeWait):
            if self._losses != ():
                self._count_lost(wait)
            return decisions.decide(wait, self)
        if not isinstance(wait, (UpdateWait, SignalWait)):
            return decisions.decide(wait, self)
        with (
            self._around.guarded()
        ):  # Its handler, and what reads its type, is code of the workflow.
            return decisions.decide(wait, self)

    def _count_lost(self, wait: ComputeWait) -> None:
        """Count the attempts of a step that had no end, because an owner was lost meanwhile."""
        if not self._lost_owners() or wait.effect.options.once:
            return
        position = wait.begun if self.is_limited(wait) else wait.since
        if position is None:
            return  # It has only waited in its queue.
        asked = runs.settled_at(self._around.reader, self.run, position)
        since = max(asked, self._may_begin(wait) - UNAWARE_MS)
        losses = decisions.unless_paused(self._lost_owners(), asked, self._pauses(position))
        lost = tuple(at for at in losses if at >= since)
        if len(self._lost_owners()) < owners.LOSSES_KEPT:
            # Those that were counted before the last failure do not count again.
            counted = wait.lost - len(wait.owners_lost)
            more = len(losses) - counted
            lost = lost[max(0, len(lost) - more) :]
        wait.count_lost(lost)

    def _pauses(self, since: Position) -> list[tuple[float, float]]:
        """Return when the pauses began and ended that a step has met which was asked for at ``since``."""
        assert self.replay is not None
        run, reader, marks = self.run, self._around.reader, self.replay.pauses
        found: list[tuple[float, float]] = []
        for paused, resumed in zip_longest(marks[::2], marks[1::2]):
            if resumed is None or resumed > since:
                # A run that starts in a queue is paused by the same entry.
                is_first = paused < since or (paused == 1 and run.queue and not run.generation)
                began = -math.inf if is_first else runs.settled_at(reader, run, paused)
                ended = math.inf if resumed is None else runs.settled_at(reader, run, resumed)
                found.append((began, ended))
        return found

    def _lost_owners(self) -> tuple[Millis, ...]:
        if self._losses is None:
            self._losses = owners.losses(self._around.reader, self.run)
        return self._losses

    def _may_begin(self, wait: ComputeWait) -> Millis:
        """Return from when on an attempt of the step could be under way."""
        if wait.not_before is not None:
            return wait.not_before
        return runs.settled_at(self._around.reader, self.run, wait.since)

    def _carry_out(self, wait: Wait, decision: decisions.Decision, todo: _Todo) -> None:
        path = wait.path
        match decision:
            case decisions.Begin() | decisions.Enqueue() | decisions.Settle(AttemptClaimed()) if (
                self.held and path not in self._claimed
            ) or self._is_unable(wait):
                pass  # The next owner begins it; but what this one claimed no other may begin.
            case decisions.Begin():
                assert isinstance(wait, ComputeWait)
                self._claimed.pop(path, None)
                self._attempts[path] = wait
                todo.begin.append(wait)
                if decision.until is not None:
                    todo.wake.append((path, decision.until))
            case decisions.Settle(_, takes=True):
                self._takers[path] = None
            case decisions.Settle(event):
                self._answer_with(wait, event)
                if isinstance(event, ActivityEnded) and self._let_go(path):
                    todo.drop.append(path)  # Its deadline has passed, or it waits in a queue.
            case decisions.Enqueue(until):
                assert isinstance(wait, ComputeWait)
                if path not in self._permits:
                    self._permits[path] = False
                    since = runs.settled_at(self._around.reader, self.run, wait.since)
                    todo.queue.append((wait, since))
                    if until is not None:
                        todo.wake.append((path, until))
            case decisions.Stop(cut):
                todo.stop.append((path, cut))
            case decisions.Later(at):
                if at is not None:
                    todo.wake.append((path, at))
            case decisions.SetAside(signal_id, reason):
                run = self.run
                reason = WITHHELD if run.encrypted else reason
                todo.aside.append(SetAside(run.id, run.epoch, signal_id, reason))
            case _:
                assert_never(decision)

    def _let_go(self, path: str) -> bool:
        """Forget the attempt of a step and its permit; return whether there was either."""
        attempt, permit = self._attempts.pop(path, None), self._permits.pop(path, None)
        return attempt is not None or permit is not None

    def _take(self, replay: Replay, todo: _Todo) -> None:
        """Answer one wait with the oldest of its mailbox, ahead of all other answers."""
        for path in list(self._takers):
            del self._takers[path]
            wait = replay.waits.get(path)
            if wait is None:
                continue
            decision = self._decide(wait)
            if isinstance(decision, decisions.Settle) and decision.takes:
                others, self._unsent = self._unsent, {}
                self._answer_with(wait, decision.event)
                self._unsent.update(others)
                self._taking = path
                return
            self._carry_out(wait, decision, todo)

    def _answer_with(self, wait: Wait, event: Event) -> None:
        if isinstance(event, AttemptClaimed):
            self._claimed[wait.path] = None
        self._answer(wait.path, encode(event, floats=True))

    def _answer(self, path: str, event: bytes) -> None:
        if path + BEAT in self._unsent:
            del self._unsent[path + BEAT], self._answers[path + BEAT]
        self._answers[path] = event
        self._unsent[path] = None

    # -------------------------------------------------------------- settling
    def _settlement(self, replay: Replay) -> Settle | None:
        """Return the settlement of what can be settled and is not in flight; None if there is none.

        Long ones are cut at 384 KiB; the rest follows when this part is committed.
        """
        flight, is_behind = self._flight, self._is_behind()
        if not (self._unsent or is_behind or replay.yielded > flight.yielded):
            return None
        events: list[tuple[bytes, str | None]] = []
        stored: list[bytes] = []
        size = 0
        for data, path in self._tail(replay):
            size += len(data) + EVENT_FRAME_BYTES
            if events and (size > SETTLE_BYTES_MAX or len(events) >= self._events_max):
                break
            events.append((data, path))
            stored.append(data)
            if path is not None:
                del self._unsent[path]
        if not events and not is_behind:
            return None
        base = Position(replay.position + flight.length)
        tip = flight.tip(self.chain)
        flight.take_off(events, tip)
        caught_up = is_behind and flight.yielded == replay.yielded
        if caught_up:
            self._caught_up = self.run.behind
        return Settle(self.run.id, self.run.epoch, base, tip, stored, caught_up)

    def _is_behind(self) -> bool:
        """Return whether to report that all cells are set that the code sets for now."""
        return self.run.behind is not None and self.run.behind != self._caught_up

    def _tail(self, replay: Replay) -> list[tuple[bytes, str | None]]:
        """Return what could be settled and is not in flight: what was yielded, then the answers.

        While something is to be taken from a mailbox no other answer leaves, until it can go first:
        behind another answer its branch might be cancelled by then, and what was taken would be lost.
        """
        tail: list[tuple[bytes, str | None]] = []
        if replay.yielded > self._flight.yielded:
            tail += [(data, None) for data in replay.outbox[self._flight.yielded :]]
        if self._takers and self._flight.answering:
            return tail
        for path in self._unsent:
            tail.append((self._answers[path], path))
        return tail

    # -------------------------------------------------------------- for decisions
    def now(self) -> Millis:
        """Return the group's clock."""
        return self._around.now()

    def chance(self, below: int) -> int:
        """Return a random number."""
        return self._around.chance(below)

    def token(self, path: str) -> str:
        """Return a new token for the callback at ``path``, which cannot be guessed."""
        secret = self.chance(1 << (8 * callbacks.SECRET_BYTES))
        data = secret.to_bytes(callbacks.SECRET_BYTES, "big")
        return callbacks.Token(self.run.id, self.run.generation, path, data).encode()

    def signal(self, name: str) -> tuple[str, Value] | None:
        """Return id and payload of the oldest signal of that name that was not taken."""
        return self._mail(runs.oldest_mail(self._around.reader, self.run.id, name))

    def request(self, name: str) -> tuple[str, Value] | None:
        """Return id and payload of the oldest update of that name that was not taken."""
        return self._mail(runs.oldest_update(self._around.reader, self.run.id, name))

    def _mail(self, stored: tuple[str, Value] | None) -> tuple[str, Value] | None:
        if stored is None or self.opened is None:
            return stored
        return stored[0], self.opened.payload(stored[1])

    def last_beat(self, path: str) -> Millis:
        """Return when the holder of a callback's token was last heard of."""
        found = callbacks.find(self._around.reader, self.run.id, path)
        assert found is not None, "a callback that is waited for was opened"
        return found.beaten_at

    def under_way(self, path: str) -> bool:
        """Return whether an attempt of the step is under way here."""
        return path in self._attempts

    def is_limited(self, wait: ComputeWait) -> bool:
        """Return whether each attempt of the step needs a permit from a queue."""
        return self._around.is_limited(wait)

    def is_permitted(self, path: str) -> bool:
        """Return whether the next attempt of the step has its permit."""
        return self._permits.get(path, False)

    def claimed_here(self, path: str) -> bool:
        """Return whether this owner recorded that the attempt will begin, and has not begun it."""
        return path in self._claimed

    # -------------------------------------------------------------- attempts
    def context(self, wait: ComputeWait, pulse: Pulse) -> ActivityContext:
        """Return what the attempt that ``wait`` asks for may know about itself."""
        run, options = self.run, wait.effect.options
        path, before = options.outcome_of or (wait.path, 0)
        last = None if wait.last_heartbeat is None else result_as(wait.last_heartbeat)
        keys = run.keys
        if run.retried:
            call = self._known_as(path, wait.call, wait)
            keys = reuse.keys_of(self._around.reader, run, path, call)
        return ActivityContext(
            run.id,
            keys,
            path,
            before + wait.attempt,
            run.epoch,
            last,
            options.token,
            pulse,
            memory=self._memory(wait),
            rules=wait.rules,
        )

    def _known_as(self, path: str, call: bytes, wait: Wait | None) -> bytes:
        """Return what the group knows a call by. Its models may have changed before the run was retried."""
        if self.opened is not None:
            return self.opened.call(call)
        known = reuse.call_of(self._around.reader, self.run, path)
        if (
            known
            and isinstance(wait, ComputeWait)
            and is_same_call(wait.effect, call, known, wait.rules)
        ):
            return known
        return call

    def _memory(self, wait: ComputeWait) -> Memory:
        """Return the parts of a step that are settled, also those from before a retry of the run."""
        tries = wait.attempt - wait.lost - wait.forgiven
        if not (wait.parts or self.run.retried):
            return Memory(None, self.no_room(), tries)
        reader = self._around.reader
        known = {
            part: event
            for part, event in reuse.parts_of(reader, self.run, wait.path).items()
            if not is_inside(part, wait.redo)
        }
        for part, position in wait.parts.items():
            known[part] = runs.event(reader, self.run, position)
        if self.opened is not None:
            known = {part: self.opened.event(data) for part, data in known.items()}
        return Memory(known, self.no_room(), tries)

    def answered(self, path: str, call: bytes) -> Event | None:
        """Return how the step was answered before the run was retried; None if that does not hold."""
        if not self.run.retried:
            return None
        call = self._known_as(
            path, call, None if self.replay is None else self.replay.waits.get(path)
        )
        data = reuse.answer_of(self._around.reader, self.run, path, call)
        if data and self.opened is not None:
            data = self.opened.event(data)
        return decode(data) if data else None

    # -------------------------------------------------------------- looking
    def attempted(self) -> list[tuple[ComputeWait, Millis]]:
        """Return the steps that a node is attempting, each with the earliest time of its start.

        If a step waits for its next attempt, that time is in the future.
        """
        self._losses = None  # The owner may have restarted: this node gets no message about it.
        waits = [] if self.replay is None else list(self.replay.waits.values())
        found = []
        for wait in waits:
            if isinstance(wait, ComputeWait):
                self._count_lost(wait)
                found.append((wait, max(self._may_begin(wait), *wait.owners_lost[-1:], Millis(0))))
        return found

    def idle(self) -> bool:
        """Return whether nothing of the run is under way here, so that no work is lost with it."""
        yielded = self.replay is not None and self.replay.yielded
        busy = self._attempts or self._answers or self._flight or self._takers or self._claimed
        return not (self.leaving or busy or yielded)

    def resting(self) -> bool:
        """Return whether its generators may be dropped: it only waits for time or for others."""
        if self.leaving or self._attempts or self._answers or self._flight or self._takers:
            return False
        if queued_runs.lacks_permit(self.run) or not self.run.owner:
            return True
        if self.replay is None:
            return bool(self.stuck or self.missing)
        if self.replay.yielded or self.replay.ended or self._claimed:
            return False
        return all(map(_rests, self.replay.waits.values()))

    def waiting_for(self) -> str:
        """Return what the run waits for, for people; empty if that is nothing."""
        if self.replay is None or self.replay.waiting is None:
            return ""
        more = len(self.replay.waits) - 1
        first = describe_waiting(self.replay.waiting)
        return f"{first}, and {more} more" if more else first


class _Todo(NamedTuple):
    """The lists of a `Ready` while it is made, in its order."""

    begin: list[ComputeWait]
    queue: list[tuple[ComputeWait, Millis]]
    stop: list[tuple[str, bool]]
    drop: list[str]
    wake: list[tuple[str, Millis]]
    aside: list[SetAside]


def _rests(wait: Wait) -> bool:
    match wait:
        case TimerWait(due=due):
            return due is not None
        case SignalWait(effect=effect, due=due):
            return due is not None or effect.within is None
        case _:
            return isinstance(wait, CallbackWait | ChildWait)
