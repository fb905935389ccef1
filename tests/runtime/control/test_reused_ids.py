"""What happens to children, signals and idempotency keys when a run's id is used again."""

import asyncio

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    InvalidInput,
    LimitExceeded,
    ReceiveSignal,
    Registry,
    ResultExpired,
    RunConflict,
    Sleep,
    StartWorkflow,
    UnknownRun,
    Uuid,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.errors import from_fields, to_fields
from raftoral.machines import keyspace
from raftoral.machines.records import generation_counters
from raftoral.machines.runs import mail
from raftoral.runtime.redaction import redact_error
from raftoral.values.limits import LARGE_BYTES_MAX
from tests import virtual
from tests.runtime.virtual_node import virtual_node

SHORT = {"version": 1, "retention": "1s", "id_retention": "1s"}


@durable(**SHORT)
def leaf(text: str):
    """Return the input after a signal."""
    yield from ReceiveSignal("go")
    return text


@durable(**SHORT)
def middle(text: str):
    """Leave a child running."""
    return (yield from StartWorkflow("leaf", leaf, text))


@durable(**SHORT)
def top(how: str, text: str):
    """Start a leaf, call one, or leave a grandchild running."""
    if how == "start":
        return (yield from StartWorkflow("leaf", leaf, text))
    return (yield from CallWorkflow("leaf", leaf if how == "call" else middle, text))


@activity("key")
async def key() -> str:
    """Return the idempotency key."""
    return current_attempt().idempotency_key


@durable(**SHORT)
def keys():
    """Return the usual key, and one of the step's own."""
    own = yield from Uuid()
    usual = yield from Compute("usual", key)
    return [usual, (yield from Compute("own", key).idempotency_key(str(own)))]


@durable
def take():
    """Take one item, and return it a second later."""
    item = yield from ReceiveSignal("item", int)
    yield from Sleep("1s")
    if item < 0:
        raise WorkflowFailed("Negative")
    return item


def on_node(test):
    """Run an async test with a node, whose ``patch`` is pytest's monkeypatch."""
    registry = Registry(workflows=[leaf, middle, top, keys, take], activities=[key])

    def run(monkeypatch):
        async def main():
            async with virtual_node(registry) as node, asyncio.timeout(400):
                node.patch = monkeypatch
                await test(node)

        virtual.run(main())

    run.__doc__ = test.__doc__
    return run


async def freed(node, run_id):
    """Let a run expire, and the survey for its descendants pass."""
    await asyncio.sleep(35)
    with pytest.raises(UnknownRun):
        await node.show(run_id)


@pytest.mark.long
@on_node
async def test_a_new_run_has_descendants_of_its_own(node):
    """Also with the same input, and if only a grandchild is left. The counter goes with the last descendant."""
    node.patch.setattr(generation_counters, "SURVEY_EVERY_MS", 20_000)
    leaves = []
    for _ in range(2):
        leaves += [await node.run(top, how, "same", id=how) for how in ("start", "deep")]
        await freed(node, "start")
    assert leaves == ["start/0/leaf", "deep/0/leaf/0/leaf", "start/1/leaf", "deep/1/leaf/0/leaf"]
    routing = node.engine.services.routing
    assert await routing.call(routing.node, "run.ancestors", [[1], ["deep", "dee"]]) == ["deep"]
    with pytest.raises(RunConflict, match="may still have descendants"):
        await node.fork(leaves[0], 1, new_id="start")
    for each in leaves:
        await node.signal(each, "go")
        assert (await node.wait(each)).result == "same"
    await asyncio.sleep(60)
    state = routing.state(1)
    assert not [*state.scan(keyspace.GENERATION_COUNTERS), *state.scan(keyspace.DUE_COUNTERS)]


@on_node
async def test_without_a_counter_a_child_is_refused_visibly(node):
    """A run of an earlier release has none. Its live child is not joined, even with the same input."""
    node.patch.setattr(generation_counters, "add", lambda *_: None)
    for run_id in "ab":
        await node.run(top, "start", "same", id=run_id)
    await freed(node, "a")
    with pytest.raises(WorkflowFailed, match="child of an earlier run"):
        await node.run(top, "call", "same", id="a")
    await node.run(top, "start", "same", id="b")
    await asyncio.sleep(0.5)
    (refused,) = await node.list(where='parent == "b" and status == "failed"')
    assert refused.id.startswith("b/0/leaf~refused-")
    assert refused.error.name == "StartRefused"
    assert refused.id in [each for row in (await node.attention()).causes for each in row.examples]
    assert [(await node.show(f"{each}/0/leaf")).status for each in "ab"] == ["running"] * 2


