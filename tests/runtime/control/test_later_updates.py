"""Updates that respond after steps, and updates with start, through a whole node."""

import asyncio
from unittest.mock import patch

import pytest

from raftoral import (
    Checkpoint,
    Compute,
    ContinueAsNew,
    InvalidInput,
    Race,
    ReceiveSignal,
    Registry,
    RunConflict,
    RunEnded,
    Sleep,
    Unanswered,
    UnknownRun,
    Update,
    UpdateRefused,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.replay import history as h
from raftoral.runtime.control import update_outcomes
from raftoral.security.keys import create_ring
from tests import virtual
from tests.harness.runs.cluster_stage import ClusterStage
from tests.runtime.cluster.reads_in_flight import leave
from tests.runtime.virtual_node import virtual_node

PRICES = {}
QUOTED = []


@activity("quote", raises=KeyError)
async def quote(item: str) -> int:
    """Look a price up, which takes a second."""
    await asyncio.sleep(1)
    QUOTED.append(item)
    return PRICES[item]


def named(item: str) -> None:
    """Refuse an empty name."""
    if not item:
        raise WorkflowFailed("Nameless")


@durable(search=["total"])
def cart(items: int = 9):
    """Price some items. An unknown one fails the run."""
    total = yield from Checkpoint("total", 0)
    for _ in range(items):
        add = yield from Update("add", str, named).later()
        price = yield from Compute(None, quote, add.value)
        if price == 0:
            yield from add.refuse(WorkflowFailed("SoldOut", "none left", {"item": add.value}))
        else:
            yield from total.set(total.value + price)
            yield from add.respond(total.value)
    return total.value


@durable
def hold():
    """Accept an update, and do with it what a signal says."""
    add = yield from Update("add", str).later()
    try:
        order = yield from ReceiveSignal("order", str)
    finally:
        if add.value == "polite":
            yield from Compute(None, quote, "tea")
            yield from add.refuse(WorkflowFailed("Closed"))
    if order == "fail":
        raise WorkflowFailed("Broken")
    if order == "continue":
        yield from ContinueAsNew()  # raftoral: allow RPY29 because the test is about that
    if order in ("respond", "twice"):
        yield from add.respond(add.value)
    if order == "twice":
        yield from add.respond("again")
    if order == "respond":
        yield from Update("add", str, str.upper)


def slow_response():
    """Respond after a minute."""
    add = yield from Update("add", str).later()
    yield from Sleep("1m")
    yield from add.respond("late")


@durable
def racing():
    """Outlive a branch that holds an update."""
    yield from Race(None, slow_response(), Sleep("3s"))
    yield from ReceiveSignal("order", str)


@durable
def booking():
    """Respond with prices, and refuse unknown items."""
    base = yield from Compute(None, quote, "base")
    taken = []
    for _ in range(3):
        add = yield from Update("add", str).later()
        try:
            price = yield from Compute(None, quote, add.value)
        except WorkflowFailed as error:
            yield from add.refuse(error)
        else:
            taken.append(add.value)
            yield from add.respond(base + price)
    yield from Compute(None, quote, "end")
    return taken


def registry():
    """Return the workflows of these tests, and reset the prices."""
    QUOTED.clear()
    PRICES.clear()
    PRICES.update(tea=3, pot=20, cup=0, base=100)
    return Registry(workflows=[cart, hold, racing, booking], activities=[quote])


def on_node(test):
    """Run an async test with a node."""

    def run():
        async def main():
            async with virtual_node(registry()) as node, asyncio.timeout(200):
                await test(node)

        virtual.run(main())

    run.__doc__ = test.__doc__
    return run


async def accepted(node, run_id, item, start=hold):
    """Have a run accept an update whose id is its item, and return a task that waits for the response."""
    assert await node.update(run_id, "add", item, id=item, start=start, wait="accepted") is None
    return asyncio.ensure_future(node.update(run_id, "add", item, id=item))


@pytest.mark.long
@on_node
async def test_the_response_follows_the_steps_and_their_checkpoints(node):
    """After a timeout, the same id gives the response without repeating a step."""
    with pytest.raises(TimeoutError, match="same id"):
        await node.update("r", "add", "tea", id="1", start=cart, timeout=0.5)
    assert (await node.show("r")).open_updates == ["add (1)"]
    for _ in range(2):
        assert await node.update("r", "add", "tea", id="1", start=cart) == 3
    view = await node.show("r")
    assert (view.checkpoints, view.open_updates, QUOTED) == ({"total": 3}, [], ["tea"])


@pytest.mark.long
@on_node
async def test_only_a_refusal_by_the_check_precedes_the_acceptance(node):
    """Waiting for the acceptance has the same outcome, however late the sender asks."""
    with pytest.raises(UpdateRefused, match="Nameless"):
        await node.update("r", "add", "", start=cart, wait="accepted")
    with pytest.raises(UpdateRefused, match="SoldOut: none left") as refused:
        await node.update("r", "add", "cup", id="1")
    assert refused.value.details == {"item": "cup"}
    assert await node.update("r", "add", "cup", id="1", wait="accepted", returns=int) is None


@pytest.mark.long
@on_node
async def test_a_second_response_parks_the_run(node):
    """The sender gets the first."""
    response = await accepted(node, "r", "tea")
    await node.signal("r", "order", "twice")
    assert await response == "tea"
    assert "already has a response" in (await node.wait("r", or_parked=True)).reason


@pytest.mark.long
@on_node
async def test_every_end_leaves_an_accepted_update_unanswered(node):
    """An unread one was not received."""
    for status, end in {
        "completed": lambda run: node.signal(run, "order", "return"),
        "failed": lambda run: node.signal(run, "order", "fail"),
        "cancelled": node.cancel,
        "terminated": node.terminate,
    }.items():
        response = await accepted(node, status, "tea")
        unread = asyncio.ensure_future(node.update(status, "add", "pot"))
        await asyncio.sleep(0.1)
        await end(status)
        for each in response, node.update(status, "add", "tea", id="tea", start=hold):
            with pytest.raises(Unanswered, match=f"the run (was )?{status}"):
                await each
        with pytest.raises(RunEnded):
            await unread


@on_node
async def test_clean_up_may_respond(node):
    """It may take steps first."""
    response = await accepted(node, "r", "polite")
    await node.cancel("r")
    with pytest.raises(UpdateRefused, match="Closed"):
        await response


@pytest.mark.long
@on_node
async def test_a_lost_branch_leaves_its_update_unanswered(node):
    """The run continues, and a retry that keeps the race does not open the update again."""
    for _ in range(2):
        with pytest.raises(Unanswered, match="branch"):
            await node.update("r", "add", "tea", id="1", start=racing)
        assert (await node.show("r")).status == "running"
        await node.terminate("r")
        await node.retry("r")


@on_node
async def test_continuing_as_new_carries_over_only_unread_updates(node):
    """An open one is unanswered."""
    response = await accepted(node, "r", "tea")
    unread = asyncio.ensure_future(node.update("r", "add", "pot"))
    await asyncio.sleep(0.1)
    await node.signal("r", "order", "continue")
    with pytest.raises(Unanswered, match="continued as new"):
        await response
    await node.signal("r", "order", "respond")
    assert await unread == "pot"


@on_node
async def test_a_retry_replaces_unanswered(node):
    """The sender asks again with the same id, as the error advises."""
    for _ in range(2):
        with pytest.raises(Unanswered, match="same id"):
            await node.update("r", "add", "jam", id="1", start=cart)
        await node.retry("r")
    PRICES["jam"] = 5
    assert (await node.show("r")).open_updates == ["add (1)"]
    assert await node.update("r", "add", "jam", id="1") == 5


@on_node
async def test_after_a_retry_each_update_keeps_its_response(node):
    """A refusal stays too, and so does the failure that led to it."""

    async def outcomes():
        assert await node.update("r", "add", "tea", id="1", start=booking) == 103
        for item in "jam", "gin":
            with pytest.raises(UpdateRefused, match="KeyError"):
                await node.update("r", "add", item, id=item)

    await outcomes()
    assert (await node.wait("r")).status == "failed"
    PRICES.update(base=200, jam=5, gin=7, end=1)
    QUOTED.clear()
    await node.retry("r")
    assert (await node.wait("r")).result == ["tea"]
    assert QUOTED == ["end"]
    await outcomes()


@pytest.mark.long
@on_node
async def test_an_open_update_stays_accepted_through_retries(node):
    """Each end leaves it unanswered, and the next retry has it."""
    response = await accepted(node, "r", "tea")
    await node.cancel("r")
    with pytest.raises(Unanswered):
        await response
    await node.retry("r")
    await node.terminate("r")
    with pytest.raises(Unanswered, match="terminated"):
        await node.update("r", "add", "tea", id="tea")
    await node.retry("r")
    await node.signal("r", "order", "respond")
    assert await node.update("r", "add", "tea", id="tea") == "tea"


@on_node
async def test_the_response_of_a_fork_goes_nowhere(node):
    """It reaches neither the source's sender, nor one that uses the same id for the fork."""
    response = await accepted(node, "r", "tea")
    await node.fork("r", 2, new_id="f")
    own = asyncio.ensure_future(node.update("f", "add", "pot", id="tea"))
    await asyncio.sleep(0.1)
    await node.signal("f", "order", "respond")
    assert await own == "POT"
    events = map(h.decode, (await node.history("f")).events)
    assert [each.value for each in events if isinstance(each, h.UpdateResponded)] == ["tea"]
    assert not response.done()
    await node.signal("r", "order", "respond")
    assert await response == "tea"


@pytest.mark.long
@on_node
async def test_no_update_with_start_is_lost_to_a_completion(node):
    """Each generation takes two, and a completed run starts again."""
    sends = (node.update("r", "add", "tea", start=cart, input=[2]) for _ in range(6))
    assert sorted(await asyncio.gather(*sends)) == [3, 3, 3, 6, 6, 6]
    assert (await node.wait("r")).generation == 2
    assert await node.update("r", "add", "pot", start="cart") == 20


@on_node
async def test_a_run_that_never_reads_its_update_does_not_restart_forever(node):
    """The sender learns that the update was not received."""
    for _ in range(2):
        with pytest.raises(RunEnded):
            await node.update("r", "add", "tea", id="1", start=cart, input=[0])
    assert (await node.show("r")).generation == 0


@pytest.mark.long
@on_node
async def test_an_update_that_was_not_received_can_be_sent_again_with_a_start(node):
    """Its id is still bound to its payload."""
    response = await accepted(node, "r", "tea")
    unread = asyncio.ensure_future(node.update("r", "add", "pot", id="pot"))
    await asyncio.sleep(0.1)
    await node.signal("r", "order", "return")
    errors = await asyncio.gather(response, unread, return_exceptions=True)
    assert [*map(type, errors)] == [Unanswered, RunEnded]
    with pytest.raises(RunConflict, match="another payload"):
        await node.update("r", "add", "cup", id="pot", start=hold)
    response = await accepted(node, "r", "pot")
    await node.signal("r", "order", "respond")
    assert await response == "pot"


@on_node
async def test_a_bad_update_starts_nothing(node):
    """Each error names its cause."""
    for words, name, payload, options in [
        ("no update", "ad", "tea", {}),
        ("add", "add", 1, {}),
        ("items", "add", "tea", {"input": ["ten"]}),
        ("accepted", "add", "tea", {"wait": "done"}),
        ("name its workflow", "add", "tea", {"start": None, "input": [1]}),
    ]:
        with pytest.raises(InvalidInput, match=words):
            await node.update("r", name, payload, **{"start": cart} | options)
    with pytest.raises(UnknownRun):
        await node.show("r")


@on_node
async def test_deletion_takes_the_outcomes(node):
    """A failed run takes a new update with start only then."""
    with pytest.raises(Unanswered):
        await node.update("r", "add", "jam", id="1", start=cart)
    with pytest.raises(RunEnded, match="send the update again"):
        await node.update("r", "add", "tea", start=cart)
    await node.delete("r")
    assert await node.update("r", "add", "tea", id="1", start=cart) == 3


@pytest.mark.long
@on_node
async def test_a_sender_is_not_woken_by_the_steps_for_other_updates(node):
    """It reads at first, at its acceptance and at its response."""
    await node.start(cart, 99, id="r")
    with patch.object(
        update_outcomes, "stored_outcome", wraps=update_outcomes.stored_outcome
    ) as read:
        await asyncio.gather(*(node.update("r", "add", "tea") for _ in range(20)))
    assert read.call_count <= 3 * 20


@pytest.mark.long
def test_an_open_update_migrates_with_its_run():
    """The new code may change only responses that are not recorded yet."""

    def version(number, responses):
        def flow():
            for response in responses:
                add = yield from Update("add", str).later()
                yield from Sleep("5s")
                yield from add.respond(response)

        return durable("moving", version=number, since=number)(flow)

    versions = [version(1, "ab"), version(2, "xb"), version(3, "ax")]

    async def main():
        async with virtual_node(Registry(workflows=versions)) as node:
            assert await node.update("r", "add", "tea", start=versions[0].at(1)) == "a"
            response = await accepted(node, "r", "pot", versions[0].at(1))
            with pytest.raises(RunConflict, match="respond#0"):
                await node.migrate("r", 2)
            await node.migrate("r", 3)
            assert await response == "x"

    virtual.run(main())


@pytest.mark.long
def test_every_outcome_reaches_a_node_outside_the_group_of_an_encrypted_run(tmp_path):
    """Payloads, responses and the fields of refusals are stored encrypted."""
    stage = ClusterStage(1)
    create_ring(tmp_path / "keys")

    async def send(node):
        assert await (await accepted(node, "r", "tea", cart)) == 3
        with pytest.raises(UpdateRefused, match="none left"):
            await node.update("r", "add", "cup", id="2", start=cart)
        assert await node.update("r", "add", "cup", id="2", wait="accepted") is None
        with pytest.raises(Unanswered):
            await node.update("r", "add", "marmalade", start=cart)
        with pytest.raises(RunEnded):
            await node.update("r", "add", "pot", start=cart)

    async def main():
        await stage.start(registry(), encryption=tmp_path / "keys")
        await asyncio.sleep(5)
        await stage.node.start_run("cart", id="r")
        await asyncio.sleep(1)
        group = stage.members[0].engine.services.routing.group_of("r")
        member = next(
            each
            for each in stage.members
            if group not in each.engine.host.led_groups and not each.owns_runs()
        )
        leave(member.engine, group)
        stage.node._with_engine = member.ask
        await send(stage.node)
        stored = [*map(h.decode, (await stage.node.history("r")).stored)]
        values = [e.value for e in stored if isinstance(e, h.UpdateAccepted | h.UpdateResponded)]
        assert [bool(h.sealed_in(each)) for each in values] == [True] * 5

    assert stage.run(main()) == []
