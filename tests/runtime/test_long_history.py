"""`HistoryIsLong` lets a run continue as new before its history is full."""

import asyncio
import logging
import re
from contextlib import suppress
from dataclasses import replace

import pytest

from raftoral import (
    CallWorkflow,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    HistoryIsLong,
    Log,
    Parallel,
    RaftoralError,
    Registry,
    Update,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
    remember,
)
from raftoral.owner import capacity
from raftoral.replay import history as h
from raftoral.replay import rules
from raftoral.replay.display.rewording import reword
from raftoral.testing import run
from raftoral.testing import world as worlds
from tests import virtual
from tests.runtime import executors
from tests.runtime.virtual_node import virtual_node

PAGE = "x" * 250_000
"""Nine of these make a history long."""


def page() -> str:
    """Return a large result."""
    return PAGE


@activity("read")
async def read() -> None:
    """Store a large part, and return nothing."""
    await remember("page", page)


@durable
def reader(left: int, lengths: list[int]) -> Flow[list[int]]:
    """Read pages, and return how many each generation has read."""
    for count in range(1, left + 1):
        yield from Compute(None, read)
        if (yield from HistoryIsLong()):
            return (yield from ContinueAsNew(left - count, [*lengths, count]))
    return [*lengths, left]


@durable
def careless(pages: int) -> Flow[None]:
    """Never check the history's length."""
    for _ in range(pages):
        yield from Compute(None, read)


def fill(pages):
    """Yield large events, without waiting for their commit."""
    cell = yield from Checkpoint("page", "")
    for _ in range(pages):
        yield from cell.set(PAGE)


def world_of(*workflows):
    """Return a world that has the activity."""
    return worlds.World(Registry(workflows=workflows, activities=[read]), real=True)


@pytest.mark.long
@pytest.mark.parametrize("crashes", [False, True])
def test_a_run_stores_more_parts_than_one_history_holds(crashes):
    """A new owner agrees with the old one."""
    world = world_of(reader)
    world.settled = lambda _run, e: crashes and isinstance(e, h.Remembered) and world.crash_soon()
    world.start(reader, 40, [])
    world.run()
    assert world.result() == [9, 9, 9, 9, 4]


@pytest.mark.release
@pytest.mark.parametrize(("lines", "expected"), [(4_999, False), (5_000, True)])
def test_it_is_true_after_5000_events(lines, expected):
    """The first of them is the start."""

    @durable
    def talker() -> Flow[bool]:
        for _ in range(lines):
            yield from Log("")
        return (yield from HistoryIsLong())

    assert run(talker).result is expected


@pytest.mark.long
@executors.run
async def test_events_count_before_they_are_committed():
    """On a node, the code runs ahead of its history."""

    @durable
    def hasty() -> Flow[list[bool]]:
        before = yield from HistoryIsLong()
        yield from fill(9)
        return [before, (yield from HistoryIsLong())]

    async with virtual_node(Registry(workflows=[hasty])) as node:
        assert await node.run(hasty) == [False, True]


@pytest.mark.long
def test_branches_share_a_history_and_a_child_has_its_own():
    """The parent's history is long, and the child's is not."""

    @durable
    def child() -> Flow[bool]:
        return (yield from HistoryIsLong())

    @durable
    def parent() -> Flow[tuple[bool, bool]]:
        yield from fill(9)
        return (yield from Parallel("both", HistoryIsLong(), CallWorkflow("child", child)))

    assert run(parent, children=[child]).result == (True, False)


@pytest.mark.long
@executors.run
async def test_a_retry_keeps_a_recorded_result_and_a_fork_decides_again(monkeypatch):
    """The retry cuts the history before the call, whose result decided on a step that is done."""
    calls = []

    @activity("work", raises=ValueError)
    async def work(name: str) -> None:
        calls.append(name)
        if name == "flaky" and calls.count(name) == 1:
            raise ValueError(name)

    @durable
    def decider() -> Flow[list[bool]]:
        is_long = yield from HistoryIsLong("first")
        yield from Compute("chosen", work, f"long: {is_long}")
        yield from Compute("flaky", work, "flaky")
        return [is_long, (yield from HistoryIsLong("second"))]

    async with virtual_node(Registry(workflows=[decider], activities=[work])) as node:
        await node.start(decider, id="r")
        await node.reaches("r", "failed")
        monkeypatch.setattr(capacity, "is_short", lambda *_: False)
        await node.retry("r")
        assert (await node.reaches("r", "completed")).result == [False, True]
        assert calls == ["long: False", "flaky", "flaky"]
        await node.fork("r", 1, new_id="copy")
        assert (await node.reaches("copy", "completed")).result == [True, True]


