"""Application code that loops or is slow hurts only its own calls and runs."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from itertools import repeat
from math import inf
from unittest.mock import patch

import pytest
from pydantic import BaseModel, model_validator

from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    ForEach,
    ReceiveSignal,
    Sleep,
    Update,
    activity,
    durable,
    errors,
)
from raftoral.replay.rules import CURRENT
from raftoral.runtime.execution.replays.accounts import TRIPPED_S
from raftoral.runtime.execution.replays.guard import Guard
from tests.runtime.execution.slow_code import LIMIT_S, compute, watched_node
from tests.runtime.executors import run

LINE = r"for more than [\d.]+ s at \S+slow_code.py:\d+"
attempts = []


@dataclass
class Order:
    """A value that is slow in the hook that it names."""

    slow_in: str

    def __post_init__(self):
        if self.slow_in == "validator":
            compute()

    def __deepcopy__(self, _memo):
        if self.slow_in == "copy":
            compute()
        return self


class Unprintable(BaseException):
    """An exception that escapes from a replay."""

    def __str__(self):
        compute()


class Opaque(BaseModel):
    """A model with a slow schema."""

    @classmethod
    def __get_pydantic_json_schema__(cls, *_):
        compute()


@activity("ship")
async def ship(order: Order) -> str:
    """Take a second."""
    attempts.append(order.slow_in)
    await asyncio.sleep(1)
    return order.slow_in


def clean_up(_item):
    """Wait, with a slow `finally` block."""
    try:
        yield from ReceiveSignal("order", Order)
    finally:
        compute()


def ship_or_compute(item):
    """Compute in one branch while the attempt of another is in flight."""
    if item:
        yield from Compute("ship", ship, Order("branch"))
    else:
        yield from Sleep("100ms")
        compute()


@durable
def shop(slow_in: str) -> Flow[str]:
    """Be slow in one place."""
    if slow_in == "step":
        compute()
    elif slow_in == "catching":
        with suppress(BaseException):
            compute()
    elif slow_in == "message":
        raise Unprintable
    elif slow_in == "finally":
        yield from ForEach("items", [1, 2, 3], clean_up, by=str)
    elif slow_in == "branch":
        yield from ForEach("items", [0, 1], ship_or_compute, by=str)
        return slow_in
    elif slow_in == "handler":
        yield from Update("change", int, lambda _: compute())
    elif slow_in == "child":
        yield from CallWorkflow("child", "typed", {"slow_in": "validator"}).raises(
            errors.InvalidInput
        )
    return (yield from Compute("ship", ship, Order(slow_in)).retry(1))


@durable(queries={"total": lambda _cells: compute()})
def typed(order: Order) -> Flow[str]:
    """Wait for another order."""
    return order.slow_in + (yield from ReceiveSignal("order", Order)).slow_in


@durable
def opaque(_value: Opaque) -> Flow[None]:
    """Take a value with a slow schema."""
    yield from Sleep("1s")


async def update(node):
    """Send an update to a slow handler."""
    await node.start(shop, "handler", id="r")
    with suppress(TimeoutError):
        await node.update("r", "change", 1, timeout=2)
    await node.run(shop, "handler", id="r")


async def serialize(node):
    """Send a value whose serializer is slow on the node. The caller's own check of the value comes first."""
    node.engine._watchdog.seconds = iter([0])
    with patch.object(type(CURRENT.values), "encode", lambda *_: compute()):
        await node.signal("waits", "order", Order(""))


async def fail_held(node):
    """Give up a step whose arguments cannot be copied."""
    run = await node.start(shop, "copy")
    with pytest.raises(errors.RunHeld):
        await run.result()
    await run.resolve("ship", "fail")
    await run.result()


