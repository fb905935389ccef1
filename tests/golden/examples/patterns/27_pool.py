"""A pool of seats, and a job that holds one while it works.

The pool takes `acquire` only while a seat is free, so its mailbox is the waiting line. Each grant has a new ticket, so
a late or repeated `release` frees no other holder's seat.

A terminated run compensates nothing, but its children are cancelled. So a child holds the job's seat, and releases it
however the job ends. A retry of the job acquires one again. Never terminate the child itself: it would keep the seat.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from raftoral import (
    CallWorkflow,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    HistoryIsLong,
    Race,
    ReceiveSignal,
    RunRef,
    Saga,
    ThisRun,
    Update,
    workflow,
)


@dataclass(frozen=True)
class Acquire:
    who: str


@dataclass(frozen=True)
class Grant:
    seat: int
    ticket: int
    who: str


@dataclass(frozen=True)
class Release:
    ticket: int


def holders(cells: Mapping[str, Any]) -> Any:
    return cells["held"]


@workflow("patterns.pool", version=1, since=1, queries={"holders": holders})
def seat_pool(seats: int = 3, grants: list[Grant] | None = None, issued: int = 0) -> Flow[None]:
    held = yield from Checkpoint("held", grants or [], list[Grant])

    def grant(ask: Acquire) -> Grant:
        taken = [each.seat for each in held.value]
        return Grant(min(n for n in range(seats) if n not in taken), issued + 1, ask.who)

    while not (yield from HistoryIsLong()):
        release = ReceiveSignal("release", Release, unattended=True)
        if len(held.value) < seats:
            first = yield from Race(
                None, acquire=Update("acquire", Acquire, grant), release=release
            )
            message = first.value
        else:
            message = yield from release
        if isinstance(message, Acquire):
            yield from held.set([*held.value, grant(message)])
            issued += 1
        else:
            yield from held.set([each for each in held.value if each.ticket != message.ticket])
    yield from ContinueAsNew(seats, held.value, issued)


def measure(sample: str, pool: RunRef) -> Flow[str]:
    me = yield from ThisRun()
    acquire = pool.update("acquire", Acquire(me.id), returns=Grant, start=seat_pool, input=[3])
    mine = yield from acquire.undone_by(lambda grant: pool.signal("release", Release(grant.ticket)))
    work = Compute("reading", "lab.measure", sample, mine.seat).timeout("1h")
    reading: str = yield from work.idempotency_key(f"measure-{sample}")
    yield from pool.signal("release", Release(mine.ticket))
    return reading


@workflow("patterns.pool_holder", version=1, since=1)
def holder(sample: str, pool: str) -> Flow[str]:
    return (yield from Saga(measure(sample, RunRef(pool))))


@workflow("patterns.pool_job", version=1, since=1)
def job(sample: str, pool: str = "lab") -> Flow[str]:
    return (yield from CallWorkflow("reading", holder, sample, pool))
