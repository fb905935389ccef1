"""Sagas that end by a time limit, by their parent's cancel, or while they are forked; on one node in virtual time."""

import asyncio
import re
from contextlib import asynccontextmanager, suppress

import pytest

from raftoral import (
    RESULT,
    CallWorkflow,
    Compute,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    StartWorkflow,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run

LEDGER: list[str] = []
BROKEN: set[str] = set()


@activity("create", raises="Broken")
async def create(what: str, seconds: int) -> str:
    """Return a new id for a resource, even if the attempt is cancelled."""
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(seconds)
    if what in BROKEN:
        raise WorkflowFailed("Broken")
    LEDGER.append(what)
    return f"{what}{LEDGER.count(what)}"


@activity("delete")
async def delete(resource: str, seconds: int) -> None:
    """Record a deletion once it has taken its time."""
    await asyncio.sleep(seconds)
    LEDGER.append(f"-{resource}")


@activity("ready")
async def ready(_vm: str, seconds: int) -> bool:
    """Return whether a machine is up, even if the attempt is cancelled."""
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(seconds)
    return "boot" not in BROKEN


def _make(what, seconds=0, undo_seconds=0):
    return Compute(what, create, what, seconds).compensate(delete, RESULT, undo_seconds)


def _poll(vm, waits_in):
    while not (yield from Compute(None, ready, vm, 4 if waits_in == "step" else 0).best_effort()):
        if waits_in == "signal":
            return (yield from ReceiveSignal("up"))
        yield from Sleep("3s")
    return None


@durable
def boot(waits_in: str):
    """Poll with a time limit. The loser's last wait leaves no cancellation in the history."""

    def steps():
        vm = yield from Compute("vm", create, "vm", 0)
        if (yield from Race("boot", up=_poll(vm, waits_in), late=Sleep("10s"))).name == "late":
            raise WorkflowFailed("NeverReady")

    yield from Saga(steps())


@durable
def machine(last: str):
    """Have a slow last step in a saga."""

    def steps():
        yield from _make("vm")
        yield from (Compute("disk", create, "disk", 5) if last == "plain" else _make("disk", 5))

    def branch():
        yield from Saga(steps())

    yield from (Parallel("p", branch()) if last == "branch" else Saga(steps()))


@durable
def owner(how: str, last: str):
    """Wait for a child, limit that wait, or only close the child."""
    if how == "start":
        yield from StartWorkflow("c", machine, last).on_close("cancel")
        yield from Sleep("1h")
    elif how == "race":
        yield from Race("limit", CallWorkflow("c", machine, last).best_effort(), Sleep("2s"))
    else:
        yield from CallWorkflow("c", machine, last)


@durable
def stack(slow: str):
    """Fail in a nested saga, and be slow to clean up or to compensate."""

    def inner():
        yield from _make("vm", undo_seconds=20 if slow == "undo" else 0)
        try:
            yield from _make("dns")
        finally:
            yield from Compute("tidy", create, "tidy", 20 if slow == "finally" else 0)

    def outer():
        net = yield from _make("net")
        yield from Saga(inner())
        return net

    yield from Saga(_make("account"))
    return (yield from Saga(outer()))


@asynccontextmanager
async def started(*broken):
    """Run a node on which these things fail."""
    LEDGER.clear()
    BROKEN.clear()
    BROKEN.update(broken)
    workflows = [boot, machine, owner, stack]
    registry = Registry(workflows=workflows, activities=[create, delete, ready])
    async with virtual_node(registry) as node:
        yield node


@pytest.mark.long
@pytest.mark.parametrize("waits_in", ["sleep", "step", "signal"])
def test_a_limit_that_ended_a_polling_loop_starts_again(waits_in):
    """The machine comes up five seconds after the retry. A step that the limit interrupted refuses the retry."""

    async def main():
        async with started("boot") as node:
            await node.start(boot, waits_in, id="r")
            refusal = (await node.reaches("r", "failed", 20)).retry_refusal
            if waits_in == "step":
                assert "may have had an effect" in refusal
                return
            assert not refusal
            await node.retry("r")
            await asyncio.sleep(5)
            BROKEN.clear()
            if waits_in == "signal":
                await node.signal("r", "up")
            await node.reaches("r", "completed", 20)
            assert [*LEDGER] == ["vm"]

    run(main())


@pytest.mark.long
@pytest.mark.parametrize(
    ("how", "last"), [("call", "undone"), ("call", "branch"), ("race", "undone")]
)
def test_a_child_that_nobody_awaits_compensates_its_last_step(how, last):
    """So the parent cannot be retried."""

    async def main():
        async with started() as node:
            await node.start(owner, how, last, id="r")
            await asyncio.sleep(1)
            (child,) = await node.list(where='parent == "r"')
            if how == "call":
                await node.cancel("r")
            await node.reaches(child.id, "cancelled")
            assert LEDGER[2:] == ["-disk1", "-vm1"]
            if how == "call":
                with pytest.raises(UsageError, match="never goes back past work"):
                    await node.retry("r")

    run(main())


@pytest.mark.long
@pytest.mark.parametrize(("how", "cancelled"), [("call", "r"), ("call", "r/0/c"), ("start", "r")])
def test_a_cancelled_child_completes_with_a_last_step_that_it_cannot_undo(how, cancelled):
    """The parent still receives the result, or has never waited for it."""

    async def main():
        async with started() as node:
            await node.start(owner, how, "plain", id="r")
            await asyncio.sleep(1)
            await node.cancel(cancelled)
            await node.reaches("r/0/c", "completed")
            assert LEDGER == ["vm", "disk"]

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("slow", ["undo", "finally"])
def test_a_fork_keeps_no_step_that_its_source_is_about_to_compensate(slow):
    """That includes the steps of an outer saga, but not those of one that has completed."""

    async def main():
        async with started("dns") as node:
            await node.start(stack, slow, id="r")
            await asyncio.sleep(5)
            BROKEN.clear()
            for position in (3, 4):
                with pytest.raises(UsageError, match=r"(may|still) compensate `net`") as refused:
                    await node.fork("r", position, new_id="f")
                assert re.findall(r"--at (\d+)", str(refused.value)) == ["2"]
            await node.fork("r", 2, new_id="f")
            assert (await node.reaches("f", "completed", 30)).result == "net2"
            await node.reaches("r", "failed", 30)
            assert LEDGER.count("account") == 1

    run(main())
