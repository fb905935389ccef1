"""The keys that a retried run sends after compensations and unknown outcomes. One node in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    Compute,
    Registry,
    RunConflict,
    Saga,
    UsageError,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.security.keys import create_ring
from tests.runtime.definitions.editing import Hotel
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node

OK, NO, LOST = None, ValueError, ConnectionResetError


@pytest.fixture(params=["plain", pytest.param("encrypted", marks=pytest.mark.long)])
def shop(request, tmp_path):
    """Return a function that fails the run ``r``, and yields its node and the keys that each service has seen."""

    @asynccontextmanager
    async def start(body, since=None, **scripts):
        seen = {name: [] for name in ("hold", "charge", "undo", "ship")}

        def service(name):
            script = iter(scripts.get(name, ()))

            async def serve(value: object = None) -> int:
                seen[name].append(current_attempt().idempotency_key)
                if error := next(script, OK):
                    raise error
                return len(seen[name])

            return activity(name)(serve)

        @durable(since=since)
        def order():
            yield from Saga(body())

        registry = Registry(workflows=[order], activities=[*map(service, seen)])
        create_ring(keys := tmp_path / "keys")
        encryption = str(keys) if request.param == "encrypted" else None
        async with virtual_node(registry, encryption=encryption) as node:
            await node.start("order", id="r")
            await node.reaches("r", "failed", 100)
            yield node, seen

    return start


async def retried(node, status, **options):
    """Retry the run, and return it once it has that status."""
    await node.retry("r", **options)
    return await node.reaches("r", status, 100)


def with_one_key():
    """Charge in one of two steps, and ship. All use the same key."""
    undo = Compute("undo", "undo").idempotency_key("k")
    try:
        yield from Compute("now", "charge").idempotency_key("k").undone_by(lambda _: undo)
    except WorkflowFailed:
        yield from Compute("again", "charge").idempotency_key("k").undone_by(lambda _: undo)
    yield from Compute("ship", "ship").idempotency_key("k")


@run
async def test_a_key_is_renewed_for_every_step_of_its_activity(shop):
    """So is that of its compensation. Another activity keeps the key, under which it may have worked."""
    async with shop(with_one_key, charge=[OK, NO], ship=[LOST, LOST]) as (node, seen):
        await retried(node, "failed")
        await retried(node, "completed")
        assert seen["charge"] == ["k", "k/retry-1", "k/retry-1", "k/retry-2"]
        assert (seen["undo"], seen["ship"]) == (["k", "k/retry-1"], ["k", "k", "k"])


def for_hold():
    """Charge for a hold, which differs in each generation."""
    hold = yield from Compute("hold", "hold").compensate("undo")
    yield from Compute("charge", "charge", hold)


def as_cleanup():
    """Charge whether or not the shipment fails."""
    yield from Compute("hold", "hold").compensate("undo")
    try:
        yield from Compute("ship", "ship")
    finally:
        yield from Compute("charge", "charge").idempotency_key("fee")


@pytest.mark.sampled
@pytest.mark.parametrize("body", [for_hold, as_cleanup])
@run
async def test_a_step_in_doubt_gets_a_new_key_only_on_request(shop, body):
    """A second plain retry has not forgotten the doubt."""
    async with shop(body, since=1, charge=[LOST], ship=[NO]) as (node, seen):
        for _ in range(2):
            assert (await retried(node, "failed")).error.name == "OutcomeUnknown"
        assert len(seen["charge"]) == 1
        await retried(node, "completed", new_keys=True)
        assert len({*seen["charge"]}) == 2


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "since", "error"), [(for_hold, None, LOST), (for_hold, 1, NO), (with_one_key, 1, LOST)]
)
@run
async def test_other_steps_are_not_withheld(shop, body, since, error):
    """Those are steps without ``since``, without doubt, or with the same key."""
    step = "charge" if body is for_hold else "ship"
    async with shop(body, since, **{step: [error]}) as (node, seen):
        await retried(node, "completed")
        assert len(seen[step]) == 2


@pytest.mark.parametrize("attempts", [1, 2])
@run
async def test_a_fork_does_not_take_over_an_attempt_in_doubt(shop, attempts):
    """The refusal names a position that works."""

    def body():
        yield from Compute("charge", "charge").retry(attempts).compensate("undo")

    async with shop(body, since=1, charge=[LOST, NO]) as (node, _):
        with pytest.raises(UsageError, match=r"unknown outcome.*position 1 "):
            await node.fork("r", 2, new_id="f")
        await node.fork("r", 1, new_id="f")
        await node.reaches("f", "completed", 100)


@pytest.mark.long
@run
async def test_an_edit_must_keep_the_name_and_key_of_a_step_in_doubt(tmp_path):
    """New keys override that."""
    lost = {"    return Quote(5)": "    raise ConnectionResetError"}
    async with Hotel(tmp_path) as hotel:
        await hotel.open(1, lost, runs={"r": 1})
        assert not await hotel.restart(hotel.code({'"hello")': '"hello").idempotency_key("k")'}))
        assert (await retried(hotel.node(), "failed")).error.name == "OutcomeUnknown"
        assert not await hotel.restart(hotel.code({'Compute("quote"': 'Compute("offer"'}))
        with pytest.raises(RunConflict, match="`quote` has an unknown outcome"):
            await hotel.node().retry("r")
        await hotel.node().retry("r", new_keys=True)
        await asyncio.sleep(1)
        assert "accept" in (await hotel.node().show("r")).waiting_for
