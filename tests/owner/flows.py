"""The workflows of the transcripts."""

from __future__ import annotations

from typing import Any

from raftoral.registry.app import Registry
from raftoral.replay.effects import (
    Checkpoint,
    Compute,
    Flow,
    Parallel,
    Race,
    ReceiveSignal,
    Saga,
    Sleep,
    Update,
    durable,
)


@durable
def order() -> Flow[str]:
    """Two steps with a checkpoint in between."""
    status = yield from Checkpoint("status", "new")
    receipt = yield from Compute("pay", "payments.charge").retry(3)
    yield from status.set("paid")
    yield from Compute("ship", "parcels.send").at_most_once()
    return str(receipt)


@durable
def either() -> Flow[Any]:
    """A signal or an update, twice."""
    first = yield from Race("one", ReceiveSignal("say", str), Update("ask", str))
    second = yield from Race("two", ReceiveSignal("say", str), Update("ask", str))
    return [first.value, second.value]


@durable
def trip() -> Flow[str]:
    """Book in time or not at all."""
    booked = Compute("room", "rooms.book").compensate("rooms.cancel")
    won = yield from Race("first", booked=booked, late=Sleep("1s"))
    return str(won.name)


@durable
def both() -> Flow[Any]:
    """A step beside a signal."""
    return (yield from Parallel("all", Compute("work", "work"), ReceiveSignal("say", str)))


@durable
def copying() -> Flow[Any]:
    """One long step that is attempted again and again."""
    return (yield from Compute("copy", "files.copy").retry(99, first="1s", longest="1s"))


@durable
def queued() -> Flow[Any]:
    """A step that waits in a queue, tried twice."""
    return (yield from Compute("mail", "mails.send").retry(2, first="1s").queue("emails"))


@durable
def single() -> Flow[Any]:
    """A booking that may be attempted only once."""
    room = Compute("room", "rooms.book").at_most_once().compensate("rooms.cancel")
    return (yield from Saga(room))


registry = Registry(workflows=[order, either, trip, both, copying, queued, single])
