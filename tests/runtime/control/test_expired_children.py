"""Retries of a parent whose children have expired, on one node in virtual time."""

import asyncio
import re
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Registry,
    StartWorkflow,
    UnknownDefinition,
    UnknownRun,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.machines.runs import retention
from tests.runtime.control.ask_flows import delayed_deliveries
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run

LEDGER: list[str] = []
BROKEN: set[str] = set()


@activity("note", raises="Broken")
async def note(what: str) -> str:
    """Record a call, or fail it."""
    await asyncio.sleep(1)
    if what in BROKEN:
        raise WorkflowFailed("Broken")
    LEDGER.append(what)
    return what


@durable(retention="10s")
def charge():
    """Complete a step before one that may fail."""
    yield from Compute("bill", note, "bill")
    return (yield from Compute("file", note, "file"))


@durable(retention="10s")
def charge_and_call():
    """Complete a step, then fail with the refused start of a child."""
    yield from Compute("bill", note, "bill")
    yield from CallWorkflow("c", "late").raises(UnknownDefinition)


@durable
def outer(name: str):
    """Call a workflow by its name."""
    return (yield from CallWorkflow("c", name).raises(UnknownDefinition))


@durable
def middle():
    """Outlive a child."""
    return (yield from CallWorkflow("c", charge))


@durable
def trip(detached: bool):
    """Have a child before a step that may fail."""
    result = yield from (StartWorkflow if detached else CallWorkflow)("c", charge)
    yield from Compute("last", note, "last")
    return result


@asynccontextmanager
async def started(*broken):
    """Run a node on which these calls fail."""
    LEDGER.clear()
    BROKEN.clear()
    BROKEN.update(broken)
    workflows = [charge, charge_and_call, outer, middle, trip]
    async with virtual_node(Registry(workflows=workflows, activities=[note])) as node:
        yield node


def without_ancestors(*arguments, due_children=retention.due_children):
    """Release every child, as a leader does that has asked just before the parent's retry."""
    return {child: [] for child in due_children(*arguments)}


async def expire(node, child):
    """Wait until a child has expired."""
    await asyncio.sleep(25)
    with pytest.raises(UnknownRun):
        await node.show(child)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "child"),
    [("charge", "r/0/c"), ("middle", "r/0/c/0/c"), ("charge_and_call", "r/0/c")],
)
def test_a_retry_that_needs_an_expired_descendant_is_refused(name, child):
    """`show` gives the same reason, and the fork that it names is accepted."""

    async def main():
        async with started("file") as node:
            await node.start(outer, name, id="r")
            assert "expired" not in (await node.reaches("r", "failed")).retry_refusal
            await expire(node, child)
            refusal = (await node.show("r")).retry_refusal
            assert f"child {child} has expired" in refusal
            for dry_run in (True, False):
                with pytest.raises(UsageError, match=re.escape(refusal)):
                    await node.retry("r", dry_run=dry_run)
            assert LEDGER == ["bill"]
            await node.fork("r", int(re.findall(r"--at (\d+)", refusal)[0]), new_id="f")
            await node.reaches("f", "failed")
            assert LEDGER == ["bill", "bill"]

    run(main())


@pytest.mark.long
def test_a_child_whose_start_was_refused_starts_with_the_retry():
    """It is missing too, but has done nothing."""

    async def main():
        async with started() as node:
            await node.start(outer, "late", id="r")
            await node.reaches("r", "failed")
            await node.retry("r")
            await node.reaches("r", "failed")
            await node.deploy("workflow late version 1 () -> int { return 7 }")
            await node.retry("r")
            assert (await node.reaches("r", "completed")).result == 7

    run(main())


@pytest.mark.long
@pytest.mark.parametrize(("detached", "result"), [(False, "file"), (True, "r/0/c")])
def test_a_completed_or_detached_child_is_not_needed(detached, result):
    """Neither retry starts it again."""

    async def main():
        async with started("last") as node:
            await node.start(trip, detached, id="r")
            await node.reaches("r", "failed")
            await expire(node, "r/0/c")
            await node.retry("r")
            await node.reaches("r", "failed")
            BROKEN.clear()
            await node.retry("r")
            assert (await node.reaches("r", "completed")).result == result
            await asyncio.sleep(3)
            assert LEDGER.count("bill") == 1

    run(main())


@pytest.mark.long
def test_a_child_that_expires_after_the_retry_fails_its_step(monkeypatch):
    """The parent's call is delayed until then."""

    async def main():
        async with started("file") as node:
            await node.start(trip, False, id="r")
            await node.reaches("r", "failed")
            BROKEN.clear()
            monkeypatch.setattr(retention, "due_children", without_ancestors)
            with delayed_deliveries():
                await node.retry("r")
                await expire(node, "r/0/c")
            view = await node.reaches("r", "failed")
            assert view.error.name == "ResultExpired"
            assert "child r/0/c has expired" in view.retry_refusal
            assert LEDGER.count("bill") == 1

    run(main())
