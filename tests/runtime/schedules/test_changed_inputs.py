"""A schedule takes an input that a replay would count as equal, but that gives its workflow another value."""

from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from raftoral import Flow, Registry, Schedule, Sleep, durable
from raftoral.codec import pack_value
from raftoral.machines.context import CommandContext
from raftoral.runtime.base.routing import Routing
from raftoral.security.keys import create_ring
from raftoral.storage.memory import MemoryDisk, MemoryNodeStore
from tests.runtime.virtual_node import virtual_node
from tests.virtual import in_virtual_time


@dataclass
class Purge:
    """Has the fields of `Archive`."""

    days: int


@dataclass
class Archive:
    """Has the fields of `Purge`."""

    days: int


@dataclass
class Job:
    """Has a default."""

    days: int = 30


LaterJob = make_dataclass("Job", [("days", int, field(default=365))])
CHANGES = [
    (Purge(30), Archive(30)),
    tuple(datetime(2027, 1, 1, tzinfo=ZoneInfo(each)) for each in ("UTC", "Europe/London")),
    ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
]


@durable
def clean(_what: Purge | Archive | Job | datetime | dict[str, int]) -> Flow[None]:
    """End soon."""
    yield from Sleep("1ms")


def declared(what):
    return Schedule("s", clean, [what], when="@daily")


def has_input(view, what):
    return pack_value(view.spec.input) == pack_value(declared(what).spec.input)


@pytest.fixture(params=["plain", "encrypted"])
def release(request, tmp_path):
    """Starts a node with some schedules, always on one disk."""
    disk, options = MemoryDisk(), {}
    if request.param == "encrypted":
        create_ring(tmp_path / "keys.json")
        options["encryption"] = str(tmp_path / "keys.json")
    return lambda *schedules: virtual_node(
        Registry(workflows=[clean], schedules=schedules), store=MemoryNodeStore(disk), **options
    )


def as_in_2_0(monkeypatch):
    """Make the nodes and their groups put schedules as they do before the upgrade is finished."""
    for kind in (Routing, CommandContext):

        def supports(self, name, real=kind.supports):
            return name != "declared_schedules" and real(self, name)

        monkeypatch.setattr(kind, "supports", supports)


@pytest.mark.parametrize("is_finished", [True, False])
@in_virtual_time
async def test_a_put_stores_the_new_input(release, is_finished, monkeypatch):
    if not is_finished:
        as_in_2_0(monkeypatch)
    async with release() as node:
        for what in (each for change in CHANGES for each in change):
            view = await node.put_schedule("s", clean, [what], when="@daily")
            assert has_input(view, what)
            assert view.spec.catch_up_ms == declared(what).spec.catch_up_ms
            again = await node.put_schedule("s", clean, [what], when="@daily")
            assert again.revision == view.revision


def test_votes_differ_except_for_the_order_of_a_map():
    """That order may come from a set, and so differ between the nodes of one release."""
    changes = [(Job(), LaterJob()), ({1: 1}, {"1": 1}), *CHANGES]
    is_equal = [declared(old).digest == declared(new).digest for old, new in changes]
    assert is_equal == [False, False, False, False, True]


@in_virtual_time
async def test_a_release_with_another_input_ends_an_edit(release):
    async with release(declared(Purge(30))) as node:
        await node.put_schedule("s", clean, when="@weekly", edit=True)
    async with release(declared(Archive(30))) as node:
        view = await node.schedule("s")
        assert has_input(view, Archive(30))
        assert view.spec.when == "@daily"


@in_virtual_time
async def test_an_unchanged_schedule_of_2_0_keeps_its_revision_and_its_edit(release, monkeypatch):
    async with release() as node:
        with monkeypatch.context() as patch:
            as_in_2_0(patch)
            first = await node.put_schedule("s", clean, [Job()], when="@daily")
            await node.put_schedule("edited", clean, [Job()], when="@daily")
        await node.put_schedule("edited", clean, when="@weekly", edit=True)
        view = await node.put_schedule("s", clean, [Job()], when="@daily")
        assert (view.revision, view.next_at) == (first.revision, first.next_at)
        view = await node.put_schedule("edited", clean, [Job()], when="@daily")
        assert view.spec.when == "@weekly"
