"""A loop around a race of a date against messages that arrive faster than it takes them."""

import asyncio
from datetime import datetime, timedelta

import pytest

from raftoral import (
    ContinueAsNew,
    Now,
    Race,
    ReceiveSignal,
    Registry,
    Sleep,
    SleepUntil,
    Update,
    durable,
    testing,
)
from tests.runtime import executors
from tests.runtime.virtual_node import virtual_node

ARRIVALS_MS = range(100, 8_000, 400)
"""Six of them precede the date, and eight the first race after it."""


@durable
def desk(shape: str, served: int = 0, closes: datetime | None = None):
    """Serve one ticket a second, and return their number at closing time."""
    closes = closes or (yield from Now()) + timedelta(seconds=2.3)
    while True:
        ticket = Update("ticket") if shape == "update" else ReceiveSignal("ticket")
        if (yield from Race(None, ticket=ticket, close=SleepUntil(closes))).name == "close":
            return served
        served += 1
        yield from Sleep("1s")
        if shape == "generations":
            yield from ContinueAsNew(shape, served, closes)


DESK = """
workflow counter version 1 (shape: string) -> int {
  signal ticket()
  compute opened = now()
  var served = 0
  while served < 50 max 50 {
    race {
      on ticket { served = served + 1 }
      after until opened + 2300ms { return served }
    }
    sleep 1s
  }
  return served
}
"""


def tickets(kind=testing.Signal):
    """Return the stream of messages."""
    return [kind("ticket", None, after=f"{at}ms") for at in ARRIVALS_MS]


@pytest.mark.sampled
@pytest.mark.parametrize("shape", ["signal", "update", "generations"])
def test_a_date_yields_to_one_backlog(shape):
    """Every earlier message wins, and the rest of the stream does not."""
    sent = {"updates": tickets(testing.Request)} if shape == "update" else {"signals": tickets()}
    assert testing.run(desk, shape, **sent).result == 8


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "shape"), [("desk", "signal"), ("desk", "generations"), ("counter", "")]
)
@executors.run
async def test_a_date_yields_to_one_backlog_on_a_node(name, shape):
    """In Python and in `.rwf`."""
    async with virtual_node(Registry(workflows=[desk])) as node:
        if name == "counter":
            await node.deploy(DESK)
        await node.start(name, shape, id="r")
        for _ in range(14):
            await node.signal("r", "ticket", {})
            await asyncio.sleep(0.4)
        assert (await node.reaches("r", "completed")).result == 8


@pytest.mark.sampled
@pytest.mark.parametrize("limit", ["timeout", "sleep", "now", "same date"])
def test_a_polling_loop_gets_every_message(limit):
    """A zero timeout ends only at an empty mailbox, and a date that has fired yields to the next backlog."""

    @durable
    def polling():
        opened, taken = (yield from Now()), []
        for _ in range(len(ARRIVALS_MS) + 5):
            yield from Sleep("1s")
            if limit == "timeout":
                taken.append((yield from ReceiveSignal("ticket").timeout("0s", default=0)) is None)
                continue
            date = (yield from Now()) if limit == "now" else opened
            timer = Sleep("0s") if limit == "sleep" else SleepUntil(date)
            won = yield from Race(None, empty=timer, ticket=ReceiveSignal("ticket"))
            taken.append(won.name == "ticket")
        return taken

    taken = testing.run(polling, signals=tickets()).result
    assert sum(taken) == len(ARRIVALS_MS)
    assert all(taken[: len(ARRIVALS_MS)]) == (limit != "same date")
