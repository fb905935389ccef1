"""A step with an unknown outcome keeps its idempotency key."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    Registry,
    RunConflict,
    UsageError,
    activity,
    current_attempt,
)
from tests.runtime.definitions.editing import Hotel
from tests.runtime.executors import run
from tests.runtime.virtual_node import compiled, virtual_node

LOST, DOWN = ConnectionResetError, ConnectionRefusedError


@asynccontextmanager
async def bank(*errors):
    """Yield a node whose activity ``send`` raises these errors first, and the keys of its attempts."""
    keys, script = [], iter(errors)

    @activity("send")
    async def send(what: str) -> int:
        keys.append(current_attempt().idempotency_key)
        if error := next(script, None):
            raise error
        return 0

    async with virtual_node(Registry(activities=[send])) as node:
        yield node, keys


def source(version, body):
    """Return a version of the workflow ``w``."""
    head = "activity send(what: string) -> int timeout 9s idempotent\n"
    return f"{head}workflow w version {version} () {{\n{body}\n}}\n"


async def start(node, *bodies):
    """Start run ``r`` on the first body, and deploy the others as later versions."""
    for version, body in enumerate(bodies, 1):
        await node.deploy(source(version, body))
        if version == 1:
            await node.start("w", id="r")
    await asyncio.sleep(1)


STEP = 'compute sent = send("")'
PATIENT = f"{STEP} retry 3 backoff 20s"


@pytest.mark.long
@run
async def test_a_migration_changes_a_key_only_after_a_known_outcome():
    """The refused run finishes with its own key."""
    async with bank(LOST) as (node, keys):
        await start(node, PATIENT, f'{PATIENT} key "k"')
        with pytest.raises(RunConflict, match="`sent` has an unknown outcome"):
            await node.migrate("r", 2)
        await node.wait("r", 60)
        assert keys == ["r/0/sent", "r/0/sent"]
    async with bank(DOWN) as (node, keys):
        await start(node, PATIENT, f'{PATIENT} key "k"')
        await node.migrate("r", 2)
        await node.wait("r", 60)
        assert keys == ["r/0/sent", "k"]


@run
async def test_a_fork_does_not_take_over_an_attempt_in_doubt():
    """The refusal names a position that works."""
    async with bank(LOST) as (node, _):
        await start(node, PATIENT)
        with pytest.raises(UsageError, match=r"unknown outcome.*position 1 "):
            await node.fork("r", 2, new_id="f")
        await node.fork("r", 1, new_id="f")
        await node.reaches("f", "completed")


@run
async def test_a_retry_on_other_code_keeps_the_name_of_a_step_in_doubt():
    """The run was terminated between two attempts."""
    async with bank(LOST) as (node, keys):
        await start(node, PATIENT, PATIENT.replace("sent", "paid"))
        await node.terminate("r")
        with pytest.raises(RunConflict, match="sent"):
            await node.retry("r", version=2)
        await node.retry("r")
        await node.reaches("r", "completed", 30)
        assert keys == ["r/0/sent"] * 2


@run
async def test_skip_takes_the_path_of_a_resolution():
    """That is the path which `show` reports."""
    async with bank(LOST, *[DOWN] * 99) as (node, _):
        await start(node, f'saga {{ {STEP} compensate send("back") }}')
        await node.cancel("r")
        await asyncio.sleep(1)
        [step] = (await node.show("r")).standing
        assert step.path == "undo/sent#outcome"
        await node.skip("r", step.path)
        await node.reaches("r", "cancelled")


@pytest.mark.long
@run
async def test_other_arguments_after_an_unknown_outcome_are_refused():
    """They could get the result of the old ones."""
    changed = PATIENT.replace('""', '"more"')
    async with bank(LOST) as (node, keys):
        await start(node, PATIENT, changed)
        with pytest.raises(RunConflict, match="`sent` has an unknown outcome"):
            await node.migrate("r", 2)
        await node.reaches("r", "completed", 30)
    assert keys == ["r/0/sent"] * 2


@pytest.mark.long
@pytest.mark.parametrize(
    "body",
    [
        'compute sent = send("more") key "k"',
        'compute sent = send("") key "other"',
        'compute paid = send("")',
        'compute paid = send("") key "k"',
    ],
)
@run
async def test_an_attempt_that_is_lost_with_its_owner_has_an_unknown_outcome(tmp_path, body):
    """It has no event. The next owner finds amended code, and repeats the same call under the same key."""
    calls = []

    @activity("send")
    async def send(what: str) -> int:
        calls.append((what, current_attempt().idempotency_key))
        await asyncio.sleep(8)
        return 0

    registry = Registry(activities=[send])
    async with Hotel(tmp_path, groups=1) as pods:
        await pods.add(0, registry=registry)
        await start(node := pods.node(), f'{STEP} key "k"')
        await node.amend(*compiled(source(1, body)), (await node.definition("w", 1)).meaning_hash)
        await pods.stop(0)
        await pods.add(0, registry=registry)
        await pods.node().reaches("r", "completed", 30)
    assert calls == [("", "k")] * 2
