"""A dumb second execution group: lists and dictionaries, no keys, no indexes, no bytes.

It reads each command as it is meant and keeps whole objects; the machine has to agree with it. What
may refuse half way is tried on a copy of everything.
"""

from __future__ import annotations

import pickle
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from raftoral.codec import pack, unpack, unpack_record
from raftoral.errors import UsageError
from raftoral.machines import commands
from raftoral.machines.children.children import Parent, parent_of
from raftoral.machines.context import Refused
from raftoral.machines.runs.callback_tokens import token_of
from raftoral.machines.schedules import schedules
from raftoral.machines.schedules.schedules import Spec
from raftoral.machines.send_queue import Begin, Say
from raftoral.replay import history
from raftoral.replay.rules import RELEASE_0_5

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.machines.commands import Command


class No(Exception):
    """A refusal, by its code."""


class Kept(No):
    """A refusal that is remembered with everything else."""


@dataclass
class ModelChild:
    """A child that a run awaits or will close."""

    id: str
    close: str
    awaited: bool
    asked: int
    number: int


@dataclass
class ModelCallback:
    """A callback."""

    token: str
    due: int
    beat: int
    beaten: int
    outcome: str = ""


@dataclass
class ModelSchedule:
    """A schedule."""

    id: str
    spec: Spec
    revision: int
    next: int
    paused: bool = False
    current: str = ""
    begun: int = 0
    waiting: int = 0
    fired: int = 0
    left_out: int = 0
    late: list[int] = field(default_factory=list)
    making_up: bool = False
    asked: list[tuple[str, str, str]] = field(default_factory=list)


@dataclass
class ModelRemoved:
    """A run that was removed; its id is taken until the group has some age."""

    name: str
    given: object
    request: str
    end: str
    generation: int
    until: int


@dataclass
class ModelRun:
    """One run."""

    id: str
    name: str
    given: object
    owner: int
    epoch: int
    started: int
    version: int = 1
    events: list[bytes] = field(default_factory=list)
    ended: int | None = None
    end: str = ""
    refused: list[int] = field(default_factory=list)
    timers: dict[str, int] = field(default_factory=dict)
    mail: dict[str, list[tuple[str, bytes]]] = field(default_factory=dict)
    seen: dict[str, str] = field(default_factory=dict)
    updates: dict[str, list[tuple[str, bytes]]] = field(default_factory=dict)
    answers: dict[str, tuple[str, tuple[bool, Any] | None]] = field(default_factory=dict)
    paused: bool = False
    cancelled: bool = False
    generation: int = 0
    keys: int = 0
    renewed: bool = False
    parent: bytes = b""
    search: list[str] = field(default_factory=list)
    request: str = ""
    asked: list[tuple[str, str, str]] = field(default_factory=list)
    cells: dict[str, bytes] = field(default_factory=dict)
    children: dict[str, ModelChild] = field(default_factory=dict)
    callbacks: dict[str, ModelCallback] = field(default_factory=dict)
    untold: int = 0
    origin: tuple[int, ...] = ()
    source: str = ""
    unstarted: bool = False
    fault: str = ""
    retention: int = commands.RETENTION_MS
    id_retention: int = commands.ID_RETENTION_MS
    ended_age: int = 0
    past: dict[int, tuple[list[bytes], int]] = field(default_factory=dict)
    """The events of earlier generations, and at which age of the group they go."""
    behind: str | None = None
    losses: list[int] = field(default_factory=list)
    beside: dict[str, list[bytes]] = field(default_factory=dict)
    parts: dict[tuple[str, str], object] = field(default_factory=dict)
    """The results of parts that retries have kept, by step and part."""

    @property
    def status(self) -> str:
        """The status, from what it follows."""
        if self.end:
            return self.end
        if self.fault or not self.owner:
            return "parked"
        return "paused" if self.paused else "running"


