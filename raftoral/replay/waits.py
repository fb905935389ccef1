"""What a run waits for: one record for each thing that its owner has to bring about."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, TypeAlias, assert_never

from raftoral.ids import Millis, Position
from raftoral.replay.describe import describe_call
from raftoral.replay.effects import (
    Callback,
    CallWorkflow,
    Compute,
    Now,
    Random,
    ReceiveSignal,
    Sleep,
    SleepUntil,
    Update,
    Uuid,
    as_span,
)
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.history import DUE_MAX
from raftoral.replay.rules import CURRENT, Rules
from raftoral.values import millis_of, millis_since_epoch

if TYPE_CHECKING:
    from datetime import timedelta

    from raftoral.replay.history import Failure
    from raftoral.values import Value


START: Final = Position(0)


@dataclass(slots=True)
class ComputeWait:
    """An activity is wanted: attempt number ``attempt`` may begin at ``not_before``.

    The event at position ``since`` made the code ask for it. ``lost`` of the attempts before this one had
    no end, because their owner was lost: those at the times ``owners_lost`` since the last failure, which
    is ``failure``. ``due`` is the deadline of all attempts once it is recorded. ``asked`` is the last attempt
    that was recorded before it began, by the event at ``begun``: each one of `at_most_once`, the first one of a
    step that waits in a queue. A branch that was cancelled makes it ``cancelling``: the attempt
    is to be stopped, and the step settled with its outcome. ``last_heartbeat`` holds the last
    details that an attempt reported; the wait is ``unsure`` if one of them may have worked.
    ``parts`` says where in the history the results of its parts stand, ``redo`` which parts had to be
    done again. A policy does not count the failures before the newest
    part: those are ``forgiven``.
    """

    path: str
    effect: Compute[Any]
    call: bytes
    attempt: int = 1
    not_before: Millis | None = None
    due: Millis | None = None
    asked: int = 0
    begun: Position | None = None
    cancelling: bool = False
    last_heartbeat: Value = None
    unsure: bool = False
    since: Position = START
    lost: int = 0
    owners_lost: tuple[Millis, ...] = ()
    failure: Failure | None = None
    parts: dict[str, Position] = field(default_factory=dict)
    redo: set[str] = field(default_factory=set)
    forgiven: int = 0
    rules: Rules = CURRENT

    def count_lost(self, owners: tuple[Millis, ...]) -> None:
        """Count the attempts whose owners were lost since the last failure; again changes nothing."""
        more = len(owners) - len(self.owners_lost)
        self.attempt += more
        self.lost += more
        self.owners_lost = owners
        self.unsure = self.unsure or more > 0


@dataclass(slots=True)
class TimerWait:
    """A branch sleeps: until ``due`` once the timer is set, None before."""

    path: str
    effect: Sleep | SleepUntil
    due: Millis | None = None


@dataclass(slots=True)
class SignalWait:
    """A signal is wanted, at most until ``due`` if it has a timeout that was set."""

    path: str
    effect: ReceiveSignal[Any]
    due: Millis | None = None
    rules: Rules = CURRENT


@dataclass(slots=True)
class UpdateWait:
    """A request is wanted."""

    path: str
    effect: Update[Any]
    rules: Rules = CURRENT


@dataclass(slots=True)
class NoteWait:
    """The owner's clock or chance is wanted."""

    path: str
    effect: Now | Random | Uuid


@dataclass(slots=True)
class TokenWait:
    """A token for a callback is wanted."""

    path: str
    effect: Callback[Any]


@dataclass(slots=True)
class CallbackWait:
    """The holder of ``token`` may complete the step; from its opening on, awaited or not."""

    path: str
    token: str
    kind: Any
    due: Millis | None
    beat: int


@dataclass(slots=True)
class ChildWait:
    """The run waits for the end of a child; the child's group reports it."""

    path: str
    id: str
    effect: CallWorkflow[Any]


Wait: TypeAlias = (
    ComputeWait
    | TimerWait
    | SignalWait
    | UpdateWait
    | NoteWait
    | TokenWait
    | CallbackWait
    | ChildWait
)


def is_compensation(wait: ComputeWait) -> bool:
    """Return whether a step takes another one back, so that nothing reads its result."""
    return wait.path.startswith(UNDO) and wait.effect.options.outcome_of is None


def describe_waiting(waiting: Wait) -> str:
    """Return one line for people: what the run waits for."""
    match waiting:
        case ComputeWait(path, _, call):
            return f"compute {path} = {describe_call(call)}"
        case TimerWait(path):
            return f"sleep {path}"
        case SignalWait(path, effect):
            return f"signal {effect.name} ({path})"
        case UpdateWait(path, request):
            return f"update {request.name} ({path})"
        case NoteWait(path, note):
            return f"{note_kind(note)} {path}"
        case TokenWait(path) | CallbackWait(path):
            return f"callback {path}"
        case ChildWait(path, child, call_effect):
            return f"call {path} = {call_effect.name} ({child})"
        case _:
            assert_never(waiting)


def note_kind(effect: Now | Random | Uuid) -> str:
    """Return what a `ValueRecorded` of this effect calls it."""
    match effect:
        case Now():
            return "now"
        case Random():
            return "random"
        case Uuid():
            return "uuid"
        case _:
            assert_never(effect)


def timer_due(effect: Sleep | SleepUntil | ReceiveSignal[Any], now: Millis) -> Millis | None:
    """Return when a wait that begins ``now`` ends; None for a receive without a timeout."""
    match effect:
        case SleepUntil(until):
            return _bounded(millis_since_epoch(until))
        case Sleep(span):
            return due_after(as_span(span), now)
        case ReceiveSignal():
            return None if effect.within is None else due_after(effect.within, now)
        case _:
            assert_never(effect)


def due_after(span: timedelta, now: Millis) -> Millis:
    """Return the moment that is ``span`` after ``now``, at most the last one that can be stored."""
    return _bounded(now + millis_of(span))


def _bounded(due: int) -> Millis:
    return Millis(min(max(due, 0), DUE_MAX))
