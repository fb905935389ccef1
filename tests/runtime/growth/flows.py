"""Workflows for clusters that add groups, and ids that a growth moves."""

import asyncio
from contextlib import contextmanager
from itertools import count, islice
from unittest.mock import patch

from raftoral import (
    Callback,
    CallWorkflow,
    Compute,
    Flow,
    ForEach,
    Queue,
    ReceiveSignal,
    Registry,
    Sleep,
    StartWorkflow,
    Update,
    activity,
    durable,
    emit,
)
from raftoral.machines import commands
from raftoral.machines.placement import chains, slot_of
from tests.runtime.control import ask_flows
from tests.runtime.control.ask_flows import record
from tests.runtime.virtual_node import VirtualNode


def ids_on(*chain, counts=(1, 2), number=1, form="order-{}"):
    """Return the first ids whose slots have this chain of groups."""
    ids = map(form.format, count())
    return [*islice((each for each in ids if chains(counts)[slot_of(each)] == chain), number)]


OLD, NEW, OTHER = ids_on(1, 2, number=3)
(HOME,) = ids_on(1)
ONE_AT_A_TIME = Queue(OLD, concurrency=1)
FAIR = Queue(NEW, concurrency=1, fair=True)


@durable(retention="1s", id_retention="1m")
def brief() -> Flow[None]:
    """Be purged soon, and keep the id for a minute."""
    yield from ()


@durable(retention="1s", id_retention="1s")
def waits() -> Flow[str]:
    """Return the payload of a signal, and free the id soon."""
    return (yield from ReceiveSignal("go", str))


@durable(retention="1s", id_retention="1s")
def leaves() -> Flow[str]:
    """Return the id of a child that outlives this run."""
    return (yield from StartWorkflow("kid", waits))


@durable
def works(what: str = "work", pause: str = "0s") -> Flow[str]:
    """Add to the ledger after a pause."""
    yield from Sleep(pause)
    return (yield from Compute("s", record, what))


@durable
def family(size: int, pause: str = "0s", queue: str = "") -> Flow[list[str]]:
    """Call some children, and after ten seconds as many again."""

    def child(what):
        call = CallWorkflow("kid", works, what, pause)
        return call.queue(queue, key=what) if queue else call

    first = yield from ForEach("first", range(size), lambda _: child("first"))
    yield from Sleep("10s")
    second = yield from ForEach("second", range(size), lambda _: child("second")).tolerate()
    second.raise_first()
    return first + second.values()


@durable
def answers() -> Flow[None]:
    """Respond to an update after ten seconds."""
    request = yield from Update("take", str).later()
    yield from Sleep("10s")
    yield from request.respond((yield from Compute("s", record, request.value)))


@activity("publish")
async def publish(text: str) -> None:
    """Add to the run's stream."""
    emit(text)


@durable
def calls_back() -> Flow[None]:
    """Stream a callback's token, and then its result."""
    pending = yield from Callback("reply", str)
    yield from Compute("token", publish, pending.token)
    yield from Compute("result", publish, (yield from pending.wait()))


def registry(**options):
    """Return a registry with all of the above, and clear the ledger."""
    ask_flows.LEDGER.clear()
    ask_flows.BROKEN.clear()
    return Registry(
        workflows=[
            brief,
            waits,
            leaves,
            works,
            family,
            answers,
            calls_back,
            ask_flows.desk,
            ask_flows.asker,
        ],
        activities=[record, publish],
        queues=[ONE_AT_A_TIME, FAIR],
        **options,
    )


def client(site, pod):
    """Return the methods of one pod's node."""
    return VirtualNode(site.engines[pod], site.unique)


async def groups_of(node, *run_ids):
    """Return the groups of some runs."""
    return [(await node.show(each)).group for each in run_ids]


@contextmanager
def holding(node, *kinds):
    """Delay a node's proposals of these commands, also inside a `Many`, until the block ends. Yield them."""
    routing, released, held = node.engine.services.routing, asyncio.Event(), []
    propose = routing.propose

    async def delayed(group, data):
        command = commands.decode(data)
        inner = (
            [*map(commands.decode, command.commands)]
            if isinstance(command, commands.Many)
            else [command]
        )
        if any(isinstance(each, kinds) for each in inner):
            held.append(command)
            await released.wait()
        return await propose(group, data)

    with patch.object(routing, "propose", delayed):
        yield held
    released.set()
