"""A retry makes a call anew if its child never started, on one node in virtual time."""

import asyncio
import re
from contextlib import asynccontextmanager, suppress

import pytest

from raftoral import CallWorkflow, Compute, Flow, Registry, activity, durable
from raftoral.advice import slips
from raftoral.errors import RunConflict, RunEnded
from tests.runtime.virtual_node import compiled, virtual_node
from tests.virtual import run

LEDGER: list[str] = []


@activity("note", idempotent=True)
async def note(text: str) -> str:
    """Record some work."""
    LEDGER.append(text)
    return text


@durable
def fine(patron: str) -> Flow[str]:
    """Do the work once."""
    return (yield from Compute("note", note, patron))


@durable
def relay(patron: str) -> Flow[str]:
    """Do the work, and then pass on the error of a refused start."""
    yield from Compute("note", note, patron)
    return (yield from CallWorkflow("inner", "fine", nobody=1))


@durable("by_python")
def wrong_python() -> Flow[str]:
    """Name the wrong parameter."""
    yield from Compute("first", note, "first")
    return (yield from CallWorkflow("c", "fine", patron_id="ann"))


@durable("by_python", version=2, since=2)
def right_python() -> Flow[str]:
    """Name the right parameter."""
    yield from Compute("first", note, "first")
    return (yield from CallWorkflow("c", "fine", patron="ann"))


RIGHT = "fine version 1 (patron: string)"
SLIPS = {
    "parameter": "fine version 1 (patron_id: string)",
    "name": "fines version 1 (patron: string)",
    "version": "fine version 2 (patron: string)",
}
BODIES = {
    "plain": ('call c = CHILD("ann")', ["ann"]),
    "timeout": ('call c = CHILD("ann") timeout 30s best_effort', ["ann"]),
    "fan-out": ('for who in ["a", "b", "c"] by who parallel limit 3 {\n call c = CHILD(who)\n}', ["a", "b", "c"]),
    "sibling": ('parallel {\n branch a {\n call c = CHILD("ann")\n}\n branch b {\n call d = other("bob")\n}\n}', None),
}  # fmt: skip


def loan(contract, shape="plain", version=1):
    """Return a workflow that does one step, and then calls a child."""
    body = BODIES[shape][0].replace("CHILD", contract.split()[0])
    return f"""
activity note(text: string) -> string timeout 5s idempotent
# raftoral: allow RWF0707 because the slip must reach a run
workflow {contract} -> string
workflow other version 1 (patron: string) -> string
workflow loan version {version} () {{
  compute first = note("first")
  {body}
}}
"""


async def give_up(node):
    """Cancel the children that cannot start, and return the view of the run ``r`` that has failed for it."""
    await asyncio.sleep(5)
    for child in await node.list("parked"):
        with suppress(RunEnded):  # The first failure has ended the other branches.
            await node.cancel(child.id)
    return await node.reaches("r", "failed")


@asynccontextmanager
async def failed(source=None):
    """Run a node on which the run ``r`` has failed a minute ago."""
    LEDGER.clear()
    registry = Registry(workflows=[fine, relay, wrong_python, right_python], activities=[note])
    with slips.capture() as warnings:
        async with virtual_node(registry) as node:
            await node.deploy('workflow other version 1 (patron: string) -> string { return "" }')
            if source:
                await node.deploy(source)
            await node.start_run("loan" if source else "by_python", id="r", version=1)
            await give_up(node)
            await asyncio.sleep(60)
            warnings.clear()
            yield node, warnings


async def amend(node, source):
    """Replace the code of version 1."""
    deployed = await node.definition("loan", 1)
    await node.amend(compiled(source)[0], deployed.meaning_hash)


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["amend", "version"])
@pytest.mark.parametrize(
    ("slip", "shape"),
    [
        ("parameter", "plain"),
        ("name", "plain"),
        ("version", "plain"),
        ("parameter", "timeout"),
        ("name", "timeout"),
        ("parameter", "fan-out"),
        ("version", "fan-out"),
    ],
)
def test_a_refused_call_is_made_anew(slip, shape, how):
    """The run completes under its id, and no work is repeated."""

    async def main():
        async with failed(loan(SLIPS[slip], shape)) as (node, warnings):
            if how == "amend":
                await amend(node, loan(RIGHT, shape))
                await node.retry("r")
            else:
                await node.deploy(loan(RIGHT, shape, version=2))
                await node.retry("r", version=2)
            await node.reaches("r", "completed")
            assert sorted(LEDGER) == [*BODIES[shape][1], "first"]
            assert not warnings

    run(main())


@pytest.mark.long
def test_a_python_call_is_made_anew_after_a_futile_retry():
    """The second refusal leaves a mark too."""

    async def main():
        async with failed() as (node, _):
            await node.retry("r")
            await give_up(node)
            await node.retry("r", version=2)
            assert (await node.reaches("r", "completed")).result == "ann"
            assert LEDGER == ["first", "ann"]

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("shape", ["plain", "timeout"])
def test_the_same_call_reaches_a_child_that_is_deployed_later(shape):
    """The caller's code was right all along."""

    async def main():
        async with failed(loan(SLIPS["name"], shape)) as (node, warnings):
            await node.deploy('workflow fines version 1 (patron: string) -> string { return "" }')
            await node.retry("r")
            await node.reaches("r", "completed")
            assert (LEDGER, warnings) == (["first"], [])

    run(main())


@pytest.mark.long
def test_a_refused_call_stays_if_another_child_was_requested_later():
    """That child may have done work."""

    async def main():
        async with failed(loan(SLIPS["parameter"], "sibling")) as (node, _):
            await node.deploy(loan(RIGHT, "sibling", version=2))
            with pytest.raises(
                RunConflict, match=r"later step may have done work.*raftoral fork r --at"
            ):
                await node.retry("r", version=2)

    run(main())


@pytest.mark.long
def test_a_request_that_must_stay_is_corrected_by_a_fork():
    """The child has started. The retry is still accepted, and says that it repeats the old call."""

    async def main():
        async with failed(loan("relay version 1 (patron: string)")) as (node, warnings):
            done = [*LEDGER]
            await node.deploy(loan(RIGHT, version=2))
            with pytest.raises(RunConflict, match="`raftoral fork r --at"):
                await node.retry("r", version=2)
            await amend(node, loan(RIGHT))
            await node.retry("r")
            assert (await give_up(node)).generation == 1
            assert done == LEDGER
            (warning,) = warnings
            position = int(re.search(r"raftoral fork r --at (\d+)", warning.message)[1])
            await node.fork("r", position, new_id="copy")
            await node.reaches("copy", "completed")
            assert [*done, "ann"] == LEDGER

    run(main())
