"""`on_newest` moves a run only to a version whose declared limits its input meets."""

import pydantic
import pytest

from raftoral import ContinueAsNew, Registry, durable
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node


@durable("count")
def unlimited(n: int, is_first: bool):
    """Continue once."""
    if is_first:
        yield from ContinueAsNew(n, False).on_newest()


@durable("count", version=2, since=2)
def limited(n: pydantic.PositiveInt, is_first: bool):
    """Declare a limit."""
    yield from ()


@pytest.mark.parametrize(("n", "version"), [(1, 2), (-1, 1)])
@run
async def test_the_newest_version_gets_no_input_beyond_its_limits(n, version):
    """The run stays on its version."""
    async with virtual_node(Registry(workflows=[unlimited, limited])) as node:
        await node.start_run("count", [n, True], id="r", version=1)
        assert (await node.reaches("r", "completed")).version == version
