"""Children whose input a saga's retry changes, on one node in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    RESULT,
    CallWorkflow,
    Compute,
    Parallel,
    Registry,
    Saga,
    Sleep,
    StartWorkflow,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.machines import outbox
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run

LEDGER: list[str] = []
BROKEN: set[str] = set()


@activity("create")
async def create(what: str) -> str:
    """Return a new id for a resource, or fail."""
    await asyncio.sleep(1)
    if what in BROKEN:
        await asyncio.sleep(2)
        raise WorkflowFailed("Broken")
    LEDGER.append(what)
    return f"{what}{LEDGER.count(what)}"


@activity("delete")
async def delete(resource: str, seconds: int) -> None:
    """Record a deletion once it has taken its time."""
    await asyncio.sleep(seconds)
    LEDGER.append(f"-{resource}")


@durable
def guest(net: str):
    """Hold a resource that is slow to delete."""

    def steps():
        yield from Compute("vm", create, f"vm in {net}:").compensate(delete, RESULT, 15)
        yield from Sleep("30s")

    yield from Saga(steps())
    return net


@durable("db")
def bad_db(net: str):
    """Fail."""
    yield from Sleep("1s")
    raise WorkflowFailed("Bug", net)


@durable("db", version=2, since=2)
def fixed_db(net: str):
    """Return the input."""
    yield from Sleep("1s")
    return net


def _site(how):
    net = yield from Compute("net", create, "net").compensate(delete, RESULT, 0)
    dns = Compute("dns", create, "dns")
    if how == "call":
        return (yield from Parallel("p", CallWorkflow("c", guest, net), dns))[0]
    if how == "db":
        return (yield from CallWorkflow("c", bad_db, net))
    yield from StartWorkflow("c", guest, net).on_close(how)
    yield from dns
    yield from Sleep("60s")
    return net


@durable
def site(how: str):
    """Pass the result of a compensated step to a child."""
    return (yield from Saga(_site(how)))


@asynccontextmanager
async def failed(how):
    """Run a node on which the run ``r`` has failed, and the cause is gone."""
    LEDGER.clear()
    BROKEN.add("dns")
    workflows = [guest, bad_db, fixed_db, site]
    async with virtual_node(Registry(workflows=workflows, activities=[create, delete])) as node:
        await node.start(site, how, id="r")
        await node.reaches("r", "failed")
        BROKEN.clear()
        yield node


def _guests():
    return [each for each in LEDGER if "vm" in each]


@pytest.mark.long
@pytest.mark.parametrize("how", ["call", "cancel", "abandon"])
def test_a_live_child_ends_before_it_is_replaced(how, caplog):
    """It is cleaning up after its parent's end, or is cancelled now. One warning says so."""
    child = "r/0/p[0]/c" if how == "call" else "r/0/c"

    async def main():
        async with failed(how) as node:
            assert (await node.show(child)).status == "running"
            await node.retry("r")
            assert (await node.reaches("r", "completed", 90)).result == "net2"
            assert (await node.show(child)).result == "net2"
            assert _guests() == ["vm in net1:", "-vm in net1:1", "vm in net2:"]
            await asyncio.sleep(5)
            assert not outbox.count(node.engine.services.routing.state(1))

    run(main())
    assert caplog.text.count("starts from the beginning") == 1


@pytest.mark.long
@pytest.mark.parametrize("how", ["call", "abandon"])
def test_the_last_of_several_retries_gets_its_child(how):
    """The request of the first retry is still waiting for the earlier child."""

    async def main():
        async with failed(how) as node:
            BROKEN.add("dns")
            await node.retry("r")
            await node.reaches("r", "failed")
            BROKEN.clear()
            await node.retry("r")
            assert (await node.reaches("r", "completed", 90)).result == "net3"
            (child,) = await node.list(where='parent == "r"')
            assert (await node.reaches(child.id, "completed", 30)).result == "net3"
            assert _guests()[-1] == "vm in net3:"

    run(main())


def test_a_replaced_child_stays_on_its_fix():
    """The parent's code names the version that failed."""

    async def main():
        async with failed("db") as node:
            await node.retry("r/0/c", version=2)
            assert (await node.reaches("r/0/c", "completed")).result == "net1"
            await node.retry("r")
            assert (await node.reaches("r", "completed")).result == "net2"

    run(main())
