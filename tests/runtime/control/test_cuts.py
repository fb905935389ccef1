"""A node finds the cut of a retry, for runs of any release and their children, and lists what runs again."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Registry,
    Saga,
    UnknownDefinition,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.cli.runs.lifecycle import _step_lines
from raftoral.console.actions import recovery_action
from raftoral.machines.commands import RetryRun
from raftoral.replay import rules
from raftoral.replay.history import decode
from raftoral.runtime.control.retry import cuts
from raftoral.runtime.control.starts import Starts
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node


def step(name):
    """Return a call of a service."""
    return Compute(name, "serve", name).raises("NoRoute")


def either(first, fallback):
    """Execute ``fallback`` if ``first`` fails."""
    try:
        yield from first
    except WorkflowFailed:
        yield from fallback


@durable
def saving():
    """Raise the first of three equal failures, of which the second has a fallback."""
    errors = []
    for flow in (
        step("bill"),
        either(step("air"), step("road")),
        Compute("last", "serve", "bill").raises("NoRoute"),
    ):
        try:
            yield from flow
        except WorkflowFailed as error:
            errors.append(error)
    raise errors[0]


@durable
def order():
    """Ship by air or else by road, and bill."""
    yield from either(step("air"), step("road"))
    yield from step("bill")


@durable
def packed():
    """Pack in a saga, ship and bill."""

    def steps():
        yield from step("pack").compensate("serve", "unpack")
        yield from either(step("air"), step("road"))
        yield from step("bill")

    yield from Saga(steps())


@durable
def parent():
    """Fall back on a child that fails halfway."""
    yield from either(step("air"), CallWorkflow("kid", order))


@asynccontextmanager
async def failed(name, source=""):
    """Yield a node whose run ``r`` has failed in an outage, and the list of the work that is done afterwards."""
    down, done = {"air", "bill"}, []

    @activity("serve")
    async def serve(what: str) -> int:
        if what in down:
            raise WorkflowFailed("NoRoute")
        done.append(what)
        return 1

    async with virtual_node(
        Registry(workflows=[saving, order, parent, packed], activities=[serve])
    ) as node:
        if source:
            await node.deploy(source)
        await node.start(name, id="r")
        await node.reaches("r", "failed")
        down.clear()
        done.clear()
        yield node, done


async def completes(node):
    """Retry the run, and wait until it has completed."""
    await node.retry("r")
    await node.reaches("r", "completed")


@run
async def test_a_retry_executes_exactly_the_listed_steps():
    """The command line adds those of the child, whose start carries its cut."""
    async with failed("parent") as (node, done):
        views = {each: await node.show(each) for each in ("r", "r/0/kid")}
        assert recovery_action(views["r"]).steps == ("kid (failed, child r/0/kid)",)
        assert _step_lines(SimpleNamespace(show=views.get), views["r"]) == [
            "  kid (failed, child r/0/kid)",
            "    bill (failed)",
        ]
        await completes(node)
        assert done == ["bill"]


@pytest.mark.parametrize("release", ["RELEASE_0_4", "RELEASE_0_5"])
@run
async def test_a_replay_finds_the_cause_that_an_earlier_release_did_not_record(
    monkeypatch, release
):
    """The events alone do not say which of the equal failures was raised."""
    monkeypatch.setattr(Starts, "rules", lambda _self: getattr(rules, release))
    async with failed("saving") as (node, _):
        assert decode((await node.history("r")).events[-1]).causes is None
        with pytest.raises(UsageError, match=r"never goes back past work.*`road`"):
            await node.retry("r")


@run
async def test_an_old_history_is_cut_safely_without_a_replay(monkeypatch):
    """Of equal failures, only the one without work after it is attempted again."""

    async def lacks_code(*_):
        raise UnknownDefinition("no member has it")

    monkeypatch.setattr(Starts, "rules", lambda _self: rules.RELEASE_0_5)
    monkeypatch.setattr(cuts, "inspect_run", lacks_code)
    async with failed("order") as (node, done):
        await completes(node)
        assert done == ["bill"]


@run
async def test_a_command_without_a_cut_is_applied_as_release_0_5_does():
    """Replicas must agree, even on a wrong guess."""
    command = RetryRun("r", 0, False, thorough=True, keeps_refusals=True)
    async with failed("packed") as (node, done):
        await node.engine.services.routing.propose_for_run("r", command.encode())
        await node.reaches("r", "completed")
        assert done == ["pack", "air", "bill"]


RWF = """
error Unbilled
error NoRoute
activity serve(what: string) -> int raises NoRoute timeout 5s
workflow text version 1 () -> int {
  try { compute air = serve("air") } catch { compute road = serve("road") }
  try { compute bill = serve("bill") } HANDLER
  return 1
}
"""


@pytest.mark.long
@pytest.mark.parametrize("handler", ["catch NoRoute as e { fail e }", "catch { fail Unbilled() }"])
@run
async def test_the_language_records_the_cause(handler):
    """The error is raised again, or replaced."""
    async with failed("text", RWF.replace("HANDLER", handler)) as (node, done):
        assert decode((await node.history("r")).events[-1]).causes == ["bill"]
        await completes(node)
        assert done == ["bill"]


REFUNDS = """
error NoRoute
activity serve(what: string) -> int raises NoRoute timeout 5s idempotent
workflow refunds version 1 () -> int {
  saga {
    compute pack = serve("pack") %s
    try {
      saga {
        compute deposit = serve("deposit") compensate serve("air") best_effort
        undo
      }
    } catch CompensationFailed {
      compute cheque = serve("cheque")
    }
    compute bill = serve("bill")
    return bill
  }
}
"""


@pytest.mark.sampled
@pytest.mark.parametrize("release", ["RELEASE_0_5", "CURRENT"])
@pytest.mark.parametrize(
    "unpack", ["", 'compensate serve("bill") retry 2 best_effort'], ids=["none", "fails"]
)
@run
async def test_a_failed_compensation_with_a_fallback_stays(monkeypatch, release, unpack):
    """If an outer compensation has failed too, a retry attempts only that."""
    monkeypatch.setattr(Starts, "rules", lambda _self: getattr(rules, release))
    async with failed("refunds", REFUNDS % unpack) as (node, done):
        if unpack:
            assert recovery_action(await node.show("r")).steps == ("undo/pack (failed)",)
            await node.retry("r")
            await node.reaches("r", "failed")
        else:
            await completes(node)
        assert done == ["bill"]
