"""A test calls nothing real unless it asks for that."""

import pytest

from raftoral import Compute, Registry, UsageError, activity, durable
from raftoral.testing import World, run

rung = []


@activity("bell.ring")
def ring() -> None:
    """Stand for something outside."""
    rung.append(1)


@durable
def visit(by_name: bool):
    """Ignore each failure."""
    try:
        yield from Compute("ring", "bell.ring" if by_name else ring).best_effort()
    except Exception:
        return


@pytest.mark.parametrize("by_name", [False, True])
def test_an_activity_without_a_mock_ends_the_test_of_a_world(by_name):
    """The workflow cannot catch that."""
    rung.clear()
    world = World(Registry.of(visit, ring), mocks={"bell.rign": None})
    world.start(visit, by_name)
    with pytest.raises(UsageError, match=r"bell.ring, which is not mocked.*real=True"):
        world.run()
    assert not rung
    world = World(Registry.of(visit, ring), real=True)
    world.start(visit, by_name)
    world.run()
    assert rung == [1]


def test_a_path_is_no_child():
    """The refusal names the function that loads it."""
    with pytest.raises(UsageError, match=r"'rules.rwf' is not a workflow.*`rwf\(path\)`"):
        run(visit, False, children=["rules.rwf"])
