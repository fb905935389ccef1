"""One retry continues a run with a full history, whatever that has interrupted."""

import asyncio
from collections import Counter

import pytest

from raftoral import (
    CallWorkflow,
    Checkpoint,
    Compute,
    Flow,
    ForEach,
    Queue,
    RaftoralError,
    Registry,
    RunHeld,
    StartWorkflow,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
    remember,
)
from raftoral.interface import explanations
from raftoral.owner import capacity
from raftoral.replay import history, pending_events
from tests.runtime.remote.rig import in_virtual_time
from tests.runtime.virtual_node import virtual_node

pytestmark = pytest.mark.long

STARTED, FINISHED, KEYS = Counter(), Counter(), {}
LINE = Queue("line", concurrency=2)


async def work(number: int) -> int:
    key = current_attempt().idempotency_key
    assert KEYS.setdefault(number, key) == key
    STARTED[number] += 1
    await asyncio.sleep(1 + number % 7 / 3)
    FINISHED[number] += 1
    return number


pay = activity("pay")(work)
embed = activity("embed", idempotent=True)(work)


@activity("research")
async def research(number: int) -> int:
    await remember("page", work, number)
    await asyncio.sleep(1)
    return number


@activity("tidy", idempotent=True)
async def tidy(seconds: int) -> None:
    await asyncio.sleep(seconds)


def item(kind, number):
    match kind.split():
        case ["child", *inner]:
            return (yield from CallWorkflow("child", child, " ".join(inner), number))
        case ["detached"]:
            yield from StartWorkflow("child", child, "plain", number).on_close("cancel")
            yield from Compute("wait", tidy, 4)
            return number
        case ["checkpoint"]:
            yield from Checkpoint("number", number)
            return (yield from Compute("pay", pay, number))
        case ["finally"]:
            try:
                return (yield from Compute("pay", pay, number))
            finally:
                yield from Compute("tidy", tidy, 60)
    steps = {
        "plain": Compute("pay", pay, number),
        "once": Compute("pay", pay, number).at_most_once(),
        "queued": Compute("pay", pay, number).queue(LINE),
        "deadline": Compute("pay", pay, number).deadline("1h"),
        "parts": Compute("pay", research, number),
        "best_effort": Compute("pay", pay, number).best_effort(),
        "idempotent": Compute("pay", embed, number),
        "queued_idempotent": Compute("pay", embed, number).queue(LINE),
    }
    return (yield from steps[kind])


@durable
def child(kind: str, number: int, document: str = "") -> Flow[int]:
    return (yield from item(kind, number))


@durable
def fan(kind: str, count: int) -> Flow[list[int]]:
    return (yield from ForEach("all", range(count), lambda number: item(kind, number), limit=4))


@durable
def library(count: int) -> Flow[list[int]]:
    def read(number):
        return CallWorkflow("read", child, "idempotent", number, "x" * 3_000_000)

    return (yield from ForEach("all", range(count), read))


REGISTRY = Registry(workflows=[fan, child, library], activities=[pay, embed, research, tidy])
HELD = {"plain": 70, "once": 35, "queued": 35, "deadline": 35, "child parts": 35, "checkpoint": 35}
HELD |= {"child plain": 35, "child child checkpoint": 35, "detached": 35}
REPEATED = {"idempotent": 70, "best_effort": 70, "queued_idempotent": 35, "child idempotent": 35}
"""Each kind of item, and how many fill one history but not two."""


@pytest.fixture(autouse=True)
def _empty_ledger():
    for each in (STARTED, FINISHED, KEYS):
        each.clear()


@pytest.fixture
def _short_histories(monkeypatch):
    for module in (history, pending_events):
        monkeypatch.setattr(module, "HISTORY_EVENTS_MAX", 53)


async def fill(node, flow, *arguments):
    run = await node.start(flow, *arguments, id="r")
    with pytest.raises(WorkflowFailed, match=r"HistoryTooLong.*input of a child"):
        await run.result()
    return run


async def holds(node):
    views = [await node.show(each.id) for each in await node.list(limit=1_000)]
    return [(view, hold) for view in views for hold in view.holds]


