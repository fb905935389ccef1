"""What would have happened: a history is cut, something is changed, and the run goes on in memory.

The rules of a real owner (`raftoral.owner.deciding`) decide about timers, retries and mail. A recorded answer is used
again, in its order and at its time, if the code asks for the same thing. Any other step stays open until the user
answers it. No history is ever changed, and nothing here can reach a cluster.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from raftoral.errors import UsageError
from raftoral.ids import Millis
from raftoral.owner.deciding import Begin, Later, SetAside, Settle, attempted, decide
from raftoral.replay import history as h
from raftoral.replay.failures import as_error, failure_of
from raftoral.replay.waits import (
    CallbackWait,
    ChildWait,
    ComputeWait,
    NoteWait,
    SignalWait,
    TimerWait,
    TokenWait,
    UpdateWait,
)
from raftoral_repl.trace import Trace, path_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftoral.replay.waits import Wait
    from raftoral.values import Value

Outcome: TypeAlias = "Value | BaseException"

FAILURES_MAX: Final = 10
"""How often a step fails in the same way before it stays open: a compensation is retried for ever."""


class Recorded(NamedTuple):
    """An event that came from outside of the code, and what the code had asked for."""

    time: int
    number: int
    event: h.Event
    wait: Wait | None


@dataclass(eq=False)
class History:
    """The recorded history, or a fork that ``change`` made of ``parent``.

    ``clock`` is its time at the end. ``mail`` has the signals that the user sent and the code has not taken, ``unused``
    the recorded answers that it has not asked for, ``mocks`` an outcome for each of some activities. ``may_diverge``: a
    script expects that.
    """

    name: str
    trace: Trace
    times: Sequence[int]
    clock: int
    parent: History | None = None
    change: str = ""
    mail: Sequence[tuple[str, Value]] = ()
    unused: Sequence[Recorded] = ()
    mocks: Mapping[str, Outcome] = field(default_factory=dict)
    may_diverge: bool = False

    def spans(self) -> dict[str, tuple[int, int]]:
        """Return when each step was asked for, and when its last event came; an open one lasts to the end."""
        trace = self.trace
        ends = {path_of(event): time for event, time in zip(trace.events, self.times, strict=True)}
        ends |= dict.fromkeys(trace.waits, self.clock)
        starts = {
            path: self.times[max(0, position - 1)] for path, position in trace.asked_after.items()
        }
        return {path: (began, ends.get(path, began)) for path, began in starts.items()}

    def answers(self, start: int) -> Iterator[Recorded]:
        """Yield what came from outside from event ``start`` on, and what is still unused."""
        for number, event in enumerate(self.trace.events[start:], start):
            asked = self.trace.asked.get(path_of(event))
            if isinstance(event, h.CancelRequested | h.HistoryFull | h.StepSkipped):
                yield Recorded(self.times[number], number, event, None)
            elif asked is not None and not isinstance(event, h.Yielded):
                yield Recorded(self.times[number], number, event, asked[1])
        yield from self.unused


class Forking:
    """A run that goes on after the first ``cut`` events of a history. It is also the `Facts` of its owner."""

    def __init__(self, base: History, cut: int) -> None:
        self._base = base
        self._events, self._times = [*base.trace.history[:cut]], [*base.times[:cut]]
        self._clock = base.clock if cut == len(base.times) else base.times[cut - 1]
        self._chance = Random(cut)  # noqa: S311 - the same fork each time
        self._recorded: defaultdict[str, deque[Recorded]] = defaultdict(deque)
        for one in base.answers(cut):
            is_mail = isinstance(one.event, h.SignalReceived | h.UpdateAnswered)
            self._recorded[
                "" if one.wait is None else _box(one.wait) if is_mail else one.wait.path
            ].append(one)
        self._failing: dict[str, BaseException] = {}
        self._lost: set[tuple[str, int]] = set()
        self._request: tuple[str, Value] | None = None
        self.mail, self.mocks = [*base.mail], {**base.mocks}
        self.replay = base.trace.replay(cut)
        self._add_yielded()

    def close(self) -> None:
        """Drop the generators."""
        self.replay.close()

    # -------------------------------------------------------------- changes
    def drop(self, event: h.Event) -> None:
        """Forget a recorded event that lies ahead, and what came after it for the same step."""
        for key, queue in self._recorded.items():
            self._recorded[key] = deque(one for one in queue if one.event is not event)
        if not isinstance(event, h.AttemptFailed) and path_of(event):
            self._recorded.pop(path_of(event), None)

    def answer(self, wait: Wait, outcome: Outcome, *, at: int = 0, once: bool = False) -> None:
        """Give an open step its result or failure. Its retries fail too, unless it fails ``once``."""
        self._clock = max(self._clock, at)
        self._recorded.pop(wait.path, None)
        ok = not isinstance(outcome, BaseException)
        value = failure_of(outcome) if isinstance(outcome, BaseException) else outcome
        match wait:
            case ComputeWait():
                if isinstance(outcome, BaseException) and not once:
                    self._failing[wait.path] = outcome
                self._add(attempted(wait, outcome, self))
            case ChildWait():
                self._add(h.ChildEnded(wait.path, ok, value))
            case CallbackWait():
                self._add(h.CallbackEnded(wait.path, ok, value))
            case SignalWait() if ok:
                self._add(h.SignalReceived(wait.path, "debugger", value))
            case NoteWait() if ok:
                self._add(h.ValueRecorded(wait.path, type(wait.effect).__name__.lower(), value))
            case _:
                raise UsageError(f"`{wait.path}` cannot {'have another result' if ok else 'fail'}")

    def advance(self, millis: int) -> None:
        """Let time pass in which no recorded answer comes: timers fire, and steps stay open."""
        until = self._clock + millis
        if until > h.DUE_MAX:
            raise UsageError("the clock ends with the year 9999")
        recorded, self._recorded = self._recorded, defaultdict(deque)
        while self._next(until):
            pass
        self._clock, self._recorded = until, recorded

    def crash(self) -> list[str]:
        """Lose the owner; return the steps whose attempts were under way."""
        lost = []
        for wait in self.replay.waits.values():
            if isinstance(wait, ComputeWait) and isinstance(decide(wait, self), Begin):
                lost.append(wait.path)
                if wait.effect.options.once:
                    self._lost.add((wait.path, wait.attempt))
                    self._recorded.pop(wait.path, None)
                else:
                    wait.count_lost((self.now(),))
        return lost

    def finish(self, name: str, change: str) -> History:
        """Go on as far as there are answers, and return the new history."""
        while self._next(None):
            pass
        trace = Trace(self._base.trace.code, self._base.trace.run_id, self._events)
        unused = sorted(
            (one for queue in self._recorded.values() for one in queue), key=lambda one: one[:2]
        )
        return History(
            name, trace, self._times, self._clock, self._base, change, self.mail, unused, self.mocks
        )

    # -------------------------------------------------------------- going on
    def _next(self, until: int | None) -> bool:
        """Add the next event, or move the clock to it, but not beyond ``until``; return whether there was one."""
        if self.replay.ended or len(self._events) >= 2 * h.HISTORY_EVENTS_MAX:
            return False
        known, new = self._sorted()
        first = min(known, key=_turn, default=None)
        # What was recorded for this moment goes before new decisions, but behind a signal of the user.
        is_due = first is not None and first[0][0].time <= self._clock
        for wait, decision in new:
            if (not is_due or getattr(decision, "takes", False)) and self._carry_out(
                wait, decision
            ):
                return True
        alarms = [
            at
            for _, each in new
            if (at := getattr(each, "at", None) or getattr(each, "until", None))
        ]
        needs_user = not all(
            isinstance(d, Later) and isinstance(w, TimerWait | ComputeWait) for w, d in new
        )
        if until is None:
            until = first[0][0].time - 1 if first else 0 if needs_user else h.DUE_MAX
        if alarms and min(alarms) <= until:
            self._clock = min(alarms)
        elif first:
            self._repeat(first[0].popleft(), first[1])
        else:
            return False
        return True

    def _sorted(
        self,
    ) -> tuple[list[tuple[deque[Recorded], Wait | None]], list[tuple[Wait, object]]]:
        """Return the recorded answers that can come next, and what an owner decides for the other steps."""
        known: list[tuple[deque[Recorded], Wait | None]] = []
        new: list[tuple[Wait, object]] = []
        for wait in self.replay.waits.values():
            own, mail = self._own(wait), self._recorded.get(_box(wait))
            known += [(queue, wait) for queue in (own, mail) if queue]
            is_recorded = own or (mail and path_of(mail[0].event) == wait.path)
            if not is_recorded or (isinstance(wait, SignalWait) and self.signal(wait.effect.name)):
                new.append((wait, decide(wait, self)))
        # A recorded cancellation does not overtake a step that the user has to answer.
        is_open = any(
            isinstance(each, Begin) and not self._recorded.get(wait.path) for wait, each in new
        )
        if self._recorded.get("") and not is_open:
            known.append((self._recorded[""], None))
        return known, new

    def _own(self, wait: Wait) -> deque[Recorded] | None:
        """Return the recorded answers of a step, if the next one still holds."""
        queue = self._recorded.get(wait.path)
        if not queue or _asks(queue[0].wait) != _asks(wait):
            return None
        match queue[0].event:
            case h.TimerStarted() if (
                not isinstance(wait, ComputeWait) and self._clock > queue[0].time
            ):
                return None  # The wait begins later now, so it ends later.
            case h.CallbackOpened() if isinstance(wait, CallbackWait):
                queue.popleft()
            case h.ActivityEnded(ok=False, value=failure) if as_error(failure).name == "Cancelled":
                return queue if getattr(wait, "cancelling", False) else None
            case _:
                pass
        return queue

    def _carry_out(self, wait: Wait, decision: object) -> bool:
        """Do what an owner decides, if that needs neither time nor the user; return whether it was done."""
        if isinstance(decision, SetAside):
            raise UsageError(f"the signal does not fit: {decision.reason}")
        if isinstance(decision, Settle):
            if isinstance(decision.event, h.SignalReceived) and isinstance(wait, SignalWait):
                self.mail.remove((wait.effect.name, decision.event.value))
            self._add(decision.event)
            return True
        if isinstance(decision, Begin) and isinstance(wait, ComputeWait):
            name = wait.effect.call.activity
            outcome = self._failing.get(wait.path) or self.mocks.get(name)
            gives_up = isinstance(outcome, BaseException) and wait.attempt > FAILURES_MAX
            if (wait.path in self._failing or name in self.mocks) and not gives_up:
                self._add(attempted(wait, outcome, self))
                return True
        return False

    def _repeat(self, one: Recorded, wait: Wait | None) -> None:
        self._clock = max(self._clock, one.time)
        event = one.event
        match event, wait:
            case h.UpdateAnswered(), UpdateWait():
                self._request = (
                    event.update_id,
                    event.value,
                )  # The code may answer it in another way now.
                self._carry_out(wait, decide(wait, self))
                self._request = None
            case h.SignalReceived(), SignalWait():
                self._add(event._replace(path=wait.path))
            case h.ActivityEnded(), ComputeWait():
                self._add(event._replace(attempts=max(event.attempts, wait.attempt)))
            case _:
                self._add(event)

    def _add(self, event: h.Event) -> None:
        self._feed(h.encode(event, floats=True))
        self._add_yielded()

    def _add_yielded(self) -> None:
        while (oldest := self.replay.oldest_yielded) is not None:
            self._feed(oldest[0])

    def _feed(self, data: bytes) -> None:
        self.replay.feed(data)
        if not h.is_beside(data):
            self._events.append(data)
            self._times.append(self._clock)

    # -------------------------------------------------------------- `Facts`
    def now(self) -> Millis:
        return Millis(self._clock)

    def chance(self, below: int) -> int:
        return self._chance.randrange(below)

    def token(self, path: str) -> str:
        return f"token of {path} in a fork"

    def signal(self, name: str) -> tuple[str, Value] | None:
        return next((("debugger", payload) for each, payload in self.mail if each == name), None)

    def request(self, name: str) -> tuple[str, Value] | None:
        return self._request

    def last_beat(self, path: str) -> Millis:
        return self.now()

    def answered(self, path: str, call: bytes) -> None:
        return None

    def under_way(self, path: str) -> bool:
        return False

    def is_limited(self, wait: ComputeWait) -> bool:
        return False

    def is_permitted(self, path: str) -> bool:
        return True

    def claimed_here(self, path: str) -> bool:
        return (path, getattr(self.replay.waits[path], "attempt", 0)) not in self._lost


def _box(wait: Wait) -> str:
    """Return the key of the mailbox that a step reads; no path begins with a slash."""
    return f"/{wait.effect.name}" if isinstance(wait, SignalWait | UpdateWait) else "/"


def _turn(known: tuple[deque[Recorded], Wait | None]) -> tuple[int, int, bool]:
    """Sort answers as they were recorded; of two steps that read one mailbox, the recorded one is first."""
    one, wait = known[0][0], known[1]
    return one.time, one.number, wait is not None and wait.path != path_of(one.event)


def _asks(wait: Wait | None) -> Any:
    """Return what is equal for two steps if the answer to one holds for the other."""
    match wait:
        case ComputeWait():
            return wait.call
        case ChildWait():
            return wait.effect.name, wait.effect.given
        case SignalWait():
            return wait.effect.name, wait.effect.within
        case TimerWait() | NoteWait():
            return wait.effect
        case _:
            return isinstance(wait, TokenWait | CallbackWait)
