"""Random stories of a lost disk, and the workflow that plays their programs.

Time is in hours. Requests come at full hours and timers are due at half hours, so their order is never a race.
"""

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from random import Random
from typing import NamedTuple

from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    Race,
    ReceiveSignal,
    Sleep,
    SleepUntil,
    durable,
)


class Stage(NamedTuple):
    """A wait, and then a payment whose key has the wait's outcome. ``hours`` is a span or a date."""

    kind: str
    hours: float = 0
    is_booked: bool = True
    child: tuple = ()


@dataclass
class Order:
    """A top-level run, and the hours of its requests. Only the last two kinds bypass the outbox."""

    id: str
    hour: int
    stages: list[Stage]
    delay: float = 0
    limit: float = 0
    signals: list[int] = field(default_factory=list)
    cancelled_at: int | None = None
    """The operator repeats this request."""
    withdrawn_at: int | None = None
    """Nobody repeats this one."""


@dataclass
class Story:
    """What happens around one loss. ``copy`` is the command that reads the copy from the hour ``backup``."""

    groups: int
    copy: str
    is_copied_at_rest: bool
    backup: int
    loss: int
    restore: int
    end: int
    restarts: bool
    restores: int
    orders: list[Order] = field(default_factory=list)
    outage: int = 0
    """For how many hours from ``loss`` on the node is down in another play, in which it keeps its disk."""
    dump: int | None = None
    """With `missing_rows="park"`, the hour to which the database goes back at ``loss`` in another play."""

    @property
    def loses_nothing(self):
        """Whether nothing came after the backup."""
        return self.is_copied_at_rest and self.backup == self.loss


def generate(seed):
    """Return the story of a seed."""
    random = Random(seed)
    backup = random.randint(0, 3)
    loss = backup + random.choice((0, 1, 2, 3))
    restore = loss + random.choice((0, 1, 3))
    story = Story(
        groups=random.choice((1, 2, 6)),
        copy=random.choice(("restore", "restore", "recover")),
        is_copied_at_rest=random.random() < 0.7,
        backup=backup,
        loss=loss,
        restore=restore,
        end=restore + 3,
        restarts=random.random() < 0.3,
        restores=random.choice((1, 1, 1, 2)),
    )
    story.orders = [_order(random, story, f"o{n}") for n in range(random.choice((5, 15, 30)))]
    story.outage = random.randint(1, 3)
    if random.random() < 0.5:
        story.dump = random.randint(0, loss)
    return story


def _order(random, story, id):
    if story.backup < story.loss and random.random() < 0.1 and story.is_copied_at_rest:
        at = random.randint(story.backup + 1, story.loss)
        stages = [Stage("work"), Stage("deadline", random.randint(at, story.end - 1) + 0.5)]
        return Order(id, random.randint(0, story.backup), stages, withdrawn_at=at)
    hour = random.randint(0, story.loss)
    order = Order(id, hour, _stages(random, hour, depth=0))
    order.signals = [at for at in range(hour, story.end) if random.random() < 0.35]
    if random.random() < 0.3:
        order.delay = random.randint(0, 3) + 0.5
        if random.random() < 0.4:
            order.cancelled_at = random.randint(hour, min(story.loss, int(hour + order.delay)))
    if random.random() < 0.2:
        order.limit = random.randint(1, 6) + 0.25
    return order


def _stages(random, date, depth):
    kinds = ["work", "signal", "signal", "sleep", "timeout", "date", "deadline", "deadline"]
    kinds += ["child", "stoppable"] if depth < 2 else []
    stages = []
    for kind in random.choices(kinds, k=random.randint(1, 4 - depth)):
        child = _stages(random, date, depth + 1) if kind in ("child", "stoppable") else ()
        date += random.randint(0, 2)
        hours = random.randint(0, 2) if kind in ("sleep", "timeout") else date
        stages.append(Stage(kind, hours + 0.5, random.random() < 0.7, tuple(child)))
    return stages


def as_input(stages):
    """Return stages as plain lists."""
    return [[*each[:3], as_input(each.child)] for each in stages]


@durable("order")
def play(id: str, origin: datetime, stages: list) -> Flow[list[str]]:
    """Pass the stages, and return their outcomes. Some orders end with a step that is not idempotent."""
    outcomes = []
    for number, (kind, hours, is_booked, child) in enumerate(stages):
        name, span = f"stage{number}", timedelta(hours=hours)
        if kind in ("child", "stoppable"):
            call = CallWorkflow(name, play, f"{id}.{number}", origin, child)
            outcome = yield from _wait_for_child(kind, name, call)
        else:
            outcome = yield from _wait(kind, name, span, origin + span)
        key = f"{id} {number} {outcome}"
        yield from Compute(f"pay{number}", "pay").idempotency_key(key)
        if is_booked:
            yield from Compute(f"book{number}", "book", key)
        outcomes.append(str(outcome))
    if "." not in id and not is_booked:
        yield from Compute("ship", "ship", id)
    return outcomes


def _wait_for_child(kind, name, call):
    if kind == "child":
        return len((yield from call))
    return (yield from Race(name, stop=ReceiveSignal("stop", str), done=call.best_effort())).name


def _wait(kind, name, span, date):
    signal = ReceiveSignal("go", str)
    match kind:
        case "signal":
            return (yield from signal)
        case "timeout":
            return (yield from signal.timeout(span))
        case "deadline":
            return (yield from Race(name, go=signal, due=SleepUntil(date))).value
        case "sleep":
            yield from Sleep(span)
        case "date":
            yield from SleepUntil(date)
    return None
