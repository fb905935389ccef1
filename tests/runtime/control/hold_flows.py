"""Workflows whose steps may be held, and a service whose faults the tests choose."""

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from raftoral import (
    RESULT,
    CallWorkflow,
    Compute,
    ContinueAsNew,
    ForEach,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    Update,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from tests.runtime.virtual_node import virtual_node

FAULTS, CALLS, DONE = {}, [], {}
"""The fault of each kind of work, the calls, and the work that was done by idempotency key."""


class Declined(Exception):
    """The declared error."""


class HttpError(Exception):
    """A response with an HTTP status."""

    def __init__(self, status):
        super().__init__(status)
        self.status_code = status


@dataclass
class Receipt:
    """The result of some work."""

    what: str


@activity("work", raises=Declined, retry=True)
async def work(what: str) -> Receipt:
    """Do some work once for each key."""
    fault = FAULTS.get(what)
    CALLS.append(what)
    errors = {"down": ConnectionRefusedError, "bug": KeyError, "declined": Declined}
    if fault in errors:
        raise errors[fault](fault)
    if fault in ("denied", "gateway"):
        raise HttpError(401 if fault == "denied" else 503)
    DONE[current_attempt().idempotency_key] = what
    if fault == "lost":
        raise ConnectionResetError(fault)
    if fault == "slow":
        await asyncio.sleep(30)
    return Receipt(what)


@activity("keyed", raises=Declined, idempotent=True)
async def keyed(what: str) -> Receipt:
    """The same, declared as safe to repeat."""
    return await work(what)


@activity("revert", retry=True)
async def revert(receipt: Receipt) -> None:
    """Undo some work."""
    await work(f"revert {receipt.what}")


def step(how, what):
    """Return a step with the options that ``how`` names."""
    made = Compute(what, keyed if "keyed" in how else work, what)
    made = made.retry(2) if "retry" in how else made
    made = made.deadline("5s") if "deadline" in how else made
    made = made.at_most_once() if "once" in how else made
    made = made.best_effort() if "best" in how else made
    return made.compensate(revert, RESULT) if "undo" in how else made


def _pay(how, what):
    try:
        receipt = yield from step(how, what)
    except WorkflowFailed as error:
        return error.name
    yield from step("", "ship")
    return receipt.what


@durable
def pay(how: str = "", what: str = "card"):
    """Return what was paid, or the name of the error that the code saw."""
    return (yield from Saga(_pay(how, what)))


@durable
def parent(depth: int):
    """Await a descendant that pays."""
    if depth > 1:
        return (yield from CallWorkflow("c", "parent", depth - 1))
    return (yield from CallWorkflow("c", pay))


@durable
def beside(other: str):
    """Pay beside another wait."""
    waits = {"timer": Sleep("5s"), "signal": ReceiveSignal("stop"), "update": Update("note")}
    if other == "signal":
        return (yield from Saga(Race(None, card=step("undo", "card"), stop=waits[other]))).name
    yield from Parallel(None, card=step("", "card"), other=waits[other])
    yield from Update("note")
    return other


@durable
def many(count: int):
    """Do some work for each item."""
    yield from ForEach("items", [*range(count)], lambda n: step("", f"item{n}"))


@durable
def loop(is_first: bool):
    """Continue as new after a sibling's failure."""

    def check():
        yield from Sleep("1s")
        yield from step("", "check")

    try:
        yield from Parallel("both", card=step("", "card"), check=check())
    except WorkflowFailed:
        if is_first:
            yield from ReceiveSignal("go")
            yield from ContinueAsNew(False)


@durable
def tolerant(is_kept: bool):
    """Catch a failure that has cancelled a step of a saga, and wait after that saga or inside it."""

    def check():
        yield from Sleep("1s")
        yield from step("", "check")

    def body():
        with suppress(WorkflowFailed):
            yield from Parallel("both", card=step("undo", "card"), check=check())
        if not is_kept:
            yield from ReceiveSignal("go")

    yield from Saga(body())
    yield from ReceiveSignal("go")


REGISTRY = Registry(
    workflows=[pay, parent, beside, many, loop, tolerant], activities=[work, keyed, revert]
)


def reset(**faults):
    """Forget all work, and set the faults."""
    for each in (FAULTS, CALLS, DONE):
        each.clear()
    FAULTS.update(faults)


@asynccontextmanager
async def serving(**faults):
    """Run a node whose clock can be advanced."""
    reset(**faults)
    async with virtual_node(REGISTRY, dev=True) as node:
        yield node


async def state(node, run="r", after=1):
    """Return a run's result, its first hold or its status, after some seconds."""
    await asyncio.sleep(after)
    view = await node.show(run)
    if view.holds and not view.holds[0].ended:
        return "in doubt" if view.holds[0].in_doubt else "held"
    return view.result or view.status
