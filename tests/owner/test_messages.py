"""The owner takes messages in the order of the log, and refuses an update whose handler changes state."""

import io
import itertools
import random
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import PurePosixPath
from typing import Any

import pytest

from raftoral import (
    Checkpoint,
    Log,
    Race,
    ReceiveSignal,
    Registry,
    Sleep,
    Update,
    WorkflowFailed,
    durable,
)
from raftoral.codec import pack
from raftoral.ids import Index, RunId, Version
from raftoral.machines import commands
from raftoral.machines.runs import update_mail
from raftoral.owner.snapshot import Change, Snapshot
from raftoral.replay.history import TimerFired, is_kind
from raftoral.replay.rules import CURRENT
from raftoral.testing import World
from tests.runtime import executors

R = RunId("r")


@durable(signals={"a": int | str, "b": Any, "open": Any})
def ordered():
    """Take four messages in races, once opened."""
    yield from ReceiveSignal("open")
    taken = []
    for _ in range(4):
        first = yield from Race(
            None,
            a=ReceiveSignal("a", int).timeout("1h"),
            late=Sleep("1h"),
            b=ReceiveSignal("b"),
            u=Update("u"),
        )
        taken.append(first.name)
    return "".join(taken)


@durable
def waiting():
    """Wait for a signal with a timeout."""
    # raftoral: allow RPY27 because either outcome will do
    return (yield from ReceiveSignal("a").timeout("1s"))


@durable
def racing():
    """Race a signal against a timer."""
    return (yield from Race(None, late=Sleep("1s"), a=ReceiveSignal("a"))).value


@durable
def cart():
    """Collect two items, with a handler that changes state for some."""
    items = []
    total = yield from Checkpoint("total", [0])

    def add(item):
        if item == "append":
            items.append(item)
        elif item == "checkpoint":
            total.value.append(1)
            raise ValueError(item)
        return len(items)

    while len(items) < 2:
        items.append((yield from Update("add", str, add)))
    return [items, total.value]


@pytest.mark.parametrize("names", ["buaa", "ubab", "aubu"])
def test_the_oldest_message_wins_a_race(names):
    """The order of the arms does not matter."""
    world = World(Registry(workflows=[ordered]), real=True)
    run = world.start(ordered)
    for name in names:
        (world.update if name == "u" else world.signal)(run, name, 1)
    world.signal(run, "open")
    world.run()
    assert world.result(run) == names


def start(cluster, flow):
    """Start a run under the current rules."""
    cluster.do(
        commands.StartRun(R, flow.name, Version(1), "m", pack({}), Index(0), rules=CURRENT.number)
    )


@executors.run
async def test_an_invalid_signal_does_not_hide_an_older_valid_one(monkeypatch):
    """The other mailboxes wait until it is set aside, as it is in `.rwf`."""
    monkeypatch.setattr("raftoral.runtime.execution.driver.executor.why_kept", lambda *_: "")
    async with executors.cluster(executors.registry(ordered)) as cluster:
        start(cluster, ordered)
        sent = [("a", "invalid"), ("a", 1), ("b", 1), ("a", 1), ("b", 1), ("open", 1)]
        for number, (name, payload) in enumerate(sent):
            cluster.do(commands.Signal(R, name, str(number), pack(payload), ordered=True))
        await cluster.ended(R)
        assert executors.end(cluster, R).value == "abab"


@pytest.mark.parametrize("flow", [waiting, racing])
def test_a_signal_that_overtakes_a_timer_is_received(flow):
    """The signal commits while the timer's settlement is in flight."""

    @executors.run
    async def play():
        async with executors.cluster(executors.registry(flow)) as cluster:
            commit = cluster.commit

            def overtaken(data):
                command = commands.decode(data)
                if any(is_kind(event, TimerFired) for event in getattr(command, "events", ())):
                    commit(commands.Signal(R, "a", "s", pack(7), ordered=True).encode())
                return commit(data)

            cluster.commit = overtaken
            start(cluster, flow)
            await cluster.ended(R)
            assert executors.end(cluster, R).value == 7

    play()


@pytest.mark.warns("changed in place")
def test_the_changes_of_a_handler_stay():
    """As in any Python function, also if it raises after the change."""
    world = World(Registry(workflows=[cart]), real=True)
    run = world.start(cart)
    refused, accepted = [world.update(run, "add", item) for item in ("checkpoint", "append")]
    world.run()
    with pytest.raises(WorkflowFailed, match="checkpoint"):
        world.answer(run, refused)
    assert world.answer(run, accepted) == 1
    assert world.result(run) == [["append", "append"], [0, 1]]