class Model:
    """The group. `apply` returns ``"ok"`` or the code of a refusal."""

    def __init__(self) -> None:
        self.runs: dict[str, ModelRun] = {}
        self.up: dict[int, tuple[str, bool]] = {}
        self.lacking: list[tuple[int, str, int]] = []
        self.now = 0
        self.index = 0
        self.slots = False
        self.send_queue: dict[int, Begin | Say] = {}
        self.posted = 0
        self.expected: dict[int, int] = {}
        self.schedules: dict[str, ModelSchedule] = {}
        self.origin: tuple[int, int] | None = None
        self.removed: dict[str, ModelRemoved] = {}
        self.older: list[tuple[int, int]] = [(0, 0)]
        """When the group was looked after, and how old it was then."""

    def apply(self, index: int, at: int, command: Command) -> str | list[str]:
        """Apply one command."""
        self.now, self.index = max(self.now, at), index
        match command:
            case commands.Many(parts):
                return [self.one(commands.decode(part)) for part in parts]
            case _:
                return self.one(command)

    def one(self, command: Command) -> str:
        """Apply a command that is not several, to everything or not at all."""
        if isinstance(command, commands.Delivered):
            return self.delivered(command)
        before = pickle.dumps(self.__dict__)  # five times faster than a deep copy
        try:
            getattr(self, type(command).__name__.lower(), self.unknown)(command)
        except (No, Refused) as no:
            if not isinstance(no, Kept):
                self.__dict__ = pickle.loads(before)
            return no.kind if isinstance(no, Refused) else str(no)
        return "ok"

    @staticmethod
    def once(owner: ModelRun | ModelSchedule, command: Any, change: Callable[[], None]) -> None:
        """Do what a request asks, once; tell it again what it was told. Ids are never forgotten.

        The commands here store no digest, so only a result that this operation cannot have is a conflict.
        """
        request = command.request
        for known, no, tag in owner.asked:
            if request and known == request:
                if no:
                    raise Kept(no)
                if tag != command.tag and (tag, command.tag) != ("pause", "resume"):
                    raise Kept("run_conflict")
                return
        try:
            change()
        except No as no:
            if request and str(no) != "usage":
                owner.asked.append((request, str(no), ""))
                raise Kept(str(no)) from None
            raise
        owner.asked.append((request, "", command.tag))

    def unknown(self, _command: Command) -> None:
        """Refuse what an execution group does not know."""
        raise No("usage")

    # ------------------------------------------------------------------ starting
    def startrun(self, command: commands.StartRun) -> None:
        """Start or join."""
        if not self.slots:
            raise No("wrong_group")
        known = self.runs.get(command.run_id)
        given = unpack(command.input)
        resumed = command.policy.startswith("resume") and known and known.parent != command.parent
        if (
            known
            and not known.unstarted
            and resumed
            and (known.name, known.given) == (command.name, given)
        ):
            if known.ended is None and known.cancelled:
                raise No("unavailable")
            if known.ended is not None and known.end != "completed":
                self.go_on(known, renewed=command.policy == "resume_anew")
        generation, origin, past, retention = self.anew(command), (), {}, command.retention
        if known is not None:
            same = (known.name, known.given) == (command.name, given)
            again = command.parent != b"" and known.parent == command.parent
            old, new = parent_of(known.parent), parent_of(command.parent)
            other = old and new and new.path and old.asked < new.asked and known.ended is not None
            if resumed:
                other = known.ended is not None and not same
            failed = known.ended is not None and known.end != "completed"
            if command.request and command.request == known.request:
                if (known.name, known.given) != (command.name, unpack(command.input)):
                    raise No("run_conflict")
                self.join(known, command)
                return
            if command.policy == "reject" and not known.unstarted:
                raise No("run_conflict")
            if not (other or known.unstarted) and (
                again or command.policy != "retry_failed" or not failed
            ):
                if not (same or again):
                    raise No("run_conflict")
                self.join(known, command)
                return
            generation, origin = known.generation + 1, known.origin
            past = {
                **known.past,
                known.generation: (known.events, known.ended_age + known.retention),
            }
            retention = max(retention, known.retention)
        up = [node for node, (_, is_up) in self.up.items() if is_up]
        run = ModelRun(
            command.run_id, command.name, given, self.chosen(command, up), self.index, self.now
        )
        run.generation, run.parent, run.origin = generation, command.parent, origin
        run.keys = generation
        run.search = list(command.search)
        run.request = command.request
        run.past, run.retention, run.id_retention = past, retention, command.id_retention
        parent = parent_of(command.parent)
        self.append(
            run,
            history.RunStarted(
                command.name,
                1,
                "m",
                given,  # type: ignore[arg-type]
                self.now,  # type: ignore[arg-type]
                "" if parent is None else parent.id,
                generation,
            ),
        )
        self.note_origin(run)
        self.runs[command.run_id] = run

    def refusestart(self, command: commands.RefuseStart) -> None:
        """Keep a refused start as a failed run that any start replaces, unless its id is in use."""
        if not self.slots:
            raise No("wrong_group")
        if command.run_id in self.runs or command.run_id in self.removed:
            return
        given: Any = unpack(command.input)
        run = ModelRun(command.run_id, command.name, given, 0, 0, self.now, unstarted=True)
        run.end, run.ended, run.ended_age = "failed", self.now, self.age()
        run.parent, run.retention, run.id_retention = command.parent, command.retention, 0
        parent = parent_of(command.parent)
        started = command.name, command.version, "", given, self.now, parent.id if parent else ""
        self.append(run, history.RunStarted(*started, 0, RELEASE_0_5.number))  # type: ignore[arg-type]
        failure: Any = ["StartRefused", command.message, {"cause": command.cause}]
        self.append(run, history.RunEnded("failed", failure))
        self.runs[run.id] = run

    def anew(self, command: commands.StartRun) -> int:
        """Return the generation that follows on a run that was removed; refuse if it has the id."""
        known = self.removed.get(command.run_id)
        if known is None or command.run_id in self.runs:
            return 0
        if not command.request or command.request != known.request:
            if command.policy == "retry_failed" and known.end != "completed":
                del self.removed[command.run_id]
                return known.generation + 1
            other = (known.name, known.given) != (command.name, unpack(command.input))
            if command.policy == "reject" or other:
                raise No("run_conflict")
        raise No("result_expired")

    def join(self, run: ModelRun, command: commands.StartRun) -> None:
        """Leave a run as it is, but tell its end to a parent that asks."""
        self.note_origin(run)
        parent = parent_of(command.parent)
        if parent is not None and parent.awaited:
            other = run.parent != command.parent
            run.parent = command.parent
            if run.ended is not None and (other or not run.untold):
                self.tell(run)

    def note_origin(self, run: ModelRun) -> None:
        """Keep the newest message that the run was asked for by."""
        if self.origin is not None and self.origin > run.origin:
            run.origin = self.origin

    # ------------------------------------------------------------------ settling
    def settle(self, command: commands.Settle) -> None:
        """Extend a history."""
        run = self.runs.get(command.run_id)
        if run is None or run.end or not run.owner:
            raise No("stale")
        if command.epoch != run.epoch or command.base != len(run.events):
            raise No("stale")
        digest = b""
        for data in run.events:
            digest = blake2b(digest + data, digest_size=16).digest()
        if command.chain != digest:
            raise No("stale")
        events: list[Any] = [history.decode(data) for data in command.events]
        kinds = [type(event).__name__ for event in events]
        if {"RunEnded", "ContinuedAsNew"} & set(kinds[:-1]) or not (kinds or command.caught_up):
            raise No("usage")
        if command.caught_up:
            run.behind = None
        for event, data in zip(events, command.events, strict=True):
            self.take(run, event)
            if not self.kept_beside(run, event, data):
                run.events.append(data)
        if kinds[-1:] == ["ContinuedAsNew"]:
            self.restart(run, events[-1].input)

    @staticmethod
    def kept_beside(run: ModelRun, event: Any, data: bytes) -> bool:
        """Keep what does not stand in a history; forget it once the step goes on."""
        known = run.beside.get(getattr(event, "path", ""), [])
        match event:
            case history.HeartbeatNoted(path):
                failed = [each for each in known if b"retry" in each[:9]]
                run.beside[path] = [*failed, data]
                return True
            case history.AttemptFailed(path, attempt, error, _, lost):
                run.beside.pop(path, None)
                if attempt - lost > 10 and attempt - lost not in (16, 32, 64) and not error[2]:
                    run.beside[path] = [data]
                    return True
            case history.ActivityEnded(path):
                run.beside.pop(path, None)
        return False

    def take(self, run: ModelRun, event: Any) -> None:
        """Check one event and do what it means."""
        match event:
            case history.CellSet(path, value) if path in run.search:
                run.cells[path] = pack(value)
            case history.TimerStarted(path, due):
                run.timers[path] = due
            case history.TimerFired(path):
                if path not in run.timers:
                    raise No("stale")
                if run.timers.pop(path) > self.now:
                    raise No("early")
            case history.SignalReceived(path, signal_id, value):
                self.take_oldest(run.mail.get(run.seen.get(signal_id, ""), []), signal_id, value)
                run.timers.pop(path, None)
            case history.UpdateAnswered(_, update_id, value, ok, answer):
                name, _told = run.answers.get(update_id, ("", None))
                self.take_oldest(run.updates.get(name, []), update_id, value)
                run.answers[update_id] = (name, (ok, answer))
                run.behind = update_id if ok else run.behind
            case history.ChildRequested():
                self.ask(run, event)
            case history.ChildAbandoned(path):
                self.leave(run, path)
            case history.CallbackOpened(path, token, due, beat):
                said = token_of(token)
                if (said.run_id, said.generation, said.path) != (run.id, run.generation, path):
                    raise No("usage")
                if path in run.callbacks:
                    raise No("usage")
                run.callbacks[path] = ModelCallback(token, due, beat, self.now)
            case history.CallbackEnded(path, ok, value):
                self.time_out(run, path, ok, value)
            case history.RunEnded(status, _):
                if status == "terminated":
                    raise No("usage")
                self.end(run, event)
            case history.RunStarted() | history.ChildEnded() | history.CancelRequested():
                raise No("usage")
            case history.Paused() | history.Resumed() | history.StepSkipped():
                raise No("usage")

    def take_oldest(self, box: list[tuple[str, bytes]], mail_id: str, value: object) -> None:
        """Take the oldest of a box if it is the one that is meant."""
        if not box or (box[0][0], repr(unpack(box[0][1]))) != (mail_id, repr(value)):
            raise No("stale")
        box.pop(0)

    def time_out(self, run: ModelRun, path: str, ok: bool, value: Any) -> None:
        """Complete a callback whose time is up."""
        record = run.callbacks.get(path)
        if record is None or record.outcome:
            raise No("stale")
        if ok or value[0] not in ("Timeout", "HeartbeatTimeout"):
            raise No("usage")
        reached = (
            "HeartbeatTimeout" if record.beat and self.now >= record.beaten + record.beat else ""
        )
        if record.due and self.now >= record.due:
            reached = "Timeout"
        if value[0] != reached:
            raise No("early")
        record.outcome = repr((ok, value))

    def end(self, run: ModelRun, event: history.RunEnded) -> None:
        """Let a run be over; its `Ended` is appended elsewhere."""
        run.end, run.ended, run.ended_age = event.status, self.now, self.age()
        run.timers, run.beside, run.paused, run.fault, run.behind = {}, {}, False, "", None
        if event.status == "completed":
            run.mail, run.updates = {}, {}
        for path in sorted(run.children):
            self.leave(run, path)
        self.tell(run, event)

    def restart(self, run: ModelRun, given: object) -> None:
        """Begin the next generation."""
        for path in sorted(run.children):
            self.leave(run, path)
        run.past[run.generation] = (run.events, self.age() + run.retention)
        run.generation, run.epoch, run.events = run.generation + 1, self.index, []
        run.keys, run.renewed = run.generation, False
        run.timers, run.cells, run.callbacks, run.cancelled = {}, {}, {}, False
        run.parts = {}
        run.losses, run.beside, run.behind = [], {}, ""
        parent = parent_of(run.parent)
        self.append(
            run,
            history.RunStarted(
                run.name,
                1,
                "m",
                given,  # type: ignore[arg-type]
                self.now,  # type: ignore[arg-type]
                "" if parent is None else parent.id,
                run.generation,
            ),
        )
        if run.paused:
            self.append(run, history.Paused("reason"))

    @staticmethod
    def append(run: ModelRun, event: history.Event) -> None:
        """Append what the group itself writes."""
        run.events.append(history.encode(event, floats=True))

    # ------------------------------------------------------------------ retry and fork
    def retryrun(self, command: commands.RetryRun) -> None:
        """Let a run go on from before its failure."""
        run = self.known(command.run_id)
        if run.generation > command.generation:
            return
        if run.generation < command.generation:
            raise No("run_conflict")
        if run.ended is None or run.end == "completed" or run.unstarted:
            raise No("run_conflict")
        self.go_on(run, renewed=command.new_keys)

    def go_on(self, run: ModelRun, *, renewed: bool) -> None:
        """Begin the next generation of a run that failed."""
        events: list[Any] = [history.decode(data) for data in run.events]
        incomplete = repr(events[-1].value).startswith("['CompensationFailed'")
        takes_back = incomplete and not all(over(events).values())
        if takes_back:
            again, place, undone = "", len(events) - 1, set()
        else:
            again, place = failed_by(events)
            undone = {path for path, ok in over(events[place:]).items() if ok}
            while done := [at for at in range(place) if is_done(events[at], undone)]:
                place = done[0]
                undone = {path for path, ok in over(events[place:]).items() if ok}
        before, after = events[:place], events[place:-1]
        before = [
            event
            for event in before
            if not (
                type(event).__name__ in ("AttemptFailed", "AttemptClaimed", "TimerStarted")
                and event.path in (again, *undone)
            )
        ]
        self.keep_parts(run, events, before, undone)
        if not takes_back:
            before = [event for event in before if not isinstance(event, history.Remembered)]
        for event in list(after):
            late = type(event).__name__ in ("ChildEnded", "CallbackEnded") and event.path != again
            if late and event.path in unfinished(before):
                before.append(event)
                after.remove(event)
        for event in reversed(after):
            match event:
                case history.SignalReceived(_, mail_id, value):
                    if mail_id not in run.seen:
                        raise No("usage")
                    box = run.mail.setdefault(run.seen[mail_id], [])
                    box.insert(0, (mail_id, pack(value)))
                case history.UpdateAnswered(_, mail_id, value):
                    if mail_id not in run.answers:
                        raise No("usage")
                    name = run.answers[mail_id][0]
                    run.answers[mail_id] = (name, None)
                    run.updates.setdefault(name, []).insert(0, (mail_id, pack(value)))
        self.send_queue.pop(run.untold, None)
        run.untold, run.end, run.ended, run.refused = 0, "", None, []
        run.past[run.generation] = (run.events, run.ended_age + run.retention)
        run.generation, run.epoch = run.generation + 1, self.index
        run.owner = home(run.id, self.members())
        run.renewed = run.renewed or renewed
        waiting = unfinished(before)
        for event in before:
            if isinstance(event, history.ChildRequested) and waiting.get(event.path) is event:
                self.ask(run, event)
        if takes_back:
            before.append(history.CompensationsRetried())
        self.rebuild(run, before)

    @staticmethod
    def keep_parts(run: ModelRun, events: list[Any], before: list[Any], undone: set[str]) -> None:
        """Keep what was done of the steps that are to be done again."""
        run.parts = {key: value for key, value in run.parts.items() if key[0] not in undone}
        for event in events:
            if isinstance(event, history.Remembered):
                done = any(is_done(other, {event.path}) and other.ok for other in before)
                if not done and event.path not in undone:
                    run.parts[event.path, event.part] = event.value
            elif "raftoral.redo" in repr(event):
                for part in ("p", "p/q"):
                    run.parts.pop((event.path, part), None)

    def adopt(self, command: commands.Adopt) -> None:
        """Begin a run with the events of another."""
        if not self.slots:
            raise No("wrong_group")
        source = f"{command.source_id}@{command.position}"
        if command.run_id in self.runs:
            if self.runs[command.run_id].source != source:
                raise No("run_conflict")
            return
        events: list[Any] = [history.decode(data) for data in command.events]
        kinds = [type(event).__name__ for event in events]
        if len(events) != command.position or kinds[:1] != ["RunStarted"]:
            raise No("usage")
        if {"RunStarted", "RunEnded", "ContinuedAsNew"} & set(kinds[1:]) or unfinished(events):
            raise No("usage")
        if events[0].name != command.name:
            raise No("usage")
        run = ModelRun(
            command.run_id, command.name, events[0].input, 0, self.index, self.now, source=source
        )
        run.owner = home(run.id, self.members())
        if run.id in self.removed:
            gone = self.removed[run.id]
            same = (gone.name, gone.given) == (run.name, run.given)
            raise No("result_expired" if same else "run_conflict")
        run.generation, run.search = command.generation + 1, list(command.search)
        run.keys = run.generation
        events[0] = history.RunStarted(
            run.name,
            1,
            "m",
            events[0].input,
            self.now,
            "",
            run.generation,  # type: ignore[arg-type]
        )
        self.rebuild(run, events)
        self.runs[run.id] = run

    def rebuild(self, run: ModelRun, events: list[Any]) -> None:
        """Give a run a history, and what follows from it."""
        run.timers, run.cells, run.callbacks, run.events = {}, {}, {}, []
        run.cancelled, run.losses, run.beside = False, [], {}
        for event in events:
            self.append(run, event)
            match event:
                case history.CellSet(path, value) if path in run.search:
                    run.cells[path] = pack(value)
                case history.TimerStarted(path, due):
                    run.timers[path] = due
                case history.TimerFired(path) | history.SignalReceived(path):
                    run.timers.pop(path, None)
                case history.CallbackOpened(path, token, due, beat):
                    run.callbacks[path] = ModelCallback(token, due, beat, self.now)
                case history.CallbackEnded(path, ok, value):
                    if path in run.callbacks:
                        run.callbacks[path].outcome = repr((ok, value))
                case history.CancelRequested():
                    run.cancelled = True

    def members(self) -> list[int]:
        """Return the members that are up."""
        return [node for node, (_, is_up) in self.up.items() if is_up]

    # ------------------------------------------------------------------ schedules
    def schedule(self, name: str) -> ModelSchedule:
        """Return a schedule."""
        if name not in self.schedules:
            raise No("unknown_schedule")
        return self.schedules[name]

    def putschedule(self, command: commands.PutSchedule) -> None:
        """Store a schedule."""
        if not self.slots:
            raise No("wrong_group")
        spec = Spec(*unpack_record(command.spec))
        known = self.schedules.get(command.schedule)
        if known is not None and known.spec == spec:
            return
        if command.instead_of != (known.revision if known else 0):
            raise No("schedule_conflict")
        if known is None:
            known = ModelSchedule(command.schedule, spec, 0, 0)
            self.schedules[command.schedule] = known
        known.spec, known.revision = spec, self.index
        known.next = self.until(spec, command.next_at)

    @staticmethod
    def until(spec: Spec, at: int) -> int:
        """Return the next time, none behind the end."""
        if 0 < at < spec.start_at:
            raise No("usage")
        return 0 if spec.end_at and at > spec.end_at else at

    def pauseschedule(self, command: commands.PauseSchedule) -> None:
        """Pause."""
        known = self.schedule(command.schedule)

        def change() -> None:
            if not known.paused:
                known.left_out += bool(known.waiting) + len(known.late)
                known.paused, known.waiting, known.late = True, 0, []
                known.making_up = False

        self.once(known, command, change)

    def resumeschedule(self, command: commands.ResumeSchedule) -> None:
        """Resume."""
        known = self.schedule(command.schedule)

        def change() -> None:
            if known.paused:
                known.paused, known.next = False, self.until(known.spec, command.next_at)

        self.once(known, command, change)

    def dropschedule(self, command: commands.DropSchedule) -> None:
        """Drop."""
        known = self.schedules.get(command.schedule)
        if known is not None and command.revision not in (0, known.revision):
            raise No("schedule_conflict")
        self.schedules.pop(command.schedule, None)

    def backfill(self, command: commands.Backfill) -> None:
        """Start all of these."""
        known = self.schedule(command.schedule)
        if command.revision != known.revision:
            raise No("schedule_conflict")
        for at in command.times:
            self.fire(known, at, awaited=False)
        known.revision = self.index

    def fire(self, known: ModelSchedule, at: int, *, awaited: bool) -> None:
        """Start the run of a time."""
        run_id = f"{known.id}@1970-01-01T{at // 3_600_000:02}:{at // 60_000 % 60:02}:"
        run_id += f"{at // 1000 % 60:02}" + (f".{at % 1000:03}" if at % 1000 else "") + "Z"
        parent = Parent(known.id, 0, "", awaited, self.index)  # type: ignore[arg-type]
        spec = known.spec
        begin = Begin(run_id, parent.encode(), spec.name, spec.version, spec.input)  # type: ignore[arg-type]
        number = self.post(begin)
        known.fired += 1
        if awaited:
            known.current, known.begun = run_id, number

    def fired(self, command: commands.Fired) -> None:
        """Fire, wait, or leave out."""
        known = self.schedule(command.schedule)
        stale = command.revision != known.revision or known.paused or not known.next
        if stale or command.at != known.next:
            raise No("stale")
        if command.at > self.now:
            raise No("early")
        if command.next_at and command.next_at <= command.at:
            raise No("usage")
        spec, at = known.spec, command.at
        known.next = self.until(spec, command.next_at)
        if command.missed:
            known.left_out += command.missed
        elif spec.catch_up and self.now - at > spec.catch_up:
            known.left_out += 1
        elif spec.overlap in ("skip", "buffer_one") and self.now - at > schedules.LATE_MS:
            if known.current:
                known.late.append(at)
            else:
                self.fire(known, at, awaited=True)
                known.making_up = True
        elif spec.overlap.endswith("_other") and 0 < known.next <= self.now:
            known.left_out += 1
        elif spec.overlap == "allow":
            self.fire(known, at, awaited=False)
        elif not known.current:
            self.fire(known, at, awaited=True)
        elif spec.overlap == "skip" and not known.making_up and not known.late:
            known.left_out += 1
        elif spec.overlap in ("skip", "buffer_one"):
            known.left_out += bool(known.waiting)
            known.waiting = known.waiting or at
        else:
            known.left_out += bool(known.waiting)
            if not known.waiting:
                self.close_begun(known.current, known.begun, spec.overlap.removesuffix("_other"))
            known.waiting = at

    def scheduledended(self, command: commands.ScheduledEnded) -> None:
        """Go on with the run that waits."""
        known = self.schedules.get(command.schedule)
        if known is not None and known.current and known.current == command.run_id:
            known.current, known.begun, known.making_up = "", 0, False
            window = known.spec.catch_up or self.now
            late = [at for at in known.late if self.now - at <= window]
            known.left_out += len(known.late) - len(late)
            known.late = late
            if late and (not known.waiting or late[0] <= known.waiting):
                self.fire(known, late.pop(0), awaited=True)
                known.making_up = True
            elif known.waiting:
                self.fire(known, known.waiting, awaited=True)
                known.waiting = 0

    def notbegun(self, command: commands.NotBegun) -> None:
        """Count one run less."""
        message = self.send_queue.get(command.number)
        if isinstance(message, Begin):
            parent = parent_of(message.parent)
            assert parent is not None
            known = None if parent.path else self.schedules.get(parent.id)
            if known is not None and known.fired:
                known.fired -= 1

    # ------------------------------------------------------------------ from outside
    def known(self, run_id: str) -> ModelRun:
        """Return a run."""
        if run_id not in self.runs:
            raise No("result_expired" if run_id in self.removed else "unknown_run")
        return self.runs[run_id]

    def going(self, run: ModelRun) -> None:
        """Refuse a run that is over."""
        if run.ended is not None:
            raise No("run_ended")

    def cancel(self, command: commands.Cancel) -> None:
        """Ask once."""
        run = self.known(command.run_id)

        def change() -> None:
            if not run.cancelled:
                self.going(run)
                run.cancelled, run.fault = True, ""
                self.append(run, history.CancelRequested(command.reason))

        self.once(run, command, change)

    def terminate(self, command: commands.Terminate) -> None:
        """End a run."""
        run = self.known(command.run_id)

        def change() -> None:
            if run.end == "terminated":
                return
            self.going(run)
            event = history.RunEnded("terminated", ["Terminated", command.reason, {}])
            self.end(run, event)
            self.append(run, event)

        self.once(run, command, change)

    def skipstep(self, command: commands.SkipStep) -> None:
        """Skip a compensation that is not over, of a step that is done."""
        run = self.known(command.run_id)

        def change() -> None:
            self.going(run)
            events = [history.decode(data) for data in run.events]
            done = [e.path for e in events if isinstance(e, history.ActivityEnded)]
            over = [*done, *(e.path for e in events if isinstance(e, history.StepSkipped))]
            undo, _, path = command.step.partition("/")
            if undo != "undo" or path not in done or command.step in over:
                raise No("usage")
            self.append(run, history.StepSkipped(command.step, command.reason))

        self.once(run, command, change)

    def pause(self, command: commands.Pause) -> None:
        """Pause."""
        run = self.known(command.run_id)

        def change() -> None:
            self.going(run)
            if not run.paused:
                run.paused = True
                self.append(run, history.Paused(command.reason))

        self.once(run, command, change)

    def resume(self, command: commands.Resume) -> None:
        """Resume."""
        run = self.known(command.run_id)

        def change() -> None:
            self.going(run)
            run.fault = ""
            if run.paused:
                run.paused = False
                self.append(run, history.Resumed())

        self.once(run, command, change)

    def park(self, command: commands.Park) -> None:
        """Note what is wrong with the code."""
        run = self.runs.get(command.run_id)
        if run is None or run.end or not run.owner or run.epoch != command.epoch:
            raise No("stale")
        run.fault = command.reason

    def signal(self, command: commands.Signal) -> None:
        """Deliver a signal, once."""
        run = self.known(command.run_id)
        if command.signal_id not in run.seen:
            self.going(run)
            run.seen[command.signal_id] = command.name
            run.mail.setdefault(command.name, []).append((command.signal_id, command.payload))
        elif run.seen[command.signal_id] != command.name:
            raise No("run_conflict")

    def update(self, command: commands.Update) -> None:
        """Deliver an update, once."""
        run = self.known(command.run_id)
        if command.update_id not in run.answers:
            self.going(run)
            run.answers[command.update_id] = (command.name, None)
            box = run.updates.setdefault(command.name, [])
            box.append((command.update_id, command.payload))
        elif run.answers[command.update_id][0] != command.name:
            raise No("run_conflict")
        elif run.answers[command.update_id][1] is None:
            self.going(run)

    def callback(self, text: str) -> tuple[ModelRun, str, ModelCallback]:
        """Return what a token is of."""
        token = token_of(text)
        run = self.runs.get(token.run_id)
        if run is None:
            raise No("unknown_callback")
        record = run.callbacks.get(token.path)
        if record is None or record.token != text:
            raise No("callback_done" if token.generation < run.generation else "unknown_callback")
        return run, token.path, record

    def completecallback(self, command: commands.CompleteCallback) -> None:
        """Complete a callback, once."""
        run, path, record = self.callback(command.token)
        value: Any = unpack(command.value)
        if record.outcome == repr((command.ok, value)):
            return
        if record.outcome or run.ended is not None:
            raise No("callback_done")
        record.outcome = repr((command.ok, value))
        self.append(run, history.CallbackEnded(path, command.ok, value))

    def markcallback(self, command: commands.MarkCallback) -> None:
        """Refuse the holder of a pending callback, or accept it again. Either counts as a heartbeat."""
        run = self.runs.get(command.run_id)
        if run is None or run.end or run.epoch != command.epoch:
            raise No("stale")
        record = run.callbacks.get(command.path)
        if record and record.outcome == ("" if command.abandoned else "abandoned"):
            record.outcome, record.beaten = "abandoned" if command.abandoned else "", self.now

    def beatcallback(self, command: commands.BeatCallback) -> None:
        """Keep a callback alive."""
        run, _, record = self.callback(command.token)
        if record.outcome or run.ended is not None:
            raise No("callback_done")
        record.beaten = self.now

    # ------------------------------------------------------------------ children and messages
    def post(self, message: Begin | Say) -> int:
        """Put a message into the send queue."""
        self.posted += 1
        self.send_queue[self.posted] = message
        return self.posted

    def ask(self, run: ModelRun, event: history.ChildRequested) -> None:
        """Ask for a child."""
        parent = Parent(run.id, run.keys, event.path, not event.detached, self.index)  # type: ignore[arg-type]
        if event.id != f"{run.id}/{run.keys}/{event.path}" or event.path in run.children:
            raise No("usage")
        begin = Begin(event.id, parent.encode(), event.name, event.version, pack(event.input))  # type: ignore[arg-type]
        if run.keys != run.generation:
            begin = replace(begin, policy="resume_anew" if run.renewed else "resume")
        number = self.post(begin)
        if not event.detached or event.close != "abandon":
            run.children[event.path] = ModelChild(
                event.id, event.close, not event.detached, self.index, number
            )

    def leave(self, run: ModelRun, path: str) -> None:
        """Close a child."""
        child = run.children.pop(path, None)
        if child is None or child.close == "abandon":
            return
        self.close_begun(child.id, child.number, child.close)

    def close_begun(self, run_id: str, number: int, how: str) -> None:
        """Close a run, but not before it is known to have begun."""
        begin = self.send_queue.get(number)
        if isinstance(begin, Begin):
            self.send_queue[number] = replace(begin, then=how)
        else:
            self.close(run_id, how)

    def close(self, run_id: str, how: str) -> None:
        """Ask for another run to be closed."""
        kind = commands.Cancel if how == "cancel" else commands.Terminate
        why = "its parent ended, or waits for it no longer"
        self.post(Say(run_id, kind(run_id, why).encode()))  # type: ignore[arg-type]

    def tell(self, run: ModelRun, event: Any = None) -> None:
        """Tell the parent that a run has ended."""
        parent = parent_of(run.parent)
        if parent is None or not parent.awaited:
            return
        if event is None:
            event = history.decode(run.events[-1])
        self.send_queue.pop(run.untold, None)
        if not parent.path:
            over = commands.ScheduledEnded(parent.id, run.id)  # type: ignore[arg-type]
            run.untold = self.post(Say(parent.id, over.encode(), run.id))
            return
        done = commands.ChildEnded(
            parent.id,  # type: ignore[arg-type]
            parent.generation,
            parent.path,
            parent.asked,
            event.status == "completed",
            pack(event.value),
        )
        run.untold = self.post(Say(parent.id, done.encode(), run.id))

    def childended(self, command: commands.ChildEnded) -> None:
        """Give a parent the end of a child."""
        value: Any = unpack(command.value)
        run = self.runs.get(command.parent_id)
        child = None if run is None else run.children.get(command.path)
        if run is None or run.ended is not None or child is None:
            return
        if child.awaited and child.asked == command.asked:
            del run.children[command.path]
            self.send_queue.pop(child.number, None)
            self.append(run, history.ChildEnded(command.path, command.ok, value))

    def messagesdone(self, command: commands.MessagesDone) -> None:
        """Take messages out of the send queue."""
        for number in command.numbers:
            message = self.send_queue.pop(number, None)
            if isinstance(message, Begin) and message.then:
                asked = parent_of(message.parent)
                known = self.runs[asked.id].children if asked and asked.id in self.runs else {}
                again = known.get(asked.path) if asked else None
                if again is None or again.id != message.run_id:
                    self.close(message.run_id, message.then)
            for run in self.runs.values():
                if message is not None and run.untold == number:
                    run.untold = 0

    def delivered(self, command: commands.Delivered) -> str:
        """Take a command that comes out of a send queue, if no copy of it was dealt with."""
        if command.low > command.number:
            return "usage"
        if command.number < self.expected.get(command.group, 0):
            return "ok"
        self.passed(commands.Passed(command.group, command.low))
        try:
            inner = commands.decode(command.command)
        except UsageError:
            return "usage"
        if isinstance(inner, commands.Many | commands.Delivered):
            return "usage"
        self.origin = (command.group, command.number)
        answer = self.one(inner)
        self.origin = None
        return answer

    def passed(self, command: commands.Passed) -> None:
        """Move the fence of a group."""
        low = max(self.expected.get(command.group, 0), command.low)
        if low:
            self.expected[command.group] = low
        for run in self.runs.values():
            if run.origin and run.origin[0] == command.group and run.origin[1] < low:
                run.origin = ()

    # ------------------------------------------------------------------ owners
    def ownslots(self, _command: commands.OwnSlots) -> None:
        """Own every slot."""
        self.slots = True

    def chosen(self, command: commands.StartRun, up: list[int]) -> int:
        """Return the owner of a new run."""
        lacking = {
            node
            for node, name, version in self.lacking
            if (name, version) == (command.name, command.version)
        }
        able = [node for node in up if node not in lacking] or up
        return (
            command.owner
            if command.owner in able and command.owner not in lacking
            else home(command.run_id, able)
        )

    def publish(self, command: commands.Publish) -> None:
        """Note a member and give it the parked runs."""
        if not command.node:
            raise No("usage")
        if self.up.get(command.node, ("",))[0] != command.incarnation:
            for run in self.runs.values():
                if run.owner == command.node:
                    run.losses.append(self.now - 1)
        if self.up.get(command.node) != (command.incarnation, True):
            self.up[command.node] = (command.incarnation, True)
            self.lacking = [each for each in self.lacking if each[0] != command.node]
            for run in self.runs.values():
                if not run.end and not run.owner:
                    self.assign(run, command.node, [])

    def takeover(self, command: commands.TakeOver) -> None:
        """Spread the first runs of a lost member."""
        lost = command.lost
        if not lost:
            raise No("usage")
        if lost in self.up:
            if command.incarnation not in ("", self.up[lost][0]):
                raise No("stale")
            self.up[lost] = (self.up[lost][0], False)
        able = [node for node in command.members if self.up.get(node, ("", False))[1]]
        owned = sorted(i for i, run in self.runs.items() if run.ended is None and run.owner == lost)
        for run_id in owned[: command.limit]:
            self.lose(self.runs[run_id])
            self.assign(self.runs[run_id], home(run_id, able), [])

    def lose(self, run: ModelRun) -> None:
        """Note that what the owner of a run has under way is lost."""
        run.losses.append(max([self.now, *(at + 1 for at in run.losses)]))

    def handover(self, command: commands.HandOver) -> None:
        """Give a run to one member, or to whoever has not refused it."""
        run = self.runs.get(command.run_id)
        if run is None or run.ended is not None or run.epoch != command.epoch:
            raise No("stale")
        up = [node for node, (_, is_up) in self.up.items() if is_up]
        if command.to:
            if command.to not in up:
                raise No("stale")
            if command.cut:
                self.lose(run)
            self.assign(run, command.to, [])
            return
        if command.lacks and run.owner:
            self.lacking.append((run.owner, run.name, run.version))
        if command.cut:
            self.lose(run)
        refused = [*run.refused]
        if run.owner and run.owner not in refused:
            refused.append(run.owner)
        able = [node for node in up if node not in refused]
        self.assign(run, home(command.run_id, able), refused)

    def assign(self, run: ModelRun, owner: int, refused: list[int]) -> None:
        """Give a run another owner."""
        run.owner, run.epoch, run.refused = owner, self.index, refused

    def age(self) -> int:
        """Return how old the group is: no more than a minute older than when it was looked after."""
        at, age = self.older[-1]
        return age + min(self.now - at, 60_000)

    def forget(self, _command: commands.Forget) -> None:
        """Remove everything whose time is over."""
        age = self.age()
        self.older.append((self.now, age))
        for run in list(self.runs.values()):
            run.past = {
                n: (events, until) for n, (events, until) in run.past.items() if until > age
            }
            kept = run.ended is None or run.untold or run.origin
            if kept or run.ended_age + run.retention > age:
                continue
            del self.runs[run.id]
            until = run.ended_age + run.id_retention
            if "/" not in run.id and run.id_retention > run.retention:
                self.removed[run.id] = ModelRemoved(
                    run.name, run.given, run.request, run.end, run.generation, until
                )
        self.removed = {each: gone for each, gone in self.removed.items() if gone.until > age}


