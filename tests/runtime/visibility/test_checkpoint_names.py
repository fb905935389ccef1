"""Tests, views and lists all say `checkpoints`, and the last two also `attributes`."""

import pytest

from raftoral import Checkpoint, Flow, Registry, durable, errors, testing
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run


@durable(search=["size"])
def noted(size: int) -> Flow[None]:
    """Set a checkpoint."""
    yield from Checkpoint("size", size)


def test_both_names_give_the_same():
    """A list refuses both at once."""
    tested = testing.run(noted, 2)
    assert tested.checkpoints == {"size": 2}

    async def main():
        async with virtual_node(Registry(workflows=[noted])) as node:
            for size in (1, 2):
                await node.run(noted, size)
            (view,) = await node.list(checkpoints={"size": 2})
            assert view.checkpoints == view.attributes == {"size": 2}
            with pytest.raises(errors.InvalidInput, match="only one"):
                await node.list(checkpoints={}, attributes={})

    run(main())