@executors.run
async def test_a_run_is_replayed_after_a_change_that_cannot_be_reverted():
    """The read-only update is refused, and the code does not see that its generator was advanced."""

    @durable
    def numbered():
        numbers = (each for each in range(3))
        update = Update("u", int, lambda _: next(numbers), read_only=True)
        yield from Race(None, u=update, end=ReceiveSignal("end"))
        return next(numbers)

    async with executors.cluster(executors.registry(numbered)) as cluster:
        start(cluster, numbered)
        cluster.do(commands.Update(R, "u", "u", pack(1), sent=b"digest"))
        cluster.do(commands.Signal(R, "end", "end", pack(None), ordered=True))
        await cluster.ended(R)
        assert update_mail.answer_of(cluster.leader, R, "u")[1][0] == "ImpureHandler"
        assert executors.end(cluster, R).value == 0


def test_a_handler_runs_once_and_may_use_what_is_older_than_the_run():
    """The closure of the workflow's function is not the run's state."""
    calls = []

    @durable
    def counted():
        yield from Update("add", int, lambda value: calls.append(value))

    world = World(Registry(workflows=[counted]), real=True)
    run = world.start(counted)
    update_id = world.update(run, "add", 5)
    world.run()
    assert (world.answer(run, update_id), calls) == (None, [5])


@dataclass(slots=True)
class Slotted:
    """State in a slot."""

    value: int = 0


@dataclass
class Plain:
    """State in an instance dictionary."""

    items: list = field(default_factory=list)

    @cached_property
    def size(self):
        """The number of items when first read."""
        return len(self.items)

    def add(self, item):
        """Append an item."""
        self.items.append(item)


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: {"a": ([1],)}, lambda state: state["a"][0].pop()),
        (lambda: OrderedDict(a=1, b=2), lambda state: state.move_to_end("a")),
        (lambda: defaultdict(int), lambda state: state.update(a=1)),
        (lambda: {1}, lambda state: state.add(2)),
        (lambda: deque([1], 1), lambda state: state.append(2)),
        (lambda: bytearray(b"a"), lambda state: state.extend(b"b")),
        (Slotted, lambda state: setattr(state, "value", 1)),
        (Plain, lambda state: state.add(1)),
        (lambda: itertools.count(3, 2), next),
    ],
)
def test_a_change_is_found_and_reverted(make, change):
    """In each kind of container."""
    state = make()
    snapshot = Snapshot(lambda: state, None)
    change(state)
    assert snapshot.revert() == Change("state", reverted=True)
    assert repr(state) == repr(make())


def test_state_is_found_through_methods_partials_and_streams():
    """A handler need not be a closure."""
    plain, text, numbers = Plain(), io.StringIO(), random.Random(1)
    for handler in (
        plain.add,
        plain.items.append,
        partial(Plain.add, plain),
        text.write,
        numbers.choice,
    ):
        snapshot = Snapshot(handler, None)
        handler("abc")
        assert snapshot.revert().reverted
    assert (plain, text.getvalue(), numbers.getstate()) == (
        Plain(),
        "",
        random.Random(1).getstate(),
    )


def test_a_rebound_variable_is_reverted():
    """The cell gets its old content."""
    total = 1

    def add():
        nonlocal total
        total += 1

    snapshot = Snapshot(add, None)
    add()
    assert (snapshot.revert(), total) == (Change("total", reverted=True), 1)


def test_an_advanced_generator_cannot_be_reverted():
    """The owner then has to discard its replay."""
    numbers = (each for each in range(3))
    snapshot = Snapshot(lambda: numbers, None)
    next(numbers)
    assert snapshot.revert() == Change("numbers", reverted=False)


def test_reading_is_no_change():
    """Even where reading fills a cache or adds a default."""
    counts, plain, path = defaultdict(int), Plain(), PurePosixPath("a/b")

    def read():
        return counts["new"], plain.size, str(path)

    snapshot = Snapshot(read, None)
    read()
    assert (snapshot.revert(), counts) == (None, {})


def handlers_of(street):
    """Return handlers that try to take a step, by name."""

    def dropping(new):
        street.set(new)
        return "saved"

    def yielding(new):
        yield from street.set(new)

    async def awaiting(new):
        return new

    return {
        "dropping": dropping,
        "updating": lambda new: (street.update(lambda _: new), "saved")[1],
        "bound": street.set,
        "yielding": yielding,
        "awaiting": awaiting,
        "returning": Log,
    }


@pytest.mark.sampled
@pytest.mark.parametrize(
    "name",
    [
        "dropping",
        "updating",
        "bound",
        "yielding",
        "awaiting",
        "returning",
    ],
)
def test_a_handler_that_tries_to_take_a_step_is_refused(name):
    """The sender is not told that a change was made, and the run keeps waiting."""

    @durable
    def address():
        street = yield from Checkpoint("street", "old")
        yield from Update("change", str, handlers_of(street)[name])

    world = World(Registry(workflows=[address], lint=False), real=True)
    run = world.start(address)
    update_id = world.update(run, "change", "new")
    world.run()
    with pytest.raises(WorkflowFailed, match=r"after `yield from Update") as refused:
        world.answer(run, update_id)
    assert (refused.value.name, world.status(run)) == ("ImpureHandler", "running")
