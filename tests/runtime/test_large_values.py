"""Values above 256 KiB: they pass by every path, their limits lose no work, and older runs keep their limits."""

import asyncio
import logging
from collections import Counter

import pytest

from raftoral import (
    CallWorkflow,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    ForEach,
    HistoryIsLong,
    LimitExceeded,
    Parallel,
    ReceiveSignal,
    Registry,
    RunHeld,
    RunParked,
    Update,
    WorkflowFailed,
    activity,
    durable,
    remember,
)
from raftoral.interface import explanations
from raftoral.machines import keyspace
from raftoral.replay.rules import RELEASE_0_7
from raftoral.runtime.control.starts import Starts
from raftoral.values.limits import LARGE_BYTES_MAX, LARGE_ITEMS_MAX
from tests.advice.following import follow_on
from tests.runtime.remote.rig import in_virtual_time
from tests.runtime.virtual_node import virtual_node

pytestmark = pytest.mark.long

MB = 1_000_000
TEXT = "0123456789" * 60_000
PAID = Counter()


@activity("make", idempotent=True)
async def make(size: int, number: int = 0) -> str:
    await asyncio.sleep(0.1 + number % 3 * 0.1)
    PAID[number] += 1
    return "x" * size


@activity("echo", idempotent=True)
async def echo(text: str, other: str = "") -> str:
    return await remember("part", str, text)


@activity("numbers", idempotent=True)
async def numbers(count: int, width: int) -> list[list[int]]:
    return [[0] * width] * count


@activity("research", idempotent=True)
async def research(pages: int, size: int) -> int:
    return len([await remember(f"page-{n}", make.function, size, n) for n in range(pages)])


@durable
def keep(text: str, again: bool = False) -> Flow[str]:
    if again:
        return (yield from ContinueAsNew(text))
    return (yield from Checkpoint("text", text)).value


@durable
def relay(text: str) -> Flow[list[str]]:
    text = yield from CallWorkflow("child", keep, (yield from Compute("echo", echo, text)), True)
    return [text, (yield from Update("update", str)), (yield from ReceiveSignal("signal", str))]


@durable
def one(size: int) -> Flow[int]:
    return len((yield from Compute("make", make, size)))


@durable
def table(count: int, width: int) -> Flow[int]:
    return len((yield from Compute("numbers", numbers, count, width)))


@durable
def both(first: int, second: int) -> Flow[int]:
    return len((yield from Compute("join", echo, "a" * first, "b" * second)))


@durable
def mixed() -> Flow[list[int]]:
    steps = [Compute("make", make, size, 3 * n) for n, size in enumerate((MB, 1, 100_000, 2))]
    return [*map(len, (yield from Parallel("all", *steps)))]


@durable
def ingest(count: int, size: int) -> Flow[int]:
    def step(number):
        return Compute("make", make, size, number)

    return len((yield from ForEach("batches", [*range(count)], step, limit=3)))


@durable
def desk(pages: int, size: int) -> Flow[int]:
    return (yield from Compute("research", research, pages, size))


@durable
def meter(state: list[str], is_saved: bool) -> Flow[int]:
    if is_saved:
        yield from Checkpoint("state", state)
    while not (yield from HistoryIsLong()):
        if not (text := (yield from ReceiveSignal("text", str))):
            return len(state)
        state = [*state, text]
    return (yield from ContinueAsNew(state, is_saved))


@durable
def careful(again: bool = False) -> Flow[list[str]]:
    seen = []
    try:
        yield from Checkpoint("text", TEXT)
    except LimitExceeded as error:
        seen.append(str(error))
    if (yield from ReceiveSignal("go", str)) == "again":
        yield from ContinueAsNew(True)
    yield from Compute("make", make, len(TEXT))
    return seen


REGISTRY = Registry(
    workflows=[keep, relay, one, table, both, mixed, ingest, desk, meter, careful],
    activities=[make, echo, numbers, research],
)