def unfinished(events: list[Any]) -> dict[str, Any]:
    """Return the children and callbacks that wait."""
    waiting = {}
    for event in events:
        kind = type(event).__name__
        if kind == "CallbackOpened" or (kind == "ChildRequested" and not event.detached):
            waiting[event.path] = event
        if kind in ("CallbackEnded", "ChildEnded", "ChildAbandoned"):
            waiting.pop(event.path, None)
    return waiting


WORLD = [
    "TimerFired",
    "SignalReceived",
    "UpdateAnswered",
    "ValueRecorded",
    "ChildEnded",
    "CallbackEnded",
]


def over(events: list[Any]) -> dict[str, bool]:
    """Return the steps of which somebody tried to take them back, and whether that went well."""
    found = {}
    for event in events:
        kind, path = type(event).__name__, getattr(event, "path", "")
        if kind in ("ActivityEnded", "StepSkipped") and path.startswith("undo/"):
            found[path[5:]] = kind == "StepSkipped" or event.ok
    return found


def is_done(event: Any, paths: set[str]) -> bool:
    """Tell whether an event is the end of one of these steps."""
    return isinstance(event, history.ActivityEnded) and event.path in paths


def failed_by(events: list[Any]) -> tuple[str, int]:
    """Return the step that is to be done again, and from where on in the history."""
    last = events[-1]
    kinds = [type(event).__name__ for event in events]
    if last.status != "failed":
        return "", kinds.index("CancelRequested") if "CancelRequested" in kinds else len(events) - 1
    for place in reversed(range(len(events) - 1)):
        event = events[place]
        if kinds[place] not in ("ActivityEnded", "ChildEnded", "CallbackEnded") or event.ok:
            continue
        if repr(event.value) != repr(last.value):
            continue
        opened = [
            number
            for number, other in enumerate(events)
            if kinds[number] == "CallbackOpened" and other.path == event.path
        ]
        return event.path, opened[0] if kinds[place] == "CallbackEnded" and opened else place
    undone, begins = over(events), len(events) - 1
    for place in reversed(range(len(events) - 1 if undone else 0)):
        kind, path = kinds[place], getattr(events[place], "path", "")
        if kind in ("ActivityEnded", "StepSkipped") and path.startswith("undo/"):
            begins = place
        elif kind in WORLD or (kind == "ActivityEnded" and events[place].ok and path not in undone):
            break
    if undone and begins == len(events) - 1:
        raise No("usage")
    return "", begins


def home(run_id: str, nodes: list[Any]) -> int:
    """Return the node with the greatest weight for a run, 0 without nodes."""
    weights = {n: blake2b(f"{n}/{run_id}".encode(), digest_size=8).digest() for n in nodes}
    return max(weights, key=lambda n: (weights[n], -n), default=0)