BAD = {"slow_in": "validator"}
ENTRIES = {
    "step": (errors.RunParked, lambda node: node.run(shop, "step")),
    "step that catches its abort": (errors.RunParked, lambda node: node.run(shop, "catching")),
    "step beside an attempt": (errors.RunParked, lambda node: node.run(shop, "branch")),
    "message of an exception": (errors.RunParked, lambda node: node.run(shop, "message")),
    "handler": (errors.RunParked, update),
    "query": (errors.QueryFailed, lambda node: node.query("waits", "total")),
    "input": (errors.InvalidInput, lambda node: node.start("typed", BAD)),
    "input of a child": (errors.WorkflowFailed, lambda node: node.run(shop, "child")),
    "input of a schedule": (
        errors.InvalidInput,
        lambda node: node.put_schedule("s", "typed", [BAD], when="0 9 * * *"),
    ),
    "signal": (errors.InvalidInput, lambda node: node.signal("waits", "order", BAD)),
    "signal with start": (
        errors.InvalidInput,
        lambda node: node.signal("new", "order", BAD, start="typed", input=[Order("")]),
    ),
    "serializer": (errors.InvalidInput, serialize),
    "copy": (errors.WorkflowFailed, fail_held),
    "schema": (errors.UsageError, lambda node: node.describe("opaque")),
}


@pytest.mark.long
@pytest.mark.parametrize("entry", ENTRIES)
@run
async def test_code_that_loops_gets_a_typed_error_with_its_line(entry):
    """It holds the loop once, and other runs of the same workflows complete."""
    error, call = ENTRIES[entry]
    async with watched_node(shop, typed, opaque) as (node, watchdog):
        await node.start(typed, Order("a"), id="waits")
        with pytest.raises(error, match=LINE):
            await call(node)
        assert 0 < sum(watchdog.on_loop) < 2 * LIMIT_S
        assert await node.run(shop, "nothing") == "nothing"
        await node.signal("waits", "order", Order("b"))
        assert (await node.wait("waits")).result == "ab"


@pytest.mark.long
@run
async def test_every_finally_block_that_loops_is_aborted():
    """Only the first runs on the loop, and none is left to the garbage collector."""
    async with watched_node(shop) as (node, watchdog):
        for run_id in "ab":
            await node.start(shop, "finally", id=run_id)
            await asyncio.sleep(1)
            await node.terminate(run_id)
        assert await node.run(shop, "nothing") == "nothing"
    assert (len(watchdog.on_loop), len(watchdog.in_jobs)) == (1, 5)


@dataclass
class SlowCodec:
    """A codec that is slow for one value, in the method that it names."""

    slow_in: str

    def _transform(self, method, data):
        if method == self.slow_in and b"poison" in data:
            compute()
        return data

    async def encode(self, data):
        """Compute after a suspension."""
        await asyncio.sleep(0.01)
        return self._transform("encode", data)

    async def decode(self, data):
        """Compute at once."""
        return self._transform("decode", data)

    def digest(self, data):
        """Compute synchronously."""
        return sha256(self._transform("digest", data)).digest()


@pytest.mark.sampled
@pytest.mark.parametrize("method", ["encode", "decode", "digest"])
@run
async def test_a_codec_that_loops_fails_for_that_value_only(method):
    """Time at an `await` does not count."""
    async with watched_node(shop, encryption=SlowCodec(method)) as (node, _):
        sealer = node.engine.services.routing.encryption.sealer()
        with pytest.raises(errors.CodecFailed, match=LINE):
            await sealer.open(await sealer.seal("poison"))
        assert await node.run(shop, "nothing") == "nothing"


@pytest.mark.long
@run
async def test_sixty_looping_runs_park_and_let_a_good_one_pass():
    """Only the first gets the full limit on the loop, and no retry runs there."""
    async with watched_node(shop) as (node, watchdog):
        ids = [f"r{number}" for number in range(60)]
        await asyncio.gather(*(node.start(shop, "step", id=each) for each in ids))
        assert await node.run(shop, "nothing") == "nothing"
        assert len(watchdog.in_jobs) < 20
        for each in ids:
            with pytest.raises(errors.RunParked, match=LINE):
                await node.run(shop, "step", id=each)
        await asyncio.sleep(20)
        assert len(watchdog.in_jobs) > 60
        assert watchdog.on_loop == [0.35] + [0.1] * 59
        (slow,) = node.engine._guard.slow_code()
        assert (slow.workflow, slow.version, slow.aborts) == ("shop", 1, len(watchdog.in_jobs))