@pytest.fixture(autouse=True)
def _nothing_is_paid():
    PAID.clear()


async def held(node, run_id):
    while not (view := await node.show(run_id)).holds:
        assert not view.ended
        await asyncio.sleep(1)
    return view


def stored_pieces(node):
    groups = node.engine.host.groups.values()
    return [key for group in groups for key, _ in group.state.scan(keyspace.PIECES)]


@in_virtual_time
async def test_a_large_value_passes_by_every_path(caplog):
    """A list omits it, a fork copies it, and it causes no warning."""
    async with virtual_node(REGISTRY) as node:
        run = await node.start(relay, TEXT, id="r")
        assert await node.update("r", "update", TEXT[1:], id="u") is None
        await node.signal("r", "signal", TEXT[2:])
        assert await run.result() == [TEXT, TEXT[1:], TEXT[2:]]
        [listed] = await node.list(name="relay")
        assert (listed.result, listed.omitted_result_bytes // 1_000) == (None, 1_800)
        events = (await node.show("r")).events
        assert await (await node.fork("r", events - 1, new_id="f")).result() == await run.result()
        assert not stored_pieces(node)
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]


@in_virtual_time
async def test_rwf_passes_a_large_value_on_but_does_not_split_it():
    """Its own texts stay small."""
    async with virtual_node(REGISTRY) as node:
        await node.deploy(
            """activity echo(text: string) -> string timeout 10s idempotent
            workflow w version 1 (text: string, cut: bool) -> string {
                compute same = echo(text)
                if cut { return split(same, "0")[0] }
                return same
            }"""
        )
        assert await node.run("w", TEXT, False) == TEXT
        with pytest.raises(RunParked, match="TooLarge"):
            await node.run("w", TEXT, True)


@in_virtual_time
async def test_rwf_takes_a_large_signal_and_passes_it_through_a_child():
    """A checkpoint holds it in between."""
    async with virtual_node(REGISTRY) as node:
        await node.deploy(
            """workflow same version 1 (text: string) -> string { return text }
            workflow w version 1 () -> string {
                signal page(text: string)
                await page as sent
                checkpoint kept = sent.text
                call back = same(text: kept)
                return back
            }"""
        )
        run = await node.start("w", id="r")
        await node.signal("r", "page", {"text": TEXT})
        assert await run.result() == TEXT


@in_virtual_time
async def test_a_fork_copies_more_than_8_mib():
    """No step runs again."""
    async with virtual_node(REGISTRY) as node:
        await node.run(ingest, 5, 2 * MB, id="r")
        fork = await node.fork("r", (await node.show("r")).events - 1, new_id="f")
        assert await fork.result() == PAID.total() == 5


@in_virtual_time
async def test_small_results_wait_for_a_large_one_of_their_run():
    """They would overtake it, and be refused for their position."""
    async with virtual_node(REGISTRY) as node:
        assert await node.run(mixed) == [MB, 1, 100_000, 2]
        assert set(PAID.values()) == {1}


@pytest.mark.parametrize("is_saved", [False, True], ids=["input", "checkpoint"])
@in_virtual_time
async def test_a_loop_with_a_large_state_continues_to_read(is_saved, caplog):
    """`HistoryIsLong` ignores what a generation starts with. The log warns of the growth."""
    async with virtual_node(REGISTRY) as node:
        run = await node.start(meter, [], is_saved, id="r")
        for text in [*["x" * 100_000] * 46, ""]:
            await node.signal("r", "text", text)
        async with asyncio.timeout(60):
            assert await run.result() == 46
        assert (await node.show("r")).generation == 2
    assert "it continues as new with an input of" in caplog.text


