"""Workflows that act on other runs, and their targets."""

import asyncio
import re
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from unittest.mock import patch

from raftoral import (
    RESULT,
    Compute,
    ContinueAsNew,
    Flow,
    InvalidInput,
    Race,
    ReceiveSignal,
    Registry,
    RunRef,
    Saga,
    Sleep,
    StartWorkflow,
    ThisRun,
    Unavailable,
    UnknownDefinition,
    Update,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.machines import send_queue
from raftoral.runtime.control.delivery.send_queues import _Lane
from tests.runtime.virtual_node import virtual_node

LEDGER: list[str] = []
BROKEN: set[str] = set()


@dataclass
class Note:
    """A payload with a class."""

    text: str
    weight: float = 0.5


@activity("record", raises="Broken")
async def record(what: str) -> str:
    """Add to the ledger and return a new name, or fail."""
    if what in BROKEN:
        raise WorkflowFailed("Broken")
    LEDGER.append(what)
    return f"{what}{LEDGER.count(what)}"


@durable(signals={"note": Note, "give": str, "end": str}, updates={"take": str})
def desk(delay: str = "0s") -> Flow[Note]:
    """Record each message. An update takes ten seconds."""
    while True:
        won = yield from Race(
            None,
            note=ReceiveSignal("note", Note),
            give=ReceiveSignal("give", str),
            end=ReceiveSignal("end", str),
            take=_take(delay),
        )
        if won.name == "take":
            try:
                seat = yield from Compute(None, record, won.value.value)
            except WorkflowFailed as error:
                yield from won.value.refuse(error)
            else:
                yield from Sleep("10s")
                yield from won.value.respond(seat)
        elif won.name != "end":
            yield from Compute(
                None, record, won.value.text if won.name == "note" else f"-{won.value}"
            )
        elif won.value == "again":
            yield from ContinueAsNew()
        else:
            return Note((yield from Compute("last", record, won.value)))


def _take(delay):
    if delay != "0s":
        yield from Sleep(delay)
    return (yield from Update("take", str).later())


def ask_of(target, verb):
    """Return the step that a word stands for."""
    other = RunRef(target)
    return {
        "signal": other.signal("note", Note("hello")),
        "update": other.update("take", "seat", returns=str),
        "cancel": other.cancel(),
        "result": other.result(Note),
        "bad signal": other.signal("note", "hello").raises(InvalidInput),
        "bad update": other.update("take", ["hello"]).raises(InvalidInput),
        "bad name": other.signal("nothing").raises(InvalidInput),
        "bad returns": other.update("take", "seat", returns=int).compensate(
            other.signal("give", RESULT)
        ),
        "signal with start": RunRef("d").signal("note", Note("hello"), start=desk),
        "update with start": RunRef("d").update("take", "seat", start="desk", input="1s"),
        "bad start": RunRef("d")
        .signal("note", Note("hello"), start="nothing")
        .raises(UnknownDefinition),
        "hold": other.update("take", "seat").compensate(other.signal("give", RESULT)),
        "lend": Compute(None, record, "book").compensate(other.update("take", RESULT)),
        "undone": Compute(None, record, "book").compensate(record, "-book"),
        "work": Compute(None, record, "work"),
        "sleep": Sleep("1m"),
        "me": ThisRun(),
    }[verb]


def _steps(target, verbs):
    results = []
    for verb in verbs:
        if verb == "child":
            target = yield from StartWorkflow(
                None, desk, f"{results[-1][-1]}s" if results else "0s"
            )
        elif verb == "end":
            yield from RunRef(target).signal("end", "bye")
        elif verb == "again":
            yield from ContinueAsNew(target, ["signal"])
        elif verb.startswith("briefly "):
            won = yield from Race(None, ask=ask_of(target, verb[8:]), late=Sleep("3s"))
            results.append(won.name)
        else:
            results.append((yield from ask_of(target, verb)))
    return repr(results)


@durable
def asker(target: str, verbs: list[str]):
    """Take the named steps in a saga."""
    # raftoral: allow RPY29 because no test continues as new with a compensation
    return (yield from Saga(_steps(target, verbs)))


REGISTRY = Registry(workflows=[desk, asker], activities=[record])


@asynccontextmanager
async def cluster(*broken, registry=REGISTRY, **settings):
    """Run a node, and check afterwards that no message, receipt, ask or waiter is left."""
    LEDGER.clear()
    BROKEN.clear()
    BROKEN.update(broken)
    async with virtual_node(registry, **settings) as node:
        yield node
        await asyncio.sleep(3)
        state = node.engine.services.routing.state(1)
        assert not send_queue.count(state)
        assert not [*state.scan(b"v/")]
        assert not [key for key, _ in state.scan(b"r/") if re.match(b"r/[^/]+/[rs]/", key)]


@contextmanager
def delayed_deliveries():
    """Deliver no message between runs until the end of the block."""

    async def unavailable(_lane):
        raise Unavailable("the target's group has no leader")

    with patch.object(_Lane, "_send_batch", unavailable):
        yield
