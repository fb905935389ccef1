"""A run with the rules of 2.0 parks before a failure passes a handler for its class by."""

import asyncio
from contextlib import suppress

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Parallel,
    Registry,
    Saga,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.replay.interpreter import Replay
from raftoral.replay.rules import RELEASE_2_0
from raftoral.runtime.control.starts import Starts
from raftoral.testing.histories import begin_of
from tests.runtime.control.asks import virtual
from tests.runtime.virtual_node import virtual_node


class Declined(Exception):
    """Has a handler."""


class Closed(Exception):
    """Has none."""


@activity("missed.charge", raises=(Declined, Closed))
def charge(is_closed: bool = False):
    """Fail."""
    raise Closed if is_closed else Declined


@activity("missed.note", idempotent=True)
def note():
    """Do nothing."""


@durable(raises=(Declined,))
def payment():
    """Pass the error on."""
    yield from Compute("charge", charge)


def pay():
    """Have a step to undo."""
    yield from Compute("book", note).compensate(note)
    yield from Compute("charge", charge)


@durable
def order(way: str):
    """Catch the failure by its class in several ways, or not at all."""
    if way == "outside":
        yield from Compute("outside", charge)
    if way == "suppress":
        with suppress(Declined):
            yield from Compute("suppressed", charge)
    if way == "test":
        try:
            yield from Compute("tested", charge)
        except WorkflowFailed as error:
            return isinstance(error, Declined)
    try:
        if way == "child":
            yield from CallWorkflow("pay", payment)
        elif way == "branch":
            yield from Parallel("both", pay=Compute("charge", charge), note=Compute("note", note))
        elif way == "saga":
            yield from Saga(pay())
        else:
            yield from Compute("step", charge, way == "other class")
    except Declined:
        return "dunning"


@pytest.fixture(autouse=True)
def _before_the_finish(monkeypatch):
    monkeypatch.setattr(Starts, "rules", lambda _: RELEASE_2_0)


REGISTRY = Registry.of(order, payment)


def has_ended(events):
    """Replay a history, and return whether the code has reached its end."""
    replay = Replay("r", begin_of(order), known=events)
    replay.feed_all(events)
    return replay.ended


@virtual
async def test_it_parks_only_where_a_handler_would_be_missed():
    """It can be cancelled there, and its history then replays."""
    async with virtual_node(REGISTRY) as node:
        for way in ("step", "child", "branch", "saga", "suppress", "test"):
            await node.start(order, way, id=way)
            reason = (await node.reaches(way, "parked", 30)).reason
            assert "`Declined`" in reason
            assert "except WorkflowFailed" in reason
            await node.cancel(way)
            await node.reaches(way, "cancelled", 30)
            assert has_ended((await node.history(way)).events)
        for run_id, way in enumerate(("outside", "other class")):
            await node.start(order, way, id=f"r{run_id}")
            await node.reaches(f"r{run_id}", "failed", 30)


@virtual
async def test_a_history_that_has_gone_past_the_failure_replays(monkeypatch):
    """A node of release 2.0 has compensated the saga."""
    async with virtual_node(REGISTRY) as node:
        with monkeypatch.context() as patch:
            patch.setattr(type(REGISTRY.mailboxes["order", 1]), "missed_handler", lambda *_: "")
            await node.start(order, "saga", id="r")
            await node.reaches("r", "failed", 30)
        assert has_ended((await node.history("r")).events)


@virtual
async def test_a_schedule_starts_such_a_workflow():
    """None of its runs is refused."""
    async with virtual_node(REGISTRY) as node:
        await node.put_schedule("s", order, ["step"], when="every 10s")
        await asyncio.sleep(15)
        assert {each.park_code for each in await node.list()} == {"bug"}
