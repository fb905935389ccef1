"""``on_newest`` respects the limits of the fields of the newest version's classes."""

from dataclasses import dataclass
from typing import Annotated

import msgspec
import pytest
from pydantic import BaseModel, Field

from raftoral import ContinueAsNew, Flow, Registry, durable
from raftoral.testing import World


class Plan(BaseModel):
    """Has no limit."""

    every: int


class Model(BaseModel):
    """Has a limit."""

    every: int = Field(ge=60)


@dataclass
class Data:
    """Has a limit."""

    every: Annotated[int, msgspec.Meta(ge=60)]


def final_version(old_kind, new_kind, make):
    """Return the version on which the second generation runs, whose input is the result of ``make``."""

    def old(plans: list[old_kind]) -> Flow[int]:
        if not plans:
            yield from ContinueAsNew([make()]).on_newest()
        return 1

    def new(plans: list[new_kind]) -> Flow[int]:
        yield from ()
        return 2 * len(plans)

    versions = [durable("watch")(old), durable("watch", version=2, since=2)(new)]
    world = World(Registry(workflows=versions), real=True)
    world.start(versions[0], [], version=1)
    world.run()
    return world.result()


@pytest.mark.sampled
@pytest.mark.parametrize("kind", [Model, Data, Model | None])
@pytest.mark.parametrize(("every", "version"), [(1, 1), (60, 2)])
def test_a_run_stays_if_a_field_breaks_a_limit_of_another_class(kind, every, version):
    """That class has never validated the value."""
    assert final_version(Plan, kind, lambda: Plan(every=every)) == version


def test_a_run_moves_if_both_versions_have_the_same_class():
    """Tightening a limit is safe for stored objects."""
    assert final_version(Model, Model, lambda: Model.model_construct(every=1)) == 2
