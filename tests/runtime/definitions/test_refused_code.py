"""Edited code without `since`: readiness, and the time between `amend` and the restart."""

import pytest

from raftoral import Flow, ReceiveSignal, durable
from raftoral.machines.records import runs
from raftoral.registry.definition import python_definition
from raftoral.security.keys import create_ring
from tests.runtime.definitions.editing import FIXED, HARMLESS, SECOND, Hotel
from tests.runtime.executors import run


@durable
def other() -> Flow[None]:
    """Stay unchanged."""
    yield from ReceiveSignal("end")


async def amend(node, registry):
    """Amend the version that is first in a registry."""
    new = python_definition(registry.declared_workflows()[0])
    await node.amend(new, (await node.definition(new.name, new.version)).meaning_hash)


@run
async def test_a_node_whose_only_workflow_is_refused_is_not_ready_until_the_amendment(tmp_path):
    """Worker processes can still use it, and a later amendment leaves it ready."""
    async with Hotel(tmp_path) as hotel:
        first, edited = await hotel.open(1, FIXED, runs={}), hotel.code(FIXED, HARMLESS)
        assert not await hotel.restart(edited)
        status = await hotel.node().status()
        assert ("its code is refused" in status.starting, status.waiting) == (True, "")
        for code in (edited, first):
            await amend(hotel.node(), code)
            assert not (await hotel.node().status()).starting


@pytest.mark.long
@run
async def test_partly_refused_code_is_not_ready_while_a_peer_has_the_deployed_code(tmp_path):
    """After that, nothing is gained by keeping the other workflows from their callers."""
    async with Hotel(tmp_path) as hotel:
        await hotel.open(3, FIXED, runs={})
        edited = hotel.code(FIXED, HARMLESS)
        edited.add_workflow(other)
        for pod in (0, 1):
            assert not await hotel.restart(edited, pod)
            assert "its code is refused" in (await hotel.node().status()).starting
        await hotel.stop(2)
        assert not (await hotel.node().status()).starting


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [False, True])
@run
async def test_runs_wait_for_amended_code_and_no_canary_counts_them(tmp_path, is_encrypted):
    """They start by name, by function and by signal."""
    create_ring(keys := tmp_path / "keys")
    async with Hotel(tmp_path, encryption=str(keys) if is_encrypted else None) as hotel:
        await hotel.open(1, FIXED, runs={})
        canary, edited = hotel.code(FIXED, SECOND), hotel.code(FIXED, SECOND, HARMLESS)
        await hotel.restart(canary)
        node, function = hotel.node(), canary.workflows["stay", 2]
        await node.set_version("stay", 2, "active", percent=50, max_failed=10, min_runs=1)
        await amend(node, edited)
        await node.start("stay", "a", id="a", version=2)
        await node.start(function, "b", id="b")
        await node.signal("c", "ask", 1, start=function, input=["c"])
        assert await hotel.parked() == {"a", "b", "c"}
        stored = runs.find(hotel.engines[0].services.routing.state_of("a"), "a")
        assert stored.reason.endswith("restart it with the new code")
        view = await node.compare_versions("stay")
        assert (view.rolled_back, view.canary.parked) == (False, 0)
        await hotel.restart(edited)
        assert not await hotel.parked()
