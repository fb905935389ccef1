"""What is sent to a run is judged at the door, on real nodes in this process."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from decimal import Decimal

import pytest

from raftoral import Flow, Node, ReceiveSignal, Registry, Update, durable
from raftoral.errors import InvalidInput
from raftoral.values import Money
from tests.harness.bench.processes import free_port

pytestmark = pytest.mark.processes


@dataclass
class Approval:
    """Who approves how much."""

    by: str
    amount: Money


def approving() -> Flow[list[str]]:
    """Wait for two approvals, as a helper of the workflow."""
    first = yield from ReceiveSignal("approve", Approval)
    second = yield from ReceiveSignal("approve", Approval)
    return [f"{one.by}: {one.amount}" for one in (first, second)]


@durable
def approved() -> Flow[list[str]]:
    """Take a number, then the approvals."""
    yield from Update("count", int)
    return (yield from approving())


@pytest.mark.long
def test_what_does_not_fit_is_refused_when_it_is_sent() -> None:
    """The sender hears what was expected, on a node without the workflow's code too; the run goes on."""
    wrong: list[tuple[str, object, str]] = [
        ("approve", {"by": "ann"}, r"missing required field `amount`.*Approval\(by: str, amount"),
        ("approve", "ann", "Approval"),
        ("approve", {"by": "ann", "amount": "much"}, "much"),
        ("aprove", {"by": "ann", "amount": "5EUR"}, "did you mean approve"),
    ]

    async def main() -> None:
        address = f"127.0.0.1:{free_port()}"
        owner = await Node(Registry(workflows=[approved]), data=":memory:", listen=address).start()
        other = await Node(listen=f"127.0.0.1:{free_port()}", join=[address]).start()
        try:
            run = await owner.start_run(approved, id="a")
            for node in (owner, other):
                for name, payload, message in wrong:
                    with pytest.raises(InvalidInput, match=message):
                        await node.signal("a", name, payload)
                with pytest.raises(InvalidInput, match=r"Expected `int`.*takes int"):
                    await node.update("a", "count", "many", timeout=5)
            await other.update("a", "count", 1)
            await other.signal("a", "approve", {"by": "ann", "amount": "5EUR"})
            await owner.signal("a", "approve", Approval("bo", Money(Decimal(7), "EUR")))
            assert await run.result(10) == ["ann: 5EUR", "bo: 7EUR"]
        finally:
            await other.stop()
            await owner.stop()

    asyncio.run(main())
