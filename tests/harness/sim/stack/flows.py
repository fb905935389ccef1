"""The workflows of simulated applications, and what their activities leave behind.

Owns a mix of everything that the engine has: sagas, fan-outs, races with timers and signals,
children, updates, restarts, steps that may be attempted once. Activities take virtual time and fail
by chance, also in ways that hold their steps; a `Journal` outside of all processes notes every attempt.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, Any

from raftoral.errors import WorkflowFailed
from raftoral.registry.app import Registry
from raftoral.replay.activity.context import current
from raftoral.replay.effects import (
    RESULT,
    Activity,
    CallWorkflow,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    ForEach,
    Parallel,
    Race,
    Random,
    ReceiveSignal,
    Saga,
    Sleep,
    StartWorkflow,
    Workflow,
    durable,
    scope,
)
from raftoral.runtime.remembering import remember

if TYPE_CHECKING:
    from random import Random as Chance


class Journal:
    """What all activities of a cluster did, seen from outside."""

    def __init__(self) -> None:
        self.attempts: Counter[str] = Counter()
        """How often each idempotency key was attempted."""
        self.fragile: Counter[str] = Counter()
        """The same, of steps that may be attempted once only."""
        self.results: dict[str, Any] = {}
        """The result of each such step that has done its work, as an operator would look it up."""
        self.booked: dict[str, str] = {}
        """What is booked now, by idempotency key, and the run that did so."""
        self.answered: set[str] = set()
        """The keys of all bookings there ever were: a second request with one books nothing."""
        self.numbers: set[tuple[str, int]] = set()
        self.parts = 0
        """How often a part of an activity was done; each result is the next number."""
        self.numbered_twice: list[tuple[str, int]] = []
        """The attempts, by key and number, that came more than once."""

    def attempted(self) -> None:
        """Note the attempt that calls this."""
        attempt = current()
        self.attempts[attempt.idempotency_key] += 1
        which = (attempt.idempotency_key, attempt.attempt)
        if which in self.numbers:
            self.numbered_twice.append(which)
        self.numbers.add(which)


def activities(journal: Journal, chance: Chance) -> list[Activity[Any, Any]]:
    """Return the activities of one process."""

    async def work(value: int) -> int:
        journal.attempted()
        await asyncio.sleep(chance.choice((0.0, 0.01, 0.2)) * chance.random())
        return value + 1

    async def flaky(value: int) -> int:
        journal.attempted()
        await asyncio.sleep(0.05 * chance.random())
        if chance.random() < 0.5:
            raise WorkflowFailed("Busy", "try again")
        return value

    async def refuse(value: int) -> int:
        journal.attempted()
        await asyncio.sleep(0.02 * chance.random())
        raise WorkflowFailed("Declined", f"not {value}")

    async def book(_value: int) -> str:
        key = current().idempotency_key
        journal.attempted()
        await asyncio.sleep(0.1 * chance.random())
        # Booked by now, whatever becomes of the answer. An attempt of an owner that was lost can
        # arrive after the booking was undone: like a real service, this one knows the key.
        if key not in journal.answered:
            journal.answered.add(key)
            journal.booked[key] = current().run_id
        await asyncio.sleep(0.1 * chance.random())
        if chance.random() < 0.1:
            raise TimeoutError("the response is lost")
        return key

    async def unbook(key: str) -> None:
        journal.attempted()
        await asyncio.sleep(0.02 * chance.random())
        if (draw := chance.random()) < 0.3:
            raise ConnectionRefusedError if draw < 0.2 else ValueError("a bug holds the step")
        journal.booked.pop(key, None)

    async def fragile(value: int) -> int:
        key, draw = current().idempotency_key, chance.random()
        journal.fragile[key] += 1
        if draw < 0.1:
            raise WorkflowFailed("Declined", f"not {value}")
        if draw < 0.25:
            raise TimeoutError("the request is lost")
        journal.results[key] = value
        await asyncio.sleep(0.2 * chance.random())
        if draw < 0.4:
            raise TimeoutError("the response is lost")
        return value

    async def fetch() -> int:
        journal.parts += 1
        number = journal.parts
        await asyncio.sleep(0.1 * chance.random())
        if chance.random() < 0.2:
            raise WorkflowFailed("Busy", "try again")
        return number

    async def crawl(pages: int) -> list[int]:
        journal.attempted()
        found = await asyncio.gather(*(remember(f"page-{n}", fetch) for n in range(pages)))
        return [*found, await remember("summary", fetch)]

    return [
        Activity(name, function)
        for name, function in (
            ("sim.work", work),
            ("sim.flaky", flaky),
            ("sim.refuse", refuse),
            ("sim.fragile", fragile),
            ("sim.book", book),
            ("sim.unbook", unbook),
            ("sim.crawl", crawl),
        )
    ]


@durable("sim.steps")
def steps(n: int) -> Flow[int]:
    """Go step by step, with checkpoints and a pause."""
    total = yield from Checkpoint("total", 0)
    for turn in range(n % 4 + 1):
        with scope(f"turn-{turn}"):
            done = yield from Compute("work", "sim.work", turn).retry(5, first="50ms")
            yield from total.set(total.get() + done)
            if turn % 2:
                yield from Sleep("300ms")
    again = yield from Compute("flaky", "sim.flaky", n).retry(20, first="20ms", longest="200ms")
    return total.get() + int(again)


@durable("sim.trip")
def trip(n: int) -> Flow[str]:
    """A saga over branches that always fails at its end."""

    def book(what: str) -> Flow[str]:
        booked: str = yield from Compute("book", "sim.book", n).compensate("sim.unbook", RESULT)
        yield from Sleep("100ms")
        return booked

    def body() -> Flow[None]:
        yield from Parallel("legs", flight=book("flight"), hotel=book("hotel"), car=book("car"))
        yield from Compute("pay", "sim.refuse", n).raises("Declined")

    try:
        yield from Saga(body())
    except WorkflowFailed as error:
        return error.name
    return "paid"


@durable("sim.fan")
def fan(n: int) -> Flow[list[int]]:
    """Fan out with a limit."""

    def one(item: int) -> Flow[int]:
        done: int = yield from Compute("work", "sim.work", item)
        return done

    found = yield from ForEach("items", range(n % 7 + 1), one, limit=3)
    return found


@durable("sim.race")
def race(n: int) -> Flow[str]:
    """A race of a signal, a timer and work."""

    def slow() -> Flow[str]:
        held: str = yield from Compute("hold", "sim.book", n).compensate("sim.unbook", RESULT)
        yield from Sleep("2s")
        return held

    won = yield from Race("first", signal=ReceiveSignal("go"), timer=Sleep("1500ms"), work=slow())
    return won.name


@durable("sim.parent")
def parent(n: int) -> Flow[int]:
    """Children that are waited for, and one that is not."""
    yield from StartWorkflow("aside", steps.at(1), n)
    both = yield from Parallel(
        "both", CallWorkflow("one", steps.at(1), n), CallWorkflow("two", fan.at(1), n)
    )
    return both[0] + len(both[1])


@durable("sim.wait")
def wait(n: int) -> Flow[list[Any]]:
    """Take signals in their order."""
    taken: list[Any] = []
    for _ in range(n % 3 + 1):
        # raftoral: allow RPY27 because either outcome will do
        taken.append((yield from ReceiveSignal("go").timeout("3s")))
    dice = yield from Random(6)
    return [taken, dice < 6]


@durable("sim.mail")
def mail(n: int) -> Flow[list[Any]]:
    """Take whatever signal comes first, of two names, a few times."""
    taken: list[Any] = []
    for turn in range(n % 4 + 1):
        yield from Sleep("500ms")
        ways = (ReceiveSignal("go"), ReceiveSignal("on"), Sleep("3s"))
        won = yield from Race(f"turn-{turn}", *ways)
        taken.append(won.value)
    return taken


@durable("sim.loop")
def loop(n: int) -> Flow[int]:
    """Begin anew until nothing is left."""
    left = n % 4
    yield from Compute("work", "sim.work", left)
    if left:
        yield from ContinueAsNew(left - 1)
    return left


@durable("sim.once")
def once(n: int) -> Flow[str]:
    """A step that is attempted once at most. Only a verdict tells what became of it if it is in doubt."""
    try:
        yield from Compute("fragile", "sim.fragile", n).at_most_once().raises("Declined")
    except WorkflowFailed as error:
        return error.name
    return "done"


@durable("sim.parts")
def parts(n: int) -> Flow[list[int]]:
    """An activity that remembers parts of its work, most of them side by side."""
    found: list[int] = yield from Compute("crawl", "sim.crawl", n % 4 + 1).retry(9, first="20ms")
    return found


FLOWS: list[Workflow[Any, Any]] = [steps, trip, fan, race, parent, wait, mail, loop, once, parts]
SIGNALLED = ("sim.race", "sim.wait", "sim.mail")


SECOND: list[Workflow[Any, Any]] = [
    durable(each.name, version=2, since=2)(each.function) for each in FLOWS
]
"""The same code again, so that runs can move between versions at any moment."""


def registry(journal: Journal, chance: Chance) -> Registry:
    """Return what one simulated process registers."""
    return Registry(workflows=[*FLOWS, *SECOND], activities=activities(journal, chance))
