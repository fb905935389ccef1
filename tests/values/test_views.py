"""The values in a run's view, on one node in virtual time."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from raftoral import Flow, Registry, durable
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

NAME = "caf\udce9 \\udce9"


@durable
def echo(value: Any):
    """Return the input."""
    yield from ()
    return value


@pytest.mark.sampled
@pytest.mark.parametrize(
    "value",
    [NAME, "\\udce9", 2**70, {"a": [NAME, 1]}, {NAME: NAME}, {"\\n": 1, NAME: 2}],
    ids=ascii,
)
@run
async def test_a_view_has_the_same_result_as_its_run(value):
    """Lone surrogates and huge integers are stored as text."""
    async with virtual_node(Registry(workflows=[echo])) as node:
        handle = await node.start(echo, value, id="r")
        assert await handle.result() == value
        views = [await node.show("r"), await node.wait("r"), *await node.list()]
        views += [each async for each in node.watch("r")]
        assert [each.result for each in views] == [value] * 4


@dataclass
class Lot:
    """Holds times that are stored with tags."""

    closes: datetime
    extensions: tuple[timedelta, ...]


@durable
def lot(given: Lot) -> Flow[Lot]:
    """Return the input."""
    yield from ()
    return given


@run
async def test_a_view_has_ordinary_times_and_can_be_passed_on():
    """They keep their microseconds and their zones."""
    zone = ZoneInfo("Europe/Berlin")
    given = Lot(datetime(2027, 1, 1, 0, 0, 0, 123456, zone), (timedelta(microseconds=1),))
    async with virtual_node(Registry(workflows=[lot])) as node:
        await node.run(lot, given, id="r")
        for view in (await node.show("r"), await node.wait("r"), *await node.list()):
            closes, (extension,) = view.result["closes"], view.result["extensions"]
            assert (type(closes), closes, closes.tzinfo) == (datetime, given.closes, zone)
            assert (type(extension), extension) == (timedelta, given.extensions[0])
        assert await node.run(lot, view.result) == given
