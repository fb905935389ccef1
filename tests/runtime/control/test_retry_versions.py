"""Retries on another version or on amended code, on one node in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    Compute,
    Registry,
    RunConflict,
    UsageError,
    durable,
)
from raftoral.errors import UnknownDefinition
from raftoral.ids import RunId
from raftoral.machines.commands import RetryRun
from raftoral.replay.history import decode
from tests.runtime.control.retry_versions import LEDGER, note, source
from tests.runtime.executors import run
from tests.runtime.virtual_node import compiled, virtual_node


@durable("pay")
def pay_1():
    """Pass a wrong argument."""
    yield from Compute("first", note, "first")
    yield from Compute("second", note, "broken")


@durable("pay", version=2, since=2)
def pay_2():
    """Have another bug."""
    yield from Compute("first", note, "first")
    return {}["second"]


@durable("pay", version=3, since=3)
def pay_3():
    """Work."""
    yield from Compute("first", note, "first")
    yield from Compute("second", note, "second")


BUG, FIX = "return 1 // zero", "return 1"
SAGA = """saga {
  compute zero = note("hold") compensate note("release")
  compute told = note("tell")
  await approved
  log "{1 // zero}"
  compute note("pay")
}
return 1"""
STEPS = SAGA.replace(' compensate note("release")', "")
SAGA_FIX, STEPS_FIX = (each.replace("1 // zero", "zero") for each in (SAGA, STEPS))


def calls():
    """Return the arguments of the recorded calls."""
    return [what for what, _ in LEDGER]


@asynccontextmanager
async def failed(first, *later):
    """Yield a node on which run ``r`` has failed on version 1, and that then got the later versions."""
    LEDGER.clear()
    async with virtual_node(Registry(activities=[note])) as node:
        await node.deploy(source(1, first))
        await node.start("claim", id="r")
        if "approved" in first:
            await node.signal("r", "approved")
        await node.reaches("r", "failed")
        for version, body in enumerate(later, 2):
            await node.deploy(source(version, body))
        yield node


async def amend(node, body):
    """Replace the code of version 1."""
    await node.amend(*compiled(source(1, body)), (await node.definition("claim", 1)).meaning_hash)


@pytest.mark.long
@run
async def test_a_run_continues_on_the_fix_under_its_id():
    """No step is repeated, and the approval still counts."""
    async with failed(STEPS, STEPS_FIX) as node:
        before = await node.show("r")
        assert (before.code_failed, before.retry_version) == (True, 2)
        assert "retry r --version N" in before.retry_refusal
        assert await node.retry("r", version=2, dry_run=True) == 1
        assert await node.show("r") == before
        assert await node.retry("r", version=2) == 1
        view = await node.reaches("r", "completed")
        assert (view.version, view.generation, view.unread) == (2, 1, [])
        assert calls() == ["hold", "tell", "pay"]
        assert len({key for _, key in LEDGER}) == len(LEDGER)
        histories = [await node.history("r", generation=each) for each in (0, 1)]
        assert [decode(each.events[0]).version for each in histories] == [1, 2]
        counts = await node.count("version", "status")
        assert [(each.version, each.status, each.runs) for each in counts] == [(2, "completed", 1)]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("first", "second", "reason"),
    [
        (f'compute zero = note("a")\n{BUG}', f'compute zero = note("b")\n{FIX}', "zero"),
        (f'compute zero = note("a")\n{BUG}', f'compute zero = note("a")\n{BUG} + 1', "same way"),
        (STEPS, STEPS_FIX.replace("told", "renamed"), "told"),
        (STEPS, STEPS_FIX.replace('"tell"', '"tell again"'), "told"),
        (STEPS, STEPS.replace("return 1", "return 2"), "same way"),
    ],
)
@run
async def test_a_version_that_would_repeat_work_or_fail_again_is_refused(first, second, reason):
    """So is the dry run, and `show` does not suggest that version."""
    async with failed(first, second) as node:
        before = await node.show("r")
        for dry_run in (True, False):
            with pytest.raises(RunConflict, match=f"(?s)retried on claim version 2: .*{reason}"):
                await node.retry("r", version=2, dry_run=dry_run)
        assert await node.show("r") == before
        assert before.retry_version == 0


@run
async def test_a_repeated_request_takes_effect_once():
    """One for another version is refused, by the node and by the state machine."""
    async with failed(STEPS, STEPS_FIX, STEPS_FIX) as node:
        for _ in range(2):
            assert await node.retry("r", generation=0, version=2) == 1
        with pytest.raises(RunConflict, match="retried already, and is on version 2"):
            await node.retry("r", generation=0, version=3)
        late = RetryRun(RunId("r"), 0, version=3, meaning_hash="m").encode()
        with pytest.raises(RunConflict, match="retried already, and is on version 2"):
            await node.engine.services.routing.propose_for_run(RunId("r"), late)
        assert (await node.reaches("r", "completed")).generation == 1
        assert calls().count("pay") == 1


@pytest.mark.long
@run
async def test_a_repeated_request_succeeds_after_the_run_has_moved_to_another_version():
    """The node and the state machine compare it with the version of the retry."""
    waits = "await approved\nreturn 1"
    first, fix = (each.removesuffix("return 1") + waits for each in (STEPS, STEPS_FIX))
    async with failed(first, fix, fix, fix) as node:
        assert await node.retry("r", generation=0, version=2) == 1
        await asyncio.sleep(1)
        await node.migrate("r", 3)
        assert await node.retry("r", generation=0, version=2) == 1
        late = RetryRun(RunId("r"), 0, version=2, meaning_hash="m").encode()
        await node.engine.services.routing.propose_for_run(RunId("r"), late)
        with pytest.raises(RunConflict, match="retried already, and is on version 3"):
            await node.retry("r", generation=0, version=4)
        assert (await node.show("r")).generation == 1


@run
async def test_requests_that_cannot_apply_say_why():
    """An unknown version, and a live run."""
    async with failed(STEPS, STEPS_FIX) as node:
        with pytest.raises(UnknownDefinition):
            await node.retry("r", version=9)
        await node.start("claim", id="live", version=1)
        for options in ({"version": 2}, {"dry_run": True}):
            with pytest.raises(RunConflict, match="live is running"):
                await node.retry("live", **options)


AFTER_A_SAGA = """try { saga { compute note("hold") compensate note("release")
  fail Refused() } } catch Refused { log "refused" }
