"""A race that is decided while the test world records a part of one of its attempts."""

from __future__ import annotations

from raftoral import RESULT, Compute, Race, Random, Registry, Saga, Workflow, remember
from raftoral.testing import World


def _quick():
    yield from Random(10, "first")
    yield from Random(10, "second")


def _book(name):
    yield from Compute(name, "book", name).compensate("unbook", RESULT)


def _race():
    def body():
        return (yield from Race("race", _book("seat"), _quick())).value

    yield from Saga(body())


def test_a_loser_that_was_recording_a_part_is_compensated():
    """Its attempt is in flight, so the world waits for it as a node does."""
    booked = []

    def book(name):
        for part in "abc":
            remember(part, str)
        booked.append(name)
        return name

    registry = Registry(workflows=[Workflow("race", 1, _race)], lint=False)
    world = World(registry, mocks={"book": book, "unbook": booked.remove}, real=True)
    world.start("race")
    world.run()
    assert world.status("run") == "completed"
    assert [name for name, _ in world.attempts_made] == ["book", "unbook"]
    assert booked == []