@pytest.mark.parametrize("place", ["step", "copy"])
@run
async def test_code_that_overruns_once_completes_and_is_forgotten(place):
    """`run` would raise if the run parked."""
    attempts.clear()
    async with watched_node(shop) as (node, watchdog):
        guard, watchdog.seconds = node.engine._guard, iter([inf, 0])
        assert await node.run(shop, place) == place
        assert attempts == [place]
        assert guard.accounts
        asyncio.get_running_loop()._now += TRIPPED_S
        await asyncio.sleep(1)
        assert not guard.accounts
        assert not guard.slow_code()


@pytest.mark.parametrize("place", ["step", "branch"])
@run
async def test_waiting_for_a_processor_is_not_computing(place):
    """A starved step neither parks its run nor loses an attempt."""
    attempts.clear()
    async with watched_node(shop) as (node, watchdog):
        watchdog.seconds, watchdog.cpu_share = repeat(3 * LIMIT_S), 0.1
        assert await node.run(shop, place) == place
        assert attempts == [place]


def to_cents(data):
    """Change raw data in place, as validators often do."""
    data["amount"] *= 100
    compute()
    return data


class Price(BaseModel):
    """A model with a slow validator."""

    amount: int
    convert = model_validator(mode="before")(to_cents)


@durable
def model(price: Price) -> Flow[int]:
    """Return the validated amount."""
    yield from Sleep("1s")
    return price.amount


@dataclass
class Basket:
    """A record whose slow validator changes a nested value."""

    price: dict

    def __post_init__(self):
        to_cents(self.price)


@durable
def record(basket: Basket) -> Flow[int]:
    """Return the validated amount."""
    yield from Sleep("1s")
    return basket.price["amount"]


@pytest.mark.parametrize("code", [model, record], ids=lambda code: code.name)
@run
async def test_a_validator_that_needs_three_limits_completes(code):
    """The second try does not see what the first has changed, and the next call is not aborted at all."""
    async with watched_node(code) as (node, watchdog):
        watchdog.seconds = repeat(3 * LIMIT_S)
        for amount in (1, 2):
            price = {"amount": amount}
            assert (
                await node.run(code.name, price if code is model else {"price": price})
                == 100 * amount
            )
        assert len(watchdog.on_loop) == 1


@run
async def test_a_parked_run_continues_once_its_cause_has_gone():
    """Its reason says that it will."""
    async with watched_node(shop) as (node, watchdog):
        with pytest.raises(errors.RunParked, match="retried automatically"):
            await node.run(shop, "step", id="r")
        watchdog.seconds = repeat(0)
        await node.reaches("r", "completed", 20)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("command", "status"),
    [("cancel", "cancelled"), ("terminate", "terminated"), ("pause", "paused")],
)
@run
async def test_an_attempt_does_not_start_if_its_run_stops_during_a_slow_copy(command, status):
    """The job is cancelled."""
    attempts.clear()
    run_job = Guard.run_job

    async def late(*args, **kwargs):
        await asyncio.sleep(3)
        return await run_job(*args, **kwargs)

    async with watched_node(shop) as (node, watchdog):
        watchdog.seconds = iter([inf, 0])
        with patch.object(Guard, "run_job", late):
            await node.start(shop, "copy", id="r")
            await asyncio.sleep(0.5)
            await getattr(node, command)("r")
            await asyncio.sleep(5)
        assert ((await node.show("r")).status, attempts, len(watchdog.on_loop)) == (status, [], 1)


@run
async def test_healthy_runs_need_no_job_and_no_account():
    """Their inputs, signals and arguments all pass the guard."""
    async with watched_node(shop, typed) as (node, _):
        with patch.object(Guard, "_account") as account:
            await node.start(typed, Order("a"), id="r")
            await node.signal("r", "order", Order("b"))
            assert await node.run(shop, "nothing") == "nothing"
            assert (await node.wait("r")).result == "ab"
        assert not account.called
