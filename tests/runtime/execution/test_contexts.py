"""Context variables reach no run but by its input, and no run's reach another."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from decimal import Decimal, localcontext

import pytest

from raftoral import (
    BlockingNode,
    Compute,
    Flow,
    ForEach,
    Interceptor,
    Node,
    ReceiveSignal,
    Registry,
    activity,
    durable,
)
from raftoral.registry.app import unchecked
from raftoral.testing import World

tenant = ContextVar("tenant", default="")


@activity("tenant.on_loop")
async def on_loop() -> str:
    seen = tenant.get()
    tenant.set("an attempt")
    return seen


@activity("tenant.in_thread")
def in_thread() -> str:
    seen = tenant.get()
    tenant.set("an attempt")
    return seen


@durable
def report() -> Flow[list[str]]:
    first = yield from Compute("first", on_loop)
    second = yield from Compute("second", in_thread)
    return [first, second, str(Decimal("1234.56") * 1)]


def registry(*interceptors):
    return Registry(workflows=[report], activities=[on_loop, in_thread], interceptors=interceptors)


@pytest.mark.long
def test_no_caller_is_inherited_and_neither_is_the_starter():
    async def main():
        tenant.set("starter")
        async with Node(registry(), data=":memory:", listen="127.0.0.1:0", groups=1) as node:

            async def request(number):
                tenant.set(f"tenant-{number}")
                with localcontext(prec=3):
                    return await node.run(report, timeout=30)

            return await asyncio.gather(*map(request, range(30)))

    assert asyncio.run(main()) == [["", "", "1234.56"]] * 30


@pytest.mark.long
def test_interceptors_see_the_caller_and_set_the_context_of_attempts():
    senders = []

    class Tenants(Interceptor):
        @contextmanager
        def send(self, message):
            senders.append((message.run, tenant.get()))
            yield

        @contextmanager
        def activity(self, attempt):
            tenant.set(tenant.get() + attempt.run)
            yield

    names = [f"t{number}" for number in range(12)]
    with BlockingNode(registry(Tenants()), data=":memory:", listen="127.0.0.1:0", groups=1) as node:

        def request(name):
            tenant.set(name)
            return node.run(report, id=name, timeout=30)[:2]

        with ThreadPoolExecutor(4) as pool:
            assert [*pool.map(request, names)] == [[name, name] for name in names]
    assert sorted(senders) == sorted(zip(names, names, strict=True))


def rounded(digits: int) -> Flow[str]:
    with localcontext(prec=digits):
        yield from ReceiveSignal(f"go{digits}")
        return str(Decimal("1234.56") * 1)


@durable
def rounding() -> Flow[list[str]]:
    inside = yield from ForEach("each", [2, 4], rounded)
    return [*inside, str(Decimal("1234.56") * 1)]


def test_each_branch_keeps_its_own_context_across_waits():
    with unchecked():
        world = World(
            Registry(workflows=[rounding, report], activities=[on_loop, in_thread]), real=True
        )
    with localcontext(prec=1):
        world.start(rounding, run_id="a")
        world.start(report, run_id="b")
        world.run()
        world.signal("a", "go2")
        world.signal("a", "go4")
        world.run()
    assert world.result("a") == ["1.2E+3", "1235", "1234.56"]
    assert world.result("b")[2] == "1234.56"
