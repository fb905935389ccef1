"""Log lines never decide whether a history replays, and `logging` writes each line once."""

import asyncio
import logging
from contextlib import closing
from functools import cache
from random import Random

import pytest

from raftoral import (
    Callback,
    CallWorkflow,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Log,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    Update,
    WorkflowFailed,
    durable,
)
from raftoral.codec import pack
from raftoral.errors import NonDeterminismError
from raftoral.ids import Index, Version
from raftoral.machines import commands
from raftoral.replay import history as h
from raftoral.replay.checking.divergence import explain
from raftoral.replay.interpreter import Replay, advance
from raftoral.replay.rules import CURRENT, RELEASE_0_4
from raftoral.testing import World
from tests.replay.forest import RUN, Gambler
from tests.replay.shapes import start_of
from tests.runtime import executors

LEAVES = ("step", "step", "cell", "cell", "sleep", "signal", "child", "callback", "nothing", "fail")
GROUPS = ("parallel", "limited", "race", "saga", "sequence", "finally", "catch")


def tree(rng, depth=0):
    """Return a random program: a kind, a name and the parts."""
    name = f"n{rng.getrandbits(30)}"
    if depth == 3 or (depth and rng.random() < 0.35):
        return rng.choice(LEAVES), name, []
    return rng.choice(GROUPS), name, [tree(rng, depth + 1) for _ in range(rng.randint(2, 3))]


def in_races(node, is_racing=False):
    """Yield the names of the nodes that can lose a race."""
    kind, name, parts = node
    if is_racing:
        yield name
    for part in parts:
        yield from in_races(part, is_racing or kind == "race")


def echo(value):
    """Return the argument."""
    return value


def program(root, variant):
    """Return the workflow of a tree. Each ``variant`` has other log lines, and None has none."""
    rivals = {*in_races(root)}

    @cache
    def logs_at(place):
        rng = Random(f"{variant} {place}")
        numbers = range(0 if variant is None else rng.choice((0, 0, 1, 2)))
        return [Log(rng.choice("ab"), rng.choice((None, f"{place}-{each}"))) for each in numbers]

    def sequence(parts, order):
        for part in parts:
            yield from follow(part, order)

    def saga(name, parts, order):
        yield from Compute(name, echo, 1).compensate(echo, 2)
        yield from sequence(parts, order)

    def follow(node, order):
        kind, name, parts = node
        yield from logs_at(f"{name}-before")
        branches = [follow(part, order) for part in parts]
        match kind:
            case "step":
                step = Compute(name, echo, len(order))
                yield from step.best_effort() if name in rivals else step
            case "cell":
                yield from Checkpoint(name, len(order))
            case "sleep":
                yield from Sleep("1s")
            case "signal":
                yield from ReceiveSignal("go").timeout("1s")
            case "child":
                child = CallWorkflow(name, "other")
                yield from child.best_effort() if name in rivals else child
            case "callback":
                yield from (yield from Callback(name, int)).wait()
            case "fail":
                raise WorkflowFailed("Planned")
            case "parallel":
                yield from Parallel(name, *branches)
            case "limited":
                yield from Parallel(name, *branches).limit(2)
            case "race":
                yield from Race(name, *branches)
            case "saga":
                yield from Saga(saga(name, parts, order))
            case "sequence":
                yield from sequence(parts, order)
            case "finally":
                try:
                    yield from sequence(parts[1:], order)
                finally:
                    yield from branches[0]
            case "catch":
                try:
                    yield from sequence(parts[1:], order)
                except WorkflowFailed:  # raftoral: allow RPY38 because the test is about that
                    yield from branches[0]
        yield from logs_at(f"{name}-after")
        order.append(name)  # Shared by all branches, so that any other order of execution shows.

    @durable("random")
    def flow():
        yield from follow(root, order := [])
        return order

    return flow