@pytest.mark.usefixtures("_short_histories")
@pytest.mark.parametrize("kind", REPEATED)
@in_virtual_time
async def test_repeatable_steps_need_no_verdict(kind):
    async with virtual_node(REGISTRY) as node:
        run = await fill(node, fan, kind, REPEATED[kind])
        await node.retry("r")
        assert await run.result() == [*range(REPEATED[kind])]
        assert set(FINISHED.values()) == {1}
        assert not await holds(node)


@pytest.mark.usefixtures("_short_histories")
@pytest.mark.parametrize("kind", HELD)
@in_virtual_time
async def test_other_steps_are_held_and_repeated_only_by_a_verdict(kind):
    async with virtual_node(REGISTRY) as node:
        run = await fill(node, fan, kind, HELD[kind])
        await node.retry("r")
        await asyncio.sleep(2)
        assert set(STARTED.values()) == {1}
        held = await holds(node)
        assert held
        for view, hold in held:
            await node.resolve(view.id, hold.path, "again")
        await node.reaches("r", "completed", 200)
        assert await run.result() == [*range(HELD[kind])]
        assert Counter(range(HELD[kind])) == FINISHED
        assert not await holds(node)


@pytest.mark.usefixtures("_short_histories")
@in_virtual_time
async def test_a_held_step_takes_a_result_even_if_its_entry_was_closed():
    async with virtual_node(REGISTRY) as node:
        run = await fill(node, fan, "plain", 70)
        assert "retry the run first" in explanations.resolve_commands(await node.show("r"))[0]
        for _, hold in await holds(node):
            await node.resolve("r", hold.path, "done")
        await node.retry("r")
        await asyncio.sleep(100)
        for _, hold in (held := await holds(node)):
            await node.resolve("r", hold.path, "done", result=-1)
        assert (await run.result()).count(-1) == len(held) > 0
        assert set(STARTED.values()) == {1}


@pytest.mark.usefixtures("_short_histories")
@in_virtual_time
async def test_a_step_that_was_not_done_needs_no_second_verdict():
    async with virtual_node(REGISTRY) as node:
        run = await fill(node, fan, "plain", 70)
        for _, hold in (held := await holds(node)):
            await node.resolve("r", hold.path, "fail")
        await node.retry("r")
        assert await run.result() == [*range(70)]
        assert [*STARTED.values()].count(2) == len(held) > 0


@pytest.mark.usefixtures("_short_histories")
@in_virtual_time
async def test_a_child_that_has_cleaned_up_refuses_the_retry_of_its_parent():
    async with virtual_node(REGISTRY) as node:
        await fill(node, fan, "child finally", 35)
        with pytest.raises(RaftoralError, match=r"in its child `all\[\d+\]/child`, step `tidy`"):
            await node.retry("r")


@pytest.mark.release
@in_virtual_time
async def test_a_retry_finishes_children_whose_inputs_filled_the_history():
    async with virtual_node(REGISTRY) as node:
        run = await fill(node, library, 13)
        await node.retry("r")
        assert await run.result() == [*range(13)]
        assert Counter(range(13)) == FINISHED


@in_virtual_time
async def test_parts_in_flight_are_kept_when_parts_have_used_their_share_of_events(monkeypatch):
    for module in (history, pending_events, capacity):
        monkeypatch.setattr(module, "HISTORY_EVENTS_MAX", 200)
    async with virtual_node(REGISTRY) as node:
        run = await node.start(fan, "parts", 110, id="r")
        with pytest.raises(RunHeld, match="LimitExceeded"):
            await run.result()
        for _, hold in await holds(node):
            await node.resolve("r", hold.path, "again")
        assert await run.result() == [*range(110)]
        assert set(STARTED.values()) == {1}


@in_virtual_time
async def test_the_refusal_of_a_finished_part_says_that_its_work_is_done():
    async def scan() -> bytes:
        await asyncio.sleep(1)
        return bytes(7_000_000)

    @activity("scan_all")
    async def scan_all() -> None:
        await asyncio.gather(*(remember(f"page-{number}", scan) for number in range(5)))

    @durable
    def scans():
        yield from Compute("scan", scan_all)

    async with virtual_node(Registry(workflows=[scans], activities=[scan_all])) as node:
        with pytest.raises(RunHeld):
            await node.run(scans, id="r")
        shown = str(explanations.why(await node.show("r"), 0))
        assert "events and 28,00" in shown
        assert "have done their work" in shown
