"""A value at a limit is stored and can be read, or is refused at once; one run's error stays with it."""

# ruff: noqa: D101

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftoral import (
    AsyncClient,
    Compute,
    Flow,
    InvalidInput,
    Node,
    ReceiveSignal,
    Registry,
    RunHeld,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
    remember,
    scope,
)
from raftoral.codec import VALUE_DEPTH_MAX, decoded
from raftoral.registry.loader import Loader
from raftoral.runtime.execution.activities.attempts import Attempts
from raftoral.testing import World
from raftoral.values.limits import LARGE_BYTES_MAX


def nested(depth: int) -> Any:
    value: Any = 1
    for _ in range(depth):
        value = [value]
    return value


class Odd(Exception):
    field: Any


@activity("deep", raises=Odd)
async def deep(how: str, depth: int) -> Any:
    if how == "part":
        await remember("part", nested, depth)
        return None
    if how == "heartbeat":
        current_attempt().heartbeat(nested(depth))
    if how == "result":
        return nested(depth)
    error = Odd()
    error.field = nested(depth) if how == "failure" else None
    raise error


@durable
def load(how: str, depth: int) -> Flow[Any]:
    try:
        return (yield from Compute("deep", deep, how, depth))
    except WorkflowFailed as error:
        return error.name


@durable
def listen() -> Flow[Any]:
    return (yield from ReceiveSignal("value"))


REGISTRY = Registry(workflows=[load, listen], activities=[deep])


@pytest.mark.long
def test_each_way_in_is_stored_or_refused_and_a_client_reads_the_deepest(tmp_path):
    limit = VALUE_DEPTH_MAX
    expected = {
        ("result", limit): nested(limit),
        ("result", limit + 1): "BadResult",
        ("part", limit): None,
        ("part", limit + 1): "BadResult",
        ("heartbeat", limit - 2): "Odd",
        ("heartbeat", limit - 1): "InvalidInput",
        **{("failure", depth): "Odd" for depth in range(limit - 3, limit + 2)},
    }

    async def end_of(client, how):
        run = await client.start(load, *how)
        try:
            return await run.result(20)
        except RunHeld:
            return (await client.show(run.id)).attempts[0].error.partition(":")[0]

    async def main():
        async with (
            Node(REGISTRY, data=tmp_path, listen="127.0.0.1:0", groups=1) as node,
            AsyncClient(node.url) as client,
        ):
            ends = await asyncio.gather(*(end_of(client, how) for how in expected))
            assert dict(zip(expected, ends, strict=True)) == expected
            run = await client.start(listen)
            with pytest.raises(InvalidInput, match=f"deeper than {limit} levels"):
                await run.signal("value", nested(limit + 1))
            await run.signal("value", nested(limit))
            assert await run.result(20) == nested(limit)

    asyncio.run(main())


@activity("large")
def large() -> bytes:
    return b"x" * (LARGE_BYTES_MAX - 5)


def inside(levels: int) -> Flow[bytes]:
    if not levels:
        return (yield from Compute("large", large))
    with scope("s" * 60):
        return (yield from inside(levels - 1))


@durable
def far() -> Flow[bytes]:
    return (yield from inside(80))


def test_a_result_that_fits_only_without_its_path_holds_its_step():
    world = World(Registry(workflows=[far], activities=[large]), real=True)
    world.start(far)
    world.run()
    last = world.events()[-1]
    assert (last.held, last.error[0]) == ("large", "BadResult")


@pytest.mark.parametrize("where", [(Loader, "checked_result"), (Attempts, "start")])
def test_an_unexpected_error_parks_its_run_and_spares_the_batch(monkeypatch, where):
    real = getattr(*where)

    def broken(self, *args, **options):
        if decoded(args[-1]) == nested(2) or getattr(getattr(args[0], "call", None), "args", ())[
            1:
        ] == (2,):
            raise ZeroDivisionError("planted")
        return real(self, *args, **options)

    monkeypatch.setattr(*where, broken)

    async def main():
        async with Node(REGISTRY, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
            starts = (node.start(load, "result", depth) for depth in (1, 1, 2, 1, 1))
            runs = await asyncio.gather(*starts)
            bad = await node.wait(runs.pop(2).id, 20, or_parked=True)
            assert (bad.status, "ZeroDivisionError: planted" in bad.reason) == ("parked", True)
            assert [await run.result(20) for run in runs] == [[1]] * 4

    asyncio.run(main())