@pytest.mark.long
def test_a_run_with_the_rules_of_0_4_records_a_kind_that_0_4_accepts(monkeypatch):
    """Its history keeps the form of that release."""
    monkeypatch.setattr(worlds, "CURRENT", rules.RELEASE_0_4)
    world, recorded = world_of(reader), []
    world.settled = lambda _run, event: (
        isinstance(event, h.ValueRecorded) and recorded.append(event)
    )
    world.start(reader, 9, [])
    world.run()
    assert world.result() == [9, 0]
    assert [each[1:] for each in recorded] == [*[("random", False)] * 8, ("random", True)]


@pytest.mark.long
@executors.run
async def test_only_a_run_that_does_not_check_is_warned_about(caplog):
    """The warning says what to do."""
    async with virtual_node(Registry(workflows=[reader, careless], activities=[read])) as node:
        await node.run(reader, 10, [], id="careful")
        await node.run(careless, 101, id="careless")
    (warning,) = [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]
    assert warning.startswith("run careless: its history has")
    assert "as soon as `HistoryIsLong`" in warning


@pytest.mark.long
def test_a_refused_part_advises_it():
    """Parts are refused before the history is full."""
    world = world_of(careless)
    world.start(careless, 140)
    world.run()
    held = world.events()[-1]
    assert held.held
    assert re.search(r"no more parts.*as soon as `HistoryIsLong`", held.error[1])


@pytest.mark.long
@pytest.mark.parametrize("chosen", [rules.CURRENT, rules.RELEASE_0_4])
def test_a_full_history_advises_it(monkeypatch, chosen):
    """Code can read the message, so under earlier rules only its display changes."""

    @durable
    def greedy() -> Flow[None]:
        while True:
            yield from Compute(None, "page")

    monkeypatch.setattr(worlds, "CURRENT", chosen)
    world = worlds.World(Registry(workflows=[greedy]), mocks={"page": page}, real=True)
    world.start(greedy)
    world.run()
    name, message, *_ = world.events()[-1].value
    assert ("HistoryIsLong" in message) == (chosen is rules.CURRENT)
    advice = h.too_long_failure(replace(chosen, knows_long_history=True))[1]
    assert reword(f"{name}: {message}") == f"HistoryTooLong: {advice}"


def check_amount(amount: int) -> None:
    """Refuse a negative amount."""
    if amount < 0:
        raise WorkflowFailed("Negative", "x" * 1000)


def bill() -> Flow[int]:
    """Return how many amounts were billed before the history was long."""
    count = 0
    while not (yield from HistoryIsLong()):
        yield from Update("amount", int, check_amount)
        yield from Compute(None, "charge").retry(9, first="1ms")
        count += 1
    return count


@pytest.mark.long
@pytest.mark.parametrize("trouble", ["outage", "refusals"])
@pytest.mark.parametrize("limit", ["length", "size"])
def test_a_repeated_run_finds_its_history_long_at_the_same_step(monkeypatch, limit, trouble):
    """After a restore, neither the failed attempts nor the refused updates are repeated."""
    limits = {"length": lambda length, _: length <= 20, "size": lambda _, size: size <= 5_500}
    monkeypatch.setattr(capacity, "is_short", limits[limit])

    @activity("charge")
    async def charge() -> str:
        if current_attempt().run_id == "outage" and current_attempt().attempt < 4:
            raise ConnectionRefusedError("x" * 1000)
        return "y" * 1000

    async def count(node, run_id):
        run = await node.start("bill", id=run_id)
        while not (await node.show(run_id)).ended:
            for amount in (-1, -1, 1) if run_id == "refusals" else (1,):
                with suppress(RaftoralError):
                    await node.update(run_id, "amount", amount)
            await asyncio.sleep(1)
        return await run.result()

    async def main():
        code = durable("bill")(bill)
        async with virtual_node(Registry(workflows=[code], activities=[charge])) as node:
            assert await count(node, trouble) == await count(node, "calm")

    virtual.run(main())
