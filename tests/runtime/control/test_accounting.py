"""What callers of a real node are told about used ids, late signals and refused updates."""

import asyncio
from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest

from raftoral import (
    Flow,
    Node,
    ReceiveSignal,
    Registry,
    RunConflict,
    RunEnded,
    Update,
    durable,
)
from raftoral.machines.records import runs
from raftoral.owner.core import RunOwner
from raftoral.owner.protocol import NOTHING
from raftoral.replay.history import TimerFired, is_kind
from raftoral.security.keys import create_ring
from tests.harness.bench.processes import free_port

pytestmark = pytest.mark.processes


@dataclass
class Amount:
    """A value with a random default."""

    cents: int
    id: UUID = field(default_factory=uuid4)


@durable
def account(opening: Amount) -> Flow[int]:
    """Take a deposit, a signal and a withdrawal."""
    deposit = yield from Update("deposit", Amount, lambda amount: amount.cents)
    yield from ReceiveSignal("close")
    withdrawal = yield from Update("withdraw", int)
    return opening.cents + deposit.cents - withdrawal


@durable
def collect() -> Flow[int | None]:
    """Look for a signal once."""
    return (yield from ReceiveSignal("item", int).timeout("0s"))


def node_with(*flows, **settings):
    """Return a node without a disk."""
    return Node(
        Registry(workflows=flows), data=":memory:", listen=f"127.0.0.1:{free_port()}", **settings
    )


@pytest.mark.parametrize("encrypted", [False, True])
def test_ids_refusals_and_unread_signals(encrypted, tmp_path):
    """Duplicates succeed although validation fills in a random default."""
    settings = {}
    if encrypted:
        create_ring(tmp_path / "keys")
        settings["encryption"] = tmp_path / "keys"

    async def main():
        async with node_with(account, **settings) as node:
            for _ in range(2):
                run = await node.start(account, {"cents": 1}, id="a", request="x")
                assert await node.update("a", "deposit", {"cents": 5}, id="x") == 5
                await node.pause("a", request="x")
                await node.resume("a", request="y")
                await node.set_queue("q", concurrency=1, request="x")
            for other in (
                node.start(account, {"cents": 2}, id="a", request="x"),
                node.update("a", "deposit", {"cents": 6}, id="x"),
                node.pause("a", reason="another", request="x"),
                node.terminate("a", request="x"),
                node.set_queue("q", concurrency=2, request="x"),
            ):
                with pytest.raises(RunConflict, match="id"):
                    await other

            with pytest.raises(TimeoutError):
                await node.update("a", "withdraw", 100, id="refused", timeout=0.01)
            await node.terminate("a")
            await node.retry("a")
            with pytest.raises(RunEnded, match="new id"):
                await node.update("a", "withdraw", 100, id="refused")
            for signal_id in ("first", "second"):
                await node.signal("a", "close", id=signal_id)
            await node.update("a", "withdraw", 2)
            assert await run.result(30) == 4
            assert (await node.show("a")).unread == ["signal close (second)"]

    asyncio.run(main())


@pytest.mark.long
def test_a_signal_after_the_last_timeout_is_refused(monkeypatch):
    """The run's end is held back until the signal is in the mailbox."""
    ready = RunOwner.ready

    def ends_after_the_signal(core):
        ended = core.replay is not None and core.replay.ended
        return (
            NOTHING
            if ended and not runs.oldest_mail(core._env.reader, core.run.id, "item")
            else ready(core)
        )

    monkeypatch.setattr(RunOwner, "ready", ends_after_the_signal)

    async def main():
        async with node_with(collect) as node:
            run = await node.start(collect, id="c")
            async for steps in node.follow("c"):
                if any(is_kind(event, TimerFired) for event in steps.events):
                    break
            for _ in range(2):
                with pytest.raises(RunEnded, match="after its code had returned"):
                    await node.signal("c", "item", 1, id="s")
            assert await run.result(30) is None

    asyncio.run(main())
