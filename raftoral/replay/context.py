"""What an activity may know about its own attempt: the owner provides it, a replay does not."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, Protocol

from raftoral.codec import VALUE_DEPTH_MAX, pack, pack_value, unpack
from raftoral.errors import InvalidInput, LimitExceeded, UsageError
from raftoral.replay.history import PARTS_TO_REDO
from raftoral.replay.remembered import Memory
from raftoral.replay.rules import CURRENT, Rules

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

    from raftoral.ids import Epoch, RunId
    from raftoral.values import Value

DETAILS_BYTES_MAX: Final = 16 * 1024
"""The largest size of the details in one heartbeat: they may come to stand in a history."""

DETAILS_DEPTH_MAX: Final = VALUE_DEPTH_MAX - 2
"""They are recorded inside the details of a failure."""

LAST_HEARTBEAT: Final = "last_heartbeat"
"""The name under which a failure's details keep the last heartbeat of its attempt."""


class ResultAccess(Protocol):
    """What an activity needs in order to keep a copy of its result outside the history."""

    incarnation: str
    """Distinguishes the run from earlier and later ones with the same id."""

    def is_awaited(self) -> bool:
        """Return whether the step of a cancelled attempt is still open, so that another attempt may follow."""

    def seal(self, data: bytes, function: str) -> Future[bytes]:
        """Return a packed result as it may be stored: encrypted if the run is.

        ``function`` is the qualified name of what returned it. If that is the activity itself, a result that the
        workflow would reject fails here with ``BadResult``.
        """

    def open(self, stored: bytes) -> Future[bytes]:
        """Return the packed result that `seal` was given."""


class Pulse:
    """What an attempt under way and its owner exchange, from any thread, without a wake-up."""

    __slots__ = ("beaten_at", "cancelled", "clock", "results", "told")

    def __init__(
        self, clock: Callable[[], float] = lambda: 0.0, last_heartbeat: Value = None
    ) -> None:
        """``clock`` gives monotonic seconds; ``last_heartbeat`` counts until the next one."""
        self.clock = clock
        self.beaten_at = clock()
        self.told = b"" if last_heartbeat is None else pack(last_heartbeat)
        self.cancelled = False
        self.results: ResultAccess | None = None

    def beat(self, packed: bytes) -> None:
        """Note that the attempt is alive, and its packed details (empty: no new ones)."""
        self.told = packed or self.told
        self.beaten_at = self.clock()


@dataclass(frozen=True, slots=True)
class ActivityContext:
    """One attempt of one activity.

    ``generation`` is that in its idempotency key, which a retry of the run keeps. ``attempt``
    counts from 1, also those whose owner was lost in the middle; ``epoch`` only grows when another
    node takes the run over, so it can fence off a late predecessor. ``last_heartbeat`` holds the
    last details that an earlier attempt reported, or None. If the owner was lost, it is up to 2
    seconds old. ``part`` names the part of the work that is being done, see `remember`; it is empty
    outside any.
    """

    run_id: RunId
    generation: int
    path: str
    attempt: int
    epoch: Epoch
    last_heartbeat: Value = None
    key: str | None = None
    pulse: Pulse = field(default_factory=Pulse, repr=False, compare=False)
    part: str = ""
    memory: Memory = field(default_factory=Memory, repr=False, compare=False)
    rules: Rules = field(default=CURRENT, repr=False, compare=False)

    @property
    def idempotency_key(self) -> str:
        """Return the key that stays the same when this step is attempted again.

        It is the step's own, or else ``run id/generation/path``, and inside a part the name of that
        after it: a service that deduplicates by it does the work once.
        """
        key = self.key or f"{self.run_id}/{self.generation}/{self.path}"
        return f"{key}/{self.part}" if self.part else key

    def heartbeat(self, details: Any = None) -> None:
        """Report that this attempt is alive, and its progress, which the next attempt can read.

        You can call this from any thread, as often as you like: it is written every 2 seconds at
        most. ``details`` is any value that can be stored, up to 16 KiB, else `InvalidInput` or
        `LimitExceeded`; None keeps the ones before.
        """
        plain = self.rules.values.progress(details)
        packed = b""
        if plain is not None:
            packed = pack(plain, bytes_max=DETAILS_BYTES_MAX, depth_max=DETAILS_DEPTH_MAX)
        self.pulse.beat(packed)

    def forget(self, part: str) -> None:
        """Have the next attempt do a part of this one again, because its result led to a failure.

        It forgets the parts inside it too, and nothing if this attempt succeeds. Inside a part, ``part`` is the
        name inside that one. `UsageError` if this attempt has no such part.
        """
        self.memory.forget(self.inside(part).part)

    def inside(self, part: str) -> ActivityContext:
        """Return the context for the work of a part of this one."""
        return replace(self, part=f"{self.part}/{part}" if self.part else part)

    @property
    def cancelled(self) -> bool:
        """Return whether the result of this attempt is no longer needed.

        A plain function looks at it now and then and returns or raises; after 5 s it is not waited
        for. A coroutine function is cancelled as a task is.
        """
        return self.pulse.cancelled


attempt_context: ContextVar[ActivityContext] = ContextVar("attempt_context")


def current() -> ActivityContext:
    """Return the context of the attempt that calls this; `UsageError` outside an activity."""
    try:
        return attempt_context.get()
    except LookupError:
        raise UsageError("only an activity that a node runs has an attempt") from None


def for_next_attempt(failure: list[Value], told: bytes, context: ActivityContext) -> list[Value]:
    """Return a stored failure with what the next attempt needs of this one.

    That is its last heartbeat, packed in ``told``, and the parts that are to be done again.
    """
    name, message, details, *where = failure
    more: dict[str, Value] = {LAST_HEARTBEAT: unpack(told)} if told else {}
    if context.memory.redo:
        more[PARTS_TO_REDO] = [*context.memory.redo]
    if not more or not isinstance(details, dict):
        return failure
    whole: list[Value] = [name, message, {**details, **more}, *where]
    try:
        pack_value(whole)
    except (InvalidInput, LimitExceeded):
        more |= {key: value for key, value in details.items() if key == "outcome"}
        return [name, f"{message!s} (its fields are left out: they are too large)", more, *where]
    return whole


def heartbeat_of(failure: list[Value]) -> Value:
    """Return the last heartbeat of the failed attempt; None if there is none."""
    details = failure[2]
    return details.get(LAST_HEARTBEAT) if isinstance(details, dict) else None
