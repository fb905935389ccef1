"""What retries and restarts must neither repeat nor skip, between runs."""

import asyncio

import pytest

from raftoral import (
    RESULT,
    CallWorkflow,
    Compute,
    ForEach,
    Race,
    Registry,
    RunRef,
    Saga,
    Sleep,
    Update,
    UpdateRefused,
    UsageError,
    WorkflowFailed,
    durable,
)
from raftoral.machines.runs import mail
from raftoral.security.keys import KeyRing, create_ring
from tests.runtime.control.ask_flows import BROKEN, LEDGER, Note, asker, cluster, desk, record
from tests.runtime.control.test_asks import ask, retried, virtual


def _buy():
    quote = yield from Compute(None, record, "quote").compensate(record, "void")
    return (yield from RunRef("d").update("take", "pay " + min(quote, "quote2")))


@durable
def buyer():
    """Send an update that the first retry changes."""
    return (yield from Saga(_buy()))


@durable
def door():
    """Give everyone the same key."""
    while True:
        yield from Update("take", str, lambda _: Note("key"))


def _visit(name):
    take = RunRef("door").update("take", name, returns=Note, start=door)
    key = yield from take.compensate(RunRef("d").signal("note", RESULT))
    yield from RunRef("d").signal("note", key)
    yield from RunRef("d").signal("note", key, key="unrelated")


def _tour(names):
    yield from ForEach("visits", names, _visit)
    yield from Compute("work", record, "work")


@durable
def tour(names: list[str]):
    """Take and return a key in each branch."""
    yield from Saga(_tour(names))


def _serve():
    order = yield from Update("order", str).later()
    try:
        yield from Sleep("5s")
        yield from order.respond((yield from Compute(None, record, order.value)))
    finally:
        if order.is_open:
            yield from order.refuse(WorkflowFailed("Closed"))


def _shift(limit):
    yield from Compute(None, record, "open").compensate(record, "close")
    yield from Race(None, _serve(), Sleep(limit))
    yield from Compute(None, record, "work")


@durable
def kitchen(limit: str = "1h"):
    """Refuse an order in clean-up."""
    yield from Saga(_shift(limit))


@durable
def inn():
    """Have a kitchen as a child."""
    yield from CallWorkflow("kitchen", kitchen)


REGISTRY = Registry(workflows=[asker, desk, buyer, door, tour, kitchen, inn], activities=[record])


def settings(tmp_path, is_encrypted):
    """Return the arguments of `cluster`."""
    create_ring(tmp_path / "keys")
    return {
        "registry": REGISTRY,
        **({"encryption": KeyRing(tmp_path / "keys")} if is_encrypted else {}),
    }


@pytest.mark.long
@pytest.mark.parametrize("verb", ["signal with start", "update with start"])
@virtual
async def test_a_restart_splits_the_waiters_for_a_result(verb):
    """Only one that arrives after the message waits for the generation that receives it."""
    async with cluster() as node:
        await node.start(desk, id="d")
        await node.pause("d")
        await node.signal("d", "end", "old")
        for name, step in ("before", "result"), ("sender", verb), ("after", "result"):
            await node.start(asker, "d", [step], id=name)
            await asyncio.sleep(1)
        await node.resume("d")
        assert "old1" in (await node.reaches("before", "completed")).result
        await node.reaches("sender", "completed", 20)
        await node.signal("d", "end", "new")
        assert "new1" in (await node.reaches("after", "completed")).result


@pytest.mark.long
@pytest.mark.parametrize(("stopped", "is_encrypted"), [("d", False), ("d", True), ("r", False)])
@virtual
async def test_a_changed_update_without_an_outcome_needs_new_keys(tmp_path, stopped, is_encrypted):
    """No number of plain retries sends it."""
    async with cluster(**settings(tmp_path, is_encrypted)) as node:
        await node.start(desk, id="d")
        await node.start(buyer, id="r")
        await asyncio.sleep(1)
        await node.cancel(stopped)
        await node.wait("r")
        if stopped == "d":
            await node.retry("d")
        for _ in range(3):
            assert [each.unknown for each in (await node.show("r")).retry_steps] == [False, True]
            assert "--new-key" in (await retried(node, "failed")).error.message
        assert [each for each in LEDGER if "pay" in each] == ["pay quote1"]
        await node.retry("r", new_keys=True)
        assert (await node.reaches("r", "completed", 30)).result == "pay quote21"


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [False, True])
@virtual
async def test_a_retry_repeats_one_release_for_each_compensated_step(tmp_path, is_encrypted):
    """Its payload is the same each time."""
    async with cluster("work", **settings(tmp_path, is_encrypted)) as node:
        await node.start(desk, id="d")
        await node.start(tour, ["a", "b"], id="r")
        await node.reaches("r", "failed")
        await node.retry("r")
        steps = (await node.reaches("r", "failed")).retry_steps
        assert [each.path[-6:] for each in steps if each.reason == "cleanup"] == ["send#1"] * 2
        await asyncio.sleep(1)
        LEDGER.clear()
        await retried(node)
    assert sorted(LEDGER) == ["key", "key", "work"]


@pytest.mark.long
@virtual
async def test_a_retry_repeats_a_release_that_was_in_flight(monkeypatch):
    """The earlier one has arrived since, so its id would be a duplicate."""
    monkeypatch.setattr(mail, "MAILBOX_MAX", 1)
    async with cluster(registry=REGISTRY) as node:
        await node.start(desk, id="d")
        await node.pause("d")
        await ask(node, "signal")
        await node.start(tour, ["a"], id="t")
        await asyncio.sleep(1)
        await node.cancel("t")
        await node.resume("d")
        await node.reaches("t", "cancelled", 30)
        await asyncio.sleep(10)
        LEDGER.clear()
        await retried(node, run_id="t")
    assert sorted(LEDGER) == ["key", "key", "work"]


@pytest.mark.long
@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize(("flow", "target"), [(kitchen, "r"), (inn, "r/0/kitchen")])
@virtual
async def test_a_retry_does_no_refused_work_unasked(flow, target, is_cancelled):
    """Neither does the retry of a parent."""
    async with cluster("soup", registry=REGISTRY) as node:
        await node.start(flow, id="r")
        await asyncio.sleep(1)
        await node.update(target, "order", "soup", id="1", wait="accepted")
        if is_cancelled:
            await node.cancel("r")
        with pytest.raises(UpdateRefused):
            await node.update(target, "order", "soup", id="1")
        await asyncio.sleep(1)
        BROKEN.clear()
        advice = f"retry {target} --new-key"
        if is_cancelled and flow is inn:
            assert advice in (await retried(node, "failed")).error.message
        assert advice in (await node.show("r")).retry_refusal
        with pytest.raises(UsageError, match=advice):
            await node.retry("r")
        assert "soup" not in LEDGER
        await node.retry(target, new_keys=True)
        await node.reaches(target, "completed")
        if flow is inn:
            await retried(node)
        assert LEDGER.count("soup") == 1


@pytest.mark.long
@virtual
async def test_a_refusal_that_happens_again_stops_no_retry():
    """Its branch loses the same race."""
    async with cluster("work", registry=REGISTRY) as node:
        with pytest.raises(UpdateRefused):
            await node.update("r", "order", "soup", start=kitchen, input=["2s"])
        await node.reaches("r", "failed")
        await retried(node)
    assert LEDGER == ["open", "close", "open", "work"]
