"""A node finds the cut of a retry, for runs of any release and their children, and lists what runs again."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from raftoral import CallWorkflow, Registry, UnknownDefinition, activity, durable
from raftoral.cli.runs.lifecycle import _step_lines
from raftoral.console.actions import recovery_action
from raftoral.replay import rules
from raftoral.replay.history import decode
from raftoral.runtime.control.retry import cuts
from tests.machines.test_retry_safety import either, errand, errors_of, packed, ship, step
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node


@durable
def saving():
    """Raise the first of two equal failures, of which the second has a fallback."""
    shipping = either(CallWorkflow("kid", errand, ["air"]), step("road"))
    for error in (yield from errors_of(step("bill"), shipping)):
        raise error


order = durable("order")(packed(lambda _: ship()))


@durable
def parent():
    """Fall back on a child that fails halfway, and clean up."""
    try:
        yield from either(step("air"), CallWorkflow("kid", order))
    finally:
        yield from step("unlock")


@asynccontextmanager
async def failed(name, source=""):
    """Yield a node whose run ``r`` has failed in an outage, and the list of the work that is done afterwards."""
    down, done = {"air", "bill"}, []

    @activity("serve")
    async def serve(what: str) -> int:
        if what in down:
            raise ConnectionRefusedError("no route")
        done.append(what)
        return 1

    async with virtual_node(
        Registry(workflows=[saving, order, parent, errand], activities=[serve])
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
        assert recovery_action(views["r"]).steps == (
            "kid (failed, child r/0/kid)",
            "unlock (cleanup)",
        )
        assert _step_lines(SimpleNamespace(show=views.get), views["r"]) == [
            "  kid (failed, child r/0/kid)",
            "    pack (compensated)",
            "    bill (failed)",
            "  unlock (cleanup)",
        ]
        await completes(node)
        assert done == ["pack", "bill", "unlock"]


@pytest.mark.parametrize("release", ["RELEASE_0_4", "RELEASE_0_5"])
@run
async def test_a_replay_finds_the_cause_that_an_earlier_release_did_not_record(
    monkeypatch, release
):
    """The events alone do not say which of the equal failures was raised."""
    monkeypatch.setattr(rules, "CURRENT", getattr(rules, release))
    async with failed("saving") as (node, done):
        assert decode((await node.history("r")).events[-1]).causes is None
        await completes(node)
        assert done == ["bill"]


@run
async def test_an_old_history_is_cut_safely_without_a_replay(monkeypatch):
    """Of equal failures, only the one without work after it is attempted again."""

    async def lacks_code(*_):
        raise UnknownDefinition("no member has it")

    monkeypatch.setattr(rules, "CURRENT", rules.RELEASE_0_5)
    monkeypatch.setattr(cuts, "inspect_run", lacks_code)
    async with failed("order") as (node, done):
        await completes(node)
        assert done == ["pack", "bill"]


@run
async def test_a_command_without_a_cut_is_applied_as_release_0_5_does(monkeypatch):
    """Replicas must agree, even on a wrong guess. The list shows it."""

    async def no_plan(*_):
        return b""

    monkeypatch.setattr(cuts.Cuts, "plan", no_plan)
    async with failed("order") as (node, done):
        listed = [each.path for each in (await node.show("r")).retry_steps]
        await completes(node)
        assert done == listed == ["pack", "air", "bill"]


RWF = """
error Unbilled
error ConnectionRefusedError { errno: int? }
activity serve(what: string) -> int timeout 5s
workflow text version 1 () -> int {
  saga {
    compute pack = serve("pack") compensate serve("unpack")
    try { compute air = serve("air") } catch { compute road = serve("road") }
    try { compute bill = serve("bill") } HANDLER
  }
  return 1
}
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "handler", ["catch ConnectionRefusedError as e { fail e }", "catch { fail Unbilled() }"]
)
@run
async def test_the_language_records_the_cause(handler):
    """The error is raised again, or replaced."""
    async with failed("text", RWF.replace("HANDLER", handler)) as (node, done):
        assert decode((await node.history("r")).events[-1]).causes == ["bill"]
        await completes(node)
        assert done == ["pack", "bill"]


REFUNDS = """
activity serve(what: string) -> int timeout 5s idempotent
workflow refunds version 1 () -> int {
  saga {
    compute pack = serve("pack") compensate serve("%s") retry 2
    try {
      saga {
        compute deposit = serve("deposit") compensate serve("air") at_most_once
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
@pytest.mark.parametrize("unpack", ["unpack", "bill"])
@run
async def test_a_failed_compensation_with_a_fallback_stays(monkeypatch, release, unpack):
    """If the outer compensation has failed too, the first retry attempts only that."""
    monkeypatch.setattr(rules, "CURRENT", getattr(rules, release))
    async with failed("refunds", REFUNDS % unpack) as (node, done):
        if unpack == "bill":
            assert recovery_action(await node.show("r")).steps == ("undo/pack (failed)",)
            await node.retry("r")
            await node.reaches("r", "failed")
            assert done.pop() == "bill"
        await completes(node)
        assert done == ["pack", "bill"]
