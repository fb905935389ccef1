"""The ids that the product makes fit wherever it asks for them, and a refused message leaves a record."""

import asyncio

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    ReceiveSignal,
    Registry,
    StartWorkflow,
    Update,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.ids import fit_id
from raftoral.machines import commands, execution
from raftoral.machines.starts import refused_starts
from raftoral.replay.child_ids import child_id, is_shortened
from raftoral.replay.rules import RELEASE_0_5
from raftoral.runtime.control.starts import Starts
from tests import virtual
from tests.runtime.virtual_node import virtual_node

STEP = "s" * 190
calls = []


@durable
def relay(left: int):
    """Start the next run of a chain."""
    if left:
        yield from StartWorkflow(STEP, "relay", left - 1)


@activity("note", raises="Down")
async def note(text: str) -> None:
    """Fail at the first call with ``flaky``."""
    calls.append(text)
    if calls == ["paid", "flaky"]:
        raise WorkflowFailed("Down")


@durable
def nest(left: int):
    """Call itself, and then take two steps and a signal."""
    if left:
        return (yield from CallWorkflow(STEP, "nest", left - 1))
    yield from Compute(None, note, "paid")
    yield from Compute(None, note, "flaky")
    return (yield from ReceiveSignal("word", str))


@durable
def inbox():
    """Take two updates and two signals."""
    got = []
    for kind, name in [(Update, "ask")] * 2 + [(ReceiveSignal, "tell")] * 2:
        got += [(yield from kind(name, int))]
    return got


def on_node(test):
    """Run an async test with a node, in virtual time."""

    async def main():
        registry = Registry(workflows=[relay, nest, inbox], activities=[note])
        async with virtual_node(registry) as node:
            await test(node)

    calls.clear()
    virtual.run(main())


async def failed(node):
    """Return the failed runs that need attention."""
    await asyncio.sleep(3)
    causes = [each for each in (await node.attention()).causes if each.kind == "failed"]
    return [await node.show(run_id) for each in causes for run_id in each.examples]


def test_ids_that_fit_keep_their_bytes():
    """The others are stored too, so their digests are fixed."""
    assert child_id("r/3/a", 0, "x" * 992) == "r/3/a/0/" + "x" * 992
    assert child_id("r/3/a", 0, "x" * 993) == "r/3/~6327af2c1494e29aee4982d55af3241e"
    assert fit_id("x" * 200) == "x" * 200
    assert fit_id("x" * 201) == "x" * 167 + "~12bf1cc881648017342067435dc826c6"


@pytest.mark.in_ci("14")
@pytest.mark.long
@pytest.mark.parametrize("length", [14, pytest.param(1_000, marks=pytest.mark.long)])
def test_a_chain_of_detached_children_is_one_family(length):
    """Each run completes, and a deletion finds them all."""

    async def test(node):
        await node.start(relay, length, id="top")
        assert await failed(node) == []
        assert await node.delete("top") == length + 1

    on_node(test)


@pytest.mark.long
def test_a_child_with_a_shortened_id_is_retried_listed_and_signalled():
    """The retry of the top-level run continues it, and repeats no step."""

    async def test(node):
        await node.start(nest, 6, id="top")
        await node.wait("top")
        await node.retry("top")
        await asyncio.sleep(1)
        (leaf,) = [each for each in await node.list() if is_shortened(each.id)]
        assert await node.pause(leaf.parent) == [leaf.id]
        await node.resume(leaf.parent)
        await node.signal(leaf.id, "word", "up")
        assert (await node.wait("top", 5)).result == "up"
        assert calls == ["paid", "flaky", "flaky"]

    on_node(test)


def test_long_ids_of_messages_and_requests_deduplicate():
    """Two that differ only at their ends are two ids."""

    async def test(node):
        key = "top/0/" + "k" * 1_200
        for _ in range(2):
            await node.start_run(inbox, id="r", policy="reject", request=key)
        for send, name in (node.update, "ask"), (node.signal, "tell"):
            for number in 1, 1, 2:
                await send("r", name, number, id=f"{key}{number}")
        assert (await node.wait("r", 5)).result == [1, 2, 1, 2]

    on_node(test)


def test_a_run_of_release_0_5_leaves_a_record_of_a_child_whose_id_is_too_long(monkeypatch):
    """Its ids stay as that release makes them."""
    monkeypatch.setattr(Starts, "rules", lambda _self: RELEASE_0_5)

    async def test(node):
        await node.start(relay, 9, id="top")
        (record,) = await failed(node)
        assert (record.name, record.error.name, record.parent) == ("relay", "StartRefused", "top")
        assert record.error.message.endswith("of run top" + f"/0/{STEP}" * 5)

    on_node(test)


def refuse(*_):
    """Refuse a command permanently."""
    raise UsageError("not this one")


@pytest.mark.long
def test_any_other_refused_message_leaves_a_record(monkeypatch):
    """It names both runs, and can be deleted as its advice says."""
    monkeypatch.setitem(execution._HANDLERS, commands.ChildEnded, refuse)

    async def test(node):
        await node.start(nest, 1, id="top")
        (record,) = [each for each in await failed(node) if each.error.name == "MessageRefused"]
        assert f"about run top/0/{STEP} for top was refused: not this one" in record.error.message
        with pytest.raises(UsageError, match="delete the record"):
            await node.retry(record.id)
        assert await node.delete(record.id) == 1

    on_node(test)


def test_a_start_whose_record_is_refused_too_leaves_a_plain_one(monkeypatch):
    """The plain record has neither the start's id nor its input."""
    start = execution._HANDLERS[commands.StartRun]
    for kind, right in (commands.StartRun, start), (commands.RefuseStart, refused_starts.record):
        monkeypatch.setitem(
            execution._HANDLERS,
            kind,
            lambda context, command, right=right: (refuse if command.parent else right)(
                context, command
            ),
        )

    async def test(node):
        await node.start(relay, 1, id="top")
        (record,) = await failed(node)
        assert record.error.message == f"the start for top/0/{STEP} was refused: not this one"

    on_node(test)
