"""A start that is sent again is the same request, whether or not it names its run's version."""

import pytest

from raftoral import ReceiveSignal, Registry, RunConflict, durable
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node


@durable(version=2, since=1)
def pay(amount: int):
    """Wait."""
    yield from ReceiveSignal("go")


@pytest.mark.parametrize(("first", "second"), [(pay.at(1), pay), (pay, pay.at(2))])
@pytest.mark.parametrize("policy", ["join", "reject"])
@run
async def test_it_joins_its_run(first, second, policy):
    """A function of `@workflow` named its version, and the same function under `@durable` does not."""
    async with virtual_node(Registry(workflows=[pay])) as node:
        options = {"id": "r", "request": "q", "policy": policy}
        await node.start(first, 5, **options)
        assert (await node.start(second, 5, **options)).id == "r"
        with pytest.raises(RunConflict):
            await node.start(second, 6, **options)


@run
async def test_another_version_is_another_request():
    """The run does not have it."""
    async with virtual_node(Registry(workflows=[pay])) as node:
        await node.start(pay.at(1), 5, id="r", request="q")
        with pytest.raises(RunConflict, match="already used"):
            await node.start(pay.at(2), 5, id="r", request="q")
