"""The public clients: the methods of `Node`, for processes that are not nodes."""

from __future__ import annotations

import asyncio
import inspect
import time
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest

from raftoral import (
    AsyncClient,
    BlockingNode,
    Client,
    Flow,
    Money,
    Node,
    Registry,
    Run,
    durable,
    errors,
)
from raftoral.api.server import serve
from raftoral.interface.blocking import BlockingRun
from tests.api.fakes import FakeNode

VALUE = {
    "money": Money(Decimal("9.99"), "EUR"),
    "at": datetime(2026, 11, 25, 9, tzinfo=UTC),
    "took": timedelta(seconds=90),
    "exact": Decimal("0.10"),
    "share": 0.5,
    "raw": b"\x00\xff",
}


def parameters(function: Any) -> list[tuple[str, Any, Any]]:
    """Return the names, kinds and defaults of what a function takes."""
    found = inspect.signature(function).parameters.values()
    return [(each.name, each.kind, each.default) for each in found]


@pytest.mark.parametrize(
    ("kind", "twin"), [(Node, BlockingNode), (AsyncClient, Client), (Run, BlockingRun)]
)
def test_a_blocking_class_has_all_that_its_async_one_has(kind: type, twin: type) -> None:
    """The same members with the same arguments, and a docstring for each."""
    assert kind is Run or parameters(twin) == parameters(kind)
    # The first two need the application's event loop; the others are for the command line and for Django.
    exempt = {"asgi", "lifespan", "shared", "command"}
    for name, member in inspect.getmembers(kind):
        if name.startswith("_") or name in exempt:
            continue
        other = getattr(twin, name)
        assert inspect.getdoc(other), name
        if inspect.isfunction(member):
            assert parameters(other) == parameters(member), name
            assert not inspect.iscoroutinefunction(other), name


@pytest.mark.parametrize("kind", [Node, BlockingNode, AsyncClient, Client])
def test_help_explains_every_argument(kind: type) -> None:
    """In the class's own docstring, which is all that `help` and editors show."""
    names = {*inspect.signature(kind).parameters}
    assert len(names) > 5
    assert {name for name in names if f"``{name}" not in kind.__doc__} == set()


def test_values_come_back_as_what_they_are() -> None:
    """Money, instants, spans, floats and bytes cross as they are stored, in both directions."""
    node = FakeNode()

    @durable
    def order(value: dict[str, Any]) -> Flow[dict[str, Any]]:
        yield from ()
        return value

    async def run() -> None:
        async with serve(node, port=0, trust="user") as url, AsyncClient(url) as client:
            assert await client.run(order, value=VALUE, id="a") == {"value": VALUE}
            assert node.inputs["a"] == {"value": VALUE}
            assert [view.result async for view in client.watch("a")] == [{"value": VALUE}]
            await client.signal("a", "paid", VALUE)
            assert node.signals[0][2] == VALUE
            with Client(url) as blocking:
                ended = await asyncio.to_thread(blocking.run, "order", value=VALUE, id="a")
                assert ended == {"value": VALUE}

    asyncio.run(run())


def test_an_error_has_its_details() -> None:
    """Errors of the library come as their class; those of a workflow with their fields too."""
    node = FakeNode()

    async def refuse(*_: Any, **__: Any) -> Any:
        raise errors.UpdateRefused("Negative", "too little", {"by": 3})

    node.update = refuse  # type: ignore[attr-defined]

    async def run() -> None:
        async with serve(node, port=0, trust="user") as url, AsyncClient(url) as client:
            with pytest.raises(errors.UpdateRefused) as refused:
                await client.update("a", "add", -3)
            assert (refused.value.name, refused.value.details) == ("Negative", {"by": 3})
            with pytest.raises(errors.WorkflowFailed) as failed:
                await client.run("broken")
            assert (failed.value.name, failed.value.details) == ("CardDeclined", {"code": "51"})
            with pytest.raises(errors.UnknownRun):
                await client.show("nobody")

    asyncio.run(run())


def test_code_belongs_to_nodes() -> None:
    """A Python workflow cannot be deployed through a client, and the error says where it belongs."""

    @durable
    def here() -> Flow[None]:
        yield from ()

    assert Registry(workflows=[here])
    with Client() as client, pytest.raises(errors.UsageError, match="register it in their app"):
        client.deploy(here)


@pytest.mark.long
def test_a_long_wait_outlives_the_restart_of_a_node() -> None:
    """Patience begins with the first failure, not with the call, which may wait for days."""
    node = FakeNode()

    async def run() -> None:
        await node.start_run("slow", {}, id="s")
        async with serve(node, port=0, trust="user") as url:
            client = AsyncClient(url, patience=1.0)
            waiting = asyncio.create_task(client.wait("s", 4.0))
            await asyncio.sleep(1.5)
        async with client, serve(node, port=int(url.rpartition(":")[2]), trust="user"):
            begun = time.monotonic()
            assert (await waiting).status == "running"
            assert time.monotonic() - begun > 0.5

    asyncio.run(run())


@pytest.mark.long
def test_many_runs_can_be_waited_for_at_once() -> None:
    """A client has as many connections as it needs: two hundred waits do not stand in a queue."""
    node = FakeNode()

    async def run() -> None:
        await node.start_run("slow", {}, id="s")
        async with serve(node, port=0, trust="user") as url, AsyncClient(url) as client:
            waits = [asyncio.create_task(client.wait("s", 20)) for _ in range(200)]
            async with asyncio.timeout(15):
                await node.crowd.wait()
            for each in waits:
                each.cancel()
            await asyncio.gather(*waits, return_exceptions=True)

    asyncio.run(run())
