"""Queues: limits for calls that many runs make, in the whole cluster."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from hashlib import sha256
from typing import Final, NamedTuple

from raftoral.errors import UsageError
from raftoral.ids import Millis
from raftoral.replay.effects.base import KEY_LENGTH_MAX, Span, as_span, check_key, positive
from raftoral.values import millis_of

NO_LIMIT: Final = 2**31
"""Stands for "as many as there are"; nothing comes near it."""

RATE_MAX: Final = 10_000
"""How many begins a rate may allow in its time: the group remembers when each of them was."""

PRIORITY: Final = 5
PRIORITY_LAST: Final = 9
"""Priorities are from 1, which goes first, to 9."""


class Limits(NamedTuple):
    """What a queue allows: see `Queue`. ``per`` are milliseconds."""

    concurrency: int = NO_LIMIT
    rate: int = NO_LIMIT
    per: Millis = Millis(1_000)
    per_key: int = NO_LIMIT

    def __str__(self) -> str:
        return ",".join(map(str, self))

    @classmethod
    def parse(cls, text: str) -> Limits:
        """Return the limits that `str` has written; `UsageError` for another text."""
        try:
            concurrency, rate, per, per_key = map(int, text.split(","))
        except ValueError:
            raise UsageError(f"{text!r:.60} are not the four limits of a queue") from None
        limits = cls(concurrency, rate, Millis(per), per_key)
        limits.check()
        return limits

    def check(self) -> None:
        """Raise `UsageError` for limits that cannot be kept."""
        if any(type(each) is not int for each in self):
            raise UsageError("the limits of a queue are whole numbers, or None")
        if not 0 <= self.concurrency <= NO_LIMIT:
            raise UsageError("the concurrency of a queue is 0 (nothing begins) or more")
        if not (1 <= self.rate <= RATE_MAX or self.rate == NO_LIMIT) or self.per < 1:
            raise UsageError(
                f"a rate is from 1 to {RATE_MAX:,} calls in a time that is longer than nothing"
            )
        if not 1 <= self.per_key <= NO_LIMIT:
            raise UsageError("a queue lets at least 1 call of each key run")


@dataclass(frozen=True, slots=True)
class Queue:
    """Limits for all calls in the cluster that wait in the queue ``name``.

    ``Queue("emails", concurrency=10, rate=100, per="1m", per_key=1)``: at most 10 calls run at once, 100
    start in any minute, and 1 runs for each key, such as a customer. None: no such limit. An
    activity gets its queue by ``@activity("send", queue=emails)``, one call by
    ``Compute("mail", send, order).queue(emails, key=order.customer)``.

    What is set while the cluster runs (`raftoral queues set`) holds until the code declares other limits than
    before. `UsageError` for invalid limits.
    """

    name: str
    concurrency: int | None = None
    rate: int | None = None
    per: Span = timedelta(seconds=1)
    per_key: int | None = None

    def __post_init__(self) -> None:
        check_key(self.name, "a queue")
        object.__setattr__(self, "per", positive(self.per, "the time of a rate"))
        self.limits.check()

    @property
    def limits(self) -> Limits:
        """Return the limits as they are stored."""
        counts = (self.concurrency, self.rate, self.per_key)
        concurrency, rate, per_key = (NO_LIMIT if each is None else each for each in counts)
        return Limits(concurrency, rate, Millis(millis_of(as_span(self.per))), per_key)


class Place(NamedTuple):
    """Where a call waits until it may run: in which queue, for which key, how urgently.

    ``declared`` is the queue with its limits, if the code has them there.
    """

    queue: str
    key: str = ""
    priority: int = PRIORITY
    declared: Queue | None = None


def queue_key(key: str) -> str:
    """Return what a queue counts by for any text: the text, or the digest of a long or unprintable one."""
    if len(key) <= KEY_LENGTH_MAX and key.isprintable():
        return key
    return f"sha256:{sha256(key.encode(errors='surrogatepass')).hexdigest()}"


def place_in(queue: Queue | str, key: object = "", priority: int = PRIORITY) -> Place:
    """Return a place in a queue; `UsageError` for a key or a priority that there is not."""
    if isinstance(key, bool) or not isinstance(key, str | int):
        raise UsageError(f"the key of a queue is a text or a whole number, not {key!r:.60}")
    if type(priority) is not int or not 1 <= priority <= PRIORITY_LAST:
        raise UsageError(
            f"a priority is from 1, which goes first, to {PRIORITY_LAST}, not {priority!r:.60}"
        )
    key = queue_key(str(key))
    if isinstance(queue, Queue):
        return Place(queue.name, key, priority, queue)
    return Place(check_key(queue, "a queue"), key, priority)
