"""A step with an unknown outcome keeps its idempotency key, or the operator is warned."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import Compute, Registry, RunConflict, Saga, activity, current_attempt, durable
from raftoral.cli.runs.compatibility import Sample, replay_by_shape
from raftoral.cli.runs.lifecycle import _key_warnings
from tests.runtime.definitions.editing import Hotel
from tests.runtime.executors import run
from tests.runtime.virtual_node import compiled, virtual_node

LOST, DENIED, DOWN = ConnectionResetError, ValueError, ConnectionRefusedError


@durable
def trip(is_cleanup: bool):
    """Reserve a seat and then send money, as an ordinary step or as clean-up."""

    def steps():
        seat = yield from Compute("seat", "reserve").compensate("reserve")
        send = Compute("send", "send", "" if is_cleanup else seat)
        if not is_cleanup:
            return (yield from send)
        try:
            yield from Compute("board", "deny")
        finally:
            yield from send

    yield from Saga(steps())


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

    @activity("reserve")
    async def reserve():
        return current_attempt().idempotency_key

    @activity("deny")
    async def deny():
        raise DENIED

    async with virtual_node(Registry(workflows=[trip], activities=[send, reserve, deny])) as node:
        yield node, keys


@pytest.mark.long
@pytest.mark.parametrize("error", [LOST, DENIED])
@pytest.mark.parametrize("is_cleanup", [False, True])
@run
async def test_a_retry_warns_before_an_unknown_outcome_gets_a_new_key(is_cleanup, error):
    """The step is clean-up, or the seat in its arguments is reserved again."""
    async with bank(error) as (node, keys):
        await node.start(trip, is_cleanup, id="r")
        await node.reaches("r", "failed")
        warnings = _key_warnings(await node.show("r"), on_other_code=False)
        await node.retry("r")
        await node.wait("r", 60)
    assert keys == ["r/0/send", "r/1/send"]
    assert ("`send` is unknown" in warnings) == (error is LOST)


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


@pytest.mark.sampled
@pytest.mark.parametrize("error", [LOST, DENIED])
@run
async def test_a_retry_on_other_code_warns_of_an_unknown_outcome(error, caplog):
    """It is accepted, since the step may have had no effect or be safe to repeat."""
    async with bank(error) as (node, _):
        await start(node, STEP, STEP.replace("sent", "paid"))
        assert ("`sent` is unknown" in _key_warnings(await node.show("r"), on_other_code=True)) == (
            error is LOST
        )
        await node.retry("r", version=2)
        await node.reaches("r", "completed")
    assert ("`sent` has an unknown outcome" in caplog.text) == (error is LOST)


@run
async def test_a_fork_warns_if_it_copies_an_unknown_outcome(caplog):
    """A fork from before the attempt copies none."""
    async with bank(LOST) as (node, _):
        await start(node, PATIENT)
        await node.fork("r", 1, new_id="early")
        await node.fork("r", 2, new_id="late")
    assert "fork late attempts it" in caplog.text
    assert "fork early" not in caplog.text


@run
async def test_skip_takes_the_path_of_a_resolution():
    """That is the path which `show` reports."""
    async with bank(LOST, *[DOWN] * 99) as (node, _):
        await start(node, f'saga {{ {STEP} compensate send("back") }}')
        [step] = (await node.show("r")).standing
        assert step.path == "undo/sent#outcome"
        await node.skip("r", step.path)
        await node.reaches("r", "failed")


@pytest.mark.long
@run
async def test_other_arguments_after_an_unknown_outcome_warn(caplog):
    """They may repair the step, or get the result of the old ones."""
    changed = PATIENT.replace('""', '"more"')
    async with bank(LOST) as (node, keys):
        await start(node, PATIENT, changed)
        sample = Sample(await node.history("r"), 1, await node.show("r"))
        (shape,) = replay_by_shape([sample], *compiled(source(2, changed)))
        assert not shape.divergence
        await node.migrate("r", 2)
        assert (
            "run r may move to w version 2, but step `sent` has an unknown outcome" in caplog.text
        )
        await node.terminate("r")
        assert "earlier result" in _key_warnings(await node.show("r"), on_other_code=True)
        await node.retry("r")
        await node.reaches("r", "completed", 30)
    assert len(keys) == 2


@pytest.mark.long
@pytest.mark.parametrize(
    ("body", "second"),
    [
        ('compute sent = send("more") key "k"', ("more", "k")),
        ('compute sent = send("") key "other"', ("", "other")),
        ('compute paid = send("")', ("", "r/0/paid")),
        ('compute paid = send("") key "k"', ("", "k")),
    ],
)
@run
async def test_an_attempt_that_is_lost_with_its_owner_has_an_unknown_outcome(
    tmp_path, caplog, body, second
):
    """It has no event. The next owner finds amended code before it repeats the attempt."""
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
    assert calls == [("", "k"), second]
    assert ("step `sent` has an unknown outcome" in caplog.text) == (second != calls[0])
