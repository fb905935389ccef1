"""A run that repeats compensated work renews its explicit keys, and sends all others unchanged."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Compute,
    Registry,
    Saga,
    activity,
    current_attempt,
    durable,
)
from raftoral.security.keys import create_ring
from raftoral.testing import World
from tests.runtime.virtual_node import virtual_node
from tests.virtual import in_virtual_time

SENT, NO_SEAT = [], []


class FullError(Exception):
    """No seat is left."""


@activity(idempotent=True)
async def bank() -> None:
    """Note the key."""
    SENT.append(current_attempt().idempotency_key)


@activity(idempotent=True, raises=(FullError,))
async def seat() -> None:
    """Fail while the flight is full."""
    if NO_SEAT:
        raise FullError


def paid_seat(leg: int):
    """Refund the fare if there is no seat."""
    refund = Compute("refund", bank).idempotency_key(f"refund{leg}")
    yield from Compute("fare", bank).idempotency_key(f"fare{leg}").undone_by(lambda _: refund)
    yield from Compute("seat", seat)


@durable
def flight(depth: int):
    """Take a fee that stands, and book in a descendant at that depth."""
    if depth:
        yield from CallWorkflow("leg", flight, depth - 1)
    else:
        yield from Compute("fee", bank).idempotency_key(f"fee{depth}")
        yield from Saga(paid_seat(depth))


@asynccontextmanager
async def refunded(depth):
    """Yield a node on which run ``r`` has failed after its refund."""
    SENT.clear()
    NO_SEAT[:] = [True]
    async with virtual_node(Registry.of(flight, bank, seat)) as node:
        await node.start(flight, depth, id="r")
        await node.reaches("r", "failed")
        assert SENT == ["fee0", "fare0", "refund0"]
        SENT.clear()
        yield node


@pytest.mark.parametrize("depth", [0, 2])
@in_virtual_time
async def test_each_restart_renews_the_keys_of_compensated_work(depth):
    """That includes the compensation's own key."""
    async with refunded(depth) as node:
        for number in 1, 2:
            await node.start(flight, depth, id="r", policy="retry_failed")
            await asyncio.sleep(5)
            assert ["fee0", f"fare0/redo-{number}", f"refund0/redo-{number}"] == SENT
            SENT.clear()


@pytest.mark.parametrize("depth", [0, 1])
@in_virtual_time
async def test_the_forks_of_a_run_share_its_renewed_keys(depth):
    """So the service takes the fare once more, and only once."""
    async with refunded(depth) as node:
        NO_SEAT.clear()
        for fork in "fg":
            await node.fork("r", 1, new_id=fork)
            await node.reaches(fork, "completed")
        assert SENT == ["fee0", "fare0/redo-1"] * 2


@pytest.mark.parametrize("depth", [0, 1])
@in_virtual_time
async def test_a_key_that_a_fork_has_spent_is_spent_for_its_whole_family(depth):
    """That is its source, the other forks, and their forks."""
    async with refunded(depth) as node:
        for source, fork in "rf", "rg", "fh":
            await node.fork(source, 1, new_id=fork)
            await node.reaches(fork, "failed")
        await node.start(flight, depth, id="r", policy="retry_failed")
        await asyncio.sleep(5)
        assert SENT[1::3] == [f"fare0/redo-{number}" for number in (1, 2, 3, 4)]


def test_the_world_renews_the_keys_of_descendants():
    """As a node does."""
    SENT.clear()
    NO_SEAT[:] = [True]
    world = World(Registry.of(flight, bank, seat), real=True)
    for _ in range(3):
        world.start(flight, 2, run_id="r", policy="retry_failed")
        world.run()
    assert SENT[1::3] == ["fare0", "fare0/redo-1", "fare0/redo-2"]


def test_a_key_stays_spent_when_encryption_is_turned_on(tmp_path):
    """Histories name it in another form from then on."""
    SENT.clear()
    NO_SEAT[:] = [True]
    create_ring(keys := tmp_path / "keys")
    for encryption in None, keys, keys:
        options = {"data": tmp_path / "data", "groups": 1, "encryption": encryption}
        with BlockingNode(Registry.of(flight, bank, seat), **options) as node:
            node.start(flight, 0, id="r", policy="retry_failed")
            assert node.wait("r").status == "failed"
    assert SENT[1::3] == ["fare0", "fare0/redo-1", "fare0/redo-2"]
