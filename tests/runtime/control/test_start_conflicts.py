"""A refused start names what differs from the run with its id."""

from datetime import UTC, datetime

import pytest
from pydantic import BaseModel

from raftoral import Registry, RunConflict, Sleep, workflow
from tests.runtime.remote.rig import in_virtual_time
from tests.runtime.virtual_node import virtual_node


class Order(BaseModel):
    """An input."""

    lines: list[str]
    created_at: datetime


@workflow("sell", version=1)
def sell(order: Order, note: str = ""):
    """Stay live."""
    yield from Sleep("1d")
    return order, note


@in_virtual_time
async def test_the_fields_are_named_without_their_values():
    """They are quoted as the run's data, so a caller needs the scope `values`."""
    first = Order(lines=["a", "b"], created_at=datetime(2026, 1, 1, tzinfo=UTC))
    later = first.model_copy(update={"created_at": datetime(2026, 1, 2, tzinfo=UTC)})
    raw = first.model_dump(mode="json") | {"lines": ["a", "c"]}
    async with virtual_node(Registry(workflows=[sell])) as node:
        await node.start(sell, first, id="s")
        for arguments, fields in (
            ([later], "input.order.created_at"),
            ([raw, "n"], "input.note, input.order.lines[1]"),
        ):
            with pytest.raises(RunConflict, match="another input") as raised:
                await node.start("sell", *arguments, id="s")
            assert raised.value._parts[1] == f"this start differs in {fields}"
