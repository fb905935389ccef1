"""A run's message reaches a target that has another version than the sender was written for."""

import asyncio

import pytest

from raftoral import Registry, RunRef, durable
from raftoral.lang.compile import Source, compile_source
from raftoral.registry.definition import rwf_definition
from raftoral.security.keys import create_ring
from raftoral.testing import World
from tests.runtime.control.ask_flows import cluster
from tests.runtime.control.asks import virtual

SHELF = """record Book { title: string ADDED }
enum Cover { Soft, Hard(grams: int ADDED) }
workflow shelf version NUMBER () {
  update put(books: map<string, list<Book>>?, cover: Cover ADDED) -> int
  while true max 9 { await put answer NUMBER }
}
"""
OLD = SHELF.replace("ADDED", "").replace("NUMBER", "1")
NEW = SHELF.replace("ADDED", ", copies: int = 1, note: string?").replace("NUMBER", "2")
CLERK = """workflow clerk version 1 (id: string) -> int {
  let book = Book(title: "Emma")
  send version = shelf(id).put({"a": [book]}, Cover.Hard(grams: 3)) with start ()
  return version
}
"""


@durable
def donor(fields: dict):
    """Send further fields."""
    return (yield from RunRef("s").update("put", {"cover": "Soft", **fields}))


@pytest.mark.long
@virtual
async def test_only_added_defaults_are_omitted():
    """At any depth, and from a sender in either language."""
    async with cluster(registry=Registry(workflows=[donor])) as node:
        await node.deploy(OLD)
        await node.start("shelf", id="s")
        await node.deploy(NEW + CLERK)
        await node.start("clerk", "s", id="rwf")
        await node.start(donor, {"copies": 1}, id="python")
        for run in ("rwf", "python"):
            assert (await node.reaches(run, "completed")).result == 1
        for number, fields in enumerate([{"copies": 2}, {"copies": True}, {"other": None}]):
            await node.start(donor, fields, id=f"r{number}")
            if number:
                assert "InvalidInput" in (await node.reaches(f"r{number}", "parked")).reason
            else:
                assert "Migrate the target" in (await node.reaches(f"r{number}", "parked")).reason
            await node.cancel(f"r{number}")


@durable
def patron(fields: dict, start: str | None = None):
    """Like `donor`, and perhaps start the target."""
    return (yield from RunRef("s").update("put", {"cover": "Soft", **fields}, start=start))


@pytest.mark.parametrize("encrypted", [False, True])
@virtual
async def test_a_sender_parks_until_its_target_is_migrated(tmp_path, encrypted):
    """A message that fits no version parks for another reason."""
    create_ring(keys := tmp_path / "keys")
    encryption = str(keys) if encrypted else None
    async with cluster(registry=Registry(workflows=[patron]), encryption=encryption) as node:
        await node.deploy(OLD)
        await node.start("shelf", id="s")
        await node.deploy(NEW)
        await node.start(patron, {"other": 1}, id="wrong")
        assert "after a deploy" in (await node.reaches("wrong", "parked")).reason
        await node.cancel("wrong")
        for run, start in [("plain", None), ("starts", "shelf"), ("cancel", None)]:
            await node.start(patron, {"copies": 2}, start, id=run)
            await node.reaches(run, "parked")
        await node.resume("plain")
        await asyncio.sleep(40)
        assert "Migrate the target" in (await node.show("plain")).reason
        await node.cancel("cancel")
        await node.reaches("cancel", "cancelled")
        await node.migrate("s", 2)
        for run in ("plain", "starts"):
            await node.resume(run)
            assert (await node.reaches(run, "completed")).result == 2


def test_a_world_omits_them_too():
    """As a cluster does."""
    units = [
        unit for text in (OLD, NEW + CLERK) for unit in compile_source(Source("x.rwf", text)).units
    ]
    world = World(Registry(), definitions=[*map(rwf_definition, units)], real=True)
    world.start("shelf", {}, run_id="s", version=1)
    run = world.start("clerk", {"id": "s"})
    world.run()
    assert world.result(run) == 1


@virtual
async def test_a_live_target_does_not_need_the_version_to_start():
    """An absent one does."""
    async with cluster() as node:
        await node.deploy(OLD + CLERK)
        await node.deploy(NEW)
        await node.start("shelf", id="live")
        for state in ("retiring", "removed"):
            await node.set_version("shelf", 1, state)
        for target in ("live", "absent"):
            await node.start("clerk", target, id=f"to-{target}")
        assert (await node.reaches("to-live", "completed")).result == 2
        assert "UnknownDefinition" in (await node.reaches("to-absent", "parked")).reason
        await node.cancel("to-absent")
