"""A restored or recovered cluster repeats no ``at_most_once`` step unasked."""

from __future__ import annotations

import asyncio

import pytest

from raftoral import (
    CallWorkflow,
    Checkpoint,
    Compute,
    Flow,
    Node,
    Queue,
    ReceiveSignal,
    Registry,
    activity,
    durable,
)
from raftoral.runtime.backup.recovery import Recovery
from raftoral.security.keys import create_ring
from tests.restoring import restore_open

pytestmark = pytest.mark.processes

DONE: list[str] = []


@activity("shop.note", queue=Queue("notes", concurrency=9), idempotent=True)
async def note(what: str) -> None:
    """Leave a trace."""
    DONE.append(what)


@durable
def payment() -> Flow[None]:
    """Take an idempotent step, and then one that must not be repeated."""
    yield from Compute("check", note, "check")
    yield from Compute("pay", note, "pay").at_most_once()


@durable
def order() -> Flow[None]:
    """Pay in a child, after a signal."""
    yield from ReceiveSignal("go")
    yield from CallWorkflow("child", payment)


@durable
def stamp() -> Flow[None]:
    """End without a step."""
    yield from Checkpoint("n", 1)


def node_of(data, **more) -> Node:
    """Return a node of the application."""
    registry = Registry(workflows=[payment, order, stamp], activities=[note])
    return Node(registry, data=data, listen="127.0.0.1:0", groups=2, **more)


async def parked(node: Node):
    """Return the one run that parks."""
    async with asyncio.timeout(20):
        while True:
            for run in await node.list(status="parked"):
                if run.owner:  # At the start of a node a run may briefly have none.
                    return run
            await asyncio.sleep(0.02)


@pytest.mark.long
@pytest.mark.parametrize("encrypted", [False, True])
def test_after_a_restore_a_child_parks_before_its_payment(tmp_path, encrypted: bool) -> None:
    """Idempotent steps are repeated; a pause and its resume confirm nothing; new runs are not marked."""
    DONE.clear()
    create_ring(tmp_path / "keys")
    options = {"encryption": tmp_path / "keys" if encrypted else None}

    async def before() -> bytes:
        async with node_of(tmp_path / "old", **options) as node:
            await node.start(order, id="o")
            return b"".join([chunk async for chunk in node.backup()])

    async def after() -> None:
        async with node_of(tmp_path / "new", **options) as node:
            await node.pause("o")
            await node.signal("o", "go")
            await node.resume("o")
            child = await parked(node)
            assert "may have been done already: shop.note (pay)" in child.reason
            assert DONE == ["check"]
            await node.resume(child.id)
            assert (await node.wait("o", 20)).status == "completed"
            await node.run(payment)
            assert DONE == ["check", "pay"] * 2

    (tmp_path / "backup").write_bytes(asyncio.run(before()))
    restore_open(tmp_path / "backup", tmp_path / "new")
    asyncio.run(after())


@pytest.mark.long
def test_a_recovery_marks_runs_even_if_it_has_the_folder_of_every_voter(tmp_path) -> None:
    """Nothing in a folder shows that it is a copy from before the payment."""

    async def before() -> None:
        async with node_of(tmp_path / "old") as node:
            await node.start(order, id="o")

    async def after() -> None:
        async with node_of(tmp_path / "old") as node:
            await node.signal("o", "go")
            await parked(node)
            assert DONE == ["check"]

    DONE.clear()
    asyncio.run(before())
    with Recovery([tmp_path / "old"]) as recovery:
        assert all(each.has_majority for each in recovery.found)
        recovery.rebuild(reopen=True)
    asyncio.run(after())


@pytest.mark.long
def test_none_of_the_code_of_a_run_takes_effect_while_it_is_paused_in_a_queue(tmp_path) -> None:
    """Not even its end, which an owner settles for other paused runs."""

    async def story() -> None:
        async with node_of(tmp_path) as node:
            await node.set_queue("imports", concurrency=0)
            await node.start_run(stamp, id="s", queue="imports")
            await node.pause("s", reason="wrong file")
            await node.set_queue("imports", concurrency=1)
            await (await node.start_run(stamp, id="next", queue="imports")).result(20)
            view = await node.show("s")
            assert (view.status, view.reason, view.queue) == ("paused", "wrong file", "")
            await node.resume("s")
            assert (await node.wait("s", 20)).status == "completed"

    asyncio.run(story())