@pytest.mark.long
@on_node
async def test_a_deletion_drops_the_counter(node):
    """It holds the id."""
    child = await node.run(top, "start", "text", id="r")
    await freed(node, "r")
    await node.terminate(child)
    assert await node.delete("r") == 1
    assert not [*node.engine.services.routing.state(1).scan(keyspace.GENERATION_COUNTERS)]


@pytest.mark.long
@on_node
async def test_keys_repeat_after_the_reservation_unless_the_step_has_its_own(node):
    """This is the documented limit, and the way around it."""
    first = await node.run(keys, id="r")
    await freed(node, "r")
    second = await node.run(keys, id="r")
    assert first[0] == second[0] == "r/0/usual"
    assert first[1] != second[1]


async def fail_with_unread_signals(node):
    """Let the run ``r`` complete with item 1, and then fail while the items 2 and 3 wait."""
    for item in (1, -1, 2, 3):
        await node.signal("r", "item", item, id=f"s{item}", start=take)
    assert (await node.wait("r")).status == "failed"


@on_node
async def test_a_replacement_takes_over_the_signals(node):
    """It receives the unread ones in order, restarts for them, and drops duplicates."""
    await fail_with_unread_signals(node)
    await node.start_run(take, id="r", policy="retry_failed")
    for item in (1, 2):  # The item -1 has failed, so it could be sent again.
        await node.signal("r", "item", item, id=f"s{item}", start=take)
    view = await node.wait("r")
    assert (view.status, view.generation, view.result, view.unread) == ("completed", 3, 3, [])


@on_node
async def test_a_replacement_by_another_workflow_sets_signals_aside(node):
    """They stay visible, and do not start the old workflow again."""
    await fail_with_unread_signals(node)
    await node.start_run(leaf, ["text"], id="r", policy="retry_failed")
    await node.signal("r", "go")
    view = await node.wait("r")
    assert (view.result, view.unread) == ("text", [])
    assert view.set_aside == [
        f"signal item (s{item}): it was sent to a run of workflow take" for item in (2, 3)
    ]


@on_node
async def test_a_deleted_generation_is_not_said_to_have_only_expired(node):
    """Once the id has a new run, the cause is no longer known."""
    await fail_with_unread_signals(node)
    await node.delete("r")
    await node.signal("r", "item", 1, start=take)
    with pytest.raises(ResultExpired, match="has expired or was deleted on request"):
        await node.history("r", generation=0)


@on_node
async def test_a_full_mailbox_refuses_temporarily(node):
    """The class stays that of a payload that is too large, which is not temporary."""
    assert mail.MAILBOX_MAX == 1_000
    node.patch.setattr(mail, "MAILBOX_MAX", 1)
    await node.start_run(leaf, ["text"], id="r")
    await node.pause("r")
    await node.signal("r", "go")
    with pytest.raises(LimitExceeded) as full:
        await node.signal("r", "go")
    with pytest.raises(LimitExceeded) as large:
        await node.start_run(leaf, ["x" * LARGE_BYTES_MAX])
    assert [from_fields(to_fields(each.value)).temporary for each in (full, large)] == [True, False]


@on_node
async def test_a_signal_must_fit_the_version_that_it_names_and_the_live_one(node):
    """Either may receive it. Only the refusal by the live version passes."""
    source = "workflow w version {} () {{\n signal item({}: int)\n await item\n sleep 5s\n}}"
    await node.deploy(source.format(1, "old"))
    await node.signal("r", "item", {"old": 1}, start="w")
    await node.deploy(source.format(2, "new"))
    with pytest.raises(InvalidInput) as old:
        await node.signal("r", "item", {"old": 1}, start="w", version=2)
    with pytest.raises(
        InvalidInput, match="fits version 2, but run r is still on version 1"
    ) as new:
        await node.signal("r", "item", {"new": 1}, start="w", version=2)
    assert [redact_error(each.value).temporary for each in (old, new)] == [False, True]
    await node.wait("r")
    await node.signal("r", "item", {"new": 1}, start="w", version=2)
    view = await node.wait("r")
    assert (view.version, view.set_aside) == (2, [])