compute zero = note("after")
"""


@pytest.mark.parametrize("is_amended", [False, True])
@run
async def test_a_bug_long_after_a_compensation_can_be_corrected(is_amended):
    """The code has seen that compensation, so nothing is repeated."""
    async with failed(AFTER_A_SAGA + BUG) as node:
        with pytest.raises(UsageError, match="retry r --version N"):
            await node.retry("r")
        await (
            amend(node, AFTER_A_SAGA + FIX)
            if is_amended
            else node.deploy(source(2, AFTER_A_SAGA + FIX))
        )
        view = await node.show("r")
        assert (view.retry_version, not view.retry_refusal) == (2 - is_amended, is_amended)
        await node.retry("r", version=view.retry_version)
        await node.reaches("r", "completed")
        assert calls() == ["hold", "release", "after"]


@run
async def test_a_changed_compensation_needs_consent():
    """A terminated run keeps its completed steps."""
    async with failed(SAGA, SAGA_FIX.replace('"release"', '"refund"')) as node:
        await node.start("claim", id="t", version=1)
        await asyncio.sleep(1)
        await node.terminate("t")
        with pytest.raises(RunConflict, match="compensate it differently"):
            await node.retry("t", version=2)
        await node.retry("t", version=2, other_undo=True)
        await node.cancel("t")
        await node.reaches("t", "cancelled")
        assert calls()[-3:] == ["hold", "tell", "refund"]


@pytest.mark.sampled
@pytest.mark.parametrize("version", [None, 2])
@run
async def test_a_compensation_in_flight_at_a_termination_is_not_forgotten(version):
    """It left no event, but may have taken effect: neither a retry nor a fork pays against that hold."""
    body = SAGA_FIX.replace('"release"', '"slow release"')
    LEDGER.clear()
    async with virtual_node(Registry(activities=[note])) as node:
        await node.deploy(source(1, body))
        await node.start("claim", id="r")
        await node.deploy(source(2, body))
        for stop in (node.cancel, node.terminate):
            await asyncio.sleep(1)
            await stop("r")
            await asyncio.sleep(0.1)
            with pytest.raises(UsageError, match=r"compensated `zero`.*--at 1`"):
                await node.fork("r", 3)
        await node.retry("r", version=version)
        await node.reaches("r", "cancelled")
        with pytest.raises(UsageError, match="never goes back past work"):
            await node.retry("r")
        effects = [what for what, _ in dict.fromkeys(LEDGER)]
        assert effects == ["hold", "tell", "slow release"]


@pytest.mark.long
@run
async def test_the_run_is_found_by_the_checkpoints_that_its_new_version_searches():
    """Even by one that it set before."""
    body = 'checkpoint tag = "x"\ncompute zero = note("a")\n'
    async with failed(body + BUG) as node:
        await node.deploy(source(2, body + FIX, "search tag"))
        await node.retry("r", version=2)
        assert [each.id for each in await node.list(attributes={"tag": "x"})] == ["r"]


@pytest.mark.long
@run
async def test_a_parent_continues_after_its_child_was_retried_on_the_fix():
    """Until then, its own retry is refused with the command for the child."""
    body = 'compute zero = note("a")\n'
    parent = "workflow outer version 1 () -> int {\ncall inner = claim()\nreturn inner\n}"
    LEDGER.clear()
    async with virtual_node(Registry(activities=[note])) as node:
        await node.deploy(source(1, body + BUG) + parent)
        await node.start("outer", id="p")
        assert "retry p/0/inner --version N" in (await node.reaches("p", "failed")).retry_refusal
        await node.deploy(source(2, body + FIX))
        await node.retry("p/0/inner", version=2)
        await node.retry("p")
        assert (await node.reaches("p", "completed")).result == 1
        assert calls() == ["a"]


@pytest.mark.long
@run
async def test_python_code_is_checked_too():
    """A version that would park the run is refused."""
    LEDGER.clear()
    async with virtual_node(Registry(workflows=[pay_1, pay_2, pay_3])) as node:
        await node.start("pay", id="r", version=1)
        view = await node.reaches("r", "failed")
        assert (view.code_failed, view.retry_version) == (False, 3)
        with pytest.raises(RunConflict, match=r"parked at once.*KeyError"):
            await node.retry("r", version=2)
        await node.retry("r", version=3)
        await node.reaches("r", "completed")
        assert calls() == ["first", "second"]