@pytest.mark.long
@pytest.mark.in_ci(1)
@pytest.mark.parametrize("seeds", [range(8), range(8, 400)], ids=str)
def test_random_programs_replay_after_edits_of_their_log_lines(seeds):
    """On a node and in lockstep. A run that continues on the edited code replays on the original too."""
    for seed in seeds:
        rng = Random(seed)
        root, rules = tree(rng), CURRENT if seed % 4 else RELEASE_0_4
        first = h.encode(h.RunStarted("random", 1, "m", {}, 1_000, "", 0, rules.number))
        original, edited = program(root, 0), program(root, rng.choice((None, 1, 2, 3)))
        history = Gambler(original, rng, cancel=0.02).run(first)
        *before, last = history[: rng.randint(1, len(history))]
        successor = Gambler(edited, rng, cancel=0)
        for data in before:
            successor.settle(data)
        for flow, events in (original, history), (edited, history), (original, successor.run(last)):
            for lockstep in False, True:
                with closing(Replay(RUN, start_of(flow), lockstep=lockstep)) as replay:
                    replay.feed_all(events)
                    assert (replay.position, replay.ended, replay.uncommitted) == (
                        len(events),
                        True,
                        [],
                    ), seed
        assert explain(RUN, start_of(edited), history) is None, seed


def test_a_divergence_names_the_step_and_not_a_log_line_before_it():
    """Even if that line has changed too."""
    first = h.encode(h.RunStarted("random", 1, "m", {}, 1_000, "", 0, CURRENT.number))
    history = Gambler(program(("cell", "old", []), 0), Random(0), cancel=0).run(first)
    for variant in range(8):
        with pytest.raises(NonDeterminismError, match=r"has CellSet old.* yields CellSet new"):
            advance(RUN, start_of(program(("cell", "new", []), variant)), history)


# ------------------------------------------------------------------ logging
logger = logging.getLogger("bakery")


def announce(text):
    """Log to a logger that no module variable holds."""
    logging.getLogger("bakery.oven").warning(text)


def undo(_result):
    """Build a compensation."""
    logger.warning("undo")
    return Compute(None, echo, 0)


def knead():
    """Take a step in a saga."""
    yield from Compute("knead", echo, 1).undone_by(undo)


@durable
def bake(again: bool):
    """Log in each kind of workflow code."""
    logger.warning("start %s", again)
    if again:
        yield from ContinueAsNew(False)
    trays = []
    try:
        yield from Saga(knead())
        announce("kneaded")
        yield from Update("tray", int, lambda size: trays.append(announce(f"tray {size}")))
        yield from ReceiveSignal("done")
    finally:
        logging.warning("finally")


LINES = ["start True", "start False", "undo", "kneaded", "tray 3", "finally"]


def written(caplog):
    """Return the workflow's lines, which name their run."""
    records = [each for each in caplog.records if each.pathname == __file__]
    assert {(each.run, each.workflow) for each in records} == {(RUN, "bake")}
    return [each.getMessage() for each in records]


@pytest.mark.long
@pytest.mark.parametrize("cached", [0, 10])
def test_a_node_logs_each_line_once(caplog, cached):
    """Across evictions and restarts, and for an event that arrives while the run is evicted."""

    @executors.run
    async def play():
        registry = Registry(workflows=[bake])
        async with executors.cluster(registry, registry, cached_runs_max=cached) as cluster:
            for command in (
                commands.StartRun(
                    RUN,
                    "bake",
                    Version(1),
                    "m",
                    pack({"again": True}),
                    Index(0),
                    rules=CURRENT.number,
                ),
                commands.Update(RUN, "tray", "u", pack(3), sent=b"digest"),
                commands.Cancel(RUN, "burnt"),
            ):
                cluster.do(command)
                await asyncio.sleep(0.5)
                for member in cluster.members:
                    member.restart(cluster)
                    cluster.do(commands.Publish(member.node, member.port.incarnation))
                await asyncio.sleep(0.5)
            await cluster.ended(RUN)

    play()
    assert written(caplog) == LINES


def test_a_world_logs_each_line_once(caplog):
    """Other code still uses the same logger."""
    world = World(Registry(workflows=[bake]), real=True)
    world.start(bake, True, run_id=RUN)
    world.update(RUN, "tray", 3)
    world.run()
    world.crash()
    world.signal(RUN, "done")
    world.run()
    assert written(caplog) == LINES
    logger.warning("outside")
    assert caplog.messages[-1] == "outside"
