"""The services that activities call. They outlive every node, deduplicate by idempotency key, and record all calls.

The options of a step say how its service behaves:

``script``
    One word for each of the first calls of the step; later ones succeed. ``no`` refuses and ``busy`` is unreachable,
    both without doing the work. ``lost`` does it and loses the response, ``hang`` responds very late, and ``big``
    returns more than can be stored. ``limited`` refuses and states a retry delay.
    Of the HTTP statuses, only ``500`` follows the work. With ``late_429`` and ``late_busy``, a second request is
    refused after the work, and with ``late_401`` it is denied. The activity raises an error that it does not
    declare before the work (``bug``), or has a ``late_bug`` after it.
``bare``
    The activity declares nothing; see also `Services.bare_release`. All others have ``retry=True``.
``takes``, ``beats``
    The duration in seconds, and whether the activity sends a heartbeat first.
``plain``, ``firm``
    A plain function runs in a thread and cannot be cancelled. A firm async one returns when it is cancelled.
``part``
    The activity remembers a part: the ``same`` in each attempt, a ``fresh`` one, or one that is too ``big``.
``large``
    The activity returns the `cargo` of that number, which a Python workflow also passes to it.
``mutates``
    The activity returns its key in a dict, with an empty list of ``notes``.
``emits``
    The activity emits a `Word` when it starts, in its part, and before it responds.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from raftoral import WorkflowFailed, activity, current_attempt, emit, remember
from raftoral.replay.activity.context import Pulse
from raftoral.values.limits import LARGE_BYTES_MAX
from tests.harness.runs.flows import cargo
from tests.harness.runs.reading import booking_key

SERVICES = ("work", "book", "unbook", "open", "close")
SUFFIXES = ("", "_plain", "_bare")
SECRET = "secret-"
"""The prefix of every payload."""
HANG_S = 12
TOO_BIG = "x" * LARGE_BYTES_MAX
RETRY_AFTER_S = 3


class LimitedError(Exception):
    """The refusal of a rate limit."""

    retry_after = RETRY_AFTER_S


class StatusError(Exception):
    """An HTTP response."""

    def __init__(self, behavior):
        super().__init__(behavior)
        self.status_code = int(behavior.removeprefix("late_"))


WITHOUT_WORK = ("no", "busy", "limited", "bug", "401", "409", "429", "503")
ERRORS = {
    **dict.fromkeys(("401", "409", "429", "500", "503", "late_401", "late_429"), StatusError),
    "bug": ValueError,
    "late_bug": KeyError,
    "late_busy": ConnectionRefusedError,
    "limited": LimitedError,
    "no": WorkflowFailed,
    "busy": ConnectionRefusedError,
    "lost": TimeoutError,
}


@dataclass
class Call:
    """One attempt of an activity, as its service saw it. Times are milliseconds."""

    service: str
    run: str
    path: str
    key: str
    attempt: int
    options: dict
    number: int
    """How many calls of this path of the run came before."""
    behavior: str
    started: int
    ended: int | None = None
    has_worked: bool = False
    returned: bool = False
    index: int = 0
    """Its position among all calls."""
    generation: int = 0
    """The generation in its idempotency key, which a retry may keep."""
    labels: dict | None = None
    booking: Any = None
    """The result of the step that it has compensated."""

    @property
    def seconds(self):
        """How long the service takes to respond."""
        return HANG_S if self.behavior == "hang" else self.options.get("takes", 0)

    @property
    def is_wrongly_declared(self):
        """Whether it raises an error after its work, although its step says that this error means no work."""
        declared = {*self.options.get("raises", ())}
        is_late = self.behavior.startswith("late_")
        return is_late and bool({"Exception", ERRORS[self.behavior].__name__} & declared)

    @property
    def part(self):
        """The name of the part that the attempt remembers."""
        return f"p{self.number}" if self.options["part"] == "fresh" else "p"

    @property
    def result(self):
        """What the service returns for its work: usually the key."""
        if "large" in self.options:
            return self.options.get("cargo") or cargo(self.options["large"])
        return {"key": self.key, "notes": []} if self.options.get("mutates") else self.key

    def speak(self, moment):
        """Emit a `Word`, if the step ``emits``. Must be called in the attempt."""
        if "emits" in self.options:
            attempt = current_attempt()
            step = f"{attempt.path}/{attempt.part}".removesuffix("/")
            emit(f"{SECRET} {self.index} {moment} {step}")


class Word(NamedTuple):
    """An item: the index of the call that emitted it, at which moment, and in which step or part."""

    call: int
    moment: str
    step: str

    @classmethod
    def parse(cls, text):
        """Return the word in an item's value."""
        _, call, moment, step = text.split(" ", 3)
        return cls(int(call), moment, step)


class Token(NamedTuple):
    """The token of a callback, as a run published it."""

    run: str
    path: str
    token: str


class Release(NamedTuple):
    """The compensation of a booking: by which run, under which idempotency key, and when."""

    run: str
    key: str
    at: int


