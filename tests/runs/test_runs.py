"""A few of the workflows of `make fuzz LAYER=runs`, the same each time."""

from __future__ import annotations

import pytest

from tests.runs.laws import LEFT
from tests.runs.places import PLACES, in_world
from tests.runs.stories import story
from tests.sim.mutants import planted
from tests.sim.stack.mutants import OWNER_MUTANTS

STORIES = [story(seed) for seed in range(20)]

NODE = [pytest.mark.processes, pytest.mark.xdist_group("processes")]


@pytest.mark.parametrize(
    "place",
    ["world", pytest.param("node", marks=NODE), pytest.param("encrypted", marks=NODE), "cluster"],
)
def test_workflows_by_chance_keep_the_laws(place: str) -> None:
    """Each run ends, goes the same way in the test world, and leaves nothing booked that it lost."""
    assert PLACES[place](STORIES, 1) == {one.id: [] for one in STORIES}


def test_a_mistake_of_the_owner_is_found() -> None:
    """Where attempts that may have worked are cut off, what they booked stays booked."""
    (cut_off,) = [each for each in OWNER_MUTANTS if each.name == "cut off what may have worked"]
    with planted(cut_off):
        found = in_world(STORIES, 1)
    assert any(trouble.startswith(LEFT) for each in found.values() for trouble in each)
