"""Programs that were stored in edition 1 run with the declarations that they rely on."""

from dataclasses import replace

import pytest

from raftoral import Registry, activity
from raftoral.lang.compile import compile_source
from raftoral.lang.earlier_programs import as_stored
from raftoral.lang.source import Source
from raftoral.registry.definition import rwf_definition
from raftoral.testing import World

PROGRAM = """
error Busy
activity seat.book() timeout 5s idempotent
activity seat.release() {raises} timeout 5s idempotent
activity card.charge() raises Busy timeout 5s idempotent
workflow trip version 1 () -> string {{
  try {{
    saga {{
      compute seat.book() compensate seat.release()
      compute card.charge()
    }}
  }} catch Busy {{ return "undone" }}
  return "booked"
}}
"""


class Busy(Exception):
    """The service asks for patience."""


@pytest.mark.parametrize("raises", ["", "raises Busy"])
def test_a_compensation_is_held_after_an_error_that_the_program_catches(raises):
    """The handler is meant for the steps, so the saga must not give up."""
    releases = []

    def release():
        releases.append(None)
        if len(releases) < 2:
            raise Busy

    def charge():
        raise Busy

    functions = {"seat.book": lambda: None, "seat.release": release, "card.charge": charge}
    registry = Registry(activities=[activity(name)(each) for name, each in functions.items()])
    (unit,) = compile_source(Source("trip.rwf", PROGRAM.format(raises=raises))).units
    stored = replace(rwf_definition(unit), ir=as_stored(unit.ir).encode())
    world = World(registry, definitions=[stored], real=True)
    run = world.start("trip")
    world.run()
    world.resolve(run, "undo/compute#0", "again")
    world.run()
    assert (world.result(run), len(releases)) == ("undone", 2)
