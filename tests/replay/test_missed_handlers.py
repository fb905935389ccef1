"""A run with the rules of 2.0 parks before a failure passes a handler for its class by."""

import asyncio
from contextlib import suppress

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    NonDeterminismError,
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


def try_to_pay(way: str):
    """Take the failure before the caller's handler, or pass it on."""
    if way == "nearer":
        try:
            yield from Parallel("try", pay=Compute("charge", charge))
        except WorkflowFailed:
            yield from Compute("noted", note)
    else:
        try:
            yield from Compute("loud", charge)
        except WorkflowFailed as error:
            if error.name == "Declined":
                raise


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
    if way == "own":
        try:
            yield from Compute("limited", charge)
            raise Declined  # noqa: TRY301
        except Declined:
            return "limit"
    try:
        if way.startswith("nearer"):
            yield from try_to_pay(way)
        elif way == "child":
            yield from CallWorkflow("pay", payment)
        elif way == "branch":
            yield from Parallel("both", pay=Compute("charge", charge), note=Compute("note", note))
        elif way == "saga":
            yield from Saga(pay())
        else:
            yield from Compute("step", charge, way == "other class")
    except Declined:
        return "dunning"
    except WorkflowFailed:
        return "failed"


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
        for way in ("step", "child", "branch", "saga", "nearer-raise"):
            await node.start(order, way, id=way)
            reason = (await node.reaches(way, "parked", 30)).reason
            assert "`Declined`" in reason
            assert "except WorkflowFailed" in reason
            await node.cancel(way)
            await node.reaches(way, "cancelled", 30)
            assert has_ended((await node.history(way)).events)


@virtual
async def test_it_goes_on_otherwise():
    """Release 2.0 has accepted the handler, or the failure does not get to it."""
    ends = dict.fromkeys(("outside", "own", "suppress"), "failed")
    ends |= dict.fromkeys(("other class", "test", "nearer"), "completed")
    async with virtual_node(REGISTRY) as node:
        for number, (way, end) in enumerate(ends.items()):
            await node.start(order, way, id=f"r{number}")
            await node.reaches(f"r{number}", end, 30)


@virtual
async def test_a_handler_around_a_failure_of_the_past_is_an_incompatible_edit(monkeypatch):
    """Code without that handler has compensated the saga."""
    async with virtual_node(REGISTRY) as node:
        with monkeypatch.context() as patch:
            patch.setattr(type(REGISTRY.mailboxes["order", 1]), "missed_handler", lambda *_: "")
            await node.start(order, "saga", id="r")
            await node.reaches("r", "completed", 30)
        with pytest.raises(NonDeterminismError, match="`Declined`"):
            has_ended((await node.history("r")).events)


@virtual
async def test_a_schedule_starts_such_a_workflow():
    """None of its runs is refused."""
    async with virtual_node(REGISTRY) as node:
        await node.put_schedule("s", order, ["step"], when="every 10s")
        await asyncio.sleep(15)
        assert {each.park_code for each in await node.list()} == {"bug"}
