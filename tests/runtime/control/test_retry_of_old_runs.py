"""Runs of earlier releases lack some records that keep a retry from repeating work, so it may be refused."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    Compute,
    Registry,
    Saga,
    UsageError,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.replay.calls import packing
from raftoral.replay.history import RunEnded
from raftoral.replay.rules import EARLIER, RELEASE_0_4, RELEASE_0_5
from raftoral.runtime.control.starts import Starts
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

old_rules = pytest.mark.parametrize(
    "rules", [EARLIER, RELEASE_0_4, RELEASE_0_5], ids=lambda each: each.number
)


@durable
def pay():
    """Fail with the step's error, even if that leaves it in doubt."""
    yield from Compute("charge", "serve", "charge").best_effort()


@durable
def book():
    """Compensate a step with an explicit key."""
    return (yield from Saga(booking()))


def booking():
    """Take a seat, and then pay."""
    # raftoral: allow RPY38 because the test is about that
    seat = Compute("seat", "serve", "seat").idempotency_key("seat-1")
    yield from seat.compensate("serve", "release")
    yield from Compute("charge", "serve", "charge").raises("Declined")


@asynccontextmanager
async def failed(workflow, rules, error, monkeypatch):
    """Yield a node whose run `r` has failed because the first charge raised ``error``, and the calls so far."""
    calls = []

    @activity("serve")
    async def serve(name):
        calls.append(name)
        if name == "charge" and calls.count(name) == 1:
            raise error

    monkeypatch.setattr(Starts, "rules", lambda _self: rules)
    async with virtual_node(Registry(workflows=[pay, book], activities=[serve])) as node:
        await node.start(workflow, id="r")
        await node.reaches("r", "failed")
        yield node, calls


@old_rules
@run
async def test_a_step_with_an_unknown_outcome_refuses_the_retry(rules, monkeypatch):
    """The refusal names the step, and the way on."""
    async with failed(pay, rules, WorkflowFailed("Timeout"), monkeypatch) as (node, calls):
        with pytest.raises(UsageError, match=r"step `charge` may have had an effect.*retry_failed"):
            await node.retry("r", new_keys=True)
        assert calls == ["charge"]


@old_rules
@run
async def test_a_compensated_step_refuses_the_retry(rules, monkeypatch):
    """Its explicit key would be sent again, and the service would book nothing."""
    async with failed(book, rules, WorkflowFailed("Declined"), monkeypatch) as (node, calls):
        with pytest.raises(UsageError, match="never goes back past work"):
            await node.retry("r")
        assert calls == ["seat", "charge", "release"]


@old_rules
@run
async def test_a_step_that_a_cancellation_interrupted_refuses_the_retry(rules, monkeypatch):
    """Its end looks like that of a step which never started."""
    has_started = asyncio.Event()

    @activity("serve")
    async def serve(_name):
        has_started.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(Starts, "rules", lambda _self: rules)
    async with virtual_node(Registry(workflows=[pay], activities=[serve])) as node:
        await node.start(pay, id="r")
        await has_started.wait()
        await node.cancel("r")
        await node.reaches("r", "cancelled")
        with pytest.raises(UsageError, match="step `charge` may have had an effect"):
            await node.retry("r", new_keys=True)


@old_rules
@run
async def test_a_step_without_an_effect_is_retried(rules, monkeypatch):
    """Its error says so."""
    async with failed(pay, rules, WorkflowFailed("Declined"), monkeypatch) as (node, calls):
        await node.retry("r")
        await node.reaches("r", "completed")
        assert calls == ["charge", "charge"]


@pytest.mark.parametrize("idempotent", [True, False])
@run
async def test_a_doubt_that_failed_a_run_of_edition_1_is_retried_if_idempotent(
    idempotent, monkeypatch
):
    """No verdict can reach such a step, and a fork would send another key."""
    keys = []

    @activity("charge", idempotent=idempotent)
    async def charge():
        keys.append(current_attempt().idempotency_key)
        if len(keys) == 1:
            raise TimeoutError

    @durable
    def checkout():
        yield from Compute("charge", charge).retry(1).best_effort()

    async with virtual_node(Registry(workflows=[checkout], activities=[charge])) as node:
        with monkeypatch.context() as patch:
            patch.setattr(packing, "RunEnded", lambda *fields, edition: RunEnded(*fields))
            await node.start(checkout, id="r")
            await node.reaches("r", "failed")
        if idempotent:
            await node.retry("r")
            await node.reaches("r", "completed")
            assert keys == [keys[0]] * 2
        else:
            with pytest.raises(UsageError, match="declare the activity `idempotent`"):
                await node.retry("r")
