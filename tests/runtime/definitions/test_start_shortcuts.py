"""A start skips work that cannot change its outcome."""

import pytest

from raftoral import InvalidInput, Registry, durable
from raftoral.ids import MANAGEMENT
from raftoral.registry.python import _bind
from tests.runtime.control.asks import virtual
from tests.runtime.virtual_node import virtual_node


@durable
def ordinary(first, second=2):
    """Take two ordinary parameters."""
    yield from ()


@durable
def named(first, *, second=2):
    """Take the second parameter only by name."""
    yield from ()


@pytest.mark.parametrize("flow", [ordinary, named])
@pytest.mark.parametrize(
    "given", [[], [1], [1, 3], [1, 3, 4], {"second": 3, "first": 1}, {"first": 1, "third": 3}]
)
def test_an_input_binds_as_python_binds_it(flow, given):
    """That includes the order of the arguments."""
    args, kwargs = ([], given) if type(given) is dict else (given, {})
    try:
        expected = flow.signature.bind(*args, **kwargs)
    except TypeError:
        with pytest.raises(InvalidInput, match="does not fit"):
            _bind(flow, given)
    else:
        assert [*_bind(flow, given).arguments.items()] == [*expected.arguments.items()]


@virtual
async def test_the_start_after_a_deploy_takes_the_new_version():
    """The active versions are cached, and a lone node reads them without a barrier."""
    async with virtual_node(Registry()) as node:
        for version in (1, 2, 3):
            await node.deploy(f"workflow w version {version} () -> int {{ return {version} }}")
            assert not node.engine.services.routing.needs_barrier(MANAGEMENT)
            assert [await node.run("w"), await node.run("w")] == [version, version]