@in_virtual_time
async def test_a_retry_finishes_a_fan_out_that_filled_its_history():
    """No step that has finished runs again."""
    async with virtual_node(REGISTRY) as node:
        with pytest.raises(WorkflowFailed, match="HistoryTooLong"):
            await node.run(ingest, 24, 2 * MB, id="r")
        finished = {*PAID}
        await node.retry("r")
        assert await node.run(ingest, 24, 2 * MB, id="r") == 24
        assert len(finished) > 16
        assert {PAID[each] for each in range(24)} == {1}
        assert not (await node.show("r")).holds


@in_virtual_time
async def test_again_makes_room_for_more_parts():
    """The part that no longer fitted into the usual share is kept too."""
    async with virtual_node(REGISTRY) as node:
        run = await node.start(desk, 20, 2 * MB, id="r")
        view = await held(node, "r")
        assert "`raftoral resolve RUN STEP --again` doubles" in view.standing[0].message
        await follow_on(
            view.standing[0].message,
            "owner/capacity.py: resolve RUN STEP --again",
            node=node,
            RUN="r",
            STEP="research",
        )
        assert await run.result() == 20
        assert set(PAID.values()) == {1}


@pytest.mark.parametrize(
    ("flow", "arguments", "text"),
    [
        (one, [LARGE_BYTES_MAX], f"a stored value may take {LARGE_BYTES_MAX:,}"),
        (table, [LARGE_ITEMS_MAX // 4, 30], f"more than {LARGE_ITEMS_MAX:,} items"),
    ],
    ids=["bytes", "items"],
)
@in_virtual_time
async def test_a_result_beyond_a_limit_holds_its_step_and_names_the_cure(flow, arguments, text):
    """The work is known to be done."""
    async with virtual_node(REGISTRY) as node:
        await node.start(flow, *arguments, id="r")
        view = await held(node, "r")
        assert text in view.standing[0].message
        assert "has done its work" in explanations.why(view, 0).then
        assert "such as a reference" in explanations.resolve_commands(view)[0]


@in_virtual_time
async def test_arguments_beyond_the_limit_name_their_step_and_the_largest():
    """Each of them would fit alone."""
    async with virtual_node(REGISTRY) as node:
        await node.start(both, LARGE_BYTES_MAX // 2, LARGE_BYTES_MAX // 2 + 1, id="r")
        reason = (await node.reaches("r", "parked")).reason
        assert "step `join` (echo)" in reason
        assert "count together as one value, and the largest is argument `other`" in reason


@in_virtual_time
async def test_unread_large_messages_are_bounded_in_bytes(monkeypatch):
    """Small ones still arrive, and reading makes room."""
    monkeypatch.setattr("raftoral.machines.runs.mail.LARGE_UNREAD_BYTES_MAX", 2 * len(TEXT) + 100)
    async with virtual_node(REGISTRY) as node:
        await node.start(meter, [], False, id="r")
        await node.pause("r")
        for _ in range(2):
            await node.signal("r", "text", TEXT)
        with pytest.raises(LimitExceeded, match="unread messages"):
            await node.signal("r", "text", TEXT)
        await node.signal("r", "text", "small")
        await node.resume("r")
        await asyncio.sleep(1)
        await node.signal("r", "text", TEXT)


@in_virtual_time
async def test_an_older_run_keeps_its_limits_until_it_continues_as_new(monkeypatch):
    """They bound its signals and the results of its steps."""
    monkeypatch.setattr(Starts, "rules", lambda _self: RELEASE_0_7)
    async with virtual_node(REGISTRY) as node:
        old, renewed = [await node.start(careful, id=each) for each in ("old", "renewed")]
        monkeypatch.undo()
        with pytest.raises(LimitExceeded, match="until it continues as new"):
            await node.signal("old", "go", TEXT)
        await node.signal("old", "go", "end")
        with pytest.raises(RunHeld, match="BadResult"):
            await old.result()
        await old.resolve("make", "done", result="")
        (message,) = await old.result()
        assert "may take 266,240." in message
        await node.signal("renewed", "go", "again")
        await asyncio.sleep(1)
        await node.signal("renewed", "go", TEXT)
        assert await renewed.result() == []