class Services:
    """The state of all services. ``now`` returns milliseconds, and ``block`` sleeps in an activity's thread."""

    def __init__(self, now, block):
        self._now = now
        self._block = block
        self._counts = Counter()
        self.calls: list[Call] = []
        self.parts: list[tuple[Call, str]] = []
        """Each execution of a part, with its idempotency key."""
        self.tokens: list[Token] = []
        self.booked: dict[str, str] = {}
        """The run that made each booking, by idempotency key."""
        self.released: defaultdict[str, list[Release]] = defaultdict(list)
        self.leases: dict[tuple[str, str], bool] = {}
        """Whether the lease of a run and path is open."""
        self.unreachable = False
        """Set while a crashed node is being stopped, so that it starts nothing after its crash."""
        self.bare_release = ""
        """With ``keyless``, a bare activity does not read its key. With ``idempotent``, it is declared to be that."""

    def activities(self):
        """Return an async, a plain and a bare activity for each service, and the one that publishes tokens."""

        async def publish(token: str) -> None:
            attempt = current_attempt()
            self.tokens.append(Token(attempt.run_id, attempt.path.removesuffix("-publish"), token))

        pairs = [each for service in SERVICES for each in self._activities_of(service)]
        return [*pairs, activity("service.publish")(publish)]

    def _activities_of(self, service):
        async def awaited(options: Any, booking: Any = None) -> Any:
            if self.unreachable:
                await asyncio.Event().wait()
            with self.calling(service, options) as call:
                call.speak("start")
                if "part" in options:
                    await remember(call.part, self.speaking_part, call)
                self.perform(call, booking)
                try:
                    await asyncio.sleep(call.seconds)
                except asyncio.CancelledError:
                    if not options.get("firm"):
                        raise
                call.speak("end")
                return self.respond(call)

        def plain(options: Any, booking: Any = None) -> Any:
            if self.unreachable:
                raise ConnectionRefusedError("the node has crashed")
            with self.calling(service, options) as call:
                call.speak("start")
                if "part" in options:
                    remember(call.part, self.speaking_part, call)
                self.perform(call, booking)
                self._block(call.seconds)
                call.speak("end")
                return self.respond(call)

        yield activity(f"service.{service}", retry=True)(awaited)
        yield activity(f"service.{service}_plain", retry=True)(plain)
        is_declared = self.bare_release == "idempotent"
        yield activity(f"service.{service}_bare", idempotent=is_declared)(awaited)

    @contextmanager
    def calling(self, service, options):
        """Record the current attempt as a call of a service, and choose its behavior."""
        attempt = current_attempt()
        run, path = attempt.run_id, attempt.path
        release = self.bare_release if options.get("bare") else ""
        # The laws need the key even of an activity that does not read it.
        key = (replace(attempt, pulse=Pulse()) if release == "keyless" else attempt).idempotency_key
        if release == "idempotent":
            options = {**options, "idempotent": True}
        number = self._counts[run, path]
        self._counts[run, path] += 1
        behavior = [*options.get("script", [])[number:], "ok"][0]
        if self._cannot_refuse(behavior, run, key):
            behavior = "ok"
        call = Call(
            service, run, path, key, attempt.attempt, options, number, behavior, self._now()
        )
        call.index, call.generation = len(self.calls), attempt.generation
        call.labels = attempt.labels
        self.calls.append(call)
        try:
            yield call
        finally:
            call.ended = self._now()

    def _cannot_refuse(self, behavior, run, key):
        """A service does not refuse what it has done, and a fork may hold what its source has done."""
        if not run.startswith("f"):
            return behavior == "no" and any(
                each.has_worked for each in self.calls if each.key == key
            )
        return behavior in WITHOUT_WORK

    def is_hidden(self, key):
        """Return whether each call that worked under a key then raised an error that its step wrongly declares."""
        worked = [each for each in self.calls if each.key == key and each.has_worked]
        return bool(worked) and all(each.is_wrongly_declared for each in worked)

    def speaking_part(self, call) -> str:
        """Do the part of a call, in its attempt."""
        call.speak("part")
        return self._part(call)

    def _part(self, call) -> str:
        self.parts.append((call, current_attempt().idempotency_key))
        return TOO_BIG if call.options["part"] == "big" else "x"

    def perform(self, call, booking=None):
        """Do the work of a call, unless it is refused."""
        if call.options.get("beats"):
            current_attempt().heartbeat(call.number)
        if call.behavior in WITHOUT_WORK:
            return
        call.has_worked = True
        match call.service:
            case "book":
                self.booked.setdefault(call.key, call.run)
            case "unbook":
                release = Release(call.run, call.key, self._now())
                call.booking = booking or call.options["of"]
                self.released[booking_key(call.booking)].append(release)
            case "open":
                self.leases[call.run, call.path.removesuffix("-open")] = True

    def respond(self, call):
        """Return the result of a call, usually its key, or raise its error."""
        if call.behavior == "late_bug":
            return call.options["no such field"]
        if error := ERRORS.get(call.behavior):
            raise error(call.behavior if error is StatusError else "No")
        call.returned = True
        if call.service == "close":  # An interrupted call closes nothing.
            self.leases[call.run, call.path.removesuffix("-close")] = False
        if call.behavior == "big" and call.service == "work":
            return TOO_BIG
        return call.result
