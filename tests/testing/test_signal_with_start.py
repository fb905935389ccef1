"""Signals with start in the test world."""

import pytest

from raftoral import Compute, InvalidInput, ReceiveSignal, Registry, UsageError, activity, durable
from raftoral.testing import Signal, Takes, World, crash_at_every_event, run
from tests.runtime.virtual_node import compiled


@activity("mail")
def mail(user: str, events: list[int]) -> None:
    """Send a digest."""


@durable
def digest(user: str):
    """Collect events until none comes for an hour."""
    events = []
    while (event := (yield from ReceiveSignal("event", int).timeout("1h"))) is not None:
        events.append(event)
    yield from Compute("mail", mail, user, events)
    return events


OPTIONS = {
    "mocks": {mail: Takes("10m")},
    "signals": [
        Signal("event", n, after=after, start=True)
        for n, after in enumerate(["0s", "1m", "65m", "2d"])
    ],
}


def test_signals_during_and_after_the_end_are_received():
    """The third arrives while the first digest is being sent."""
    tested = run(digest, "ann", **OPTIONS)
    assert [args for _, args in tested.calls] == [("ann", [0, 1]), ("ann", [2]), ("ann", [3])]
    assert tested.result == [3]


@pytest.mark.long
def test_crashes_change_nothing():
    """The generations are the same after a crash at any event."""
    crash_at_every_event(digest, "ann", **OPTIONS)


@pytest.mark.parametrize("options", [{"start": digest}, {"start": True, "child": "step"}])
def test_a_test_starts_only_its_own_run(options):
    """Anything else is refused at once."""
    with pytest.raises(UsageError, match="only the run under test"):
        Signal("event", 1, **options)


def test_a_world_starts_an_absent_run():
    """The workflow is an object or a name, and the input is as in `start_run`."""
    source = """workflow one version 1 (base: int) -> int {
      signal item(n: int)
      await item as got
      return base + got.n
    }"""
    world = World(
        Registry(workflows=[digest], activities=[mail]), definitions=compiled(source), real=True
    )
    world.signal("d", "event", 1, start=digest, input="ann")
    for n in (1, 2):
        world.signal("o", "item", {"n": n}, start="one", input={"base": 10 * n})
    world.run()
    assert (world.result("d"), world.result("o")) == ([1], 22)
    with pytest.raises(InvalidInput, match="name its workflow"):
        world.signal("d", "event", 1, input=["ann"])
    with pytest.raises(InvalidInput, match="user"):
        world.signal("d", "event", 1, start=digest)
    with pytest.raises(UsageError, match="belongs to workflow one"):
        world.signal("o", "event", 1, start=digest, input=["ann"])
