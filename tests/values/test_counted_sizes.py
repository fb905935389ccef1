"""A limit counts the user's data, and not what the encoding adds."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, date, datetime
from enum import IntEnum
from uuid import UUID

import pytest
from pydantic import BaseModel

from raftoral import (
    CallWorkflow,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    LimitExceeded,
    ReceiveSignal,
    Registry,
    Update,
    WorkflowFailed,
    activity,
    durable,
    emit,
    remember,
)
from raftoral.codec import check_items, pack, pack_record, pack_value, unpack
from raftoral.convert import EXACT_VALUES, Unreadable, fast, result_as
from raftoral.replay.calls.packing import call_bytes, result_bytes
from raftoral.replay.rules import CURRENT, RELEASE_0_7, RELEASE_0_8
from raftoral.runtime.cluster import registration
from raftoral.runtime.control.starts import Starts
from raftoral.values.limits import LARGE_ITEMS_MAX, VALUE_BYTES_MAX
from raftoral.values.tagged import tagged
from raftoral.values.wire import MARK
from tests.runtime.control.asks import virtual
from tests.runtime.virtual_node import virtual_node

pytestmark = pytest.mark.long

NAME = "LONG" * 50
Status = IntEnum("Status", ["NEW", NAME])
MEMBERS = [Status(2)] * 2_000
"""With every name they take 430 KB, and in release 0.7 they took 26 KB."""


@activity("echo")
async def echo(members: list[Status]) -> list[Status]:
    """Pass them through a stream and a part."""

    async def same() -> list[Status]:
        return members

    emit(members[:500])
    return await remember("part", same)


@durable
def child(members: list[Status], is_first: bool = True) -> Flow[list[Status]]:
    """Return them from the next generation."""
    if is_first:
        yield from ContinueAsNew(members, False)
    return members


@durable
def paths(members: list[Status]) -> Flow[list[Status]]:
    """Pass them on by every path."""
    cell = yield from Checkpoint("cell", (yield from Compute("echo", echo, members)))
    signalled = yield from ReceiveSignal("typed", list[Status])
    with_all_names = yield from ReceiveSignal("of 0.8", list[Status])
    updated = yield from Update("update", list[Status], lambda given: given)
    assert cell.value == signalled == with_all_names == updated
    return (yield from CallWorkflow("child", child, updated))


@pytest.mark.parametrize(("cluster_format", "count"), [(6, 9), (6, 700), (6, 2_000), (8, 2_000)])
@virtual
async def test_names_push_no_value_over_its_limit(cluster_format, count, monkeypatch):
    """In format 6, a run has no large values."""
    monkeypatch.setattr(registration, "NEWEST", cluster_format)
    members = MEMBERS[:count]
    async with virtual_node(Registry(workflows=[paths, child], activities=[echo])) as node:
        run = await node.start(paths, members, id="r")
        await node.signal("r", "typed", members)
        await node.signal("r", "of 0.8", [tagged("#Status", 2, NAME)] * count)
        await asyncio.sleep(1)
        assert await node.update("r", "update", members, timeout=60) == members
        assert await run.result(60) == members


def test_one_name_still_protects_the_value():
    """A run refuses a shifted enum, and a caller gets the members of the stored name."""
    data = pack_value(EXACT_VALUES.encode(MEMBERS))
    assert (data.count(NAME.encode()), data) == (1, fast.pack_as(MEMBERS, list[Status]))
    shifted = IntEnum("Status", ["NEW", "INSERTED", NAME])
    with pytest.raises(Unreadable, match="here it means `INSERTED`"):
        fast.read(data, list[shifted], EXACT_VALUES)
    assert result_as(unpack(data), list[shifted]) == [shifted[NAME]] * len(MEMBERS)


def test_the_longest_value_of_release_0_7_keeps_its_bytes():
    """It has no room for one name. A shorter one repeats none, since the history is limited too."""
    text = "x" * (VALUE_BYTES_MAX - 19)
    earlier = pack([text, tagged("#Status", 2)])
    assert len(earlier) == VALUE_BYTES_MAX
    assert result_bytes("load", None, [text, Status(2)], RELEASE_0_7) == earlier
    assert result_bytes("load", None, MEMBERS[:9], RELEASE_0_7).count(NAME.encode()) == 1


def test_stored_bytes_keep_their_names():
    """Each replica packs what release 0.8 has stored to the same bytes."""
    data = pack_record([[MARK, "#Status", 2, NAME]] * len(MEMBERS))
    assert pack_value(unpack(data)) == data


class Model(BaseModel):
    """A row of three fields."""

    id: UUID
    due: date
    at: datetime


@dataclass
class Record:
    """The same row."""

    id: UUID
    due: date
    at: datetime


FIELDS = {"id": UUID(int=1), "due": date(2030, 1, 1), "at": datetime(2030, 1, 1, 0, 0, 0, 1, UTC)}
SHAPES = {
    "models": lambda items: [Model(**FIELDS)] * (items // 4),
    "dataclasses": lambda items: [Record(**FIELDS)] * (items // 4),
    "dicts": lambda items: [FIELDS] * (items // 4),
    "tuples": lambda items: [(*FIELDS.values(),)] * (items // 4),
    "integer keys": lambda items: [dict.fromkeys(range(items // 2 - 1), "some text")] * 2,
    "sets": lambda items: [{f"number {each}" for each in range(items // 2 - 1)}] * 2,
}


@pytest.mark.parametrize("shape", SHAPES)
def test_the_documented_items_fit(shape):
    """As a result and as an argument. One more row does not."""
    value = SHAPES[shape](LARGE_ITEMS_MAX)
    assert len(result_bytes("load", None, value, CURRENT)) > VALUE_BYTES_MAX
    assert call_bytes(Compute("save", "save", value))
    with pytest.raises(WorkflowFailed, match=f"more than {LARGE_ITEMS_MAX:,} items"):
        result_bytes("load", None, SHAPES[shape](LARGE_ITEMS_MAX + 4), CURRENT)


def test_a_run_of_release_0_8_keeps_its_limit():
    """Its code may have caught the refusal."""
    with pytest.raises(WorkflowFailed, match=r"more than 40,000 items.*continues as new"):
        result_bytes("load", None, SHAPES["dicts"](20_000), RELEASE_0_8)


@durable
def measure(rows: list[Model]) -> Flow[int]:
    """Count the rows of the input and of a signal."""
    return len(rows) + len((yield from ReceiveSignal("rows", list[Model])))


@pytest.mark.release
@virtual
async def test_a_run_of_release_0_8_is_sent_no_value_that_it_cannot_pass_on(monkeypatch):
    """What that release accepted still fits, and a newer run takes more."""
    fitting, many = SHAPES["models"](8_000), SHAPES["models"](20_000)
    async with virtual_node(Registry(workflows=[measure])) as node:
        with monkeypatch.context() as earlier:
            earlier.setattr(Starts, "rules", lambda _self: RELEASE_0_8)
            old = await node.start(measure, fitting, id="old")
        with pytest.raises(LimitExceeded, match=r"40,000 items.*continues as new"):
            await node.signal("old", "rows", many)
        with pytest.raises(LimitExceeded, match=r"40,000 items.*continues as new"):
            await node.signal("old", "rows", many, start=measure, input=[[]])
        await node.signal("old", "rows", fitting, start=measure, input=[many])
        new = await node.start(measure, many, id="new")
        await node.signal("new", "rows", many)
        assert (await old.result(), await new.result()) == (4_000, 10_000)


@activity("rows")
async def rows(count: int) -> list[dict]:
    """Return a report of ten fields."""
    return [{f"field{each}": f"{number}" for each in range(10)} for number in range(count)]


@activity("length")
async def length(report: list[dict]) -> int:
    """Count the rows."""
    return len(report)


@virtual
async def test_rwf_passes_a_report_of_10_000_rows_on():
    """As a result, a checkpoint, an argument, and a child's input and result."""
    fields = "  ".join(f"field{each}: string" for each in range(10))
    async with virtual_node(Registry(activities=[rows, length])) as node:
        await node.deploy(
            f"""record Row {{ {fields} }}
            activity rows(count: int) -> list<Row> timeout 60s idempotent
            activity length(report: list<Row>) -> int timeout 60s idempotent
            workflow same version 1 (report: list<Row>) -> list<Row> {{ return report }}
            workflow w version 1 () -> int {{
                compute report = rows(10000)
                checkpoint kept = report
                call back = same(report: kept)
                compute count = length(back)
                return count
            }}"""
        )
        assert await node.run("w") == 10_000


def test_tags_cannot_hide_any_number_of_items():
    """A request may have bytes that no encoder writes."""
    with pytest.raises(LimitExceeded):
        check_items(pack_record([[MARK, "", 0, [0] * 90_000]] * 40))
