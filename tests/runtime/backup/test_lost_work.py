"""Which work a restored cluster repeats without asking, and which it does not."""

import asyncio

import pytest

from raftoral import (
    Compute,
    ContinueAsNew,
    Node,
    ReceiveSignal,
    Registry,
    UnknownRun,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from tests.restoring import restore_open
from tests.waiting import until_async

pytestmark = pytest.mark.processes

PAID = []
DECLINED = set()
NOTED = {}


@activity("check", raises="Declined", idempotent=True)
async def check(order: str) -> None:
    """Fail for a declined order."""
    if order in DECLINED:
        raise WorkflowFailed("Declined")


@activity("pay")
async def pay(order: str) -> None:
    """Record a payment."""
    PAID.append(order)


@durable
def till():
    """Pay for the order that a signal names. Two words end the generation without a payment."""
    order = yield from ReceiveSignal("order", str)
    if order == "anew":
        yield from ContinueAsNew()
    if order != "skip":
        yield from Compute("check", check, order)
        yield from Compute("pay", pay, order).at_most_once()


@activity("note", idempotent=True)
async def note(order: str) -> None:
    """Record an order once for each key."""
    NOTED.setdefault(current_attempt().idempotency_key, order)


@durable
def notes():
    """Note an order under the default key, and under its own name."""
    order = yield from ReceiveSignal("order", str)
    yield from Compute("default", note, order)
    yield from Compute("named", note, order).idempotency_key(order)


def across_a_restore(folder, before, lost, after):
    """Call ``before``, make a backup and call ``lost``; then call ``after`` with the restored node."""
    PAID.clear()

    def node_of(name):
        application = Registry(workflows=[till, notes], activities=[check, pay, note])
        return Node(application, data=folder / name, listen="127.0.0.1:0", groups=1)

    async def old():
        async with node_of("old") as node:
            await before(node)
            (folder / "backup").write_bytes(b"".join([chunk async for chunk in node.backup()]))
            await lost(node)

    async def new():
        async with node_of("new") as node:
            await after(node)

    asyncio.run(old())
    restore_open(folder / "backup", folder / "new")
    asyncio.run(new())


async def order(node, run_id, name):
    """Send an order, and return the status with which its run ends."""
    await node.signal(run_id, "order", name, id=name, start=till)
    return (await node.wait(run_id, 30)).status


@pytest.mark.long
@pytest.mark.parametrize("first", ["anew", "skip"])
def test_later_generations_of_a_live_run_park_too(tmp_path, first):
    """After `ContinueAsNew`, and after an unread signal has started the run again."""

    async def before(node):
        await node.start(till, id="r")
        await node.pause("r")
        for name in (first, "book"):
            await node.signal("r", "order", name, start=till)

    async def lost(node):
        await node.resume("r")
        assert (await node.wait("r", 30)).status == "completed"

    async def after(node):
        async def is_parked():
            return "may have been done already" in (await node.show("r")).reason

        await node.resume("r")
        await until_async(is_parked)
        assert ((await node.show("r")).generation, PAID) == (1, ["book"])

    across_a_restore(tmp_path, before, lost, after)


@pytest.mark.long
@pytest.mark.parametrize("end", ["failed", "cancelled", "terminated"])
def test_a_retry_that_was_lost_parks_when_it_is_repeated(tmp_path, end):
    """The backup has the run as it ended, and the lost cluster has paid for it since."""

    async def before(node):
        await node.start(till, id="r")
        if end == "failed":
            DECLINED.add("book")
            await node.signal("r", "order", "book", id="book")
        else:
            await (node.cancel if end == "cancelled" else node.terminate)("r")
        assert (await node.wait("r", 30)).status == end
        DECLINED.clear()

    async def retry(node):
        await node.retry("r")
        if end != "failed":
            await node.signal("r", "order", "book", id="book")

    async def lost(node):
        await retry(node)
        assert (await node.wait("r", 30)).status == "completed"

    async def after(node):
        async def is_parked():
            return "may have been done already" in (await node.show("r")).reason

        await retry(node)
        await until_async(is_parked)
        assert PAID == ["book"]

    across_a_restore(tmp_path, before, lost, after)


@pytest.mark.long
@pytest.mark.parametrize("way", ["retry_failed", "fork"])
def test_other_ways_to_continue_a_failed_run_park_too(tmp_path, way):
    """So does a run that is paused once it has parked, and then resumed."""
    run_id = "copy" if way == "fork" else "r"

    async def before(node):
        DECLINED.add("book")
        assert await order(node, "r", "book") == "failed"
        DECLINED.clear()

    async def again(node):
        if way == "fork":
            await node.fork("r", 1, new_id=run_id)
        else:
            await node.start_run(till, id="r", policy="retry_failed")
        await node.signal(run_id, "order", "book", id="again")

    async def lost(node):
        await again(node)
        assert (await node.wait(run_id, 30)).status == "completed"

    async def after(node):
        async def is_parked():
            return "may have been done already" in (await node.show(run_id)).reason

        await again(node)
        await until_async(is_parked)
        await node.pause(run_id)
        await node.resume(run_id)
        await until_async(is_parked)
        assert PAID == ["book"]
        await node.resume(run_id)
        assert (await node.wait(run_id, 30)).status == "completed"

    across_a_restore(tmp_path, before, lost, after)


@pytest.mark.long
def test_runs_that_were_not_live_repeat_everything_when_they_are_asked_again(tmp_path):
    """A lost start, and a lost restart by a signal. A lost deletion is undone."""

    async def before(node):
        for run_id in ("completed", "deleted"):
            assert await order(node, run_id, "skip") == "completed"

    async def requests(node):
        with pytest.raises(UnknownRun):
            await node.show("new")
        assert await order(node, "new", "started") == "completed"
        assert await order(node, "completed", "restarted") == "completed"
        assert await node.delete("deleted") == 1

    across_a_restore(tmp_path, before, requests, requests)
    assert PAID == ["started", "restarted"] * 2


@pytest.mark.long
def test_only_a_key_from_the_data_tells_a_new_message_from_a_lost_one(tmp_path):
    """The backup does not say which call the lost cluster made at that position."""

    def sending(name):
        async def send(node):
            await node.signal("r", "order", name)
            assert (await node.wait("r", 30)).status == "completed"

        return send

    across_a_restore(tmp_path, lambda node: node.start(notes, id="r"), sending("a"), sending("b"))
    assert NOTED == {"r/0/default": "a", "a": "a", "b": "b"}
